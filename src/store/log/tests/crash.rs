//! Crash tests that kill a real process.
//!
//! The test re-executes itself as a child that runs random operations on a log, and prints each step before
//! attempting it and after it is acknowledged. The parent sends SIGKILL at a random time, replays the same
//! steps on the model, and opens the log. The log must match the model at some step between the last
//! acknowledged and the last attempted one: nothing acknowledged is lost, no write is partial, nothing
//! truncated or purged reappears, and the vote is the latest. The next round continues in the same directory,
//! so any corruption accumulates.
//!
//! `KVORUM_CRASH_ROUNDS` (default 30) and `TEST_SEED` configure the run.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use super::*;

const DIR: &str = "KVORUM_CRASH_DIR";

fn options() -> LogOptions {
    // Small buffers, so that the test covers SST files, flushes and WAL recycling.
    LogOptions { cache_bytes: 50_000, write_buffer_bytes: 128 * 1024, ..LogOptions::default() }
}

/// The child process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs as a child process"]
async fn crash_test_child_process() {
    let dir = std::env::var(DIR).expect("the parent names the directory");
    let mut rng = SplitMix64(seed_from_env());
    let store = RocksLogStore::open(Path::new(&dir), options(), panicking()).unwrap();
    let mut model = Model::from_store(&store).await;
    println!("\nopen");
    let (confirm, mut waiting) = mpsc::channel::<(u64, Flushed)>(64);
    tokio::spawn(async move {
        while let Some((step, flushed)) = waiting.recv().await {
            flushed.await.unwrap().unwrap();
            println!("done {step}");
        }
    });
    for number in 1..=u64::MAX {
        let step = model.choose(rng.random_input());
        println!("try {number}");
        match request(&store, &step).await {
            // Several appends are in flight at once, as in Raft.
            Some(flushed) => confirm.send((number, flushed)).await.unwrap(),
            None if step.is_acknowledged() => println!("done {number}"),
            None => {}
        }
        model.apply(&step);
    }
}

/// The child's output: whether it opened the log, and its last acknowledged and attempted steps.
struct ChildProgress {
    opened_log: bool,
    done: u64,
    tried: u64,
}

fn run_and_kill(dir: &Path, seed: u64, after: Duration) -> ChildProgress {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "store::log::tests::crash::crash_test_child_process", "--nocapture"])
        .env(DIR, dir)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let (opened, child_opened) = sync_channel(1);
    let listener = thread::Builder::new()
        .spawn(move || {
            let mut progress = ChildProgress { opened_log: false, done: 0, tried: 0 };
            for line in output.lines().map(Result::unwrap) {
                match line.split_once(' ') {
                    Some(("done", step)) => progress.done = progress.done.max(step.parse().unwrap()),
                    Some(("try", step)) => progress.tried = step.parse().unwrap(),
                    _ if line == "open" => {
                        progress.opened_log = true;
                        let _ = opened.send(());
                    }
                    _ => {}
                }
            }
            progress
        })
        .unwrap();
    // If the child dies early, its output closes and ends this wait.
    let _ = child_opened.recv_timeout(Duration::from_secs(60));
    thread::sleep(after);
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert!(!status.success(), "the child exited before it was killed");
    listener.join().unwrap()
}

#[tokio::test]
async fn sigkill_loses_no_acknowledged_step() {
    let rounds = std::env::var("KVORUM_CRASH_ROUNDS").map_or(30, |rounds| rounds.parse().unwrap());
    let seed = seed_from_env();
    println!("{SEED}={seed}");
    let mut rng = SplitMix64(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut before = {
        let store = open(dir.path());
        let model = Model::from_store(&store).await;
        store.close().await.unwrap();
        model
    };
    let mut total = 0;
    for round in 0..rounds {
        let seed = rng.below(u64::MAX);
        let progress = run_and_kill(dir.path(), seed, Duration::from_millis(rng.below(120)));
        assert!(progress.opened_log, "round {round}: the child did not open the log");
        total += progress.done;

        let store = RocksLogStore::open(dir.path(), options(), panicking()).unwrap();
        let found = Model::from_store(&store).await;
        store.close().await.unwrap();
        let (mut child, mut model) = (SplitMix64(seed), before);
        // The model's committed log id at the last step that matches the recovered log.
        let mut known = None;
        for step in 0..=progress.tried {
            if step > 0 {
                let next = model.choose(child.random_input());
                model.apply(&next);
            }
            if step >= progress.done && found.agrees_with(&model) {
                known = Some(model.committed);
            }
        }
        let Some(known) = known else {
            let (done, tried) = (progress.done, progress.tried);
            panic!(
                "round {round}, child seed {seed}: {done} acknowledged, {tried} attempted\nfound {found:?}\nlast {model:?}"
            )
        };
        // It may lag the model's, but must never be ahead of it.
        assert!(found.committed <= known, "round {round}, child seed {seed}");
        before = found;
    }
    println!("{rounds} rounds, {total} acknowledged steps");
}

/// The child process of the next test.
#[tokio::test]
#[ignore = "runs as a child process"]
async fn failure_test_child_process() {
    let dir = std::env::var(DIR).expect("the parent names the directory");
    let (probe, syncs) = stepper();
    let reason = "the disk is gone".to_owned();
    syncs.send(Err(StorageError::Database { action: "syncing", reason })).unwrap();
    let store = open_with(Path::new(&dir), probe, exit_on_failure());
    drop(append(&store, entries(1, 0..1)).await);
    std::future::pending::<()>().await;
}

#[test]
fn failed_fsync_exits_with_code_1() {
    let dir = tempfile::tempdir().unwrap();
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "store::log::tests::crash::failure_test_child_process"])
        .env(DIR, dir.path())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert_eq!(status.code(), Some(1));
}
