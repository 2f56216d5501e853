//! List elements: the status of each append, and what transactions observed.
//!
//! Part of [`append`](super::append). The order of a list's elements is given by the longest observed list,
//! of which all other observations must be prefixes.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::Verdict;
use super::append::CHECK;
use super::graph::{Dependency, Graph};
use super::txn_response::TxnResponse;
use crate::history::{ClientRequest, Compare, History, Operation, Outcome, Step, StepResult, keys};

/// Whether an append took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendStatus {
    /// The append was acknowledged.
    Committed,
    /// The outcome is unknown.
    Unknown,
    /// The append was definitely not executed.
    Aborted,
}

/// The prefix of a list that a transaction read.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListRead<'h> {
    /// The list's key.
    pub(super) list: &'h str,
    /// Number of elements read.
    pub(super) len: usize,
}

/// A list value that an operation read or wrote.
#[derive(Debug, Clone, Copy)]
struct Observation<'h> {
    value: &'h str,
    operation: usize,
}

#[derive(Debug, Default)]
struct List<'h> {
    longest: Option<Observation<'h>>,
    /// Values by their reported `mod_revision`.
    values: HashMap<i64, &'h str>,
    /// The operation that appended each element.
    appended: HashMap<&'h str, (usize, AppendStatus)>,
    /// The elements of the longest observation.
    order: Vec<&'h str>,
    /// The position of each element in `order`.
    positions: HashMap<&'h str, usize>,
}

/// All lists.
#[derive(Debug, Default)]
pub(super) struct Lists<'h> {
    by_key: BTreeMap<&'h str, List<'h>>,
}

impl<'h> Lists<'h> {
    /// Collects all elements and the longest observation of each list.
    pub(super) fn collect(history: &'h History, verdict: &mut Verdict) -> Self {
        let mut lists = Self::default();
        for (index, response) in TxnResponse::all(history) {
            for (key, value, revision) in observations(&response) {
                let list = lists.by_key.entry(key).or_default();
                list.values.insert(revision, value);
                if list.longest.is_none_or(|longest| longest.value.len() < value.len()) {
                    list.longest = Some(Observation { value, operation: index });
                }
            }
        }
        for (index, operation) in history.operations.iter().enumerate() {
            lists.add_appends(index, operation, verdict);
        }
        for list in lists.by_key.values_mut() {
            list.order =
                list.longest.map_or_else(Vec::new, |observation| elements(observation.value).collect());
            for (position, element) in list.order.iter().enumerate() {
                list.positions.entry(element).or_insert(position);
            }
        }
        for (index, response) in TxnResponse::all(history) {
            for (key, value, _) in observations(&response) {
                lists.compare_with_longest(key, Observation { value, operation: index }, verdict);
            }
        }
        verdict.count("append.lists", lists.by_key.len() as u64);
        verdict.count("append.elements", lists.by_key.values().map(|list| list.order.len() as u64).sum());
        lists
    }

    fn add_appends(&mut self, index: usize, operation: &'h Operation, verdict: &mut Verdict) {
        let ClientRequest::Txn { compares, then, otherwise, .. } = &operation.request else { return };
        let statuses = match &operation.outcome {
            Outcome::Done { succeeded: true, .. } => [AppendStatus::Committed, AppendStatus::Aborted],
            Outcome::Done { succeeded: false, .. } => [AppendStatus::Aborted, AppendStatus::Committed],
            Outcome::Unknown { .. } => [AppendStatus::Unknown, AppendStatus::Unknown],
            Outcome::Failed { .. }
            | Outcome::BaseWritten
            | Outcome::BaseFound { .. }
            | Outcome::Replied(_) => [AppendStatus::Aborted; 2],
        };
        for (steps, status) in [then, otherwise].into_iter().zip(statuses) {
            for step in steps {
                let Step::Put { key, value, .. } = step else { continue };
                if !key.starts_with(keys::LIST) {
                    continue;
                }
                for element in elements(self.appended_by(compares, key, value)) {
                    self.add_append(key, element, (index, status), verdict);
                }
            }
        }
    }

