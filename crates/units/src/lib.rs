//! Parses the durations and sizes in Kvorum's options, and formats sizes, counts and times for its messages.
//!
//! Flags, environment variables and the configuration file share one syntax. A duration is one or more
//! numbers with units, such as `500ms`, `1.5s`, `1h30m` or `2 days`; an option either requires the unit or
//! chooses that of a bare number. A size is a whole number of bytes, or of binary units, such as `64MiB` or `1 TiB`.
//!
//! It also escapes and quotes the names and paths in those messages, and the keys and values in listings.
//!
//! Errors are messages for the user, so the parsers can be passed to clap's `value_parser`.

mod escape;
mod format;
mod text;

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

pub use self::escape::{as_text, common_prefix_len, escape, escape_controls, first_chars, reveal};
pub use self::format::{format_elapsed, format_time, human_size, pluralize};
pub use self::text::{shell_quote, shell_quote_path};

/// Parses a duration in which every number has a unit. Returns `None` if `text` is no such duration, for which
/// [`reject_ambiguous_unit`] may have a better error than the caller.
pub fn duration_with_unit(text: &str) -> Option<Duration> {
    // Humantime reads this as a month. No other unit has a capital letter.
    if text.contains('M') {
        return None;
    }

    // Whatever etcd and etcdctl accept must work too, and humantime rejects a few such forms, like `.5s`.
    let go = || u64::try_from(go_duration_nanos(text)?).ok().map(Duration::from_nanos);
    sum_terms(text).or_else(go)
}

/// Adds up terms such as `1h` and `30 min`. Humantime's own sum panics if it overflows by one nanosecond.
fn sum_terms(text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    let mut rest = text;
    loop {
        let (_, from_unit) = rest.split_at(rest.find(char::is_alphabetic)?);
        let after_unit = from_unit.trim_start_matches(char::is_alphabetic);
        let term = rest.strip_suffix(after_unit)?;
        sum = sum.checked_add(humantime::parse_duration(term).ok()?)?;

        if after_unit.trim().is_empty() {
            return Some(sum);
        }
        rest = after_unit;
    }
}

/// Rejects a duration with the unit `M`, which may mean minutes or months. Accepts any other text.
///
/// # Errors
/// A message that spells out both meanings.
pub fn reject_ambiguous_unit(text: &str) -> Result<(), String> {
    let minutes = text.replace('M', "m");
    let has_unit = text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    if !has_unit || duration_with_unit(&minutes).is_none() {
        return Ok(());
    }

    let days: String = text
        .split_inclusive('M')
        .map(|part| months_as_days(part).unwrap_or_else(|| part.to_owned()))
        .collect();
    Err(format!("{text:?} is ambiguous; write {minutes} for minutes, or {days} for months"))
}

/// Rewrites the months at the end of `text` as 30 days each: `1h10M` becomes `1h300d`.
fn months_as_days(text: &str) -> Option<String> {
    let text = text.strip_suffix('M')?.trim_end();
    let before = text.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    let months: f64 = text.strip_prefix(before)?.parse().ok()?;
    Some(format!("{before}{:.0}d", months * 30.0))
}

/// Parses a duration of whole milliseconds that states its unit. Only zero needs none.
///
/// # Errors
/// If `text` is a bare number, is malformed, negative or too large, or has a fraction of a millisecond.
pub fn explicit_duration(text: &str) -> Result<Duration, String> {
    let number = text.strip_prefix('+').unwrap_or(text);
    if number != "0" && !number.is_empty() && is_bare_number(number) {
        return Err(format!("{text:?} has no unit; write {text}ms, {text}s, {text}m, {text}h or {text}d"));
    }
    millis(text).map(Duration::from_millis)
}

/// Formats a duration in the largest unit that divides it, such as `90s` or `14d`, so that equal durations give equal
/// text. Fractions of a millisecond are dropped.
pub fn format_duration(duration: Duration) -> String {
    const UNITS: [(&str, u128); 4] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    let millis = duration.as_millis();
    if millis == 0 {
        return "0".to_owned();
    }
    match UNITS.into_iter().find(|(_, factor)| millis.is_multiple_of(*factor)) {
        Some((unit, factor)) => format!("{}{unit}", millis / factor),
        None => format!("{millis}ms"),
    }
}

fn is_bare_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Parses a duration. A bare number, which may have a fraction, is a multiple of `unit`.
///
/// # Errors
/// If `text` is malformed, ambiguous, negative or too large.
pub fn duration(text: &str, unit: Duration) -> Result<Duration, String> {
    reject_ambiguous_unit(text)?;
    let parsed = if is_bare_number(text) {
        let scaled = |number: f64| Duration::try_from_secs_f64(number * unit.as_secs_f64()).ok();
        text.parse().ok().and_then(scaled)
    } else {
        duration_with_unit(text)
    };
    parsed.ok_or_else(|| format!("{text:?} is not a duration; write 500ms, 1.5s, 1h30m or 7d"))
}

