//! Health of this node's storage: whether it is corrupt, and whether its hash differs from its peers'.
//!
//! The `integrity` module records the findings. Every code path that serves data checks here first.

pub mod corruption_reports;
pub mod repair_marker;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvorum_core::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::repair_marker::{RepairMarker, Stage};
use crate::store::data_dir::{DataDir, Marker};

/// Name of the marker file that is present from a report of corruption until a scrub has passed.
const SCRUB_PENDING: &str = "scrub-pending";

/// Makes the next start scrub at once, and keep its log until that has passed.
pub(crate) fn request_scrub(data: &DataDir) {
    set_or_warn(&Marker::load(data, SCRUB_PENDING), true);
}

fn set_or_warn(scrub_pending: &Marker, is_set: bool) {
    if let Err(error) = scrub_pending.set(is_set) {
        tracing::warn!(code = "metadata_write_failed", %error, "failed to record whether a scrub is pending");
    }
}

/// What this node knows about the health of its data.
#[derive(Debug)]
pub(crate) struct StorageHealth {
    node: NodeId,
    /// Mirrors whether `findings` records corruption, so that requests can check it without the lock.
    is_corrupt: AtomicBool,
    /// True while no other voter has intact data either, so that no node could serve in this one's place.
    is_last_resort: AtomicBool,
    findings: Mutex<Findings>,
    scrub_marker: Marker,
    /// Mirrors `scrub_marker`, also if the disk does not accept that file.
    is_scrub_pending: AtomicBool,
    /// True while replicas differ and no majority agrees on one hash.
    is_undecided: AtomicBool,
    /// When the peers were last asked whether they have a quorum without this node.
    last_peer_check: Mutex<Option<Instant>>,
    /// When the data directory was last repaired, in Unix milliseconds.
    pub(crate) last_repair_ms: Option<u64>,
    /// Set to true once a repair is scheduled for the next start.
    pub(crate) repair_scheduled: watch::Sender<bool>,
    /// Number of hash checks against other members.
    pub(crate) hash_checks: AtomicU64,
    /// Bytes read by the scrubber to verify checksums.
    pub(crate) scrubbed_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Findings {
    /// Description of the corruption in this node's data.
    corruption: Option<String>,
    /// What prevents the repair.
    repair_blocker: Option<String>,
    /// Description of the hash mismatch between members.
    hash_mismatch: Option<String>,
}

impl StorageHealth {
    /// Loads the health from the repair marker in `data`. Without `auto_repair`, recorded corruption counts
    /// only once it is detected again.
    pub(crate) fn load(data: &DataDir, auto_repair: bool) -> Self {
        let last = RepairMarker::load(data);
        // A repair that is still pending means that the peers had no quorum without this node at startup.
        let due = last.as_ref().filter(|last| auto_repair && last.is_pending(data));
        let corruption = due.map(|last| last.corruption.clone());
        let last_peer_check = corruption.is_some().then(Instant::now);

        let scrub_marker = Marker::load(data, SCRUB_PENDING);
        Self {
            node: data.node_id(),
            is_scrub_pending: AtomicBool::new(scrub_marker.is_set()),
            scrub_marker,
            is_corrupt: AtomicBool::new(corruption.is_some()),
            is_last_resort: AtomicBool::new(false),
            findings: Mutex::new(Findings { corruption, ..Findings::default() }),
            is_undecided: AtomicBool::new(false),
            last_peer_check: Mutex::new(last_peer_check),
            last_repair_ms: last.filter(|last| last.stage == Stage::Repaired).map(|last| last.time_ms),
            repair_scheduled: watch::Sender::new(false),
            hash_checks: AtomicU64::new(0),
            scrubbed_bytes: AtomicU64::new(0),
        }
    }

    /// Returns whether the data is corrupt and must not be relied on.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Acquire)
    }

    /// Returns whether corruption was reported, before or since the start, and no scrub has passed since.
    pub(crate) fn is_scrub_pending(&self) -> bool {
        self.is_scrub_pending.load(Ordering::Acquire)
    }

    /// Records whether a scrub is pending. Blocks on the disk if that changes.
    pub(crate) fn set_scrub_pending(&self, is_pending: bool) {
        if self.is_scrub_pending.swap(is_pending, Ordering::AcqRel) != is_pending {
            set_or_warn(&self.scrub_marker, is_pending);
        }
    }

    /// Returns whether the node is quarantined: it serves no data, and its peers serve instead.
    pub(crate) fn is_quarantined(&self) -> bool {
        self.is_corrupt() && !self.is_last_resort.load(Ordering::Acquire)
    }

    /// Records whether all other voters are corrupt too. Returns the previous value.
    pub(crate) fn set_last_resort(&self, is_last_resort: bool) -> bool {
        self.is_last_resort.swap(is_last_resort, Ordering::AcqRel)
    }

    /// Returns the description of the corruption, if any.
    pub(crate) fn corruption(&self) -> Option<String> {
        self.findings.lock().corruption.clone()
    }

    /// Marks the data as corrupt until the node restarts. Returns `true` on the first call.
    pub(crate) fn record_corruption(&self, corruption: &str) -> bool {
        let mut findings = self.findings.lock();
        let is_new = findings.corruption.is_none();
        findings.corruption.get_or_insert_with(|| corruption.to_owned());
        self.is_corrupt.store(true, Ordering::Release);
        is_new
    }

    /// Returns whether `interval` has passed since the last quorum check of the peers, and if so starts a new
    /// interval.
    pub(crate) fn peer_check_is_due(&self, interval: Duration) -> bool {
        let mut last_peer_check = self.last_peer_check.lock();
        if last_peer_check.is_some_and(|last_peer_check| last_peer_check.elapsed() < interval) {
            return false;
        }
        *last_peer_check = Some(Instant::now());
        true
    }

    /// Records what prevents the repair. Returns whether the reason changed.
    pub(crate) fn set_repair_blocker(&self, repair_blocker: &str) -> bool {
        let mut findings = self.findings.lock();
        let is_new = findings.repair_blocker.as_deref() != Some(repair_blocker);
        findings.repair_blocker = Some(repair_blocker.to_owned());
        is_new
    }

    /// Records or clears a hash mismatch between members. `is_undecided` means that no majority agrees on one
    /// hash. Returns whether the mismatch changed.
    pub(crate) fn set_hash_mismatch(&self, hash_mismatch: Option<String>, is_undecided: bool) -> bool {
        self.is_undecided.store(is_undecided, Ordering::Release);
        let mut findings = self.findings.lock();
        let is_new = findings.hash_mismatch != hash_mismatch;
        findings.hash_mismatch = hash_mismatch;
        is_new
    }

    /// Returns whether replicas differ and no majority agrees on one hash. No replica may be wiped in that
    /// state.
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire)
    }

    /// Returns the description of the known hash mismatch, if any.
    pub(crate) fn hash_mismatch(&self) -> Option<String> {
        self.findings.lock().hash_mismatch.clone()
    }

    /// Returns why the node is quarantined and what happens next, or `None` if it is not.
    pub(crate) fn quarantine_reason(&self) -> Option<String> {
        if !self.is_quarantined() {
            return None;
        }
        let node = self.node;
        let findings = self.findings.lock();
        let corruption = findings.corruption.as_deref().unwrap_or_default();
        Some(match &findings.repair_blocker {
            None => format!(
                "node {node} serves no clients because its data is corrupt: {corruption}; it is fetching a new copy from its peers, so use another node"
            ),
            Some(repair_blocker) => {
                format!(
                    "node {node} serves no clients because its data is corrupt: {corruption}; {repair_blocker}"
                )
            }
        })
    }
}
