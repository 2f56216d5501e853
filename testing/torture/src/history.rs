//! The history of a run: client requests and their responses, which are the checkers' only input.
//!
//! Each client records every request with its start time, completion time and outcome. Times are nanoseconds
//! since the start of the run, on the monotonic clock of the single process that runs all clients.
//!
//! This module neither checks histories nor knows about faults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Nanoseconds since the run started.
pub type Nanos = u64;

/// A node id.
pub type NodeId = u64;

/// The API through which a request was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientApi {
    /// The HTTP API v1.
    Http,
    /// etcd's API over gRPC.
    Grpc,
    /// The base API's `/write` and `/read`, which return no revisions.
    Base,
}

/// A request and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The client, which sends one request at a time.
    pub client: u32,
    /// The node that the request was sent to.
    pub node: NodeId,
    /// The API used.
    pub api: ClientApi,
    /// Taken before the request was sent.
    pub start: Nanos,
    /// Taken after the outcome was known or the client timed out. A request with an unknown outcome may still
    /// take effect later.
    pub end: Nanos,
    /// The request.
    pub request: ClientRequest,
    /// The outcome.
    pub outcome: Outcome,
}

impl Operation {
    /// Creates a compaction that is sent to `node` from `start` on, and whose response nobody records.
    pub fn unobserved_compaction(node: NodeId, start: Nanos, revision: i64) -> Self {
        let request = ClientRequest::Rpc(Rpc::Compact(revision));
        let outcome = Outcome::Unknown { reason: "the response is not recorded".to_owned() };
        Self { client: u32::MAX, node, api: ClientApi::Http, start, end: start, request, outcome }
    }
}

/// A client request. All keys and values are text, and every value written to a register is unique within the
/// run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientRequest {
    /// An atomic transaction. A plain get or put is one without compares.
    Txn {
        /// If all hold, `then` is executed; otherwise `otherwise`.
        compares: Vec<Compare>,
        /// Steps if the compares hold.
        then: Vec<Step>,
        /// Steps if they do not.
        otherwise: Vec<Step>,
        /// Whether this is a local (serializable) read, which may be stale. Only valid if all steps are
        /// reads.
        local: bool,
    },
    /// The base API's `/write`: sets or deletes the key.
    BaseWrite {
        /// The key.
        key: String,
        /// The new value; `None` deletes.
        value: Option<String>,
    },
    /// The base API's `/read?consistency=linearizable`.
    BaseRead {
        /// The key.
        key: String,
    },
    /// A request on a range, the history or a lease.
    Rpc(Rpc),
}

/// A request that names no single key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rpc {
    /// Reads a range.
    Range(Range),
    /// Compacts the history before this revision.
    Compact(i64),
    /// Grants a lease with this TTL in seconds.
    Grant(i64),
    /// Renews this lease.
    Renew(i64),
    /// Revokes this lease.
    Revoke(i64),
}

impl Rpc {
    /// Returns the revision that it reads at or compacts.
    pub fn revision(&self) -> Option<i64> {
        match self {
            Self::Range(range) => range.revision,
            Self::Compact(revision) => Some(*revision),
            Self::Grant(_) | Self::Renew(_) | Self::Revoke(_) => None,
        }
    }
}

/// A read of the keys from `start` up to, but excluding, `end`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent options of the request")]
pub struct Range {
    /// The first key.
    pub start: String,
    /// The exclusive end, or `None` to read `start` alone.
    pub end: Option<String>,
    /// The revision to read at, if not the current one.
    pub revision: Option<i64>,
    /// The maximum number of items, which is not 0.
    pub limit: Option<usize>,
    /// Whether the highest key comes first.
    pub descending: bool,
    /// Whether values are omitted.
    pub keys_only: bool,
    /// Whether all items are omitted.
    pub count_only: bool,
    /// Whether it is a local (serializable) read.
    pub local: bool,
    /// Whether it is sent as `RangeStream`.
    pub streamed: bool,
}

/// The result of a [`Range`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The store's revision, also for a read at a past one.
    pub revision: i64,
    /// The keys and their records, in the order received.
    pub items: Vec<(String, Record)>,
    /// The number of keys in the range, regardless of the limit.
    pub count: usize,
    /// Whether the limit has excluded items.
    pub more: bool,
}

