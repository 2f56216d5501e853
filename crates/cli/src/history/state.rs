//! States to read keys of, each at one revision.

use std::vec;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use kvorum_client::{
    Agreement, Client, Error, Get, Item, ListOptions, Operation, OperationResult, Range, Scan, Txn,
};
use serde_json::{Value, json};

use super::Stored;
use crate::failure::{Exit, Failure};
use crate::time_spec::{Moment, now_ms, written_time};

/// How far the clocks of this machine and the nodes may differ before a time counts as one to come.
const CLOCK_DIFFERENCE_MS: u64 = 60_000;

/// The revision of an empty cluster.
const FIRST_REVISION: i64 = 1;

/// Refusals of a read for its size.
const TOO_MUCH: [&str; 2] = ["response_too_large", "too_many_operations"];

/// A state that can be read.
#[derive(Debug)]
pub(super) enum State {
    /// One that the running cluster has, or had.
    Running(Box<Running>),
    /// One that is stored elsewhere.
    Stored(Stored),
}

#[derive(Debug)]
pub(super) struct Running {
    client: Client,
    revision: i64,
    time_ms: Option<u64>,
    /// A word on it, in place of its time.
    label: Option<&'static str>,
}

impl State {
    /// The running cluster as it is now.
    pub(super) async fn now(client: &Client, prefix: &Bytes) -> Result<Self, Failure> {
        let revision = current_revision(client, prefix).await?;
        let client = client.clone();
        Ok(Self::Running(Box::new(Running { client, revision, time_ms: None, label: Some("now") })))
    }

    /// The running cluster as it was at `moment`, to go back to. A time before its birth is refused: going
    /// back to that would delete everything.
    pub(super) async fn at(client: &Client, moment: Moment) -> Result<Self, Failure> {
        Self::find(client, moment, false).await
    }

    /// The same, to look at. Before its birth, a cluster that began empty is as it began.
    pub(super) async fn seen_at(client: &Client, moment: Moment) -> Result<Self, Failure> {
        Self::find(client, moment, true).await
    }

    async fn find(client: &Client, moment: Moment, may_be_unborn: bool) -> Result<Self, Failure> {
        let mut label = None;
        let revision = match moment {
            Moment::Revision(revision) => revision,
            Moment::Time(time_ms) if time_ms > now_ms() + CLOCK_DIFFERENCE_MS => {
                let message = format!("{} is still to come", written_time(time_ms));
                return Err(Failure::usage(message)
                    .hint("times are UTC, unless an offset such as +01:00 stands behind them"));
            }
            Moment::Time(time_ms) => match client.revision_at(time_ms).await? {
                Agreement::Revision(revision) => revision,
                Agreement::Unknown { began_empty: true, .. } if may_be_unborn => {
                    label = Some("the cluster's empty beginning");
                    FIRST_REVISION
                }
                Agreement::Unknown { oldest, .. } => return Err(unknown(time_ms, oldest)),
                Agreement::Disputed(told) => return Err(disputed(time_ms, &told)),
            },
        };
        // It is told to people, and found out by nothing that has to work.
        let time_ms = client.time_of(revision).await.unwrap_or_default();
        let client = client.clone();
        Ok(Self::Running(Box::new(Running { client, revision, time_ms, label })))
    }

    pub(super) fn revision(&self) -> i64 {
        match self {
            Self::Running(running) => running.revision,
            Self::Stored(past) => past.0.revision(),
        }
    }

    fn time_ms(&self) -> Option<u64> {
        match self {
            Self::Running(running) => running.time_ms,
            Self::Stored(past) => past.0.time_ms(),
        }
    }

    /// The name of the state, for people.
    pub(super) fn shown(&self) -> String {
        let revision = format!("revision {}", self.revision());
        let time = self.time_ms().map(|time_ms| format!(" ({})", written_time(time_ms))).unwrap_or_default();
        match self {
            Self::Running(running) => match running.label {
                Some(label) => format!("{revision} ({label})"),
                None => format!("{revision}{time}"),
            },
            Self::Stored(past) => format!("{}, {revision}{time}", past.0.origin()),
        }
    }

    /// Returns where a stored state comes from; `None` for the running cluster.
    pub(super) fn origin(&self) -> Option<&str> {
        match self {
            Self::Running(_) => None,
            Self::Stored(past) => Some(past.0.origin()),
        }
    }

    /// The name of the state, for programs.
    pub(super) fn json(&self) -> Value {
        json!({ "revision": self.revision(), "time_ms": self.time_ms(), "origin": self.origin() })
    }

    /// Whether the values of its keys can be read apart.
    pub(super) fn is_running(&self) -> bool {
        matches!(self, Self::Running(_))
    }

    /// The keys that begin with `prefix`, without their values if it can do without.
    pub(super) fn read(&self, prefix: &Bytes, keys_only: bool) -> Reader {
        match self {
            Self::Running(running) => {
                let (range, revision) = (Range::Prefix(prefix.clone()), Some(running.revision));
                let options = ListOptions { range, revision, keys_only, ..ListOptions::default() };
                Reader::Running(Box::new(running.client.scan(options)))
            }
            Self::Stored(past) => Reader::Stored {
                past: past.clone(),
                prefix: prefix.clone(),
                last: None,
                page: Vec::new().into_iter(),
            },
        }
    }

