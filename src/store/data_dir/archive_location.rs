//! The location of the node's archive: for a recovery that runs without the node's configuration, and to notice after a
//! restart that the archive is gone.

use std::fs;
use std::path::{Path, PathBuf, absolute};

use kvorum_config::ArchiveConfig;
use kvorum_core::error::StorageError;
use serde::{Deserialize, Serialize};

use super::{DataDir, write_atomically};

/// Name of the record (JSON).
const FILE_NAME: &str = "archive.json";
/// Name of the record that the archive exists (JSON).
const ARCHIVED_TO: &str = "archived-to.json";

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

/// A directory in which the node has seen its cluster's archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchivedTo {
    /// The absolute path. Device numbers would not survive a reboot.
    pub(crate) url: String,
    pub(crate) cluster_id: String,
}

impl ArchivedTo {
    /// Returns whether this is the record in the data directory `root`.
    pub(crate) fn is_recorded(&self, root: &Path) -> bool {
        let recorded =
            fs::read(root.join(ARCHIVED_TO)).ok().and_then(|json| serde_json::from_slice(&json).ok());
        recorded.as_ref() == Some(self)
    }

    /// Records it in the data directory `root`. Durable on return.
    ///
    /// # Errors
    /// [`StorageError`] on I/O errors.
    pub(crate) fn record(&self, root: &Path) -> Result<(), StorageError> {
        if self.is_recorded(root) {
            return Ok(());
        }
        write_atomically(root, ARCHIVED_TO, &serde_json::to_vec(self).expect("it serializes to JSON"))
    }
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::assert_encoding;

    use super::*;

    #[test]
    fn archived_to_keeps_its_encoding() {
        let root = tempfile::tempdir().unwrap();
        let record = ArchivedTo { url: "/mnt/backups".to_owned(), cluster_id: "00000000000000ab".to_owned() };
        assert!(!record.is_recorded(root.path()));

        record.record(root.path()).unwrap();
        assert_encoding("archived-to", 1, [fs::read(root.path().join(ARCHIVED_TO)).unwrap()]);
        assert!(record.is_recorded(root.path()));
        assert!(!ArchivedTo { url: "/mnt/other".to_owned(), ..record }.is_recorded(root.path()));
    }

    #[test]
    fn archive_location_keeps_its_encoding() {
        let root = tempfile::tempdir().unwrap();
        let data = DataDir::open(root.path(), 1).unwrap();
        let locations = [
            ArchiveLocation { url: "s3://backups/prod".to_owned(), key_file: None },
            ArchiveLocation { url: "/mnt/backups".to_owned(), key_file: Some("/etc/archive.key".to_owned()) },
        ];

        let written = locations.map(|location| {
            location.save(&data).unwrap();
            assert_eq!(ArchiveLocation::load(&data), Some(location));
            fs::read(root.path().join("archive.json")).unwrap()
        });
        assert_encoding("archive-location", 1, written);
    }
}
