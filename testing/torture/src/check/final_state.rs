//! Final state checker: all nodes are identical, and the last acknowledged write of every register is
//! present.
//!
//! Ignores the watchers, so it also catches errors on which watchers and clients agree.

use std::collections::BTreeMap;

use super::Verdict;
use super::txn_response::{Effect, TxnResponse, effect};
use crate::history::{ClientRequest, History, Nanos, NodeState, Operation, Outcome, keys};

const CHECK: &str = "finals";

/// Checks the nodes' final states.
pub(super) fn check(history: &History, verdict: &mut Verdict) {
    verdict.count("finals.nodes", history.final_states.len() as u64);
    let Some((first, others)) = history.final_states.split_first() else {
        verdict.problem((CHECK, "no-nodes"), None, &[], || "no final node states were recorded".to_owned());
        return;
    };
    verdict.count("finals.records", first.records.len() as u64);
    for other in others {
        check_identical(first, other, verdict);
    }
    check_registers(history, first, verdict);
    check_base_keys(history, first, verdict);
}

fn check_identical(one: &NodeState, other: &NodeState, verdict: &mut Verdict) {
    let mut differ = |kind: &str, one_has: &dyn std::fmt::Debug, other_has: &dyn std::fmt::Debug| {
        verdict.problem((CHECK, kind), None, &[], || {
            format!(
                "final states differ: node {} has {one_has:?}, node {} has {other_has:?}",
                one.node, other.node
            )
        });
    };
    if one.revision != other.revision {
        differ("revision", &one.revision, &other.revision);
    }
    if one.applied_index != other.applied_index {
        differ("applied-index", &one.applied_index, &other.applied_index);
    }
    if one.state_hash != other.state_hash {
        differ("state-hash", &one.state_hash, &other.state_hash);
    }
    for key in one.records.keys().chain(other.records.keys()) {
        let (here, there) = (one.records.get(key), other.records.get(key));
        if here != there {
            verdict.problem((CHECK, "records"), Some(key), &[], || {
                format!("{key} is {here:?} on node {} and {there:?} on node {}", one.node, other.node)
            });
            break;
        }
    }
}

/// The known writes of a register.
#[derive(Debug, Default)]
struct Writes<'h> {
    /// The last acknowledged write: revision, value and operation index.
    last: Option<(i64, Option<&'h str>, usize)>,
    /// The values that writes of unknown outcome would set.
    unknown: Vec<Option<&'h str>>,
    /// Whether the key may be deleted by lease expiry.
    leased: bool,
}

fn check_registers(history: &History, state: &NodeState, verdict: &mut Verdict) {
    let mut by_key: BTreeMap<&str, Writes<'_>> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        for (key, change) in operation.request.steps().filter_map(effect) {
            if !key.starts_with(keys::REGISTER) {
                continue;
            }
            let writes = by_key.entry(key).or_default();
            writes.leased |= matches!(change, Effect::Put(_, lease) if lease != 0);
            if operation.outcome.is_unknown() {
                writes.unknown.push(change.value());
            }
        }
        let Some(response) = TxnResponse::from_operation(operation) else { continue };
        for (key, change) in response.effects().filter(|(key, _)| key.starts_with(keys::REGISTER)) {
            let writes = by_key.entry(key).or_default();
            if writes.last.is_none_or(|(revision, ..)| revision < response.revision) {
                writes.last = Some((response.revision, change.value(), index));
            }
        }
    }
    verdict.count("finals.registers", by_key.len() as u64);
    for (key, writes) in by_key {
        let Some((revision, value, index)) = writes.last else { continue };
        let record = state.records.get(key);
        let found = record.map(|record| record.value.as_str());
        let as_written = found == value && record.is_none_or(|record| record.mod_revision == revision);
        let later = record.is_none_or(|record| record.mod_revision > revision);
        let excused = later && (writes.unknown.contains(&found) || (found.is_none() && writes.leased));
        if !as_written && !excused {
            verdict.problem((CHECK, "lost-write"), Some(key), &[index], || {
                format!(
                    "the last acknowledged write of {key} set {value:?} at revision {revision}, but the final state \
                     is {record:?}"
                )
            });
        }
    }
}

/// A write through the base API.
#[derive(Debug, Clone, Copy)]
struct BaseWrite<'h> {
    value: Option<&'h str>,
    start: Nanos,
    /// `None` if the write may take effect at any later time.
    end: Option<Nanos>,
    index: usize,
}

fn base_write(index: usize, operation: &Operation) -> Option<(&str, BaseWrite<'_>)> {
    let ClientRequest::BaseWrite { key, value } = &operation.request else { return None };
    let end = match operation.outcome {
        Outcome::BaseWritten => Some(operation.end),
        Outcome::Unknown { .. } => None,
        Outcome::Failed { .. } | Outcome::Done { .. } | Outcome::BaseFound { .. } | Outcome::Replied(_) => {
            return None;
        }
    };
    Some((key, BaseWrite { value: value.as_deref(), start: operation.start, end, index }))
}

/// Checks base API keys: the write that produced a key's final value must not have completed before another
/// acknowledged write started.
fn check_base_keys(history: &History, state: &NodeState, verdict: &mut Verdict) {
    let mut by_key: BTreeMap<&str, Vec<BaseWrite<'_>>> = BTreeMap::new();
    for (index, operation) in history.operations.iter().enumerate() {
        if let Some((key, write)) = base_write(index, operation) {
            by_key.entry(key).or_default().push(write);
        }
    }
    verdict.count("finals.base_keys", by_key.len() as u64);
    for (key, writes) in by_key {
        let acknowledged = writes.iter().filter(|write| write.end.is_some());
        let Some(last) = acknowledged.max_by_key(|write| write.start) else { continue };
        let found = state.records.get(key).map(|record| record.value.as_str());
        let mut candidates = writes.iter().filter(|write| write.value == found);
        if !candidates.any(|write| write.end.is_none_or(|end| end >= last.start)) {
            verdict.problem((CHECK, "lost-write"), Some(key), &[last.index], || {
                format!(
                    "the last acknowledged write of {key} set {:?}, but the final value is {found:?}",
                    last.value
                )
            });
        }
    }
}
