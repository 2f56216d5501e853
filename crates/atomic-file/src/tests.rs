//! Tests of what a replacement keeps, and of what it does not replace.

use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{chown, symlink};

use tempfile::TempDir;

use super::*;

/// Creates a directory with one file, which contains `old`.
fn old_file(bits: u32) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    fs::write(&path, "old").unwrap();
    fs::set_permissions(&path, Permissions::from_mode(bits)).unwrap();
    (dir, path)
}

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn count_files(dir: &TempDir) -> usize {
    fs::read_dir(dir.path()).unwrap().count()
}

#[test]
fn replaced_file_keeps_its_mode_unless_that_publishes_a_secret() {
    for (mode, before, after) in [
        (PRIVATE, 0o664, 0o664),
        (PRIVATE, 0o755, 0o755),
        (PUBLIC, 0o400, 0o400),
        (SECRET, 0o640, 0o640),
        (SECRET, 0o644, 0o640),
    ] {
        let (dir, path) = old_file(before);
        replace(&path, b"new", mode).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!((mode_of(&path), count_files(&dir)), (after, 1), "{mode:?} {before:o}");
    }
}

#[test]
fn new_file_has_its_mode_under_the_umask() {
    let dir = tempfile::tempdir().unwrap();
    let [plain, ordinary, private] = ["plain", "ordinary", "private"].map(|name| dir.path().join(name));
    fs::write(&plain, "").unwrap();
    replace(&ordinary, b"new", ORDINARY).unwrap();
    replace(&private, b"new", PRIVATE).unwrap();
    assert_eq!((mode_of(&ordinary), mode_of(&private)), (mode_of(&plain), 0o600));
}

#[test]
fn owner_is_kept_except_in_a_shared_directory() {
    let (dir, path) = old_file(0o644);
    // Only root can give the file away. For other users, it stays their own throughout.
    let _ = chown(&path, Some(1_234), Some(1_235));
    let owner = |path: &Path| fs::metadata(path).map(|it| (it.uid(), it.gid())).unwrap();
    let before = owner(&path);
    replace(&path, b"new", PRIVATE).unwrap();
    assert_eq!(owner(&path), before);

    fs::set_permissions(dir.path(), Permissions::from_mode(STICKY | 0o777)).unwrap();
    replace(&path, b"newer", PRIVATE).unwrap();
    assert_eq!(owner(&path), owner(dir.path()));
}

#[test]
fn dropped_replacement_leaves_only_the_old_file() {
    let (dir, path) = old_file(0o600);
    let replacement = Replacement::open(&path, ORDINARY).unwrap();
    replacement.file().write_all(b"new").unwrap();
    assert_eq!(replacement.file().metadata().unwrap().mode() & 0o777, 0o600);
    drop(replacement);
    assert_eq!((fs::read(&path).unwrap(), count_files(&dir)), (b"old".to_vec(), 1));
}

#[test]
fn leftover_of_a_killed_run_is_removed() {
    let (dir, path) = old_file(0o600);
    fs::write(dir.path().join("file.unfinished-abc"), "ne").unwrap();
    replace(&path, b"new", PRIVATE).unwrap();
    assert_eq!(count_files(&dir), 1);
}

#[test]
fn longest_name_can_be_written() {
    let dir = tempfile::tempdir().unwrap();
    replace(&dir.path().join("键".repeat(85)), b"new", PRIVATE).unwrap();
}

#[test]
fn symbolic_links_stay_and_their_target_is_replaced_or_created() {
    let (dir, path) = old_file(0o640);
    let [first, second] = ["first", "second"].map(|name| dir.path().join(name));
    symlink("second", &first).unwrap();
    symlink("file", &second).unwrap();
    for bits in [0o640, 0o600] {
        replace(&first, b"new", PRIVATE).unwrap();
        assert!(first.is_symlink() && second.is_symlink());
        assert_eq!((fs::read(&path).unwrap(), mode_of(&path)), (b"new".to_vec(), bits));
        fs::remove_file(&path).unwrap();
    }

    symlink("first", &path).unwrap();
    replace(&first, b"new", PRIVATE).unwrap_err();
}

#[test]
fn pipes_and_open_descriptors_are_written_in_place() {
    let (mut reader, writer) = io::pipe().unwrap();
    replace(Path::new(&format!("/dev/fd/{}", writer.as_raw_fd())), b"new", PRIVATE).unwrap();
    let mut received = [0; 3];
    reader.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"new");

    let (_dir, path) = old_file(0o600);
    let log = File::options().append(true).open(&path).unwrap();
    replace(Path::new(&format!("/dev/fd/{}", log.as_raw_fd())), b" and new", PRIVATE).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"old and new");
}

#[test]
fn replaced_file_keeps_its_acl() {
    // Only the owner and user 1234 may read. Each entry has a tag, permissions and an ID.
    let entries =
        [(1_u16, 6_u16, u32::MAX), (2, 4, 1_234), (4, 0, u32::MAX), (16, 4, u32::MAX), (32, 0, u32::MAX)];
    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        acl.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    let (dir, path) = old_file(0o600);
    if rustix::fs::setxattr(&path, ACL, &acl, XattrFlags::empty()).is_err() {
        return kvorum_test_support::skip("the file system has no ACLs");
    }

    persist(NamedTempFile::new_in(&dir).unwrap(), &path, PRIVATE).unwrap();
    let mut kept = vec![0; acl.len()];
    getxattr(&path, ACL, &mut kept[..]).unwrap();
    assert_eq!((kept, mode_of(&path)), (acl, 0o640));
}
