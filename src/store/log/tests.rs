//! Test helpers for the log store: entries, probes and a reference model.
//!
//! The model is an in-memory specification of the store. Random operations are generated from its state, so
//! each is one that Raft could request.

mod behaviour;
mod crash;
mod model;
mod openraft_suite;
mod power_loss;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use kvorum_core::command::Proposal;
use openraft::type_config::TypeConfigExt as _;
use openraft::vote::RaftLeaderId as _;
use parking_lot::Mutex;

use super::super::tests::{SEED, SplitMix64, seed_from_env};
use super::codec::{LeaderId, Payload};
use super::db::LogDb;
use super::*;

type Flushed = oneshot::Receiver<Result<(), io::Error>>;

const NODE: u64 = 1;

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId::new(term, NODE), index)
}

/// Returns a normal entry whose bytes are derived from its log id and `size`.
fn entry(term: u64, index: u64, size: usize) -> Entry {
    let seed = term.wrapping_mul(31).wrapping_add(index);
    let bytes = (0..size as u64).map(|at| (seed ^ at.wrapping_mul(7)) as u8).collect::<Vec<_>>();
    Entry { log_id: log_id(term, index), payload: Payload::Normal(Proposal::from_bytes(bytes.into())) }
}

fn entries(term: u64, indexes: std::ops::Range<u64>) -> Vec<Entry> {
    indexes.map(|index| entry(term, index, 100)).collect()
}

fn indexes(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.log_id.index()).collect()
}

/// Returns a hook that records failures instead of exiting.
fn recording() -> (FatalHook, Arc<Mutex<Vec<String>>>) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let hook = Arc::clone(&seen);
    (Arc::new(move |error: &StorageError| hook.lock().push(error.to_string())), seen)
}

/// Returns a hook for tests in which nothing may fail.
fn panicking() -> FatalHook {
    Arc::new(|error| panic!("the store failed: {error}"))
}

fn open(dir: &Path) -> RocksLogStore {
    RocksLogStore::open(dir, LogOptions::default(), panicking()).unwrap()
}

/// Queues entries and returns the receiver of their flush notification.
async fn append(store: &RocksLogStore, entries: Vec<Entry>) -> Flushed {
    let (tx, rx) = TypeConfig::oneshot();
    store.clone().append(entries, IOFlushed::signal(tx)).await.unwrap();
    rx
}

async fn append_and_wait(store: &RocksLogStore, entries: Vec<Entry>) {
    append(store, entries).await.await.unwrap().unwrap();
}

async fn read(store: &RocksLogStore, range: impl RangeBounds<u64> + Clone + Debug + Send) -> Vec<Entry> {
    store.clone().get_log_reader().await.try_get_log_entries(range).await.unwrap()
}

/// A probe that blocks each fsync until the test supplies its result.
struct Stepper(Receiver<Result<(), StorageError>>);

impl Probe for Stepper {
    fn after_sync(&mut self) -> Result<(), StorageError> {
        // If the test has finished or hangs, let every write through.
        self.0.recv_timeout(std::time::Duration::from_secs(30)).unwrap_or(Ok(()))
    }
}

fn stepper() -> (Stepper, SyncSender<Result<(), StorageError>>) {
    let (tx, rx) = sync_channel(100);
    (Stepper(rx), tx)
}

fn open_with(dir: &Path, probe: impl Probe, fatal: FatalHook) -> RocksLogStore {
    RocksLogStore::open_with(dir, LogOptions::default(), fatal, probe).unwrap()
}

impl SplitMix64 {
    fn random_input(&mut self) -> RandomInput {
        RandomInput {
            kind: self.below(256) as u8,
            a: self.below(1 << 16) as u16,
            b: self.below(1 << 16) as u16,
        }
    }
}

/// Random numbers that [`Model::choose`] turns into a valid operation.
#[derive(Debug, Clone, Copy)]
struct RandomInput {
    kind: u8,
    a: u16,
    b: u16,
}

#[derive(Debug, Clone)]
enum Step {
    Append(Vec<Entry>),
    Vote(Vote),
    Truncate(Option<LogId>),
    Purge(LogId),
    Commit(LogId),
}

impl Step {
    /// Returns whether the caller is notified once the step is durable.
    fn is_acknowledged(&self) -> bool {
        matches!(self, Self::Append(_) | Self::Vote(_) | Self::Truncate(_))
    }
}

