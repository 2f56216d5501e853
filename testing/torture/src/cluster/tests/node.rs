//! Tests of which node behaviour is allowed, with a shell script in place of the server.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kvorum_harness::links::Links;
use tempfile::TempDir;

use crate::cluster::node::{Exit, Node};
use crate::cluster::ports::Ports;
use crate::cluster::{DiskFaults, FaultDirs, Settings, WhenFull};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Functions that end a script: `idle` keeps running its traps, and `block` has none. Both create a marker.
const FUNCTIONS: &str = r#"idle() { : >"$0.idle"; while :; do sleep 0.01; done; }
block() { : >"$0.idle"; exec sleep 60; }"#;
/// A server script that idles until SIGTERM.
const IDLE: &str = "trap 'exit 0' TERM; idle";

fn node(root: &TempDir, script: &str) -> Node {
    node_with(root, script, |_| {})
}

fn node_with(root: &TempDir, script: &str, set: impl FnOnce(&mut Settings)) -> Node {
    let binary = root.path().join("server");
    let source = binary.with_extension("sh");
    fs::write(&source, format!("#!/bin/sh\n{FUNCTIONS}\n{script}\n")).unwrap();
    // If this process wrote the executable, another test's child could inherit the descriptor and cause ETXTBSY.
    assert!(Command::new("install").arg(&source).arg(&binary).status().unwrap().success());
    let mut settings = Settings::new(binary, root.path(), 1);
    set(&mut settings);
    Node::new(1, &settings, &mut Ports::new(20_000..27_000), &Links::default()).unwrap()
}