/// Parses a duration into whole milliseconds, the unit of a bare number.
///
/// # Errors
/// If `text` is not a duration, leaves a remainder, or does not fit into `T`.
pub fn millis<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    whole_units(text, Duration::from_millis(1), "milliseconds")
}

/// Parses a duration into whole seconds, the unit of a bare number. Fails as [`millis`] does.
pub fn seconds<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    whole_units(text, Duration::from_secs(1), "seconds")
}

/// Parses a duration into whole minutes, the unit of a bare number. Fails as [`millis`] does.
pub fn minutes<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    whole_units(text, Duration::from_secs(60), "minutes")
}

/// Parses a duration into whole days, the unit of a bare number. Fails as [`millis`] does.
///
/// A year (`1y`) has 365.25 days, so the quarter days of whole years are dropped.
pub fn days<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    whole_units(text, Duration::from_secs(86_400), "days").or_else(|error| {
        if duration_with_unit(text).is_none() {
            return Err(error);
        }
        let years = years::<u64>(text).ok();
        years.and_then(|years| T::try_from(u128::from(years) * 1_461 / 4).ok()).ok_or(error)
    })
}

/// Parses a duration into whole years of 365.25 days, the unit of a bare number. Fails as [`millis`] does.
pub fn years<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    whole_units(text, Duration::from_secs(31_557_600), "years")
}

fn whole_units<T: TryFrom<u128>>(text: &str, unit: Duration, unit_name: &str) -> Result<T, String> {
    // Integers bypass `duration`, whose floating-point arithmetic would round large ones.
    let count = if let Ok(count) = text.parse() {
        count
    } else {
        let nanos = duration(text, unit)?.as_nanos();
        if !nanos.is_multiple_of(unit.as_nanos()) {
            return Err(format!("{text:?} is not a whole number of {unit_name}"));
        }
        nanos / unit.as_nanos()
    };
    T::try_from(count).map_err(|_| format!("{text:?} is too long"))
}

/// Restricts one of the parsers of this crate to `range`, which is in that parser's unit.
pub fn bounded<T: PartialOrd + Display + Clone>(
    parse: fn(&str) -> Result<T, String>,
    range: RangeInclusive<T>,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| match parse(text)? {
        value if range.contains(&value) => Ok(value),
        value => Err(format!("{value} is not in {}..={}", range.start(), range.end())),
    }
}

/// Parses a size into bytes: a whole number, optionally followed by `B`, `KiB`, `MiB`, `GiB` or `TiB`.
///
/// # Errors
/// If `text` is malformed or does not fit into `T`. Units such as `MB` are rejected as ambiguous.
pub fn size<T: TryFrom<u128>>(text: &str) -> Result<T, String> {
    const UNITS: [(&str, u128); 5] =
        [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40), ("B", 1)];
    let unit = UNITS.iter().find_map(|(name, factor)| Some((text.strip_suffix(name)?, *factor)));
    let (digits, factor) = unit.unwrap_or((text, 1));
    let digits = digits.trim();
    // `parse` alone would accept a sign.
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("{text:?} is not a number of bytes; write 4096, 64KiB, 64MiB or 1GiB"));
    }
    let bytes = digits.parse::<u128>().ok().and_then(|number| number.checked_mul(factor));
    bytes.and_then(|bytes| T::try_from(bytes).ok()).ok_or_else(|| format!("{text:?} is too large"))
}