/// The expected log after the steps so far.
#[derive(Debug, Clone, PartialEq, Default)]
struct Model {
    entries: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    vote: Option<Vote>,
    term: u64,
}

impl Model {
    /// Reads the contents of `store`, and picks a term higher than any in it.
    async fn from_store(store: &RocksLogStore) -> Self {
        let mut store = store.clone();
        let entries = read(&store, ..).await;
        let state = store.get_log_state().await.unwrap();
        let vote = store.get_log_reader().await.read_vote().await.unwrap();
        let terms = entries.iter().map(|entry| entry.log_id.committed_leader_id().term);
        let term = terms.chain(vote.map(|vote| vote.leader_id.term)).max().unwrap_or(0);
        let term = term.max(state.last_log_id.map_or(0, |id| id.committed_leader_id().term)) + 1;
        let model = Self {
            entries: entries.into_iter().map(|entry| (entry.log_id.index(), entry)).collect(),
            purged: state.last_purged_log_id,
            committed: store.read_committed().await.unwrap(),
            vote,
            term,
        };
        assert_eq!(model.last(), state.last_log_id);
        if let (Some(first), Some(purged)) = (model.entries.keys().next(), model.purged) {
            assert_eq!(*first, purged.index() + 1, "there is a hole after the purged entries");
        }
        model
    }

    /// Returns whether the entries, purged log id and vote are equal. The committed log id may lag.
    fn agrees_with(&self, other: &Self) -> bool {
        self.entries == other.entries && self.purged == other.purged && self.vote == other.vote
    }

    fn last(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    fn next_index(&self) -> u64 {
        self.last().map_or(0, |last| last.index() + 1)
    }

    /// Selects by `pick` a log id between the committed entry and the end.
    fn pick(&self, pick: u16) -> Option<LogId> {
        let floor = self.committed.max(self.purged).map_or(0, |id| id.index());
        let ids: Vec<_> = self.entries.range(floor..).map(|(_, entry)| entry.log_id).collect();
        ids.get(usize::from(pick) % ids.len().max(1)).copied()
    }

    fn choose(&self, input: RandomInput) -> Step {
        let RandomInput { kind, a, b } = input;
        let target = self.pick(a);
        match (kind % 12, target) {
            (0, _) => {
                let leader_id = LeaderId::new(self.term + 1, u64::from(a % 3));
                Step::Vote(Vote { leader_id, committed: b % 2 == 0 })
            }
            (1, Some(last)) => Step::Truncate(Some(last)),
            (2, Some(upto)) => Step::Purge(upto),
            (3, _) if a % 8 == 0 => Step::Purge(log_id(self.term, self.next_index() + u64::from(b % 4))),
            (4 | 5, Some(committed)) => Step::Commit(committed),
            (6, _) if self.committed.is_none() && a % 4 == 0 => Step::Truncate(None),
            _ => {
                let first = self.next_index();
                let size = usize::from(b % 3000);
                let indexes = first..first + 1 + u64::from(a % 6);
                Step::Append(indexes.map(|index| entry(self.term, index, size)).collect())
            }
        }
    }

    fn apply(&mut self, step: &Step) {
        match step {
            Step::Append(entries) => {
                self.entries.extend(entries.iter().map(|entry| (entry.log_id.index(), entry.clone())));
            }
            Step::Vote(vote) => {
                self.term = vote.leader_id.term;
                self.vote = Some(*vote);
            }
            Step::Truncate(last) => {
                self.entries.split_off(&last.map_or(0, |last| last.index() + 1));
                self.term += 1;
            }
            Step::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index() + 1));
                self.purged = Some(*upto);
            }
            Step::Commit(id) => self.committed = self.committed.max(Some(*id)),
        }
    }
}

/// Submits a step, and returns the flush notification of an append.
async fn request(store: &RocksLogStore, step: &Step) -> Option<Flushed> {
    let mut store = store.clone();
    match step {
        Step::Append(entries) => return Some(append(&store, entries.clone()).await),
        Step::Vote(vote) => store.save_vote(vote).await.unwrap(),
        Step::Truncate(last) => store.truncate_after(*last).await.unwrap(),
        Step::Purge(upto) => store.purge(*upto).await.unwrap(),
        Step::Commit(id) => store.save_committed(Some(*id)).await.unwrap(),
    }
    None
}

/// Submits `step` and waits for its acknowledgment, if it has one.
async fn execute(store: &RocksLogStore, step: &Step) {
    if let Some(flushed) = request(store, step).await {
        flushed.await.unwrap().unwrap();
    }
}
