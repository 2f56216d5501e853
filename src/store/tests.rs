//! Shared helpers for the tests of the log store and the state machine together.
//!
//! [`entry`] generates a synthetic log. Each entry depends only on its index, so any test or process can
//! compute the expected state after it.

mod crash;
mod determinism;
mod encodings;
mod lifecycle;
mod openraft_suite;
mod power_loss;
mod quorum_loss;
mod read_cost;
mod replay;
mod snapshots;
mod watch_hub;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use kvorum_core::auth::AuthChange;
use kvorum_core::command::{
    Alarm, AlarmKind, Command, Compare, Condition, DeleteOp, Idempotency, Op, Proposal, PutOp, Relation,
    Target, Txn, Write,
};
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_mvcc::engine::{ColumnFamilySpec, Db, EngineOptions, Scan, Wal, Workload};
use kvorum_mvcc::{ResponseBudget, ScanBudget, Store};
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine as _;
use openraft::vote::RaftLeaderId as _;
use tempfile::TempDir;
use tokio::sync::watch;

use super::StateMachineStore;
use super::data_dir::DataDir;
use super::log::codec::{LeaderId, Payload};
use super::snapshot::SnapshotDir;
use crate::{Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership};

const NODE: u64 = 1;

fn small() -> EngineOptions {
    EngineOptions::new(1 << 20, 1 << 19)
}

/// A small, seeded random number generator.
pub(super) struct SplitMix64(pub(super) u64);

impl SplitMix64 {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// The environment variable that overrides the seed of the crash and power loss tests.
pub(super) const SEED: &str = "TEST_SEED";

/// Returns the seed in [`SEED`], or 1.
pub(super) fn seed_from_env() -> u64 {
    std::env::var(SEED).map_or(1, |seed| seed.parse().expect("the seed is a number"))
}

/// Number of entries per term.
const TERM_ENTRIES: u64 = 300;

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(1 + index / TERM_ENTRIES, NODE), index)
}

fn normal(index: u64, command: &Command) -> Entry {
    Entry { log_id: log_id(index), payload: Payload::Normal(command.encode()) }
}

/// Returns the entry of the synthetic log at `index`.
fn entry(index: u64) -> Entry {
    let mut rng = SplitMix64(index);
    let payload = match index {
        0 => Payload::Membership(membership(0)),
        _ if index.is_multiple_of(TERM_ENTRIES) => Payload::Blank,
        _ if index % 50 == 7 => Payload::Membership(membership(index)),
        _ if index % 37 == 5 => Payload::Normal(Proposal::from_bytes(Bytes::from_static(b"\x00noise"))),
        // The index is ahead of the state's revision, since there are fewer revisions than entries. Bumps are
        // rare because they cancel all watches.
        _ if index % 1_700 == 1_699 => {
            let write = Write::BumpRevision { revision: index as i64 };
            Payload::Normal(Command::new(write).encode())
        }
        _ if index % 11 == 3 => Payload::Normal(batched(index, &mut rng)),
        _ => Payload::Normal(command(index, &mut rng).encode()),
    };
    Entry { log_id: log_id(index), payload }
}

/// Returns an entry that batches several small writes.
fn batched(index: u64, rng: &mut SplitMix64) -> Proposal {
    let commands = (0..2 + rng.below(9)).map(|_| {
        let key = format!("key {:02}", rng.below(40));
        let command = if rng.below(4) == 0 { Command::delete(key) } else { Command::put(key, value(rng)) };
        let revision = rng.below(index) as i64;
        if rng.below(3) == 0 { command.only_if(Condition::ModRevision(revision)) } else { command }.encode()
    });
    Proposal::batch_entries(commands.collect()).remove(0).0
}

/// Returns a value, occasionally large enough to be stored separately from its record.
fn value(rng: &mut SplitMix64) -> Bytes {
    let length = if rng.below(8) == 0 { 1_000 + rng.below(100) } else { rng.below(400) };
    vec![rng.below(256) as u8; length as usize].into()
}

/// Returns three voters and a learner that changes over time.
fn membership(index: u64) -> Membership {
    let member = |id: u64| (id, Member { addr: format!("127.0.0.1:{id}") });
    let nodes: BTreeMap<_, _> = [1, 2, 3, 100 + index / 50].map(member).into();
    Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap()
}

