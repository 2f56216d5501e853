//! Crash tests that kill a real process.
//!
//! The test re-executes itself as a child that is a whole node except for Raft. The child appends entries of
//! the synthetic log to a real log store, applies them once durable, flushes, builds snapshots and purges the
//! log behind them, and occasionally installs a snapshot that is ahead of it, all as Raft would. It prints
//! each snapshot before installing it, and the applied, durable entries with the resulting revision and hash.
//! The parent sends SIGKILL at a random time and checks a copy of the directory:
//!
//! - every acknowledged entry is in the log, or the state is past it;
//! - the state equals that of the synthetic log at its log id, byte for byte, and is only ahead of the log
//!   through an installed snapshot (I4, I6);
//! - the log is not purged past the state or the snapshot (I5);
//! - the snapshot contains the state that its metadata claims;
//! - applying the rest of the log produces every acknowledged hash;
//! - startup leaves no stray files.
//!
//! The next child continues in the directory as the kill left it, so any corruption accumulates.
//! `KVORUM_CRASH_ROUNDS` (default 20) and `TEST_SEED` configure the run.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Command as Process, Stdio};
use std::sync::Arc;
use std::thread;

use openraft::RaftLogReader as _;
use openraft::storage::{IOFlushed, RaftLogStorage as _, RaftLogStorageExt as _};

use super::*;
use crate::TypeConfig;
use crate::store::{LogOptions, RocksLogStore};

const DIR: &str = "KVORUM_STATE_CRASH_DIR";

fn open_log(data: &DataDir) -> RocksLogStore {
    let options = LogOptions { cache_bytes: 50_000, write_buffer_bytes: 128 * 1024, ..LogOptions::default() };
    let dir = data.log();
    RocksLogStore::open(&dir, options, Arc::new(|error| panic!("the log failed: {error}"))).unwrap()
}

fn next_index(log_id: Option<LogId>) -> u64 {
    log_id.map_or(0, |log_id| log_id.index + 1)
}

/// The node run by the child process.
struct Child {
    log: RocksLogStore,
    store: StateMachineStore,
    /// The store that supplies its snapshots, which also persists across kills.
    donor: StateMachineStore,
    rng: SplitMix64,
}

impl Child {
    fn print_applied(&self) {
        let (revision, hash) = self.store.mvcc().state_hash();
        println!("applied {} {revision} {hash}", next_index(self.store.applied_log_id()));
    }

    async fn last_log_id(&self) -> Option<LogId> {
        self.log.clone().get_log_state().await.unwrap().last_log_id
    }

    /// Applies the log beyond the state, as startup does.
    async fn replay(&self) {
        let (first, end) = (next_index(self.store.applied_log_id()), next_index(self.last_log_id().await));
        if first < end {
            let entries = self.log.clone().get_log_reader().await.try_get_log_entries(first..end).await;
            apply(&self.store, entries.unwrap()).await;
        }
        self.print_applied();
    }

    /// Completes the purge after an installation that was killed before it.
    async fn close_hole(&self) {
        let applied = self.store.applied_log_id();
        if self.last_log_id().await < applied {
            self.log.clone().purge(applied.unwrap()).await.unwrap();
        }
    }

    async fn write(&mut self) {
        let first = next_index(self.last_log_id().await);
        let last = first + self.rng.below(80);
        // Sometimes the fsync is still pending, so apply has to wait for it.
        if self.rng.below(2) == 0 {
            self.log
                .clone()
                .append((first..=last).map(entry), IOFlushed::<TypeConfig>::noop())
                .await
                .unwrap();
        } else {
            self.log.clone().blocking_append((first..=last).map(entry)).await.unwrap();
        }
        apply(&self.store, (first..=last).map(entry)).await;
        self.print_applied();
    }

    async fn install(&mut self) {
        let ahead = next_index(self.store.applied_log_id()) + 20 + self.rng.below(200);
        let first = next_index(self.donor.applied_log_id());
        apply(&self.donor, (first..=ahead).map(entry)).await;
        let built = RaftSnapshotBuilder::build_snapshot(&mut self.donor).await.unwrap();
        let end = built.meta.last_log_id.unwrap();
        println!("install {}", end.index);
        self.store.install_snapshot(&built.meta, built.snapshot).await.unwrap();
        self.print_applied();
        self.log.clone().purge(end).await.unwrap();
    }

