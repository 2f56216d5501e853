//! Tests of the control file, from the harness's and the preload library's side.

use std::process::Command;
use std::time::Duration;

use crate::cluster::{ArchiveFault, ControlFile, DiskFaults, FaultCounts, FaultDirs, layout};

fn words(path: &std::path::Path) -> Vec<u64> {
    let bytes = std::fs::read(path).unwrap();
    bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes).collect()
}

#[test]
fn control_file_matches_layout() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control");
    let control = ControlFile::create(&path, 7).unwrap();
    let blank = words(&path);
    assert_eq!(blank.len(), layout::WORDS);
    assert_eq!((blank[layout::MAGIC], blank[layout::SEED]), (layout::MAGIC_VALUE, 7));
    assert_eq!(blank[layout::TARGET_DIRS], 0, "no directory is affected");

    control.set_clock(-90).unwrap();
    let faults = DiskFaults {
        dirs: FaultDirs { log: true, state: false, other: true },
        write_errors: 2,
        torn: true,
        sync_error_per_mille: 5,
        free_bytes: Some(4_096),
        sync_delay: Duration::from_millis(3),
        ..DiskFaults::default()
    };
    control.set_disk(&faults).unwrap();
    let set = words(&path);
    assert_eq!(set[layout::CLOCK_OFFSET].cast_signed(), -90);
    assert_eq!(set[layout::TARGET_DIRS], layout::DIR_LOG | layout::DIR_OTHER);
    assert_eq!((set[layout::WRITE_ERRORS], set[layout::TORN]), (2, 1));
    assert_eq!((set[layout::SYNC_ERROR_PER_MILLE], set[layout::SYNC_ERRORS]), (5, 0));
    assert_eq!((set[layout::SPACE_LIMITED], set[layout::FREE_BYTES]), (1, 4_096));
    assert_eq!((set[layout::SYNC_DELAY_MICROS], set[layout::WRITE_DELAY_MICROS]), (3_000, 0));

    control.set_disk(&DiskFaults::default()).unwrap();
    let cleared = words(&path);
    assert_eq!(
        (cleared[layout::TARGET_DIRS], cleared[layout::SPACE_LIMITED], cleared[layout::TORN]),
        (0, 0, 0)
    );
}

#[test]
fn disk_faults_merge() {
    let slow = DiskFaults {
        dirs: FaultDirs { log: true, ..FaultDirs::default() },
        sync_delay: Duration::from_millis(50),
        ..DiskFaults::default()
    };
    let full = DiskFaults { dirs: FaultDirs::all(), free_bytes: Some(9), ..DiskFaults::default() };
    let both = slow.merge(&full);
    assert_eq!((both.dirs, both.free_bytes), (FaultDirs::all(), Some(9)));
    assert_eq!(both.sync_delay, Duration::from_millis(50));
    assert!(both.allows_exit() && !slow.allows_exit());
}

#[test]
fn archive_fault_affects_no_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control");
    let control = ControlFile::create(&path, 1).unwrap();
    let full = DiskFaults { archive: Some(ArchiveFault::Full), ..DiskFaults::default() };
    assert!(!full.allows_exit());
    control.set_disk(&full.merge(&DiskFaults::default())).unwrap();
    let set = words(&path);
    assert_eq!((set[layout::ARCHIVE_ERROR], set[layout::TARGET_DIRS]), (libc::ENOSPC as u64, 0));
    let late = ArchiveFault::Slow(Duration::from_millis(2));
    control.set_disk(&DiskFaults { archive: Some(late), ..DiskFaults::default() }).unwrap();
    let set = words(&path);
    assert_eq!((set[layout::ARCHIVE_ERROR], set[layout::ARCHIVE_DELAY_MICROS]), (0, 2_000));
}

#[test]
fn preloaded_program_sees_injected_fault() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control");
    let control = ControlFile::create(&path, 1).unwrap();
    let data = dir.path().canonicalize().unwrap().join("data");
    std::fs::create_dir_all(data.join("log")).unwrap();
    let run = |program: &str, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).env("LD_PRELOAD", kvorum_test_support::preload_library());
        command.env(layout::ENV_CONTROL.to_str().unwrap(), &path);
        command.env(layout::ENV_DATA.to_str().unwrap(), &data).output().unwrap()
    };
    let of = format!("of={}", data.join("log/a").display());
    let dd = ["if=/dev/zero", &of, "bs=100", "count=1", "conv=fsync"];
    assert!(run("dd", &dd).status.success());
    let faults = DiskFaults { dirs: FaultDirs::all(), sync_errors: 1, ..DiskFaults::default() };
    control.set_disk(&faults).unwrap();
    assert!(!run("dd", &dd).status.success());
    assert!(run("dd", &dd).status.success(), "only one sync should fail");
    assert_eq!(control.counts().unwrap(), FaultCounts { failed_syncs: 1, ..FaultCounts::default() });
}