/// Parses a duration in Go's syntax, which etcd's flags use, into signed nanoseconds: `1h30m`, `-1.5s` or
/// `0`. Returns `None` for anything else, including days and spaces.
pub fn go_duration_nanos(text: &str) -> Option<i128> {
    let (sign, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(0);
    }

    // The rest is a sequence of amounts, each followed by its unit.
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut sum = None;
    while !rest.is_empty() {
        let (amount, tail) = rest.split_at(rest.find(|c: char| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let factor = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3_600e9,
            _ => return None,
        };
        let nanos = (amount.parse::<f64>().ok()? * factor).round() as i128;
        sum = Some(nanos.checked_add(sum.unwrap_or(0))?);
        rest = tail;
    }
    sum.map(|sum| sign * sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn durations_accept_combined_units_fractions_and_days() {
        for (text, expected) in [
            ("500ms", 500),
            ("1m30s", 90_000),
            ("1h30m", 5_400_000),
            ("1h 30m", 5_400_000),
            ("1.5s", 1_500),
            ("1.5h", 5_400_000),
            (".5s", 500),
            ("1.0001h", 3_600_360),
            ("5 mins", 300_000),
            ("2d", 172_800_000),
            ("7d", 604_800_000),
        ] {
            assert_eq!(duration(text, SECOND), Ok(Duration::from_millis(expected)), "{text}");
            assert_eq!(millis(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn malformed_durations_are_rejected_and_quoted() {
        for text in ["", ".", "s", "-1", "-1s", "5m3", "1.2.3s", "1x", "inf", "99999999999999999999h"] {
            assert!(duration(text, SECOND).unwrap_err().contains(&format!("{text:?}")), "{text}");
        }
    }

    #[test]
    fn duration_that_just_overflows_is_rejected() {
        let longest = format!("{}s 999999999ns ", u64::MAX);
        assert_eq!(duration_with_unit(&longest), Some(Duration::MAX));
        assert_eq!(duration_with_unit(&format!("{longest}1ns")), None);
    }

    #[test]
    fn capital_m_is_rejected_with_both_meanings() {
        for (text, minutes, days) in [
            ("10M", "10m", "300d"),
            ("3 M", "3 m", "90d"),
            ("4.1M", "4.1m", "123d"),
            ("1h30M", "1h30m", "1h900d"),
            ("2M 30s", "2m 30s", "60d 30s"),
        ] {
            let error = format!("{text:?} is ambiguous; write {minutes} for minutes, or {days} for months");
            assert_eq!(duration(text, SECOND), Err(error.clone()));
            assert_eq!(explicit_duration(text), Err(error.clone()));
            assert_eq!(super::days::<u32>(text), Err(error));
            assert_eq!(duration_with_unit(text), None);
        }
        for text in ["M", "10MS", "10Min", "10MiB", "9:30 PM"] {
            assert!(duration(text, SECOND).unwrap_err().contains("is not a duration"), "{text}");
        }
        assert_eq!(seconds("1month"), Ok(2_630_016));
    }

    #[test]
    fn bare_numbers_use_the_unit_of_the_option() {
        assert_eq!(duration("0.25", SECOND), Ok(Duration::from_millis(250)));
        assert_eq!(duration("8", 3_600 * SECOND), Ok(28_800 * SECOND));
        assert_eq!(duration_with_unit("8"), None);
        assert_eq!([millis("300"), seconds("300"), minutes("300"), days("300")], [const { Ok(300_u64) }; 4]);
        assert_eq!(millis("18446744073709551615"), Ok(u64::MAX));
    }

    #[test]
    fn explicit_duration_requires_a_unit_except_for_zero() {
        assert_eq!(explicit_duration("1m30s"), Ok(90 * SECOND));
        assert_eq!(explicit_duration("0"), Ok(Duration::ZERO));
        for text in ["5000", "1.5", "+5"] {
            assert!(explicit_duration(text).unwrap_err().contains("has no unit"), "{text}");
        }
        assert!(explicit_duration("1500us").unwrap_err().contains("whole number of milliseconds"));
        assert!(explicit_duration("").unwrap_err().contains("is not a duration"));
    }

    #[test]
    fn formatted_durations_parse_to_the_same_value() {
        for text in ["0", "1ms", "1500ms", "90s", "10m", "36h", "14d"] {
            assert_eq!(format_duration(explicit_duration(text).unwrap()), text);
        }
    }

    #[test]
    fn whole_units_reject_a_remainder_and_overflow() {
        assert_eq!([seconds("1m30s"), minutes("1.5h"), days("2w"), years("2y")], [90, 90, 14, 2].map(Ok));
        assert_eq!([days("1y"), days("4y")], [365, 1_461].map(Ok));
        for result in [millis("1us"), seconds("1.5s"), days("36h"), days("1.5"), years("1d"), seconds("5m")] {
            assert!(Result::<u8, String>::is_err(&result), "{result:?}");
        }
    }

    #[test]
    fn bounds_apply_after_conversion() {
        let parse = bounded(days::<u32>, 1..=14);
        assert_eq!(parse("2w"), Ok(14));
        assert!(parse("3w").is_err() && parse("0").is_err());
    }

    #[test]
    fn sizes_accept_binary_units_with_or_without_a_space() {
        for (text, bytes) in [
            ("0", 0_u64),
            ("7B", 7),
            ("4KiB", 4 << 10),
            ("2MiB", 2 << 20),
            ("1 GiB", 1 << 30),
            ("1TiB", 1 << 40),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "GiB", "1GB", "1.5GiB", "-1", "+1", "1 0", "99999999TiB"] {
            assert!(size::<u64>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn go_syntax_is_strict() {
        for (text, nanos) in [("0", 0), ("1m30s", 90_000_000_000), ("-1.5s", -1_500_000_000), ("2μs", 2_000)]
        {
            assert_eq!(go_duration_nanos(text), Some(nanos), "{text}");
        }
        let huge = format!("{}h", "9".repeat(40)).repeat(2);
        for text in ["", "5", "m", "2d", "5 m", "1h 30m", "5sec", "1.2.3s", &huge] {
            assert_eq!(go_duration_nanos(text), None, "{text}");
        }
    }
}
