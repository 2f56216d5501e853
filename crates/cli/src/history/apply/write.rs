//! Collects the changes of an `apply` and writes them, and explains why the cluster has rejected them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use kvorum_client::{Client, Error, ErrorCode};
use kvorum_undo::{Difference, StateReader as _};
use serde_json::{Value, json};

use super::unchanged;
use crate::failure::{Exit, Failure};
use crate::history::change::{CONFLICT, Change, SIZE_LIMIT_CODES, all_or_nothing};
use crate::history::selection::Selection;
use crate::history::state::State;
use crate::history::undo_selection::KeySample;
use crate::output::{escape, pluralize};

/// No cluster can be configured to accept a larger request.
const MAX_PLAN_BYTES: usize = 64 << 20;
/// The least JSON that a change takes, apart from its key and value.
const CHANGE_BYTES: usize = 80;

const REMEDY: &str = "apply smaller prefixes one by one, or raise max_request_bytes (the size) or max_txn_ops (the \
    number of keys) on all nodes; `kvorum import` has no limit, but is not atomic";

/// The changes that a preview has found. It keeps only their number once they cannot fit in a request.
#[derive(Default)]
pub(super) struct Plan {
    changes: Vec<Change>,
    count: u64,
    bytes: usize,
}

impl Plan {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn extend(&mut self, differences: Vec<Difference>) {
        for difference in differences {
            let change = Change::new(difference, false);
            self.count += 1;
            self.bytes += 2 * change.key.len() + change.value().len() + CHANGE_BYTES;
            if self.bytes <= MAX_PLAN_BYTES {
                self.changes.push(change);
            }
        }
    }

    /// Returns all changes, in key order. Fails if no cluster would accept them.
    pub(super) fn changes(&self) -> Result<&[Change], Failure> {
        if self.bytes <= MAX_PLAN_BYTES {
            return Ok(&self.changes);
        }
        let message =
            format!("the changes to {} are too large for one revision", pluralize(self.count, "key"));
        Err(Failure::failed(ErrorCode::TooLarge, message)
            .hint("apply smaller prefixes one by one; `kvorum import` has no limit, but is not atomic"))
    }
}

/// What has certainly been written.
#[derive(Default)]
pub(super) struct Written {
    pub(super) keys: usize,
    pub(super) revisions: Option<RangeInclusive<i64>>,
}

impl Written {
    /// Writes `changes`, which are among `keys`, at one revision, or with `is_split` at one each.
    pub(super) async fn write(
        &mut self,
        client: &Client,
        keys: &Selection,
        changes: &[Change],
        is_split: bool,
    ) -> Result<(), Failure> {
        for part in changes.chunks(if is_split { 1 } else { changes.len() }) {
            let revision = match commit(client, part).await {
                Ok(revision) => revision,
                Err(error) if error.code() == CONFLICT => {
                    return Err(self.with_progress(conflict(client, keys, part).await, changes.len()));
                }
                Err(error) => return Err(self.with_progress(explain(error, part), changes.len())),
            };
            self.keys += part.len();
            self.revisions =
                Some(self.revisions.as_ref().map_or(revision, |so_far| *so_far.start())..=revision);
        }
        Ok(())
    }

    /// Adds to a failure what has been written of `count` keys.
    fn with_progress(&self, failure: Failure, count: usize) -> Failure {
        let failure = if self.keys > 0 {
            failure.with_context(&format!("{} of {count} keys were written before", self.keys))
        } else if failure.is_outcome_unknown() {
            failure
        } else {
            unchanged(failure)
        };
        if failure.is_outcome_unknown() {
            failure.hint("run the same command again: it writes only what still differs")
        } else {
            failure
        }
    }
}

/// Makes all changes or none, and returns their revision.
async fn commit(client: &Client, changes: &[Change]) -> Result<i64, Error> {
    match client.txn(&all_or_nothing(changes)).await {
        Ok(response) => Ok(response.revision),
        // A large response is not stored for a retry. A conflict is, so the changes were made.
        Err(Error::Api { code: ErrorCode::ResponseUnavailable, details, .. })
            if let Some(revision) = details.get("revision").and_then(Value::as_i64) =>
        {
            Ok(revision)
        }
        Err(error) => Err(error),
    }
}

/// Returns the failure for keys that other clients have changed since the preview.
async fn conflict(client: &Client, keys: &Selection, changes: &[Change]) -> Failure {
    // The names only inform, so an error must not replace the conflict.
    let conflicts = changed_keys(client, keys, changes).await.unwrap_or_default();
    let names = if conflicts.count == 0 { "a key".to_owned() } else { conflicts.to_string() };
    Failure::new(
        Exit::ConditionFailed,
        ErrorCode::ConditionFailed,
        format!("{names} changed since the preview"),
    )
    .with_details(json!({ "conflicts": conflicts.json() }))
    .hint("`kvorum history KEY` shows who wrote it; run the same command again to overwrite that")
}

/// Returns the keys of `changes` that are no longer as expected.
async fn changed_keys(client: &Client, keys: &Selection, changes: &[Change]) -> Result<KeySample, Failure> {
    let mut revisions: BTreeMap<_, _> = changes.iter().map(|change| (&change.key, 0)).collect();
    let mut reader = State::now(client, keys).await?.read(keys, true);
    while let Some(item) = reader.next().await? {
        if let Some(revision) = revisions.get_mut(&item.key) {
            *revision = item.mod_revision;
        }
    }

    let mut conflicts = KeySample::default();
    for change in changes.iter().filter(|change| revisions.get(&change.key) != Some(&change.expected)) {
        conflicts.add(change.key.clone());
    }
    Ok(conflicts)
}

/// Converts a rejection. If a limit was exceeded, it names the key or the remedy.
fn explain(error: Error, changes: &[Change]) -> Failure {
    let Error::Api { code, message, details, .. } = &error else { return error.into() };
    if !SIZE_LIMIT_CODES.contains(code) {
        return error.into();
    }

    let culprit = match details.get("option").and_then(Value::as_str) {
        Some("max_key_bytes") => changes.iter().filter(|it| it.to.is_some()).max_by_key(|it| it.key.len()),
        Some("max_value_bytes") => changes.iter().max_by_key(|it| it.value().len()),
        _ => None,
    };
    if let Some(change) = culprit {
        let message = format!("{}: {message}", escape(&change.key));
        return Failure::from(error).with_message(message);
    }

    let keys = pluralize(changes.len() as u64, "key");
    let message = format!("the changes to {keys} are too large for one revision: {message}");
    Failure::from(error).with_message(message).hint(REMEDY)
}