/// The response to an [`Rpc`]. It includes the errors that say something about the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// A range was read.
    Page(Page),
    /// A compaction or revocation was executed, and left the store at this revision.
    Applied(i64),
    /// A lease was granted or renewed.
    Lease {
        /// Its ID.
        id: i64,
        /// Its TTL in seconds.
        ttl: u64,
    },
    /// The revision is compacted.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// The lease does not exist.
    LeaseNotFound,
}

impl Reply {
    /// Returns the response to a grant or a renewal, which reports a missing lease with a TTL of 0 or less.
    pub fn from_lease(id: i64, ttl: i64) -> Self {
        if ttl > 0 { Self::Lease { id, ttl: ttl.unsigned_abs() } } else { Self::LeaseNotFound }
    }
}

impl ClientRequest {
    /// Creates a linearizable transaction.
    pub fn txn(compares: Vec<Compare>, then: Vec<Step>, otherwise: Vec<Step>) -> Self {
        Self::Txn { compares, then, otherwise, local: false }
    }

    /// Creates a transaction with one step and no compares.
    pub fn single_step(step: Step) -> Self {
        Self::txn(Vec::new(), vec![step], Vec::new())
    }

    /// Creates a read of `keys`, which is served from the node's own state if `local`.
    pub fn read(keys: &[String], local: bool) -> Self {
        Self::Txn {
            compares: Vec::new(),
            then: keys.iter().map(Step::get).collect(),
            otherwise: Vec::new(),
            local,
        }
    }

    /// Returns the steps of both branches. Only a transaction has any.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        let branches =
            if let Self::Txn { then, otherwise, .. } = self { Some([then, otherwise]) } else { None };
        branches.into_iter().flatten().flatten()
    }

    /// Returns whether the request is read-only.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Txn { .. } => self.steps().all(|step| matches!(step, Step::Get { .. })),
            Self::BaseRead { .. } | Self::Rpc(Rpc::Range(_)) => true,
            Self::BaseWrite { .. } | Self::Rpc(_) => false,
        }
    }

    /// Returns whether the request is a local (serializable) read.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Txn { local: true, .. } | Self::Rpc(Rpc::Range(Range { local: true, .. })))
    }
}

/// A condition on a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compare {
    /// Compares the revision of the key's last change, which is 0 if it is absent.
    ModRevision {
        /// The key.
        key: String,
        /// The expected revision.
        revision: i64,
    },
    /// Compares the key's create revision, which is 0 if it is absent.
    CreateRevision {
        /// The key.
        key: String,
        /// The expected revision.
        revision: i64,
    },
    /// Compares the key's version, which is 0 if it is absent.
    Version {
        /// The key.
        key: String,
        /// The expected version.
        version: i64,
    },
    /// Compares the key's value; never holds for an absent key.
    Value {
        /// The key.
        key: String,
        /// The expected value.
        value: String,
    },
}

impl Compare {
    /// Returns the compared key.
    pub fn key(&self) -> &str {
        let (Self::ModRevision { key, .. }
        | Self::CreateRevision { key, .. }
        | Self::Version { key, .. }
        | Self::Value { key, .. }) = self;
        key
    }
}

/// One step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Reads a key.
    Get {
        /// The key.
        key: String,
    },
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// Its new value.
        value: String,
        /// The lease to attach, if any.
        lease: Option<i64>,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
    },
}

impl Step {
    /// Creates a read of a key.
    pub fn get(key: impl Into<String>) -> Self {
        Self::Get { key: key.into() }
    }

    /// Creates a put without a lease.
    pub fn put(key: impl Into<String>, value: String) -> Self {
        Self::Put { key: key.into(), value, lease: None }
    }

    /// Returns the step's key.
    pub fn key(&self) -> &str {
        let (Self::Get { key } | Self::Put { key, .. } | Self::Delete { key }) = self;
        key
    }
}

/// A key's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The value.
    pub value: String,
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of its last change.
    pub mod_revision: i64,
    /// Number of puts since creation, including the first.
    pub version: i64,
    /// Its lease; 0 if it has none.
    pub lease: i64,
}

/// The outcome of a request, as the client saw it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// A transaction was executed.
    Done {
        /// The store's revision after it, or the one that a read reflects.
        revision: i64,
        /// Whether the compares held.
        succeeded: bool,
        /// One for each step of the branch that was taken.
        results: Vec<StepResult>,
    },
    /// A base API `/write` was executed.
    BaseWritten,
    /// A base API `/read` succeeded; an absent key reads as `""`.
    BaseFound {
        /// The value.
        value: String,
    },
    /// An [`Rpc`] was answered.
    Replied(Reply),
    /// The request was not and will not be executed.
    Failed {
        /// The error that the client received.
        reason: String,
    },
    /// The request may have been executed, or may still be.
    Unknown {
        /// The error that the client received, or a description of the timeout.
        reason: String,
    },
}

