//! The location of the node's archive, for a recovery that runs without the node's configuration.

use std::fs;
use std::path::{PathBuf, absolute};

use kvorum_config::ArchiveConfig;
use kvorum_core::error::StorageError;
use serde::{Deserialize, Serialize};

use super::{DataDir, write_atomically};

/// Name of the record (JSON).
const FILE_NAME: &str = "archive.json";

/// Where an archive is. It has no credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveLocation {
    /// The bucket, or the absolute path of the directory.
    pub url: String,
    /// The absolute path of its encryption key, if it has one.
    pub key_file: Option<String>,
}

impl ArchiveLocation {
    /// Returns the location in `config`, as seen from any working directory.
    pub fn of(config: &ArchiveConfig) -> Self {
        let key_file = |path: &PathBuf| absolute(path).unwrap_or_else(|_| path.clone()).display().to_string();
        Self { url: config.normalized_target(), key_file: config.key_file.as_ref().map(key_file) }
    }

    /// Returns the location that the node of `data` last had, if that is recorded and readable.
    pub fn load(data: &DataDir) -> Option<Self> {
        serde_json::from_slice(&fs::read(data.root().join(FILE_NAME)).ok()?).ok()
    }

    /// Records the location in `data`. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub fn save(&self, data: &DataDir) -> Result<(), StorageError> {
        if Self::load(data).as_ref() == Some(self) {
            return Ok(());
        }
        write_atomically(data.root(), FILE_NAME, &serde_json::to_vec(self).expect("it serializes to JSON"))
    }
}
