//! Process resource usage, read from `/proc`.

use std::fs;

/// This process's resource usage.
#[derive(Debug, PartialEq)]
pub(super) struct Usage {
    /// Resident memory in bytes.
    pub(super) resident: u64,
    /// Virtual memory in bytes.
    pub(super) address_space: u64,
    /// User and system CPU time in seconds.
    pub(super) cpu_seconds: f64,
    /// Start time in seconds since the Unix epoch.
    pub(super) started: f64,
}

/// The units used in `/proc`, and the machine's boot time.
struct Units {
    page: u64,
    ticks_per_second: u64,
    booted: u64,
}

/// Returns the current resource usage, or `None` if `/proc` is unavailable.
pub(super) fn usage() -> Option<Usage> {
    let machine = fs::read_to_string("/proc/stat").ok()?;
    let booted = machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let units = Units {
        page: rustix::param::page_size() as u64,
        ticks_per_second: rustix::param::clock_ticks_per_second(),
        booted,
    };
    parse(&fs::read_to_string("/proc/self/stat").ok()?, &units)
}

/// Returns this process's resident memory in bytes, or 0 if `/proc` is unavailable.
pub fn resident_bytes() -> u64 {
    usage().map_or(0, |usage| usage.resident)
}

/// Parses `/proc/self/stat`. Fields are numbered as in proc(5).
fn parse(stat: &str, units: &Units) -> Option<Usage> {
    // The second field is the command name, which may contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(") ")?;
    let fields: Vec<_> = rest.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let seconds = |ticks: u64| ticks as f64 / units.ticks_per_second as f64;
    Some(Usage {
        resident: field(24)?.saturating_mul(units.page),
        address_space: field(23)?,
        cpu_seconds: seconds(field(14)?.saturating_add(field(15)?)),
        started: units.booted as f64 + seconds(field(22)?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_line_is_parsed_with_any_process_name() {
        let line = "77 (a) R (b) S 1 77 77 0 -1 4194560 900 0 3 0 250 50 0 0 20 0 9 0 1234 80000000 512 \
                    18446744073709551615 1 1 0 0 0 0 0 4096 17";
        let units = Units { page: 4096, ticks_per_second: 100, booted: 1_000 };
        let usage =
            Usage { resident: 512 * 4096, address_space: 80_000_000, cpu_seconds: 3.0, started: 1_012.34 };
        assert_eq!(parse(line, &units), Some(usage));
        assert_eq!(parse("77 (cut) S 1", &units), None);
    }

    #[test]
    fn own_process_reports_plausible_usage() {
        let usage = usage().unwrap();
        assert!(usage.resident > 1 << 20 && usage.address_space > usage.resident, "{usage:?}");
        assert!(usage.started > 1e9 && usage.cpu_seconds >= 0.0, "{usage:?}");
    }
}
