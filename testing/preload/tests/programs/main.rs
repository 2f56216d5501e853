//! Runs ordinary programs with the library preloaded: `dd` sees a failing disk, and `date` a shifted clock.

#[cfg(test)]
mod fixture;
#[cfg(test)]
#[path = "../../src/layout.rs"]
mod layout;

use std::fs;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use self::fixture::Fixture;

#[test]
fn connections_use_configured_source_address() {
    let bench = Fixture::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for (address, expected) in [(0, "127.0.0.1"), (0x7f01_0007, "127.1.0.7")] {
        bench.set(layout::ADDRESS, address);
        bench.run("bash", &["-c", &format!("exec 3<>/dev/tcp/127.0.0.1/{port}")]);
        assert_eq!(listener.accept().unwrap().1.ip().to_string(), expected);
    }
}

#[test]
fn faults_are_inactive_without_target_dirs() {
    let bench = Fixture::new();
    bench.set(layout::WRITE_ERRORS, 1);
    bench.set(layout::SYNC_ERRORS, 1);
    assert_eq!(bench.dd("data/log/a", &["conv=fsync"]), Ok(10_000));
    assert_eq!((bench.get(layout::WRITE_ERRORS), bench.get(layout::FAILED_WRITES)), (1, 0));
}

#[test]
fn write_fails_only_in_targeted_dir() {
    let bench = Fixture::new();
    bench.set(layout::TARGET_DIRS, layout::DIR_LOG);
    bench.set(layout::WRITE_ERRORS, 1);
    for file in ["data/state/a", "data/a", "elsewhere/a", "data/log/LOG", "database-log"] {
        assert_eq!(bench.dd(file, &[]), Ok(10_000), "{file}");
    }
    let error = bench.dd("data/log/a", &[]).unwrap_err();
    assert!(error.starts_with("0 bytes;") && error.contains("Input/output error"), "{error}");
    assert_eq!((bench.get(layout::WRITE_ERRORS), bench.get(layout::FAILED_WRITES)), (0, 1));
    assert_eq!(bench.dd("data/log/a", &[]), Ok(10_000), "only one failure was configured");

    bench.set(layout::TORN, 1);
    bench.set(layout::WRITE_ERRORS, 1);
    let error = bench.dd("data/log/a", &[]).unwrap_err();
    assert!(error.starts_with("500 bytes;"), "half of it has reached the file: {error}");

    bench.set(layout::TARGET_DIRS, layout::DIR_STATE | layout::DIR_OTHER);
    bench.set(layout::WRITE_ERROR_PER_MILLE, 1_000);
    assert_eq!(bench.dd("data/log/a", &[]), Ok(10_000));
    bench.dd("data/state/a", &[]).unwrap_err();
    bench.dd("data/snapshots/a", &[]).unwrap_err();
}

#[test]
fn fsync_fails_or_is_delayed() {
    for how in ["conv=fsync", "conv=fdatasync"] {
        let bench = Fixture::new();
        bench.set(layout::TARGET_DIRS, layout::DIR_LOG);
        bench.set(layout::SYNC_ERRORS, 1);
        let error = bench.dd("data/log/a", &[how]).unwrap_err();
        assert!(error.starts_with("10000 bytes;") && error.contains("Input/output error"), "{how}: {error}");
        assert_eq!(bench.get(layout::FAILED_SYNCS), 1);

        bench.set(layout::SYNC_DELAY_MICROS, 100_000);
        let started = Instant::now();
        assert_eq!(bench.dd("data/log/a", &[how]), Ok(10_000));
        assert!(started.elapsed() >= Duration::from_millis(100));
        assert_eq!(bench.get(layout::DELAYED), 1);
        bench.set(layout::WRITE_DELAY_MICROS, 30_000);
        assert_eq!(bench.dd("data/log/a", &[how]), Ok(10_000));
        assert!(started.elapsed() >= Duration::from_millis(100 + 100 + 10 * 30));

        bench.set(layout::SYNC_DELAY_MICROS, 0);
        bench.set(layout::WRITE_DELAY_MICROS, 0);
        bench.set(layout::SYNC_ERROR_PER_MILLE, 500);
        let fails = |seed| {
            bench.set(layout::SEED, seed);
            bench.dd("data/log/a", &[how]).is_err()
        };
        let outcomes: Vec<_> = (0..16).map(fails).collect();
        assert!(
            outcomes.contains(&true) && outcomes.contains(&false),
            "about half should fail: {outcomes:?}"
        );
        assert_eq!(fails(3), outcomes[3], "the same seed gives the same outcome");
    }
}