impl Outcome {
    /// Creates the outcome of a transaction with one step and no compares.
    pub fn from_step(revision: i64, result: StepResult) -> Self {
        Self::Done { revision, succeeded: true, results: vec![result] }
    }

    /// Returns why the request failed or has an unknown outcome, or `None` if it was executed.
    pub fn reason(&self) -> Option<&String> {
        match self {
            Self::Failed { reason } | Self::Unknown { reason } => Some(reason),
            Self::Done { .. } | Self::BaseWritten | Self::BaseFound { .. } | Self::Replied(_) => None,
        }
    }

    /// Returns the store's revision, if the response has it.
    pub fn revision(&self) -> Option<i64> {
        let (Self::Done { revision, .. }
        | Self::Replied(Reply::Applied(revision) | Reply::Page(Page { revision, .. }))) = self
        else {
            return None;
        };
        Some(*revision)
    }

    /// Returns whether it is unknown if the request was executed.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// The result of a step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepResult {
    /// Result of a get: the record, or `None` if the key is absent.
    Got(Option<Record>),
    /// Result of a put.
    Put,
    /// Result of a delete: the number of deleted keys.
    Deleted(i64),
}

/// An interval during which a client was entitled to assume that it alone held a lock.
///
/// A lease lasts at least its TTL from the time at which the last acknowledged keep-alive was *sent*. The
/// client must not rely on it beyond that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockHold {
    /// The client.
    pub client: u32,
    /// The name of the lock.
    pub lock: String,
    /// The lease that backs the lock.
    pub lease: i64,
    /// The fencing token: the create revision of the lock's key, which is higher for every later holder.
    pub fencing: i64,
    /// When the client learned that it held the lock.
    pub from: Nanos,
    /// When the client started to release the lock, learned that it had lost it, or its lease could have
    /// expired.
    pub until: Nanos,
}

/// A change to a key, as a watcher received it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The key.
    pub key: String,
    /// The revision of the change.
    pub mod_revision: i64,
    /// The new record, or `None` if it was deleted.
    pub record: Option<Record>,
    /// The record before the change, if the watcher asked for it and the key existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Box<Record>>,
}

/// One entry in a watcher's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchLogEntry {
    /// The watcher requested all events from a revision on; 0 means future events only.
    Opened {
        /// Timestamp.
        at: Nanos,
        /// The node.
        node: NodeId,
        /// The start revision.
        from_revision: i64,
    },
    /// The node confirmed the watch.
    Created {
        /// Timestamp.
        at: Nanos,
        /// The revision after which a watch without a start revision begins.
        revision: i64,
    },
    /// The events of one response.
    Events {
        /// Timestamp.
        at: Nanos,
        /// The message's resume point: the revision in its header, or its id.
        revision: i64,
        /// The events, in the order received.
        events: Vec<Event>,
    },
    /// A progress notification: all changes up to the revision have been delivered.
    Progress {
        /// Timestamp.
        at: Nanos,
        /// The revision.
        revision: i64,
    },
    /// The watch was canceled because the requested revision is compacted.
    Compacted {
        /// Timestamp.
        at: Nanos,
        /// The oldest revision that can be watched from.
        compact_revision: i64,
    },
    /// The stream ended for another reason.
    Lost {
        /// Timestamp.
        at: Nanos,
        /// The error received.
        reason: String,
    },
}

impl WatchLogEntry {
    /// Returns whether it ends its stream.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Compacted { .. } | Self::Lost { .. })
    }
}

/// Options of a watch that only the gRPC API has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchOptions {
    /// If set, the prefix is the first key of a range with this exclusive end; empty selects that key alone.
    pub range_end: Option<String>,
    /// Events include the previous record.
    pub prev_kv: bool,
    /// The server may split a response into fragments.
    pub fragment: bool,
    /// The server must end the stream when it has no leader.
    pub require_leader: bool,
}

/// Everything that one watcher received during the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchLog {
    /// The watcher's id.
    pub watcher: u32,
    /// The API used.
    pub api: ClientApi,
    /// The watched key prefix; empty for all keys.
    pub prefix: String,
    /// The log entries, in order.
    pub entries: Vec<WatchLogEntry>,
    /// The further options of its requests.
    pub options: WatchOptions,
    /// The revision through which it must have received every event, if it was not free to stop earlier.
    pub until: Option<i64>,
}