    fn add_append(
        &mut self,
        key: &'h str,
        element: &'h str,
        by: (usize, AppendStatus),
        verdict: &mut Verdict,
    ) {
        let appended = &mut self.by_key.entry(key).or_default().appended;
        match appended.get(element).copied() {
            Some((other, AppendStatus::Committed | AppendStatus::Unknown))
                if by.1 != AppendStatus::Aborted && other != by.0 =>
            {
                verdict.problem((CHECK, "not-unique"), Some(key), &[other, by.0], || {
                    format!("{element} was appended to {key} by two operations")
                });
            }
            // An operation that may have appended it takes precedence over one that did not.
            Some((_, AppendStatus::Committed | AppendStatus::Unknown)) if by.1 == AppendStatus::Aborted => {}
            Some(_) | None => drop(appended.insert(element, by)),
        }
    }

    /// Returns the suffix of a list's new value that the transaction appended to what it had read.
    fn appended_by(&self, compares: &[Compare], key: &str, value: &'h str) -> &'h str {
        if let Some(old) = self.known_old(compares, key)
            && has_prefix(value, old)
        {
            return value.get(old.len()..).unwrap_or_default().trim_start_matches(',');
        }
        value.rsplit(',').next().unwrap_or_default()
    }

    /// Returns the list value that a transaction's compares refer to, if any client observed it.
    fn known_old<'a>(&'a self, compares: &'a [Compare], key: &str) -> Option<&'a str> {
        compares.iter().filter(|compare| compare.key() == key).find_map(|compare| match compare {
            Compare::ModRevision { revision: 0, .. } | Compare::CreateRevision { revision: 0, .. } => {
                Some("")
            }
            Compare::ModRevision { revision, .. } => self.by_key.get(key)?.values.get(revision).copied(),
            Compare::CreateRevision { .. } | Compare::Version { .. } => None,
            Compare::Value { value, .. } => Some(value),
        })
    }

    fn compare_with_longest(&self, key: &str, observation: Observation<'_>, verdict: &mut Verdict) {
        let Some(longest) = self.by_key.get(key).and_then(|list| list.longest) else { return };
        if !has_prefix(longest.value, observation.value) {
            verdict.problem(
                (CHECK, "incompatible-order"),
                Some(key),
                &[longest.operation, observation.operation],
                || format!("{key} was observed as both {:?} and {:?}", longest.value, observation.value),
            );
        }
    }

    /// Checks that each element appears once and comes from an append that may have committed.
    pub(super) fn check_elements(&self, verdict: &mut Verdict) {
        for (key, list) in &self.by_key {
            let witness = list.longest.map_or(0, |observation| observation.operation);
            let mut seen = HashSet::new();
            for element in &list.order {
                if !seen.insert(element) {
                    verdict.problem((CHECK, "duplicate"), Some(key), &[witness], || {
                        format!("{key} contains {element} twice")
                    });
                }
                match list.appended.get(element) {
                    None => verdict.problem((CHECK, "garbage"), Some(key), &[witness], || {
                        format!("{key} contains {element}, which no operation appended")
                    }),
                    Some((writer, AppendStatus::Aborted)) => {
                        verdict.problem((CHECK, "G1a"), Some(key), &[*writer, witness], || {
                            format!("{key} contains {element}, whose append was reported as not executed")
                        });
                    }
                    Some((_, AppendStatus::Committed | AppendStatus::Unknown)) => {}
                }
            }
            for (element, (writer, status)) in &list.appended {
                if *status == AppendStatus::Committed && !list.positions.contains_key(element) {
                    verdict.problem((CHECK, "lost-append"), Some(key), &[*writer, witness], || {
                        format!("{element} was appended to {key}, but is missing from the longest list")
                    });
                }
            }
        }
    }

    /// Checks that every node's final state contains the longest observed lists.
    pub(super) fn check_final_states(&self, history: &History, verdict: &mut Verdict) {
        for state in &history.final_states {
            for (key, list) in &self.by_key {
                let value = state.records.get(*key).map_or("", |record| record.value.as_str());
                let Some(longest) = list.longest else { continue };
                if has_prefix(value, longest.value) {
                    continue;
                }
                let lost =
                    elements(longest.value).find(|element| !elements(value).any(|other| other == *element));
                let writer = lost.and_then(|element| list.appended.get(element)).map(|(writer, _)| *writer);
                let mut operations: Vec<usize> = writer.into_iter().chain([longest.operation]).collect();
                operations.dedup();
                let kind = if lost.is_some() { "lost-append" } else { "incompatible-order" };
                verdict.problem((CHECK, kind), Some(key), &operations, || {
                    format!(
                        "the final state of node {} has {key} = {value:?}, but {:?} was observed",
                        state.node, longest.value
                    )
                });
            }
        }
    }

    /// Returns the operation that appended the element at `position` of a list.
    pub(super) fn writer(&self, key: &str, position: usize) -> Option<(usize, AppendStatus)> {
        let list = self.by_key.get(key)?;
        list.appended.get(list.order.get(position)?).copied()
    }

    /// Adds write-write edges in element order, and adds the writers to `nodes`.
    pub(super) fn add_writes(&self, graph: &mut Graph, nodes: &mut HashSet<usize>) {
        for list in self.by_key.values() {
            let mut last = None;
            for element in &list.order {
                let Some((writer, _)) = list.appended.get(element) else { continue };
                nodes.insert(*writer);
                if let Some(last) = last.replace(*writer) {
                    graph.add(last, Dependency::WriteWrite, *writer);
                }
            }
        }
    }

    /// Returns the list prefixes that a transaction read, through gets or as implied by its compares. With an
    /// unknown outcome, the compares count only if one of its elements appears in a list.
    pub(super) fn reads(&self, index: usize, operation: &'h Operation) -> Vec<ListRead<'h>> {
        let ClientRequest::Txn { compares, then, .. } = &operation.request else { return Vec::new() };
        let mut reads = Vec::new();
        let mut add = |list: &'h str, value: &str| reads.extend(self.as_read(list, value));
        let response = TxnResponse::from_operation(operation);
        let mut own: HashSet<&str> = HashSet::new();
        for (step, result) in response.iter().flat_map(TxnResponse::pairs) {
            match (step, result) {
                (Step::Put { key, .. } | Step::Delete { key }, _) => drop(own.insert(key)),
                // Reads of its own writes imply no dependencies.
                (Step::Get { key }, StepResult::Got(record)) if !own.contains(key.as_str()) => {
                    add(key, record.as_ref().map_or("", |record| record.value.as_str()));
                }
                (Step::Get { .. }, _) => {}
            }
        }
        let compares_held = match &response {
            Some(response) => response.succeeded,
            None => then.iter().any(|step| self.contains_append(index, step)),
        };
        if compares_held {
            for key in compares.iter().map(Compare::key).filter(|key| key.starts_with(keys::LIST)) {
                if let Some(old) = self.known_old(compares, key) {
                    add(key, old);
                }
            }
        }
        reads
    }

    /// Returns whether the list contains the element that this step of operation `index` appends.
    fn contains_append(&self, index: usize, step: &Step) -> bool {
        let Step::Put { key, value, .. } = step else { return false };
        let (Some(list), Some(element)) = (self.by_key.get(key.as_str()), value.rsplit(',').next()) else {
            return false;
        };
        list.positions.contains_key(element)
            && list.appended.get(element).is_some_and(|(writer, _)| *writer == index)
    }

    /// Returns the length of `value` as a list read, if it is a prefix of the longest list.
    fn as_read(&self, key: &'h str, value: &str) -> Option<ListRead<'h>> {
        if !key.starts_with(keys::LIST) {
            return None;
        }
        let newest = value.rsplit(',').next().filter(|newest| !newest.is_empty());
        let Some(newest) = newest else { return Some(ListRead { list: key, len: 0 }) };
        let list = self.by_key.get(key)?;
        let longest = list.longest?;
        let position = list.positions.get(newest)?;
        has_prefix(longest.value, value).then_some(ListRead { list: key, len: position + 1 })
    }
}

/// Returns the lists that a transaction read or wrote, each with its revision.
fn observations<'h>(response: &TxnResponse<'h>) -> impl Iterator<Item = (&'h str, &'h str, i64)> {
    response.values().filter(|(key, ..)| key.starts_with(keys::LIST))
}

fn elements(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').filter(|element| !element.is_empty())
}

/// Returns whether `start` is a prefix of `list`, in whole elements.
fn has_prefix(list: &str, start: &str) -> bool {
    start.is_empty() || list.strip_prefix(start).is_some_and(|rest| rest.is_empty() || rest.starts_with(','))
}
