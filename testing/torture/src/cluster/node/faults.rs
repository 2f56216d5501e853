//! Disk and clock faults of a node. Several may be active at once.

use anyhow::Result;
use rustix::process::Signal;

use super::Node;
use crate::cluster::control::{DiskFaults, FaultDirs};

/// What is required of a node while its disk is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    /// It may exit and stay down until there is space.
    MayExit,
    /// It may exit, but must be able to restart.
    MustRestart,
    /// It must keep running.
    MustKeepRunning,
}

impl Node {
    /// Injects disk faults. Returns an id with which to clear them.
    pub(crate) fn begin_disk_faults(&mut self, faults: DiskFaults) -> Result<u64> {
        self.had_disk_faults |= faults.allows_exit();
        self.next_fault += 1;
        self.disk_faults.insert(self.next_fault, faults);
        self.set_disk()?;
        Ok(self.next_fault)
    }

    /// Clears faults injected by [`Self::begin_disk_faults`].
    pub(crate) fn end_disk_faults(&mut self, fault_id: u64) -> Result<()> {
        self.disk_faults.remove(&fault_id);
        self.set_disk()
    }

    pub(super) fn set_disk(&self) -> Result<()> {
        let lying = DiskFaults { dirs: FaultDirs::all(), ignore_syncs: true, ..DiskFaults::default() };
        let baseline = if self.settings.lying_disks { lying } else { DiskFaults::default() };
        let all = self.disk_faults.values().fold(baseline, |all, faults| all.merge(faults));
        self.control.set_disk(&all)
    }

    /// Fills the disk, leaving `free_bytes` free. Returns an id with which to undo that.
    pub(crate) fn fill_disk(&mut self, free_bytes: u64, when_full: WhenFull) -> Result<u64> {
        if !self.is_power_off && !self.is_wiped {
            self.disk.fill(free_bytes)?;
        }
        self.starts_when_full = when_full == WhenFull::MustRestart;
        // No directory is selected, because the real file system reports `ENOSPC`.
        let room_bytes = (when_full != WhenFull::MustKeepRunning).then_some(free_bytes);
        self.begin_disk_faults(DiskFaults { free_bytes: room_bytes, ..DiskFaults::default() })
    }

    /// Undoes [`Self::fill_disk`].
    pub(crate) fn free_disk(&mut self, fault_id: u64) -> Result<()> {
        if !self.is_power_off && !self.is_wiped {
            self.disk.free()?;
        }
        self.starts_when_full = false;
        self.end_disk_faults(fault_id)
    }

    /// Shifts the wall clock. Returns an id with which to undo that.
    pub(crate) fn shift_clock(&mut self, seconds: i64) -> Result<u64> {
        self.next_fault += 1;
        self.clocks.insert(self.next_fault, seconds);
        self.set_clock()?;
        Ok(self.next_fault)
    }

    /// Undoes [`Self::shift_clock`].
    pub(crate) fn shift_clock_back(&mut self, fault_id: u64) -> Result<()> {
        self.clocks.remove(&fault_id);
        self.set_clock()
    }

    fn set_clock(&self) -> Result<()> {
        self.control.set_clock(self.clocks.values().sum())
    }

    /// Clears all faults, so that the node runs with a healthy disk and the correct time.
    pub(crate) fn heal(&mut self) -> Result<()> {
        self.down_holds = 0;
        self.disk_faults.clear();
        self.clocks.clear();
        self.starts_when_full = false;
        self.set_disk()?;
        self.set_clock()?;
        if self.pause_holds > 0 {
            self.pause_holds = 0;
            self.send_signal(Signal::CONT)?;
        }
        if self.is_power_off || self.is_wiped { Ok(()) } else { self.disk.free() }
    }
}