fn command(index: u64, rng: &mut SplitMix64) -> Command {
    let key = Bytes::from(format!("key {:02}", rng.below(40)));
    let lease = rng.below(3) as i64;
    let value = value(rng);
    let write = match rng.below(30) {
        0..=4 => Write::Delete { key },
        5 | 6 => Write::LeaseGrant { id: 1 + lease, ttl: rng.below(9) as i64 },
        7 => Write::LeaseRevoke { id: 1 + lease },
        8 => Write::LeaseRenew { ids: vec![1, 2, 3] },
        9 => {
            let term = 1 + index / TERM_ENTRIES - rng.below(2).min(index / TERM_ENTRIES);
            Write::LeaseTick {
                term,
                clock: 20 * index,
                expired: vec![1, 2, 3],
                renewed: Vec::new(),
                extra_grace: 0,
            }
        }
        10 if rng.below(4) == 0 => Write::Compact { revision: rng.below(index) as i64 },
        10..=14 => Write::Txn(txn(key, value, lease, rng)),
        15 => Write::Auth(AuthChange::AddUser {
            name: format!("user {}", rng.below(9)),
            hash: String::new(),
            no_password: true,
        }),
        _ => Write::Put { key, value, lease },
    };
    let condition = match rng.below(8) {
        0 => Some(Condition::Exists),
        1 => Some(Condition::Absent),
        2 => Some(Condition::ModRevision(rng.below(index) as i64)),
        _ => None,
    };
    let idempotency = (rng.below(3) == 0).then(|| {
        let proposed_at_ms = 10 * index + rng.below(100);
        let token = Bytes::from(format!("token {}", rng.below(15)));
        let stamp = proposed_at_ms.is_multiple_of(2).then_some(proposed_at_ms % 64);
        Idempotency { key: token, proposed_at_ms, expires_at_ms: proposed_at_ms + rng.below(500), stamp }
    });
    Command { condition, idempotency, ..Command::new(write) }
}

/// Returns a transaction that compares one key, and then either puts it and deletes a range, or reads.
fn txn(key: Bytes, value: Bytes, lease: i64, rng: &mut SplitMix64) -> Txn {
    let start = Bytes::from(format!("key {:02}", rng.below(40)));
    let removed = KeyRange::Between { end: [start.as_ref(), b"~"].concat().into(), start };
    let put = PutOp { key: key.clone(), value: Some(value), lease: Some(lease), want_previous: true };
    let past = RangeRequest { at: Some(rng.below(60) as i64), ..RangeRequest::new(KeyRange::all()) };
    let read = if rng.below(3) == 0 { past } else { RangeRequest::new(KeyRange::all()) };
    Txn {
        compares: vec![Compare {
            keys: KeyRange::One(key),
            target: Target::Version(rng.below(4) as i64),
            relation: Relation::Greater,
        }],
        success: vec![
            Op::Put(put),
            Op::Delete(DeleteOp { keys: removed, want_previous: false }),
            Op::Put(PutOp {
                key: "counter".into(),
                value: Some("+".into()),
                lease: Some(0),
                want_previous: false,
            }),
        ],
        failure: vec![Op::Range(read.clone()), Op::Txn(Txn::from_op(Op::Range(read)))],
    }
}

/// A state machine in its own directory, with a durable log position that the test controls.
struct Node {
    store: StateMachineStore,
    durable: watch::Sender<Option<LogId>>,
    /// Declared before `dir`, so that it is closed before the directory is deleted.
    data: DataDir,
    dir: TempDir,
}

/// Returns the maximum log id, which simulates a log that is always durable.
fn max_log_id() -> LogId {
    LogId::new(LeaderId::new(u64::MAX, NODE), u64::MAX)
}

impl Node {
    fn new() -> Self {
        Self::in_dir(tempfile::tempdir().unwrap())
    }

    fn in_dir(dir: TempDir) -> Self {
        let data = DataDir::open(&dir.path().join("data"), NODE).unwrap();
        let durable = watch::Sender::new(Some(max_log_id()));
        let store =
            StateMachineStore::open(&data, &small(), durable.subscribe(), MemoryBudget::new(usize::MAX))
                .unwrap();
        Self { store, durable, data, dir }
    }

    /// Closes and reopens everything.
    fn restart(self) -> Self {
        Self::in_dir(self.close())
    }

    fn close(self) -> TempDir {
        self.dir
    }

    /// Applies the synthetic log from the state's position up to and including `last`.
    async fn apply_to(&self, last: u64) {
        let first = self.store.applied_log_id().map_or(0, |log_id| log_id.index + 1);
        apply(&self.store, (first..=last).map(entry)).await;
    }

    /// Builds a snapshot as Openraft does.
    async fn build(&self) -> (SnapshotMeta, SnapshotDir) {
        let mut builder = self.store.clone().get_snapshot_builder().await;
        let built = RaftSnapshotBuilder::build_snapshot(&mut builder).await.unwrap();
        (built.meta, built.snapshot)
    }

    async fn install(&self, (meta, dir): (SnapshotMeta, SnapshotDir)) -> std::io::Result<()> {
        self.store.clone().install_snapshot(&meta, dir).await
    }

