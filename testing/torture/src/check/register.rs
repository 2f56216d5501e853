//! Register checker: translates operations into per-key constraints for the linearizability search.
//!
//! A multi-key transaction constrains each of its keys independently. Constraints that depend on revisions
//! are dropped, which can never make a valid history fail. A revision compare becomes a compare of the value
//! that some client observed at that revision. Local reads may be stale and are ignored.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::Verdict;
use super::linearizability::{ABSENT, Item, Linearization, MAX_STATES, NEVER, State, search};
use super::shrink;
use super::txn_response::TxnResponse;
use crate::history::{ClientRequest, Compare, History, Operation, Outcome, Record, Step, StepResult, keys};

const CHECK: &str = "wgl";

/// Number of keys whose full search may be abandoned before the search budget is reduced.
const MAX_HARD: usize = 10;

/// Maximum number of violations that are shrunk.
const MAX_SHRUNK: u64 = 10;

/// Maximum searches for shrinking one violation.
const MAX_SHRINK_SEARCHES: usize = 300;

/// Checks all registers, including those written through the base API.
pub(super) fn check(history: &History, verdict: &mut Verdict) {
    let registers = Registers::collect(history);
    let mut hard = 0;
    for (key, register) in &registers.by_key {
        if register.leased {
            verdict.count("wgl.skipped_leased_keys", 1);
            continue;
        }
        verdict.count("wgl.keys", 1);
        verdict.count("wgl.operations", register.items.len() as u64);
        let states = if hard < MAX_HARD { MAX_STATES } else { MAX_STATES / 100 };
        match search(&register.items, states) {
            Linearization::Linearizable => {}
            Linearization::BudgetExceeded => {
                hard += 1;
                verdict.count("wgl.skipped_hard_keys", 1);
            }
            Linearization::NotLinearizable { stuck, pending } => {
                let items = &register.items;
                let searches =
                    if verdict.counted("wgl.problems") < MAX_SHRUNK { MAX_SHRINK_SEARCHES } else { 0 };
                let smallest = shrink::shrink(items, stuck, &pending, searches);
                verdict.problem((CHECK, "not-linearizable"), Some(key), &smallest, || {
                    format!(
                        "no order of the operations on {key} explains their responses; the {} listed operations \
                         conflict even if all others may take effect late or never",
                        smallest.len()
                    )
                });
            }
        }
    }
}

/// The constraints of all operations on one key.
#[derive(Debug, Default)]
struct Register<'h> {
    items: Vec<Item>,
    /// The state number of each value.
    states: HashMap<&'h str, State>,
    /// Values by their reported `mod_revision`.
    values: HashMap<i64, &'h str>,
    /// Whether the key may be deleted by lease expiry.
    leased: bool,
}

#[derive(Debug, Default)]
struct Registers<'h> {
    by_key: BTreeMap<&'h str, Register<'h>>,
}

impl<'h> Registers<'h> {
    fn collect(history: &'h History) -> Self {
        let mut registers = Self::default();
        for operation in &history.operations {
            registers.learn(operation);
        }
        for (index, operation) in history.operations.iter().enumerate() {
            let (start, end) = (operation.start, Some(operation.end));
            let blank = Item { start, end, operation: index, requires: None, excludes: None, becomes: None };
            match &operation.request {
                ClientRequest::Txn { .. } => registers.add_transaction(operation, &blank),
                ClientRequest::Rpc(_) => {}
                ClientRequest::BaseWrite { key, .. } | ClientRequest::BaseRead { key } => {
                    if let Some(register) = registers.register(key) {
                        register.add_base_request(operation, blank);
                    }
                }
            }
        }
        registers
    }

    fn register(&mut self, key: &'h str) -> Option<&mut Register<'h>> {
        let is_register = key.starts_with(keys::REGISTER) || key.starts_with(keys::BASE);
        is_register.then(|| self.by_key.entry(key).or_default())
    }

    /// Records the value that clients observed for each revision of a key.
    fn learn(&mut self, operation: &'h Operation) {
        for step in operation.request.steps() {
            if let Step::Put { key, lease: Some(_), .. } = step
                && let Some(register) = self.register(key)
            {
                register.leased = true;
            }
        }
        let Some(response) = TxnResponse::from_operation(operation) else { return };
        for (step, result) in response.pairs() {
            let Some(register) = self.register(step.key()) else { continue };
            match (step, result) {
                (Step::Get { .. }, StepResult::Got(Some(Record { value, mod_revision, .. }))) => {
                    register.values.insert(*mod_revision, value);
                }
                (Step::Put { value, .. }, StepResult::Put) => {
                    register.values.insert(response.revision, value);
                }
                (Step::Get { .. } | Step::Put { .. } | Step::Delete { .. }, _) => {}
            }
        }
    }

    /// Adds a transaction's constraints on each register. `blank` carries its times and no constraints.
    fn add_transaction(&mut self, operation: &'h Operation, blank: &Item) {
        let ClientRequest::Txn { compares, then, otherwise, local: false } = &operation.request else {
            return;
        };
        let steps = operation.request.steps().map(Step::key);
        let touched: BTreeSet<_> = compares.iter().map(Compare::key).chain(steps).collect();
        for key in touched {
            let Some(register) = self.register(key) else { continue };

            if let Some(response) = TxnResponse::from_operation(operation) {
                let item = register.txn_constraints(key, &response, blank.clone());
                register.items.push(item);
            } else if operation.outcome.is_unknown() {
                let blank = Item { end: None, ..*blank };
                if let Some(becomes) = register.resulting_state(key, then) {
                    let is = register.guard(key, compares);
                    register.items.push(Item { requires: is, becomes: Some(becomes), ..blank.clone() });
                }
                if let Some(becomes) =
                    register.resulting_state(key, otherwise).filter(|_| !compares.is_empty())
                {
                    register.items.push(Item { becomes: Some(becomes), ..blank });
                }
            }
        }
    }
}

impl<'h> Register<'h> {
    fn state(&mut self, value: &'h str) -> State {
        let fresh = u32::try_from(self.states.len()).expect("a run has fewer than 2^32 values") + 1;
        *self.states.entry(value).or_insert(fresh)
    }

