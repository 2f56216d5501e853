//! Sizes, counts and times as text for people.

use std::time::{Duration, UNIX_EPOCH};

/// The last second of the year 9999, as Unix time.
const LAST_SECOND: u64 = 253_402_300_799;

/// Formats a size in binary units: `512 B`, `1.5 MiB`.
pub fn human_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut size = bytes as f64;
    let mut unit = "B";
    for next in UNITS {
        // Rounded to one decimal, 1023.95 would print as 1024.0.
        if size < 1023.95 {
            break;
        }
        size /= 1024.0;
        unit = next;
    }
    format!("{size:.1} {unit}")
}

/// Formats a count with its noun: `1 key`, `2 keys`.
pub fn pluralize(count: u64, name: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {name}{plural}")
}

/// Formats Unix milliseconds to the second, as in `2026-12-12 14:03:07 UTC`, which the command line accepts. Times after
/// the year 9999, which only a forged backup header contains, are clamped.
pub fn format_time(ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs((ms / 1_000).min(LAST_SECOND));
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', " UTC")
}

/// Formats an elapsed time in whole units, as in `6 min`.
pub fn format_elapsed(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7_199 => format!("{} min", seconds / 60),
        7_200..=172_799 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn human_size_rounds_to_unit() {
        for (bytes, output) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1_572_864, "1.5 MiB"),
            (1_048_575, "1.0 MiB"),
            (u64::MAX, "16384.0 PiB"),
        ] {
            assert_eq!(human_size(bytes), output);
        }
    }
}