    async fn compact(&self) {
        let mut builder = self.store.clone();
        let built = RaftSnapshotBuilder::build_snapshot(&mut builder).await.unwrap();
        self.log.clone().purge(built.meta.last_log_id.unwrap()).await.unwrap();
    }
}

/// The child process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs as a child process"]
async fn crash_test_child_process() {
    let dir = std::env::var(DIR).expect("the parent names the directory");
    let dir = Path::new(&dir);
    let data = DataDir::open(&dir.join("data"), NODE).unwrap();
    let donor_data = DataDir::open(&dir.join("donor"), NODE).unwrap();
    let durable = watch::Sender::new(Some(max_log_id()));
    let log = open_log(&data);
    let store =
        StateMachineStore::open(&data, &small(), log.durable(), MemoryBudget::new(usize::MAX)).unwrap();
    let donor =
        StateMachineStore::open(&donor_data, &small(), durable.subscribe(), MemoryBudget::new(usize::MAX))
            .unwrap();
    store.check_log().unwrap();
    let mut child = Child { log, store, donor, rng: SplitMix64(seed_from_env()) };
    println!("\nopen");
    if let Some(snapshot) = child.store.get_current_snapshot().await.unwrap()
        && snapshot.meta.last_log_id > child.store.applied_log_id()
    {
        // The kill came between saving the new snapshot and switching to its state.
        child.store.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    }
    child.close_hole().await;
    child.replay().await;
    let mut compacting: Option<tokio::task::JoinHandle<()>> = None;
    loop {
        match child.rng.below(16) {
            0 => child.store.flush().unwrap(),
            1 | 2 if compacting.as_ref().is_none_or(tokio::task::JoinHandle::is_finished) => {
                let (log, store, donor) = (child.log.clone(), child.store.clone(), child.donor.clone());
                let task = Child { log, store, donor, rng: SplitMix64(0) };
                compacting = Some(tokio::spawn(async move { task.compact().await }));
            }
            3 | 4 => child.install().await,
            _ => child.write().await,
        }
    }
}

/// The child's parsed output.
#[derive(Default)]
struct ChildOutput {
    started: bool,
    /// Revision and hash, by number of applied entries.
    applied: BTreeMap<u64, (i64, u64)>,
    /// Indexes of the snapshots that it started to install.
    installs: BTreeSet<u64>,
}

