//! Inspects `--data-dir`: where the node's files belong, and whether there is data of etcd to take over. Nothing is
//! modified here, except that a link is put in place if a crash has prevented that.

use std::fs;
use std::path::{Path, PathBuf};

use kvorum::store::data_dir::{DataDir, IMPORTED, LOCK_OUT, RESTORING, TAKEOVER, finish_move};
use kvorum_config::{ETCD_MEMBER_DIR, ETCD_NODE_DIR};
use kvorum_etcd_snapshot::{DirError, EtcdDir};

use super::FlagError;
use super::misplaced_data::{self, has_etcd_files};

/// Entries of `--data-dir` that need no warning.
const EXPECTED_ENTRIES: [&str; 5] = [ETCD_MEMBER_DIR, LOCK_OUT, "fixtures", "secret", "lost+found"];
/// Maximum number of other entries that the warning names.
const MAX_NAMED_ENTRIES: usize = 10;

/// The contents of `--data-dir`.
pub(super) struct Inspection {
    /// The node's data directory.
    pub(super) root: PathBuf,
    /// Whether a node has run there, or was restored for it by `kvorum restore`.
    pub(super) has_identity: bool,
    /// Whether that node belongs to a cluster, or was recovered to form one.
    pub(super) has_cluster: bool,
    /// Whether `kvorum restore` wrote it, and no node has bootstrapped from it yet. A directory from
    /// `kvorum recover` does not count, because it was already chosen from among the surviving nodes.
    pub(super) is_from_backup: bool,
    /// The data of etcd, unless its takeover is complete.
    pub(super) etcd_dir: Option<EtcdDir>,
}

/// Inspects `dir`, and adds warnings to `notes`. `log` is `--wal-dir`.
///
/// # Errors
/// [`FlagError`] if etcd's files are unreadable, the directory holds the data of two nodes, or the data is elsewhere.
pub(super) fn inspect(
    dir: &Path,
    log: Option<&Path>,
    notes: &mut Vec<String>,
) -> Result<Inspection, FlagError> {
    let path = dir.display();
    let nested = dir.join(ETCD_NODE_DIR);
    check_link(&nested)?;
    let is_flat = dir.join("IDENTITY").exists();
    if is_flat && nested.join("IDENTITY").exists() {
        return Err(FlagError::failure(format!(
            "{path} contains the data of two nodes, one in the directory itself and one in `{ETCD_NODE_DIR}`; move one of them away"
        )));
    }

    let current = if is_flat { dir } else { &nested };
    let identity = DataDir::peek(current);
    let is_from_backup = identity.forces_new_cluster && !current.join("IDENTITY.old").exists();
    let etcd_dir = read_etcd_dir(dir, current, log, identity.has_cluster)?;

    // An identity alone is no data: a start that has failed, or has waited for its peers, leaves one.
    let has_data = etcd_dir.is_some() || identity.has_cluster || identity.forces_new_cluster;
    misplaced_data::check(Path::new("/"), dir, has_data, notes)?;

    // A node that has run keeps its place, because its log may be a mount point.
    let has_run = is_flat && (!is_from_backup || dir.join("log").exists());
    let stays = has_run || (!is_flat && dir.join(RESTORING).exists());
    if has_run {
        notes.push(format!(
            "this node's files are directly in {path}, so scripts that look for `{ETCD_MEMBER_DIR}` will not find them; stop it and move them into `{ETCD_NODE_DIR}`"
        ));
    } else if !is_flat {
        notes.extend(unrelated_entries(dir, log));
    }

    let has_identity = current.join("IDENTITY").exists();
    Ok(Inspection {
        root: if stays { dir.to_owned() } else { nested },
        has_identity,
        has_cluster: identity.has_cluster || (identity.forces_new_cluster && !is_from_backup),
        is_from_backup,
        etcd_dir,
    })
}

/// Makes sure that a node whose files have moved away from `root` does not pass for an empty one.
fn check_link(root: &Path) -> Result<(), FlagError> {
    finish_move(root).map_err(|error| FlagError::failure(error.to_string()))?;
    let Ok(target) = fs::read_link(root) else { return Ok(()) };
    if root.exists() {
        return Ok(());
    }
    Err(FlagError::failure(format!(
        "{} links to {}, which is missing or inaccessible; mount or copy the whole volume. If those files are lost, delete the link to start without them",
        root.display(),
        target.display()
    )))
}

/// Reads the data of etcd in `dir`, whose node is in `root`.
fn read_etcd_dir(
    dir: &Path,
    root: &Path,
    log: Option<&Path>,
    has_cluster: bool,
) -> Result<Option<EtcdDir>, FlagError> {
    let path = dir.display();
    let is_taking_over = root.join(TAKEOVER).exists();
    // The node was interrupted while it moved etcd's files aside.
    let is_taken_over = !is_taking_over && has_cluster && dir.join(LOCK_OUT).is_file();
    if is_taken_over || !has_etcd_files(dir) {
        return Ok(None);
    }

    // Ignoring either would silently lose data.
    if !is_taking_over
        && ["IDENTITY", "log", "state", "snapshots", IMPORTED].iter().any(|name| root.join(name).exists())
    {
        return Err(FlagError::failure(format!(
            "{path} contains both etcd's data, in `member/snap` and `member/wal`, and Kvorum's, in {}. Move Kvorum's away to start from etcd's, or etcd's to continue as before",
            root.display()
        )));
    }

    EtcdDir::read(dir, log).map(Some).map_err(|error| {
        let advice = match error {
            DirError::NoWal(_) => "if etcd or the restore used --wal-dir, pass it here too",
            DirError::Unreadable { .. } => {
                "start etcd, and stop it with SIGTERM once it has caught up. If that does not help, replace this member in etcd; only if no other member is intact, restore a snapshot"
            }
        };
        FlagError::failure(format!("cannot take over etcd's data: {error}; {advice}. etcd's files are unchanged"))
    })
}

/// Returns a warning if `dir` has entries that belong to other programs.
fn unrelated_entries(dir: &Path, log: Option<&Path>) -> Option<String> {
    let names = fs::read_dir(dir).ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<_> = names.filter(|name| !EXPECTED_ENTRIES.contains(&name.as_str())).collect();
    names.retain(|name| !log.is_some_and(|log| log.starts_with(dir.join(name))));
    names.sort();
    names.truncate(MAX_NAMED_ENTRIES);
    (!names.is_empty()).then(|| format!("ignoring other files in {}: {}", dir.display(), names.join(", ")))
}
