//! CPU time and resident memory of the measured processes, read from `/proc`.
//!
//! A process that exits keeps its last sample, because failover runs kill a server.

use std::fs;
use std::time::Duration;

/// Linux reports CPU time to user space in hundredths of a second on every
/// architecture that Kvorum runs on.
const TICK: Duration = Duration::from_millis(10);

/// A process's resource usage so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Usage {
    pub(crate) cpu: Duration,
    pub(crate) resident_bytes: u64,
}

/// Reads a process's usage. Returns `None` if it does not exist.
pub(crate) fn usage(pid: u32) -> Option<Usage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(Usage { cpu: parse_cpu(&stat)?, resident_bytes: parse_memory(&status, "VmRSS:")? })
}

fn parse_cpu(stat: &str) -> Option<Duration> {
    // The name in parentheses can contain anything, so count from its end: the state is field 3, and user and
    // system time are fields 14 and 15.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut times = after_name.split_ascii_whitespace().skip(11).map(str::parse::<u32>);
    let user = times.next()?.ok()?;
    let system = times.next()?.ok()?;
    TICK.checked_mul(user.checked_add(system)?)
}

fn parse_memory(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Tracks one process's usage over a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessMonitor {
    pub(crate) pid: u32,
    pub(crate) before: Usage,
    pub(crate) last: Usage,
    pub(crate) max_resident_bytes: u64,
}

impl ProcessMonitor {
    /// Starts monitoring. Returns `None` if the process does not exist.
    pub(crate) fn start(pid: u32) -> Option<Self> {
        let now = usage(pid)?;
        Some(Self { pid, before: now, last: now, max_resident_bytes: now.resident_bytes })
    }

    /// Takes a sample.
    pub(crate) fn sample(&mut self) {
        if let Some(now) = usage(self.pid) {
            self.last = now;
            self.max_resident_bytes = self.max_resident_bytes.max(now.resident_bytes);
        }
    }

    /// Resets the baseline from which [`Self::cpu`] and peak memory are measured.
    pub(crate) fn reset_baseline(&mut self) {
        self.sample();
        self.before = self.last;
        self.max_resident_bytes = self.last.resident_bytes;
    }

    /// Returns the CPU time used since the baseline.
    pub(crate) fn cpu(&self) -> Duration {
        self.last.cpu.saturating_sub(self.before.cpu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let stat = "77 (a) b) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20 0 1";
        assert_eq!(parse_cpu(stat), Some(Duration::from_secs(2)));
        assert_eq!(parse_cpu("77 (x) S 1 2"), None);
        let status = "Name:\tx\nVmHWM:\t  15 kB\nVmRSS:\t    12 kB\nVmData:\t1 kB\n";
        assert_eq!(parse_memory(status, "VmRSS:"), Some(12 * 1024));
        assert_eq!(parse_memory(status, "VmHWM:"), Some(15 * 1024));
        assert_eq!(parse_memory("Name:\tx\n", "VmRSS:"), None);
    }

    #[test]
    fn usage_is_available_only_for_existing_process() {
        assert!(usage(std::process::id()).unwrap().resident_bytes > 0);
        assert!(ProcessMonitor::start(u32::MAX).is_none());
    }
}
