//! A problem with the calls that show it, as the page draws them.

use serde_json::{Value, json};

use super::Problem;
use super::format::{asked, told};
use crate::history::{History, Operation, Outcome};

/// The most calls of a problem that are drawn.
const CALLS: usize = 40;
/// The most characters of a label on a bar.
const LONGEST: usize = 64;

/// The problem, and the first of its calls in the order of time.
pub(super) fn with_calls(problem: &Problem, history: &History) -> Value {
    let mut calls: Vec<_> = problem
        .operations
        .iter()
        .filter_map(|place| Some((*place, history.operations.get(*place)?)))
        .collect();
    calls.sort_by_key(|(_, operation)| (operation.begun, operation.ended));
    let left_out = calls.len().saturating_sub(CALLS);
    calls.truncate(CALLS);
    // A key that none of them names tells nothing of what they did.
    let is_named = |key: &&str| calls.iter().any(|(_, call)| !asked(&call.call, Some(key)).is_empty());
    let only = problem.key.as_deref().filter(is_named);
    let calls: Vec<_> = calls.iter().map(|(place, operation)| call(*place, operation, only)).collect();
    let Problem { check, text, key, .. } = problem;
    json!({ "check": check, "text": text, "key": key, "calls": calls, "left_out": left_out })
}

/// A call in whole, and with labels that tell `only` of one key.
fn call(place: usize, operation: &Operation, only: Option<&str>) -> Value {
    let outcome = match operation.outcome {
        Outcome::Done { .. } | Outcome::SeedWritten | Outcome::SeedFound { .. } => "ok",
        Outcome::Failed { .. } => "failed",
        Outcome::Unknown { .. } => "unknown",
    };
    json!({
        "place": place,
        "client": operation.client,
        "node": operation.node,
        "way": operation.way,
        "begun": operation.begun,
        "ended": operation.ended,
        "outcome": outcome,
        "asked": asked(&operation.call, None),
        "told": told(operation, None),
        "labels": [cut(asked(&operation.call, only)), cut(told(operation, only))],
    })
}

fn cut(text: String) -> String {
    if text.chars().count() <= LONGEST {
        return text;
    }
    text.chars().take(LONGEST - 1).chain(['…']).collect()
}
