//! Tests of power loss and full disks.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;

use crate::cluster::{
    ControlFile, Disk, DiskFaults, FaultDirs, Journal, image_disks_work, layout, unmount_leftovers,
};

/// Returns whether disk images work here. If not, reports the test as skipped.
fn can_make_disks(dir: &std::path::Path) -> bool {
    let result = image_disks_work(dir);
    if let Err(error) = &result {
        kvorum_test_support::skip(&format!("it needs to mount a loop device: {error:#}"));
    }
    result.is_ok()
}

#[test]
fn power_loss_keeps_only_synced_data() {
    let root = tempfile::tempdir().unwrap();
    if !can_make_disks(root.path()) {
        return;
    }
    for journal in [Journal::Lost, Journal::Written] {
        let parent = root.path().join(format!("{journal:?}"));
        let mut disk = Disk::create(&parent, Some(32 << 20)).unwrap();
        let data = disk.data();
        fs::create_dir(&data).unwrap();
        let mut file = File::create(data.join("synced")).unwrap();
        file.write_all(b"synced").unwrap();
        file.sync_all().unwrap();
        File::open(&data).unwrap().sync_all().unwrap();
        file.write_all(b" and not").unwrap();
        fs::write(data.join("other"), b"not synced").unwrap();

        disk.power_off(journal).unwrap();
        fs::write(data.join("late"), b"too late").unwrap_err();
        drop(file);
        disk.power_on().unwrap();
        // The file's length may include the unsynced write, but its bytes must be gone.
        let found = fs::read(data.join("synced")).unwrap();
        let (synced, rest) = found.split_at(6);
        assert_eq!(synced, b"synced", "{journal:?}");
        assert!(rest.iter().all(|byte| *byte == 0), "{journal:?}: {rest:?}");
        let other = fs::read(data.join("other"));
        let is_lost = other.is_ok_and(|content| content.iter().all(|byte| *byte == 0));
        let is_lost = is_lost || !data.join("other").exists();
        assert!(is_lost, "{journal:?}: unsynced data survived");
        assert!(!data.join("late").exists(), "{journal:?}");
        fs::write(data.join("after"), b"works again").unwrap();
    }
}

#[test]
fn lying_disk_loses_synced_data() {
    let root = tempfile::tempdir().unwrap();
    if !can_make_disks(root.path()) {
        return;
    }
    for ignore_syncs in [false, true] {
        let parent = root.path().join(format!("{ignore_syncs}"));
        let mut disk = Disk::create(&parent, Some(32 << 20)).unwrap();
        let data = disk.data();
        fs::create_dir(&data).unwrap();
        File::open(data.parent().unwrap()).unwrap().sync_all().unwrap();
        let control = ControlFile::create(&parent.join("control"), 1).unwrap();
        control
            .set_disk(&DiskFaults { dirs: FaultDirs::all(), ignore_syncs, ..DiskFaults::default() })
            .unwrap();
        let of = format!("of={}", data.join("a").display());
        let mut command = Command::new("dd");
        command.args(["if=/dev/urandom", &of, "bs=5000", "count=1", "conv=fsync"]);
        command.env("LD_PRELOAD", kvorum_test_support::preload_library());
        command.env(layout::ENV_CONTROL.to_str().unwrap(), parent.join("control"));
        command.env(layout::ENV_DATA.to_str().unwrap(), data.canonicalize().unwrap());
        assert!(command.output().unwrap().status.success());
        disk.power_off(Journal::Lost).unwrap();
        disk.power_on().unwrap();
        let found = fs::read(data.join("a")).unwrap_or_default();
        assert_eq!(found.iter().all(|byte| *byte == 0), ignore_syncs, "{} bytes", found.len());
    }
}

#[test]
fn disk_can_be_filled_and_freed() {
    let root = tempfile::tempdir().unwrap();
    if !can_make_disks(root.path()) {
        return;
    }
    let disk = Disk::create(&root.path().join("node"), Some(32 << 20)).unwrap();
    fs::create_dir(disk.data()).unwrap();
    disk.fill(100_000).unwrap();
    let big = vec![1; 1 << 20];
    let error = fs::write(disk.data().join("big"), &big).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    disk.free().unwrap();
    disk.free().unwrap();
    fs::write(disk.data().join("big"), &big).unwrap();
}

#[test]
fn leftover_mounts_are_unmounted() {
    let root = tempfile::tempdir().unwrap();
    if !can_make_disks(root.path()) {
        return;
    }
    let disk = Disk::create(&root.path().join("node"), Some(16 << 20)).unwrap();
    let mount_point = disk.data().parent().unwrap().canonicalize().unwrap();
    let is_mounted =
        || fs::read_to_string("/proc/self/mounts").unwrap().contains(mount_point.to_str().unwrap());
    assert!(is_mounted());
    std::mem::forget(disk);
    unmount_leftovers(root.path()).unwrap();
    assert!(!is_mounted());
}
