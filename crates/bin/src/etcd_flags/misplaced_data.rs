//! Finds the data that `--data-dir` was meant to name. A relative path depends on the working directory, which a new
//! image changes, and Bitnami's entry script sets a path of its own. The node would then serve an empty store.
//!
//! An absolute path is never refused, so that is how a new member starts beside the data of another.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf, absolute};

use kvorum_config::{BITNAMI_DATA_DIR, ETCD_MEMBER_DIR, ETCD_NODE_DIR};

use super::FlagError;

/// Working directories, relative to the root: of system units and etcd's older images, of its newer images and
/// Kvorum's, and of Bitnami's.
const WORKING_DIRS: [&str; 3] = ["", "var/lib/etcd", "opt/bitnami/etcd"];

/// Looks for other data that `dir` may mean, in the file system whose root is `top`. Adds a warning to `notes` if there
/// is some, and the node may start all the same. `has_data` says whether `dir` has a cluster, or data to form one.
///
/// # Errors
/// [`FlagError`] if `dir` is relative and has no data, and there is some elsewhere.
pub(super) fn check(
    top: &Path,
    dir: &Path,
    has_data: bool,
    notes: &mut Vec<String>,
) -> Result<(), FlagError> {
    if has_data && dir.is_absolute() {
        return Ok(());
    }
    let others = candidates(top, dir).into_iter().filter(|other| !is_same_dir(other, dir));
    let found: Vec<_> = others.filter_map(|other| describe(&other)).collect();
    if found.is_empty() {
        return Ok(());
    }

    let found = found.join(", and ");
    let own = absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let own = own.display();
    if has_data || dir.is_absolute() {
        notes
            .push(format!("this member uses {own}, but {found}; if that is its data, name it in --data-dir"));
        return Ok(());
    }
    Err(FlagError::failure(format!(
        "the data directory {} is relative, and {own} has no data, but {found}. If that is this member's, set --data-dir or ETCD_DATA_DIR to that path. To start an empty member instead, set it to {own}. No file was changed",
        dir.display()
    )))
}

/// Returns the other directories that etcd may have used when it was given `dir`.
fn candidates(top: &Path, dir: &Path) -> Vec<PathBuf> {
    let mut candidates = vec![top.join(BITNAMI_DATA_DIR)];
    if dir.is_relative() {
        candidates.extend(WORKING_DIRS.map(|working_dir| top.join(working_dir).join(dir)));
    }
    candidates
}

/// Says what data `dir` holds, if any.
fn describe(dir: &Path) -> Option<String> {
    let path = dir.display();
    let member = dir.join(ETCD_MEMBER_DIR);
    if has_etcd_files(dir) {
        return Some(format!("{path} has etcd's data"));
    }
    if dir.join(ETCD_NODE_DIR).join("IDENTITY").exists() {
        return Some(format!("{path} has Kvorum's data"));
    }

    // Only its owner may read etcd's directory, and a new image may run as another user.
    let is_closed = fs::read_dir(member).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    (is_closed && dir.is_dir()).then(|| format!("{path}, which this user cannot read, may have etcd's data"))
}

/// Returns whether the data directory `dir` has a database or a WAL of etcd.
pub(super) fn has_etcd_files(dir: &Path) -> bool {
    let has_entries = |dir: PathBuf| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    ["snap", "wal"].iter().any(|name| has_entries(dir.join(ETCD_MEMBER_DIR).join(name)))
}

fn is_same_dir(one: &Path, other: &Path) -> bool {
    let inode = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    inode(one).is_some_and(|it| inode(other) == Some(it))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const RELATIVE: &str = "misplaced.etcd";

    fn create(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    /// Returns the warnings, or the error.
    fn start(top: &Path, dir: &Path, has_data: bool) -> Result<String, String> {
        let mut notes = Vec::new();
        check(top, dir, has_data, &mut notes).map_err(|error| error.message)?;
        Ok(notes.join("\n"))
    }

    #[test]
    fn relative_dir_without_data_is_refused_if_data_is_in_a_usual_place() {
        let dir = Path::new(RELATIVE);
        for place in [
            "misplaced.etcd",
            "var/lib/etcd/misplaced.etcd",
            "opt/bitnami/etcd/misplaced.etcd",
            "bitnami/etcd/data",
        ] {
            for file in ["member/snap/db", "member/wal/0.wal", "member/kvorum/IDENTITY"] {
                let top = tempfile::tempdir().unwrap();
                let other = top.path().join(place);
                fs::create_dir_all(other.join("member/snap")).unwrap();
                assert_eq!(start(top.path(), dir, false).unwrap(), "");

                create(&other.join(file));
                let other = other.to_str().unwrap();
                let message = start(top.path(), dir, false).unwrap_err();
                let way_out = format!("set it to {}", absolute(dir).unwrap().display());
                assert!(message.contains(other) && message.contains(&way_out), "{message}");
                assert!(start(top.path(), dir, true).unwrap().contains(other));
            }
        }
    }

    #[test]
    fn absolute_dir_is_never_refused() {
        let top = tempfile::tempdir().unwrap();
        let bitnami = top.path().join(BITNAMI_DATA_DIR);
        create(&bitnami.join("member/kvorum/IDENTITY"));
        let dir = top.path().join("new");
        assert!(start(top.path(), &dir, false).unwrap().contains(BITNAMI_DATA_DIR));
        assert_eq!(start(top.path(), &dir, true).unwrap(), "");
        assert_eq!(start(top.path(), &bitnami, false).unwrap(), "");
    }

    #[test]
    fn unreadable_dir_counts_as_data() {
        let top = tempfile::tempdir().unwrap();
        let other = top.path().join(RELATIVE);
        create(&other.join("member/snap/db"));
        fs::set_permissions(&other, fs::Permissions::from_mode(0o000)).unwrap();
        let started = start(top.path(), Path::new(RELATIVE), false);
        fs::set_permissions(&other, fs::Permissions::from_mode(0o700)).unwrap();
        assert!(started.unwrap_err().contains(other.to_str().unwrap()));
    }
}
