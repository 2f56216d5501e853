//! Readable states of the key space, each at a fixed revision.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use kvorum_client::{
    Client, Error, ErrorCode, Get, Item, ListOptions, Operation, OperationResult, Range, RevisionLookup,
    Scan, Txn,
};
use kvorum_undo::{Comparison, StateReader};
use serde_json::{Value, json};

use super::StoredState;
use super::selection::Selection;
use super::values::ValueReader;
use crate::failure::{Exit, Failure};
use crate::time_spec::{PointInTime, format_time, now_ms};

/// Clock skew tolerated between this machine and the nodes before a time counts as being in the future.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

/// Error codes of reads rejected for their size.
pub(super) const SIZE_LIMIT_CODES: [ErrorCode; 2] =
    [ErrorCode::ResponseTooLarge, ErrorCode::TooManyOperations];

/// A state that can be read.
#[derive(Debug)]
pub(super) enum State {
    /// A current or past state of the live cluster.
    Live(Box<Live>),
    /// A state from a backup, snapshot or archive.
    Stored(StoredState),
    /// Keys that are not from any revision, in key order.
    Listed { origin: String, items: Arc<[Item]> },
}

#[derive(Debug)]
pub(super) struct Live {
    client: Client,
    revision: i64,
    time_ms: Option<u64>,
    /// Description shown instead of the time.
    label: Option<&'static str>,
}

impl State {
    /// Returns the live cluster's current state.
    pub(super) async fn now(client: &Client, keys: &Selection) -> Result<Self, Failure> {
        let revision = current_revision(client, keys).await?;
        let client = client.clone();
        Ok(Self::Live(Box::new(Live { client, revision, time_ms: None, label: Some("now") })))
    }

    /// Returns the live cluster's state at `point`. Rejects a time before the cluster was created: a comparison with
    /// nothing would hide every deletion, and reverting to it would delete everything.
    pub(super) async fn at(client: &Client, point: PointInTime) -> Result<Self, Failure> {
        let revision = match point {
            PointInTime::Revision(revision) => revision,
            PointInTime::Time(time_ms) if time_ms > now_ms() + MAX_CLOCK_SKEW_MS => {
                let message = format!("{} is in the future", format_time(time_ms));
                return Err(
                    Failure::usage(message).hint("times are UTC unless followed by an offset such as +01:00")
                );
            }
            PointInTime::Time(time_ms) => match client.revision_at(time_ms).await? {
                RevisionLookup::Revision(revision) => revision,
                RevisionLookup::Unknown { oldest, .. } => return Err(time_not_found(time_ms, oldest)),
                RevisionLookup::Ambiguous(reports) => return Err(ambiguous_time(time_ms, &reports)),
                _ => return Err(time_not_found(time_ms, None)),
            },
        };
        // The time is only for display, so errors are ignored.
        let time_ms = client.time_of(revision).await.unwrap_or_default();
        let client = client.clone();
        Ok(Self::Live(Box::new(Live { client, revision, time_ms, label: None })))
    }

    pub(super) fn revision(&self) -> i64 {
        match self {
            Self::Live(live) => live.revision,
            Self::Stored(past) => past.0.revision(),
            Self::Listed { .. } => 0,
        }
    }

    fn time_ms(&self) -> Option<u64> {
        match self {
            Self::Live(live) => live.time_ms,
            Self::Stored(past) => past.0.time_ms(),
            Self::Listed { .. } => None,
        }
    }

    /// Returns a human-readable description of the state.
    pub(super) fn describe(&self) -> String {
        let revision = format!("revision {}", self.revision());
        let time = self.time_ms().map_or_default(|time_ms| format!(" ({})", format_time(time_ms)));
        match self {
            Self::Live(live) => match live.label {
                Some(label) => format!("{revision} ({label})"),
                None => format!("{revision}{time}"),
            },
            Self::Stored(past) => format!("{}, {revision}{time}", past.0.origin()),
            Self::Listed { origin, .. } => origin.clone(),
        }
    }

    /// Returns where a stored state comes from; `None` for the running cluster.
    pub(super) fn origin(&self) -> Option<&str> {
        match self {
            Self::Live(_) => None,
            Self::Stored(past) => Some(past.0.origin()),
            Self::Listed { origin, .. } => Some(origin),
        }
    }

    /// Returns a JSON description of the state.
    pub(super) fn json(&self) -> Value {
        json!({ "revision": self.revision(), "time_ms": self.time_ms(), "origin": self.origin() })
    }

    /// Returns whether this is a state of the live cluster, whose values can be fetched separately.
    pub(super) fn is_live(&self) -> bool {
        matches!(self, Self::Live(_))
    }

    /// Returns a reader for `keys`. With `keys_only`, it may omit values. Listed keys must all be among `keys`.
    pub(super) fn read(&self, keys: &Selection, keys_only: bool) -> Reader {
        match self {
            Self::Live(live) => {
                let range = keys.range();
                let revision = Some(live.revision);
                let options = ListOptions { range, revision, keys_only, ..ListOptions::default() };
                let values = Box::new(ValueReader::new(live.client.clone(), live.revision));
                Reader::Live { scan: Box::new(live.client.scan(options)), values }
            }
            Self::Stored(past) => Reader::Stored {
                past: past.clone(),
                keys: keys.clone(),
                last: None,
                page: Vec::new().into_iter(),
            },
            Self::Listed { items, .. } => Reader::Listed { items: Arc::clone(items), next: 0 },
        }
    }
}