    /// Adds the constraints of a base API request.
    fn add_base_request(&mut self, operation: &'h Operation, mut item: Item) {
        match (&operation.request, &operation.outcome) {
            (ClientRequest::BaseWrite { value, .. }, Outcome::BaseWritten | Outcome::Unknown { .. }) => {
                item.end = item.end.filter(|_| !operation.outcome.is_unknown());
                item.becomes = Some(value.as_ref().map_or(ABSENT, |value| self.state(value)));
            }
            (ClientRequest::BaseRead { .. }, Outcome::BaseFound { value }) => {
                item.requires = Some(if value.is_empty() { ABSENT } else { self.state(value) });
            }
            _ => return,
        }
        self.items.push(item);
    }

    /// Returns the constraints of a completed transaction on `key`.
    fn txn_constraints(&mut self, key: &str, response: &TxnResponse<'h>, mut item: Item) -> Item {
        if response.succeeded {
            item.requires = self.guard(key, response.compares);
        } else if let [compare] = response.compares
            && compare.key() == key
        {
            item.excludes = self.required_state(compare);
        }
        for (step, result) in response.pairs().filter(|(step, _)| step.key() == key) {
            match (step, result) {
                (Step::Get { .. }, StepResult::Got(record)) => {
                    let got = record.as_ref().map_or(ABSENT, |record| self.state(&record.value));
                    require_state(&mut item, got);
                }
                (Step::Put { value, .. }, _) => item.becomes = Some(self.state(value)),
                (Step::Delete { .. }, StepResult::Deleted(0)) => require_state(&mut item, ABSENT),
                (Step::Delete { .. }, _) => {
                    // That the key existed matters only if there is no stronger constraint.
                    if item.requires.is_none() && item.becomes.is_none() && item.excludes.is_none() {
                        item.excludes = Some(ABSENT);
                    } else if item.requires == Some(ABSENT) && item.becomes.is_none() {
                        item.requires = Some(NEVER);
                    }
                    item.becomes = Some(ABSENT);
                }
                (Step::Get { .. }, _) => {}
            }
        }
        item
    }

    /// Returns the state that the compares on `key` require, if known.
    fn guard(&mut self, key: &str, compares: &'h [Compare]) -> Option<State> {
        compares
            .iter()
            .filter(|compare| compare.key() == key)
            .find_map(|compare| self.required_state(compare))
    }

    /// Returns the state that a compare requires, if any client observed it.
    fn required_state(&mut self, compare: &'h Compare) -> Option<State> {
        match compare {
            Compare::ModRevision { revision: 0, .. } | Compare::CreateRevision { revision: 0, .. } => {
                Some(ABSENT)
            }
            Compare::ModRevision { revision, .. } => {
                let value = *self.values.get(revision)?;
                Some(self.state(value))
            }
            // Many values share one create revision or version.
            Compare::CreateRevision { .. } | Compare::Version { .. } => None,
            Compare::Value { value, .. } => Some(self.state(value)),
        }
    }

    /// Returns the state in which `steps` would leave `key`, if they write it.
    fn resulting_state(&mut self, key: &str, steps: &'h [Step]) -> Option<State> {
        let mut becomes = None;
        for step in steps.iter().filter(|step| step.key() == key) {
            match step {
                Step::Get { .. } => {}
                Step::Put { value, .. } => becomes = Some(self.state(value)),
                Step::Delete { .. } => becomes = Some(ABSENT),
            }
        }
        becomes
    }
}

/// Adds the state that a step observed to an item's constraints.
fn require_state(item: &mut Item, state: State) {
    match (item.becomes, item.requires) {
        (Some(becomes), _) if becomes == state => {}
        (None, None) => item.requires = Some(state),
        (None, Some(is)) if is == state => {}
        (Some(_), _) | (None, Some(_)) => item.requires = Some(NEVER),
    }
}

#[cfg(test)]
pub(super) fn items_for_key(history: &History, key: &str) -> Vec<Item> {
    Registers::collect(history).by_key.remove(key).map_or_default(|register| register.items)
}
