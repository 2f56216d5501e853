//! What an operator asks to restore.

use std::path::PathBuf;

use crate::store::replay::Until;

/// The source to restore from, and the point in time to restore to.
#[derive(Debug, Clone, Default)]
pub struct SourceSpec {
    /// A backup file, an etcd snapshot, or the location of an archive.
    pub from: String,
    /// The state to restore. Only an archive can be restored to a time.
    pub until: Until,
    /// The cluster to restore, if the archive has several.
    pub cluster: Option<String>,
    /// The file with the archive's encryption key.
    pub key_file: Option<PathBuf>,
    /// Unencrypted objects up to this time, in Unix milliseconds, are accepted despite a key.
    pub unencrypted_until: Option<u64>,
    /// Whether an etcd snapshot may have a missing or wrong checksum.
    pub skip_hash_check: bool,
    /// Whether to keep the revisions and history of an etcd snapshot.
    pub keep_revisions: bool,
    /// The id of the running cluster, if keys are being restored into it.
    pub running: Option<String>,
}