    /// Reads the values that items of it lack, some dozens at most.
    pub(super) async fn read_values<'i>(
        &self,
        items: impl Iterator<Item = &'i mut Item>,
    ) -> Result<(), Failure> {
        let Self::Running(running) = self else { return Ok(()) };
        let lacking: Vec<_> = items.filter(|item| item.value.is_none()).collect();
        let keys: Vec<_> = lacking.iter().map(|item| item.key.clone()).collect();
        let mut found = read_items(&running.client, running.revision, &keys).await?.into_iter();
        for item in lacking {
            item.value = found.next().flatten().and_then(|found| found.value);
            // An empty value must never stand for one that is missing.
            if item.value.is_none() {
                let message =
                    format!("the cluster does not tell the values of revision {}", running.revision);
                return Err(Failure::failed("protocol", message));
            }
        }
        Ok(())
    }
}

/// Reads a few dozen keys at `revision`. The result has one element for each key, `None` if it is absent.
pub(super) async fn read_items(
    client: &Client,
    revision: i64,
    keys: &[Bytes],
) -> Result<Vec<Option<Item>>, Failure> {
    let read = |key: &Bytes| {
        Operation::Get(Get { range: Range::Key(key.clone()), revision: Some(revision), ..Get::default() })
    };
    let item = |result| match result {
        OperationResult::Get { items, .. } => items.into_iter().next(),
        OperationResult::Put { .. } | OperationResult::Delete { .. } | OperationResult::Txn { .. } => None,
    };
    let (mut items, mut at_once) = (Vec::new(), keys.len());
    while let Some(rest) = keys.get(items.len()..).filter(|rest| !rest.is_empty()) {
        let txn = rest.iter().take(at_once).fold(Txn::new(), |txn, key| txn.then(read(key)));
        match client.txn(&txn).await {
            Ok(answer) if answer.results.len() == rest.len().min(at_once) => {
                items.extend(answer.results.into_iter().map(item));
            }
            Ok(_) => return Err(Failure::failed("protocol", "the response has the wrong number of results")),
            // One by one they fit into any response.
            Err(Error::Api { code, .. }) if at_once > 1 && TOO_MUCH.contains(&code.as_str()) => at_once = 1,
            Err(error) => return Err(unreadable(error)),
        }
    }
    Ok(items)
}

/// Gives the keys of a state in their order. Holds one page of them at a time.
#[derive(Debug)]
pub(super) enum Reader {
    Running(Box<Scan>),
    Stored { past: Stored, prefix: Bytes, last: Option<Bytes>, page: vec::IntoIter<Item> },
}

impl Reader {
    /// The next one; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Item>, Failure> {
        match self {
            Self::Running(scan) => scan.try_next().await.map_err(unreadable),
            Self::Stored { past, prefix, last, page } => {
                if page.as_slice().is_empty() {
                    let found = past.0.items(prefix, last.as_deref()).map_err(|message| stored(&message))?;
                    *page = found.into_iter();
                }
                let item = page.next();
                if let Some(item) = &item {
                    *last = Some(item.key.clone());
                }
                Ok(item)
            }
        }
    }
}

/// Reads the store's revision, with no other permission than to read the keys under `prefix`.
pub(super) async fn current_revision(client: &Client, prefix: &Bytes) -> Result<i64, Failure> {
    let range = Range::Prefix(prefix.clone());
    let options = ListOptions { range, limit: Some(1), keys_only: true, ..ListOptions::default() };
    Ok(client.list(&options, None).await?.revision)
}

/// The failure to read a state of the running cluster, with the way to one that can be read.
pub(super) fn unreadable(error: Error) -> Failure {
    let hint = match error.code() {
        "compacted" => {
            "the cluster has given up what is older; `kvorum backup status` tells whether an archive has it"
        }
        "future_revision" => {
            "a plain number is a revision; a time is written as '2026-12-12 14:03' or '10m ago'"
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

/// The failure to read a stored state.
pub(super) fn stored(message: &str) -> Failure {
    Failure::failed("storage", message)
}

fn unknown(time_ms: u64, oldest: Option<(i64, u64)>) -> Failure {
    let message = format!("the cluster's history does not go back to {}", written_time(time_ms));
    let message = match oldest {
        // Rounded up, so that the time can be asked for as it is written.
        Some((revision, time_ms)) => {
            let time = written_time(time_ms.saturating_add(999));
            format!("{message}; its oldest known moment is revision {revision}, at {time}")
        }
        None => format!("{message}; it knows no times yet, as in a cluster's first seconds"),
    };
    Failure::new(Exit::NotFound, "not_found", message).hint(
        "name a later time, or a revision: `kvorum history KEY` lists them; an archive (--archive) may reach \
         back further",
    )
}

fn disputed(time_ms: u64, told: &[(u64, i64)]) -> Failure {
    let told: Vec<_> = told.iter().map(|(id, revision)| format!("{revision} says node {id}")).collect();
    let (time, told) = (written_time(time_ms), told.join(", "));
    let message = format!("the nodes don't agree on which revision there was at {time}: {told}");
    Failure::new(Exit::NotFound, "ambiguous_time", message).hint(
        "the clock of one was wrong, or it was down then: name a revision instead of the time \
         (`undo --since N`, `diff --from N`); `kvorum history KEY` tells those of a key",
    )
}