#[test]
fn skipped_fsync_reports_success() {
    let bench = Fixture::new();
    bench.set(layout::TARGET_DIRS, layout::DIR_LOG);
    bench.set(layout::SKIP_SYNCS, 1);
    assert_eq!(bench.dd("data/log/a", &["conv=fsync"]), Ok(10_000));
    assert_eq!(bench.get(layout::FAILED_SYNCS), 0);
}

#[test]
fn disk_fills_up_after_configured_bytes() {
    let bench = Fixture::new();
    bench.set(layout::TARGET_DIRS, layout::DIR_LOG | layout::DIR_STATE);
    bench.set(layout::SPACE_LIMITED, 1);
    bench.set(layout::FREE_BYTES, 3_500);
    let error = bench.dd("data/log/a", &[]).unwrap_err();
    assert!(error.starts_with("3500 bytes;") && error.contains("No space left"), "{error}");
    assert_eq!((bench.get(layout::FREE_BYTES), bench.get(layout::ENOSPC_WRITES)), (0, 1));
    let allocated = bench.run("fallocate", &["-l", "1000", "data/state/b"]);
    assert!(String::from_utf8_lossy(&allocated.stderr).contains("No space left"), "{allocated:?}");
    bench.set(layout::SPACE_LIMITED, 0);
    assert_eq!(bench.dd("data/log/a", &[]), Ok(10_000), "the space limit was lifted");
}

#[test]
fn archive_faults_affect_only_the_archive() {
    const NO_SPACE: u64 = 28;
    let bench = Fixture::new();
    bench.set(layout::ARCHIVE_DELAY_MICROS, 20_000);
    let started = Instant::now();
    assert_eq!(bench.dd("archive/a", &["conv=fsync"]), Ok(10_000));
    assert!(started.elapsed() >= Duration::from_millis(11 * 20), "ten writes and a sync");
    assert!(bench.get(layout::DELAYED) >= 11);

    bench.set(layout::ARCHIVE_ERROR, NO_SPACE);
    for file in ["data/log/a", "elsewhere/a", "archive-a"] {
        assert_eq!(bench.dd(file, &["conv=fsync"]), Ok(10_000), "{file}");
    }
    let error = bench.dd("archive/b", &[]).unwrap_err();
    assert!(error.starts_with("0 bytes;") && error.contains("No space left"), "{error}");
    assert_eq!(bench.get(layout::FAILED_WRITES), 1);
}

#[test]
fn wall_clock_jumps_in_both_directions() {
    let bench = Fixture::new();
    let started = Instant::now();
    let now = bench.seconds();
    for hours in [5, -7] {
        bench.set(layout::CLOCK_OFFSET, i64::cast_unsigned(hours * 3_600));
        let off = bench.seconds() - now - hours * 3_600;
        let elapsed = started.elapsed().as_secs().cast_signed();
        assert!((0..=elapsed + 1).contains(&off), "{hours} hours: off by {off} seconds");
    }
    assert!(bench.get(layout::CLOCK_READS) > 0);
    // Sleeping is unaffected: it uses the monotonic clock, or a deadline that is shifted back.
    let started = Instant::now();
    assert!(bench.run("timeout", &["60", "sleep", "0.2"]).status.success());
    assert!(started.elapsed() >= Duration::from_millis(200));
}

#[test]
fn unusable_control_file_exits_the_process() {
    let bench = Fixture::new();
    bench.set(layout::MAGIC, 1);
    let output = bench.run("date", &[]);
    assert_eq!(output.status.code(), Some(97), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("not a control file"), "{output:?}");
    fs::remove_file(bench.root.path().join("control")).unwrap();
    assert_eq!(bench.run("date", &[]).status.code(), Some(97));
}
