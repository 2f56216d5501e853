//! JSON of a problem and the operations that demonstrate it, for the report page.

use serde_json::{Value, json};

use super::Problem;
use super::format::{describe_request, describe_response};
use crate::history::{History, Operation, Outcome};

/// Maximum number of operations drawn per problem.
const MAX_OPERATIONS: usize = 40;
/// Maximum length of a bar's label, in characters.
const MAX_LABEL_CHARS: usize = 64;

/// Returns the problem with its earliest operations, in time order.
pub(super) fn with_operations(problem: &Problem, history: &History) -> Value {
    let mut operations: Vec<_> = problem
        .operations
        .iter()
        .filter_map(|index| Some((*index, history.operations.get(*index)?)))
        .collect();
    operations.sort_by_key(|(_, operation)| (operation.start, operation.end));
    let omitted = operations.len().saturating_sub(MAX_OPERATIONS);
    operations.truncate(MAX_OPERATIONS);
    // Filtering by a key that none of the operations mentions would leave the labels empty.
    let is_named = |key: &&str| {
        operations.iter().any(|(_, operation)| !describe_request(&operation.request, Some(key)).is_empty())
    };
    let only = problem.key.as_deref().filter(is_named);
    let operations: Vec<_> =
        operations.iter().map(|(index, operation)| operation_json(*index, operation, only)).collect();
    let Problem { check, text, key, .. } = problem;
    json!({ "check": check, "text": text, "key": key, "operations": operations, "omitted": omitted })
}

/// Returns an operation's full description, and labels restricted to the key `only`.
fn operation_json(index: usize, operation: &Operation, only: Option<&str>) -> Value {
    let outcome = match operation.outcome {
        Outcome::Done { .. } | Outcome::BaseWritten | Outcome::BaseFound { .. } | Outcome::Replied(_) => "ok",
        Outcome::Failed { .. } => "failed",
        Outcome::Unknown { .. } => "unknown",
    };
    json!({
        "index": index,
        "client": operation.client,
        "node": operation.node,
        "api": operation.api,
        "start": operation.start,
        "end": operation.end,
        "outcome": outcome,
        "request": describe_request(&operation.request, None),
        "response": describe_response(operation, None),
        "labels": [truncate_label(describe_request(&operation.request, only)), truncate_label(describe_response(operation, only))],
    })
}

fn truncate_label(text: String) -> String {
    if text.chars().count() <= MAX_LABEL_CHARS {
        return text;
    }
    text.chars().take(MAX_LABEL_CHARS - 1).chain(['…']).collect()
}
