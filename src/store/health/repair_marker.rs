//! The repair marker, in which a node records corruption before it restarts to [repair](crate::store::repair) it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use kvorum_core::error::StorageError;
use serde::{Deserialize, Serialize};

use crate::store::data_dir::{DataDir, remove_dir, write_atomically};

/// Name of the marker file. It is kept until the next one replaces it, because it records the time of the
/// last repair.
const MARKER_FILE: &str = "repair.json";
/// Name of the directory that keeps the corrupt files.
const CORRUPT_DIR: &str = "corrupt";
/// Repairs at most this far apart count as one series.
pub(in crate::store) const REPAIR_WINDOW_MS: u64 = 3_600_000;
/// After this many repairs in a series, the hardware is assumed to be faulty and further repairs are
/// pointless.
const MAX_RECENT_REPAIRS: u32 = 3;

/// The stage of a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Corruption has stopped the node once; the next start checks again.
    Suspected,
    /// The corruption is confirmed, and the corrupt data is still in place.
    Confirmed,
    /// The corrupt data has been cleared.
    Repaired,
}

/// Record of the last corruption found in the data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairMarker {
    /// The cluster that the directory belonged to, as 16 hexadecimal digits.
    pub cluster_id: String,
    /// Description of the corruption.
    pub corruption: String,
    /// When it was found, in Unix milliseconds.
    pub time_ms: u64,
    /// The stage that the repair has reached.
    pub stage: Stage,
    /// True if the log has lost data, even if part of it is still readable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub log_corrupt: bool,
    /// The snapshot that a peer has sent for the repair. If set, the state may only be rebuilt from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Number of repairs in the current series.
    pub recent_repairs: u32,
}

impl RepairMarker {
    /// Creates a marker for `corruption` found at `time_ms` (Unix milliseconds).
    pub fn new(data: &DataDir, stage: Stage, corruption: &str, time_ms: u64) -> Self {
        let last = Self::load(data).filter(|last| last.time_ms.abs_diff(time_ms) < REPAIR_WINDOW_MS);
        Self {
            cluster_id: cluster_of(data).unwrap_or_default(),
            corruption: corruption.to_owned(),
            time_ms,
            stage,
            log_corrupt: false,
            snapshot: None,
            recent_repairs: last.map_or(0, |last| last.recent_repairs),
        }
    }

    /// Returns whether there were so many recent repairs that the hardware must be faulty.
    pub fn repair_limit_reached(&self) -> bool {
        self.recent_repairs >= MAX_RECENT_REPAIRS
    }

    /// Loads the directory's marker, if there is one.
    pub fn load(data: &DataDir) -> Option<Self> {
        let path = data.root().join(MARKER_FILE);
        let parsed = match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(error) => Err(error),
        };
        // If a repair was pending, the corruption will be detected again.
        parsed
            .inspect_err(|error| {
                tracing::warn!(
                    code = "metadata_unreadable",
                    %error,
                    path = %path.display(),
                    "ignoring unreadable repair marker"
                );
            })
            .ok()
    }

    /// Saves the marker. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn save(&self, data: &DataDir) -> Result<(), StorageError> {
        if self.stage == Stage::Confirmed {
            // Delete the previous copy: an operator will want to inspect the current corruption.
            remove_dir(&corrupt_dir(data))?;
        }
        self.write(data)
    }

    pub(in crate::store) fn write(&self, data: &DataDir) -> Result<(), StorageError> {
        let text = serde_json::to_string_pretty(self).expect("a repair marker serializes to JSON");
        write_atomically(data.root(), MARKER_FILE, text.as_bytes())
    }

    /// Returns whether the marker still applies. It does not after a manual recovery, or after joining
    /// another cluster.
    pub fn applies_to(&self, data: &DataDir) -> bool {
        cluster_of(data).as_ref() == Some(&self.cluster_id)
    }

    /// Returns whether the corruption is confirmed and has not been repaired yet.
    pub fn is_pending(&self, data: &DataDir) -> bool {
        self.stage == Stage::Confirmed && self.applies_to(data)
    }
}

fn cluster_of(data: &DataDir) -> Option<String> {
    data.cluster_state().map(|it| it.cluster_id.to_string())
}

pub(in crate::store) fn corrupt_dir(data: &DataDir) -> PathBuf {
    data.root().join(CORRUPT_DIR)
}
