//! Files of etcd in the data folder: those of a restore are taken, and all others refused. Nothing is changed
//! here.

use std::path::Path;

use kvorum::config::{ETCD_FILES, ETCD_FILES_KEPT, ETCD_FILES_TAKEN};
use kvorum_etcd_snapshot::Restored;

use super::Refusal;

/// Names in a data folder by which it is known that a node has run there.
const OWN: [&str; 6] = ["IDENTITY", "log", "state", "snapshots", ETCD_FILES_TAKEN, ETCD_FILES_KEPT];

/// The restore that has made `folder`, if one has and its node is no member yet. `log` is `--wal-dir`.
///
/// # Errors
/// When an etcd has run there, or etcd's files were put beside those of a node.
pub(super) fn look(folder: &Path, log: Option<&Path>) -> Result<Option<Restored>, Refusal> {
    let (shown, mut files) = (folder.display(), folder.join(ETCD_FILES));
    if let Some(own) = OWN.into_iter().find(|name| folder.join(name).exists()) {
        // To pass over them would be to lose a restore without a word.
        if Restored::database(&files).exists() {
            return Err(Refusal::failure(format!(
                "{shown} holds both etcd's `{ETCD_FILES}` and a node's own `{own}`. To begin with restored data, move everything but `{ETCD_FILES}` out of it; to go on as before, move `{ETCD_FILES}` out"
            )));
        }
        files = folder.join(ETCD_FILES_TAKEN);
    }
    if !files.exists() {
        return Ok(None);
    }
    Restored::read(&files, log).map(Some).map_err(|why| {
        Refusal::failure(format!(
            "{shown} holds the data of an etcd, which is taken only as `etcdutl snapshot restore` leaves it, but {why}. Nothing was changed. Save a snapshot of the running etcd by `etcdctl snapshot save FILE`, and restore that into a new folder on every member; if the restore had --wal-dir, give it here too. If no etcd runs any more, restore {} of the member that stopped last, with --skip-hash-check. To copy a cluster while it runs, see `kvorum migrate --help`",
            Restored::database(&files).display()
        ))
    })
}