fn run_and_kill(dir: &Path, seed: u64, after: Duration) -> ChildOutput {
    let mut child = Process::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "store::tests::crash::crash_test_child_process", "--nocapture"])
        .env(DIR, dir)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let (opened, child_opened) = std::sync::mpsc::sync_channel(1);
    let listener = thread::Builder::new()
        .spawn(move || {
            let mut printed = ChildOutput::default();
            for line in output.lines().map(Result::unwrap) {
                let words: Vec<_> = line.split(' ').collect();
                match words[..] {
                    ["open"] => {
                        printed.started = true;
                        let _ = opened.send(());
                    }
                    ["applied", count, revision, hash] => {
                        let state = (revision.parse().unwrap(), hash.parse().unwrap());
                        printed.applied.insert(count.parse().unwrap(), state);
                    }
                    ["install", index] => drop(printed.installs.insert(index.parse().unwrap())),
                    _ => {}
                }
            }
            printed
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

/// The expected states of the synthetic log, computed on demand.
struct ExpectedStates {
    node: Node,
    /// Revision and hash, by number of applied entries.
    states: Vec<(i64, u64)>,
}

impl ExpectedStates {
    fn new() -> Self {
        let node = Node::new();
        let states = vec![node.hash()];
        Self { node, states }
    }

    async fn after(&mut self, entries: u64) -> (i64, u64) {
        while (self.states.len() as u64) <= entries {
            self.node.apply_to(self.states.len() as u64 - 1).await;
            self.states.push(self.node.hash());
        }
        self.states[entries as usize]
    }
}

/// Verifies the directory after a kill, and returns the number of entries in the state and in the log.
async fn verify(
    copy: &Path,
    printed: &ChildOutput,
    installs: &BTreeSet<u64>,
    expected: &mut ExpectedStates,
    at: &Node,
) -> (u64, u64) {
    let data = DataDir::open(&copy.join("data"), NODE).unwrap();
    let log = open_log(&data);
    let store =
        StateMachineStore::open(&data, &small(), log.durable(), MemoryBudget::new(usize::MAX)).unwrap();
    store.check_log().unwrap();
    let state = log.clone().get_log_state().await.unwrap();
    let (applied, end) = (store.applied_log_id(), next_index(state.last_log_id));
    let found = next_index(applied);

    let hash = store.mvcc().state_hash();
    assert_eq!(hash, expected.after(found).await, "the state does not match the log at {applied:?}");
    if let Some(applied) = applied {
        at.apply_to(applied.index).await;
        assert_same(&dump(&store.mvcc()), &at.dump());
        assert_eq!(store.clone().applied_state().await.unwrap().1, at.membership().await);
    }
    assert!(found <= end || installs.contains(&(found - 1)), "the state is ahead: {found} of {end}");
    assert!(state.last_purged_log_id <= applied, "the log was purged beyond the state");
    let snapshot = store.snapshots().current();
    let covers = snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
    assert!(state.last_purged_log_id <= covers, "the log was purged beyond the snapshot");
    if let Some((_, name)) = &snapshot {
        let snapshot = Store::open_read_only(&data.snapshots().join(name), &small()).unwrap();
        assert_eq!(snapshot.state_hash(), expected.after(next_index(covers)).await);
    }
    assert_eq!(names(&data.snapshots()).len(), usize::from(snapshot.is_some()));
    let generations = names(&data.state());
    assert_eq!(generations.iter().filter(|name| name.starts_with("gen-")).count(), 1, "{generations:?}");

    for (count, state) in &printed.applied {
        assert_eq!(
            *state,
            expected.after(*count).await,
            "the child acknowledged a state that the log never produces"
        );
        // The snapshot counts, because startup installs it before anything else.
        assert!(*count <= end.max(found).max(next_index(covers)), "acknowledged entry {count} was lost");
    }
    if found < end {
        let entries = log.clone().get_log_reader().await.try_get_log_entries(found..end).await.unwrap();
        apply(&store, entries).await;
        assert_eq!(store.mvcc().state_hash(), expected.after(end).await);
    }
    log.close().await.unwrap();
    (found, end)
}

#[tokio::test]
async fn sigkill_keeps_log_state_and_snapshot_consistent() {
    let rounds = std::env::var("KVORUM_CRASH_ROUNDS").map_or(20, |rounds| rounds.parse().unwrap());
    let seed = seed_from_env();
    println!("{SEED}={seed}");
    let mut rng = SplitMix64(seed);
    let dir = tempfile::tempdir().unwrap();
    let (dir, copy) = (dir.path().join("node"), dir.path().join("copy"));
    let (mut expected, mut at) = (ExpectedStates::new(), Node::new());
    let mut totals: HashMap<&str, u64> = HashMap::new();
    let mut last_found = 0;
    // Accumulated over all rounds, because the next child may die before it completes the purge.
    let mut installs = BTreeSet::new();
    for round in 0..rounds {
        let seed = rng.below(u64::MAX);
        let mut printed = run_and_kill(&dir, seed, Duration::from_millis(rng.below(300)));
        assert!(printed.started, "round {round}: the child did not start");
        println!("round {round}, child seed {seed}: {} applies", printed.applied.len());
        *totals.entry("installations").or_default() += printed.installs.len() as u64;
        installs.append(&mut printed.installs);
        let _ = fs::remove_dir_all(&copy);
        copy_tree(&dir, &copy).unwrap();
        if at.store.applied_log_id().is_some_and(|applied| applied.index + 1 > last_found) {
            at = Node::new();
        }
        let (found, end) = verify(&copy, &printed, &installs, &mut expected, &at).await;
        assert!(found >= last_found, "round {round}: the durable state regressed");
        last_found = found;
        *totals.entry("applies").or_default() += printed.applied.len() as u64;
        *totals.entry("behind their log").or_default() += u64::from(found < end);
        *totals.entry("ahead of their log").or_default() += u64::from(found > end);
    }
    println!("{rounds} rounds, {last_found} entries: {totals:?}");
}
