//! Detects etcd files in the data directory: the output of a snapshot restore is accepted, and anything else
//! is rejected. Nothing is modified here.

use std::path::Path;

use kvorum::config::{ETCD_IMPORTED_DIR, ETCD_MEMBER_DIR, ETCD_RESTORED_DIR};
use kvorum_etcd_snapshot::Restored;

use super::FlagError;

/// Entries of a data directory that show that a Kvorum node has run there.
const KVORUM_FILES: [&str; 6] =
    ["IDENTITY", "log", "state", "snapshots", ETCD_RESTORED_DIR, ETCD_IMPORTED_DIR];

/// Returns the etcd restore in `dir`, if there is one and its node is not yet a member. `log` is `--wal-dir`.
///
/// # Errors
/// [`FlagError`] if etcd has run in the directory, or etcd's files were placed beside a node's own.
pub(super) fn inspect(dir: &Path, log: Option<&Path>) -> Result<Option<Restored>, FlagError> {
    let (path, mut files) = (dir.display(), dir.join(ETCD_MEMBER_DIR));
    if let Some(own) = KVORUM_FILES.into_iter().find(|name| dir.join(name).exists()) {
        // Ignoring them would silently lose a restore.
        if Restored::database(&files).exists() {
            return Err(FlagError::failure(format!(
                "{path} contains both etcd's `{ETCD_MEMBER_DIR}` and Kvorum's `{own}`. To start from the restored data, move everything but `{ETCD_MEMBER_DIR}` out of it; to continue as before, move `{ETCD_MEMBER_DIR}` out"
            )));
        }
        files = dir.join(ETCD_RESTORED_DIR);
    }
    if !files.exists() {
        return Ok(None);
    }
    Restored::read(&files, log).map(Some).map_err(|why| {
        FlagError::failure(format!(
            "{path} contains etcd data, which is accepted only as written by `etcdutl snapshot restore`, but {why}. Nothing was changed. Save a snapshot of the running etcd with `etcdctl snapshot save FILE`, and restore it into a new directory on every member; if the restore used --wal-dir, pass it here too. If etcd is no longer running, restore {} from the member that stopped last, with --skip-hash-check. To copy a running cluster, see `kvorum migrate --help`",
            Restored::database(&files).display()
        ))
    })
}