/// Starts comparing `keys` in two states.
pub(super) async fn compare(
    from: &State,
    to: &State,
    keys: &Selection,
    keys_only: bool,
) -> Result<Comparison<Reader>, Failure> {
    let is_same_history = from.is_live() && to.is_live();
    Comparison::open(from.read(keys, is_same_history), to.read(keys, is_same_history), keys_only).await
}

/// Reads a few dozen keys at `revision`. Returns one element per key, `None` if the key is absent.
pub(super) async fn read_items(
    client: &Client,
    revision: i64,
    keys: &[Bytes],
) -> Result<Vec<Option<Item>>, Failure> {
    let read = |key: &Bytes| {
        Operation::Get(Get { range: Range::Key(key.clone()), revision: Some(revision), ..Get::default() })
    };
    let item = |result| {
        let OperationResult::Get { items, .. } = result else { return None };
        items.into_iter().next()
    };

    // Try to read all keys in one transaction, and fall back to one key at a time if that is too large.
    let mut items = Vec::new();
    let mut batch_size = keys.len();
    while let Some(rest) = keys.get(items.len()..).filter(|rest| !rest.is_empty()) {
        let txn = rest.iter().take(batch_size).fold(Txn::new(), |txn, key| txn.then(read(key)));
        match client.txn(&txn).await {
            Ok(response) if response.results.len() == rest.len().min(batch_size) => {
                items.extend(response.results.into_iter().map(item));
            }
            Ok(_) => {
                return Err(Failure::failed(
                    ErrorCode::Protocol,
                    "the response has the wrong number of results",
                ));
            }
            // A single key always fits in a response.
            Err(Error::Api { code, .. }) if batch_size > 1 && SIZE_LIMIT_CODES.contains(&code) => {
                batch_size = 1;
            }
            Err(error) => return Err(read_failure(error)),
        }
    }
    Ok(items)
}

/// Yields a state's keys in order, holding one page at a time.
#[derive(Debug)]
pub(super) enum Reader {
    Live { scan: Box<Scan>, values: Box<ValueReader> },
    Stored { past: StoredState, keys: Selection, last: Option<Bytes>, page: vec::IntoIter<Item> },
    Listed { items: Arc<[Item]>, next: usize },
}

impl StateReader for Reader {
    type Error = Failure;

    async fn next(&mut self) -> Result<Option<Item>, Failure> {
        match self {
            Self::Live { scan, .. } => scan.try_next().await.map_err(read_failure),
            Self::Stored { past, keys, last, page } => {
                if page.as_slice().is_empty() {
                    let found = past
                        .0
                        .items(&keys.key, last.as_deref())
                        .map_err(|message| storage_failure(&message))?;
                    *page = found.into_iter();
                }
                let item = page.next().filter(|item| keys.is_prefix || item.key == keys.key);
                if let Some(item) = &item {
                    *last = Some(item.key.clone());
                }
                Ok(item)
            }
            Self::Listed { items, next } => Ok(items.get(*next).cloned().inspect(|_| *next += 1)),
        }
    }

    fn announce(&mut self, key: &Bytes, position: usize) {
        if let Self::Live { values, .. } = self {
            values.announce(key.clone(), position);
        }
    }

    async fn read_values(&mut self, items: Vec<&mut Item>) -> Result<(), Failure> {
        // Only a live state omits values.
        let Self::Live { values, .. } = self else { return Ok(()) };
        values.read(items).await
    }
}

/// Reads the store's revision. Needs only read permission on `keys`.
pub(super) async fn current_revision(client: &Client, keys: &Selection) -> Result<i64, Failure> {
    let range = keys.range();
    let options = ListOptions { range, limit: Some(1), keys_only: true, ..ListOptions::default() };
    Ok(client.list(&options, None).await?.revision)
}

/// Converts an error from reading the live cluster into a failure, with a hint on choosing a readable state.
#[expect(clippy::wildcard_enum_match_arm, reason = "other codes keep their usual hint")]
pub(super) fn read_failure(error: Error) -> Failure {
    let hint = match error.code() {
        ErrorCode::Compacted => {
            "older revisions have been compacted; `kvorum backup status` shows whether an archive has them"
        }
        ErrorCode::FutureRevision => {
            "a plain number is a revision; a time is written as '2026-12-12 14:03' or '10m ago'"
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

/// Builds the failure for an unreadable stored state.
pub(super) fn storage_failure(message: &str) -> Failure {
    Failure::failed("storage", message)
}

fn time_not_found(time_ms: u64, oldest: Option<(i64, u64)>) -> Failure {
    let message = format!("the cluster's history does not go back to {}", format_time(time_ms));
    let message = match oldest {
        // Round up, so that the printed time is itself a valid argument.
        Some((revision, time_ms)) => {
            let time = format_time(time_ms.saturating_add(999));
            format!("{message}; the oldest known point in time is revision {revision}, at {time}")
        }
        None => format!("{message}; it has not recorded any times yet, which is normal in its first seconds"),
    };
    Failure::new(Exit::NotFound, ErrorCode::NotFound, message).hint(
        "specify a later time or a revision (`kvorum history PREFIX/` lists revisions); an archive \
         (--archive) may have older history",
    )
}

fn ambiguous_time(time_ms: u64, reports: &[(u64, i64)]) -> Failure {
    let reports: Vec<_> =
        reports.iter().map(|(id, revision)| format!("node {id} reports {revision}")).collect();
    let reports = reports.join(", ");
    let time = format_time(time_ms);
    let message = format!("the nodes disagree on the revision at {time}: {reports}");
    Failure::new(Exit::NotFound, "ambiguous_time", message).hint(
        "a node had a wrong clock or was down at that time: specify a revision instead (`--since N`); \
         `kvorum history KEY` lists revisions",
    )
}