async fn wait_for_exit(node: &mut Node) -> Exit {
    let started = Instant::now();
    loop {
        if let Some(exit) = node.reap().unwrap() {
            return exit;
        }
        assert!(started.elapsed() < TIMEOUT, "the process did not exit: {}", node.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts the node, and waits until its script has exited or has called `idle` or `block`.
async fn start(node: &mut Node, root: &TempDir) {
    let (started, marker) = (Instant::now(), root.path().join("server.idle"));
    let _ = fs::remove_file(&marker);
    node.start().unwrap();
    while !marker.exists() && process_state(root.path()) != "Z" {
        assert!(started.elapsed() < TIMEOUT, "the script did not start: {}", node.log());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until the kernel reports the process as stopped, or as no longer stopped.
async fn wait_until_paused(root: &Path, is_paused: bool) {
    let started = Instant::now();
    while (process_state(root) == "T") != is_paused {
        assert!(started.elapsed() < TIMEOUT, "{}", process_state(root));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn process_state(root: &Path) -> String {
    let pid = fs::read_to_string(root.join("node-1/pid")).unwrap();
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.split(") ").nth(1).unwrap().chars().take(1).collect()
}

#[tokio::test]
async fn unexpected_exit_is_problem() {
    for (script, expected) in [
        ("exit 0", "exit status: 0"),
        ("echo 'all is lost' >&2; exit 1", "all is lost"),
        ("kill -SEGV $$", "signal: 11"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let mut node = node(&root, script);
        node.start().unwrap();
        match wait_for_exit(&mut node).await {
            Exit::Problem(message) => assert!(message.contains(expected), "{script}: {message}"),
            exit @ (Exit::Stopped | Exit::Allowed(_) | Exit::PortTaken) => panic!("{script}: {exit:?}"),
        }
    }
}

#[tokio::test]
async fn disk_failure_allows_orderly_exit_but_no_crash() {
    for (script, is_allowed) in
        [("exit 1", true), ("exit 0", false), ("exit 101", false), ("kill -ABRT $$", false)]
    {
        let root = tempfile::tempdir().unwrap();
        let mut node = node(&root, &format!("sleep 0.1; {script}"));
        node.start().unwrap();
        let faults = DiskFaults { dirs: FaultDirs::all(), sync_errors: 1, ..DiskFaults::default() };
        let fault_id = node.begin_disk_faults(faults).unwrap();
        let exit = wait_for_exit(&mut node).await;
        assert_eq!(matches!(exit, Exit::Allowed(_)), is_allowed, "{script}: {exit:?}");
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert!(!node.wants_start(), "its disk is still failing");
        node.end_disk_faults(fault_id).unwrap();
        assert!(node.wants_start());
        // After the restart the disk is healthy, so an exit is no longer allowed.
        node.start().unwrap();
        let exit = wait_for_exit(&mut node).await;
        assert!(matches!(exit, Exit::Problem(_)), "{script}: {exit:?}");
    }
}

#[tokio::test]
async fn full_disk_allows_exit_as_fault_specifies() {
    for (when_full, is_allowed, starts) in [
        (WhenFull::MayExit, true, false),
        (WhenFull::MustRestart, true, true),
        (WhenFull::MustKeepRunning, false, true),
    ] {
        let root = tempfile::tempdir().unwrap();
        let mut node = node(&root, "sleep 0.1; exit 1");
        node.start().unwrap();
        // No disk has this much free space, so nothing is actually filled.
        let fault_id = node.fill_disk(u64::MAX / 2, when_full).unwrap();
        let exit = wait_for_exit(&mut node).await;
        assert_eq!(matches!(exit, Exit::Allowed(_)), is_allowed, "{when_full:?}: {exit:?}");
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert_eq!(node.wants_start(), starts, "{when_full:?}");
        node.free_disk(fault_id).unwrap();
        assert!(node.wants_start());
    }
}

#[tokio::test]
async fn node_restarts_after_data_loss() {
    let root = tempfile::tempdir().unwrap();
    let mut node = node(&root, IDLE);
    start(&mut node, &root).await;
    let data = node.disk.data();
    fs::create_dir_all(data.join("log")).unwrap();
    node.lose_data().unwrap();
    assert!(!data.exists() && !node.is_running() && node.wants_start());
    node.lose_data().unwrap();
}

#[tokio::test]
async fn descriptor_limit_is_applied() {
    let root = tempfile::tempdir().unwrap();
    let script = "echo soft $(ulimit -Sn) hard $(ulimit -Hn) >&2";
    let mut node = node_with(&root, script, |settings| settings.descriptors = Some(99));
    node.start().unwrap();
    wait_for_exit(&mut node).await;
    assert!(node.log().contains("soft 99 hard 99"), "{}", node.log());
}

#[tokio::test]
async fn slow_disk_and_clock_jump_allow_no_exit() {
    let root = tempfile::tempdir().unwrap();
    let mut node = node(&root, "sleep 0.1; exit 1");
    node.start().unwrap();
    let slow = DiskFaults { sync_delay: Duration::from_millis(1), ..DiskFaults::default() };
    node.begin_disk_faults(slow).unwrap();
    node.shift_clock(3_600).unwrap();
    assert!(matches!(wait_for_exit(&mut node).await, Exit::Problem(_)));
}

#[tokio::test]
async fn shutdown_must_be_clean() {
    let root = tempfile::tempdir().unwrap();
    let mut clean = node(&root, IDLE);
    start(&mut clean, &root).await;
    clean.terminate().unwrap();
    assert_eq!(wait_for_exit(&mut clean).await, Exit::Stopped);
    assert!(!clean.wants_start(), "the node is kept down");

    let root = tempfile::tempdir().unwrap();
    let mut other = node(&root, "trap 'exit 3' TERM; idle");
    start(&mut other, &root).await;
    other.terminate().unwrap();
    match wait_for_exit(&mut other).await {
        Exit::Problem(message) => assert!(message.contains("exit status: 3"), "{message}"),
        exit @ (Exit::Stopped | Exit::Allowed(_) | Exit::PortTaken) => panic!("{exit:?}"),
    }
}

#[tokio::test]
async fn death_by_sigterm_is_allowed_only_before_first_log_line() {
    let root = tempfile::tempdir().unwrap();
    let mut starting = node(&root, "block");
    start(&mut starting, &root).await;
    starting.terminate().unwrap();
    assert_eq!(wait_for_exit(&mut starting).await, Exit::Stopped);

    let root = tempfile::tempdir().unwrap();
    let mut running = node(&root, "echo the node is running >&2; block");
    start(&mut running, &root).await;
    running.terminate().unwrap();
    assert!(matches!(wait_for_exit(&mut running).await, Exit::Problem(_)));

    let root = tempfile::tempdir().unwrap();
    let mut again = node(&root, r#"echo 'event="restarting"' >&2; echo a late line >&2; block"#);
    start(&mut again, &root).await;
    again.terminate().unwrap();
    assert_eq!(wait_for_exit(&mut again).await, Exit::Stopped);
}

#[tokio::test]
async fn exit_just_before_kill_is_reported() {
    let root = tempfile::tempdir().unwrap();
    let mut node = node(&root, "exit 1");
    start(&mut node, &root).await;
    node.kill().unwrap();
    assert!(matches!(wait_for_exit(&mut node).await, Exit::Problem(_)));
}

#[tokio::test]
async fn node_runs_again_after_last_fault_releases_it() {
    let root = tempfile::tempdir().unwrap();
    let mut node = node(&root, IDLE);
    assert!(node.wants_start());
    start(&mut node, &root).await;
    node.kill().unwrap();
    node.kill().unwrap();
    assert_eq!(node.reap().unwrap(), None, "a kill by the harness is not reported as an exit");
    node.release();
    assert!(!node.wants_start());
    node.release();
    assert!(node.wants_start());

    start(&mut node, &root).await;
    node.pause().unwrap();
    node.pause().unwrap();
    node.resume().unwrap();
    wait_until_paused(root.path(), true).await;
    assert!(node.is_running() && !node.is_responsive());
    node.resume().unwrap();
    wait_until_paused(root.path(), false).await;
    assert!(node.is_responsive());
}

#[tokio::test]
async fn crash_looping_node_is_not_restarted() {
    let root = tempfile::tempdir().unwrap();
    let mut node = node(&root, "exit 1");
    let started = Instant::now();
    let mut starts = 0;
    while !node.is_crash_looping() {
        if node.wants_start() {
            node.start().unwrap();
            starts += 1;
            assert!(matches!(wait_for_exit(&mut node).await, Exit::Problem(_)));
        }
        assert!(started.elapsed() < TIMEOUT);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(starts > 1 && !node.wants_start());
}

#[tokio::test]
async fn exit_on_corruption_is_allowed_and_final() {
    let root = tempfile::tempdir().unwrap();
    let mut node = node(&root, "echo 'checksum mismatch' >&2; exit 1");
    node.set_corruption("bit 3".to_owned());
    node.start().unwrap();
    match wait_for_exit(&mut node).await {
        Exit::Allowed(reason) => assert!(reason.contains("checksum mismatch"), "{reason}"),
        exit @ (Exit::Stopped | Exit::PortTaken | Exit::Problem(_)) => panic!("{exit:?}"),
    }
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(!node.wants_start(), "the node must be replaced, not restarted");
}