    fn hash(&self) -> (i64, u64) {
        self.store.mvcc().state_hash()
    }

    async fn membership(&self) -> StoredMembership {
        self.store.clone().applied_state().await.unwrap().1
    }

    fn dump(&self) -> Dump {
        dump(&self.store.mvcc())
    }
}

/// Applies entries as Openraft does.
async fn apply(store: &StateMachineStore, entries: impl IntoIterator<Item = Entry> + Send) {
    let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    store.clone().apply(stream::iter(entries)).await.unwrap();
}

/// Every stored key and value, by column family.
type Dump = BTreeMap<&'static str, Vec<(Vec<u8>, Vec<u8>)>>;

const FAMILIES: [ColumnFamilySpec; 8] = [
    ColumnFamilySpec { name: "current", workload: Workload::Lookup },
    ColumnFamilySpec { name: "history", workload: Workload::Scan },
    ColumnFamilySpec { name: "changes", workload: Workload::Queue },
    ColumnFamilySpec { name: "values", workload: Workload::Values },
    ColumnFamilySpec { name: "dedup", workload: Workload::Lookup },
    ColumnFamilySpec { name: "leases", workload: Workload::Lookup },
    ColumnFamilySpec { name: "lease_keys", workload: Workload::Scan },
    ColumnFamilySpec { name: "meta", workload: Workload::Metadata },
];

fn dump(store: &Store) -> Dump {
    let dir = tempfile::tempdir().unwrap();
    let checkpoint = dir.path().join("checkpoint");
    store.checkpoint(&checkpoint).unwrap();
    dump_dir(&checkpoint)
}

fn dump_dir(dir: &Path) -> Dump {
    let db = Db::open_read_only(dir, &FAMILIES, Wal::External, &small()).unwrap();
    let dump_family = |name| {
        let mut cursor = db.cursor(db.family(name), Scan::default());
        cursor.first().unwrap();
        let mut entries = Vec::new();
        while let Some((key, value)) = cursor.entry() {
            entries.push((key.to_vec(), value.to_vec()));
            cursor.step().unwrap();
        }
        (name, entries)
    };
    let mut dump: Dump = FAMILIES.iter().map(|family| dump_family(family.name)).collect();
    remove_compacted(&mut dump);
    dump
}

/// Removes the data that only compacted revisions needed, because each replica reclaims it at its own time.
fn remove_compacted(dump: &mut Dump) {
    let number = |bytes: &[u8]| i64::from_be_bytes(bytes.try_into().unwrap());
    let (_, head) = dump["meta"].iter().find(|(name, _)| name == b"head").unwrap();
    let compacted = i64::from_le_bytes(head[16..24].try_into().unwrap());
    let history = dump.get_mut("history").unwrap();
    history.retain(|(key, _)| number(&key[key.len() - 8..]) > compacted);
    dump.get_mut("changes").unwrap().retain(|(key, _)| number(&key[..8]) >= compacted);
    // Keep only the separately stored values that are still referenced, identified by the revision that set
    // them.
    let later = dump["changes"].iter().filter(|(key, _)| number(&key[..8]) > compacted);
    let replaced = later.filter_map(|(_, change)| replaced(change));
    let records = dump["current"].iter().map(|(_, record)| record.as_slice()).chain(replaced);
    let separate = records.filter(|record| record[0] & !32 == 2);
    let referenced: BTreeSet<_> =
        separate.map(|record| i64::from_le_bytes(record[9..17].try_into().unwrap())).collect();
    dump.get_mut("values").unwrap().retain(|(key, _)| referenced.contains(&number(&key[..8])));
}

/// Returns the previous record in a stored change.
fn replaced(change: &[u8]) -> Option<&[u8]> {
    if change[0] & 16 == 0 {
        return None;
    }
    let author_len = match change[9] {
        _ if change[0] & 32 == 0 => 0,
        1 => 5 + u32::from_le_bytes(change[10..14].try_into().unwrap()) as usize,
        _ => 1,
    };
    let (length, rest) = change[9 + author_len..].split_first_chunk().unwrap();
    Some(&rest[u32::from_le_bytes(*length) as usize..])
}

/// Asserts equality, and prints only the first difference.
#[track_caller]
fn assert_same(found: &Dump, expected: &Dump) {
    for (family, expected) in expected {
        let found = &found[family];
        for (one, other) in found.iter().zip(expected) {
            assert_eq!(one, other, "in column family {family}");
        }
        assert_eq!(found.len(), expected.len(), "entry count of column family {family}");
    }
}

/// Returns the sorted names in a directory.
fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

/// Copies a directory recursively.
fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &to.join(entry.file_name()))?;
        } else {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