impl WatchLog {
    /// Creates the log of a prefix watcher with default options.
    pub fn new(watcher: u32, api: ClientApi, prefix: String, entries: Vec<WatchLogEntry>) -> Self {
        Self { watcher, api, prefix, entries, options: WatchOptions::default(), until: None }
    }

    /// Returns true if the watch covers `key`.
    pub fn covers(&self, key: &str) -> bool {
        match self.options.range_end.as_deref() {
            None => key.starts_with(&self.prefix),
            Some("") => key == self.prefix,
            Some(end) => (self.prefix.as_str()..end).contains(&key),
        }
    }

    /// Returns all received events.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.entries.iter().flat_map(|entry| {
            if let WatchLogEntry::Events { events, .. } = entry { &events[..] } else { &[] }
        })
    }
}

/// A node's final state, after all faults had ended and all nodes had applied the whole log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeState {
    /// The node.
    pub node: NodeId,
    /// Its revision.
    pub revision: i64,
    /// The last log index that it had applied.
    pub applied_index: u64,
    /// The hash of all changes that it has applied.
    pub state_hash: String,
    /// All keys, fetched with local reads.
    pub records: BTreeMap<String, Record>,
}

/// The target of a point-in-time restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreTarget {
    /// The state at a revision.
    Revision(i64),
    /// The last state at or before this time. Only used if no node's clock had jumped before.
    Time(Nanos),
}

/// A state restored from the run's archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredState {
    /// The requested target.
    pub wanted: RestoreTarget,
    /// The revision that the restore reported.
    pub revision: i64,
    /// All keys.
    pub records: BTreeMap<String, Record>,
}

/// A whole run, as the checkers see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// All operations, in no particular order.
    pub operations: Vec<Operation>,
    /// All watchers. At least one of them watches all keys from revision 2 to the end.
    pub watches: Vec<WatchLog>,
    /// All intervals during which a lock was held.
    pub lock_holds: Vec<LockHold>,
    /// The sum of all accounts of the bank; `None` if there was no bank.
    pub bank_total: Option<i64>,
    /// The nodes' final states.
    pub final_states: Vec<NodeState>,
    /// States restored from the archive.
    pub restored: Vec<RestoredState>,
}

impl History {
    /// Returns each [`Rpc`] that may have been executed, with its index, its operation and its response, if any.
    pub fn rpcs(&self) -> impl Iterator<Item = (usize, &Operation, &Rpc, Option<&Reply>)> {
        self.operations.iter().enumerate().filter_map(|(index, operation)| {
            match (&operation.request, &operation.outcome) {
                (ClientRequest::Rpc(rpc), Outcome::Replied(reply)) => {
                    Some((index, operation, rpc, Some(reply)))
                }
                (ClientRequest::Rpc(rpc), Outcome::Unknown { .. }) => Some((index, operation, rpc, None)),
                _ => None,
            }
        })
    }
}

/// Key prefixes by workload. A checker recognizes its workload's keys by the prefix alone.
pub mod keys {
    /// Registers with unique values: put, get, compare-and-set, delete.
    pub const REGISTER: &str = "reg/";
    /// Registers whose users' permission is repeatedly revoked and granted.
    pub const GUEST: &str = "reg/guest/";
    /// Registers accessed through the base API; their values are unique too.
    pub const BASE: &str = "base/";
    /// Lists of unique numbers, joined by commas, that transactions read and append to.
    pub const LIST: &str = "list/";
    /// Counters that are incremented by compare-and-set.
    pub const COUNTER: &str = "ctr/";
    /// Balances, between which transactions move money.
    pub const BANK: &str = "bank/";
    /// Lock keys, which are deleted when their lease expires.
    pub const LOCK: &str = "lock/";
    /// Keys of etcd's lock service, one per client under the lock's name. The service writes and deletes
    /// them, so no recorded request accounts for them.
    pub const MUTEX: &str = "mutex/";
    /// Objects that are listed, watched and updated as by Kubernetes.
    pub const REGISTRY: &str = "registry/";

    /// The prefixes that a user other than root needs. Guest keys are covered by `REGISTER`.
    pub const ALL: [&str; 7] = [REGISTER, BASE, LIST, COUNTER, BANK, LOCK, MUTEX];
}
