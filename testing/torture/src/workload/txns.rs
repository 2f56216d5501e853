//! Multi-key transaction workloads: list append, counters and bank transfers.
//!
//! Each one reads first, then writes conditionally on the revisions it read. If the store is serializable,
//! the pair behaves as one transaction in a serial order.

use std::sync::atomic::{AtomicBool, Ordering};

use super::key_rotation::Slots;
use super::session::Session;
use super::transport::ClientTransport;
use crate::history::{ClientRequest, Compare, Outcome, Record, Step, StepResult, keys};

/// Number of lists in use at a time.
const LISTS: usize = 6;
/// Appends per list.
const APPENDS_PER_LIST: u64 = 50;
/// Number of counters in use at a time.
const COUNTERS: usize = 3;
/// Increment attempts per counter.
const INCREMENTS_PER_COUNTER: u64 = 200;
/// Number of bank accounts.
const ACCOUNTS: usize = 6;
/// Initial balance of each account.
const INITIAL_BALANCE: i64 = 100;

/// The sum of all balances.
pub(super) const BANK_TOTAL: i64 = ACCOUNTS as i64 * INITIAL_BALANCE;

/// Returns the records of a successful read.
fn read_records(outcome: Outcome) -> Option<Vec<Option<Record>>> {
    let Outcome::Done { results, .. } = outcome else { return None };
    let records = results.into_iter().map(|result| match result {
        StepResult::Got(record) => Some(record),
        StepResult::Put | StepResult::Deleted(_) => None,
    });
    records.collect()
}

/// Builds compares that hold if the keys are unchanged since they were read.
fn unchanged(keys: &[String], records: &[Option<Record>]) -> Vec<Compare> {
    let compare = |(key, record): (&String, &Option<Record>)| Compare::ModRevision {
        key: key.clone(),
        revision: record.as_ref().map_or(0, |record| record.mod_revision),
    };
    keys.iter().zip(records).map(compare).collect()
}

/// Samples `count` distinct numbers below `bound`.
fn sample_distinct(session: &mut Session<impl ClientTransport>, count: usize, bound: usize) -> Vec<usize> {
    let mut numbers: Vec<_> = (0..bound).collect();
    while numbers.len() > count {
        let removed = session.rng.below(numbers.len());
        numbers.swap_remove(removed);
    }
    numbers
}

/// The lists, counters and accounts shared by all clients.
#[derive(Debug)]
pub(super) struct TxnWorkloads {
    lists: Slots,
    counters: Slots,
    is_bank_open: AtomicBool,
}

impl TxnWorkloads {
    pub(super) fn new() -> Self {
        Self {
            lists: Slots::new(keys::LIST, LISTS, APPENDS_PER_LIST),
            counters: Slots::new(keys::COUNTER, COUNTERS, INCREMENTS_PER_COUNTER),
            is_bank_open: AtomicBool::new(false),
        }
    }

    /// Reads up to three lists in one transaction, then usually appends to one or two of them in a second.
    pub(super) async fn list_step(&self, session: &mut Session<impl ClientTransport>) {
        let count = 1 + session.rng.below(3);
        let slots = sample_distinct(session, count, LISTS);
        let lists: Vec<_> = slots.iter().map(|slot| self.lists.key(*slot)).collect();
        let read_only = session.rng.chance(30);
        let local = read_only && session.rng.chance(20);
        let Some(records) = read_records(session.call(ClientRequest::read(&lists, local)).await) else {
            return;
        };
        if read_only {
            return;
        }
        let appended = (1 + session.rng.below(2)).min(count);
        let then = slots.iter().zip(&lists).zip(&records).take(appended);
        let then = then.map(|((slot, list), record)| {
            self.lists.take(*slot);
            let element = session.shared.new_value();
            let value = match record {
                Some(record) => format!("{},{element}", record.value),
                None => element.to_string(),
            };
            Step::put(list, value)
        });
        let then = then.collect();
        let otherwise =
            if session.rng.chance(40) { lists.iter().map(Step::get).collect() } else { Vec::new() };
        session.call(ClientRequest::txn(unchanged(&lists, &records), then, otherwise)).await;
    }

    /// Increments a counter.
    pub(super) async fn counter_step(&self, session: &mut Session<impl ClientTransport>) {
        let slot = self.counters.random(&mut session.rng);
        let key = [self.counters.take(slot)];
        let local = session.rng.chance(10);
        let Some(records) = read_records(session.call(ClientRequest::read(&key, local)).await) else {
            return;
        };
        let [key_] = &key;
        // Only this workload writes counters. A non-numeric value is not incremented.
        let next = match records.first() {
            Some(Some(record)) => record.value.parse::<i64>().ok().map(|count| count + 1),
            _ => Some(1),
        };
        let Some(next) = next else { return };
        let compares = match records.first() {
            Some(Some(record)) if session.rng.chance(30) => {
                vec![Compare::Value { key: key_.clone(), value: record.value.clone() }]
            }
            _ => unchanged(&key, &records),
        };
        let then = vec![Step::put(key_, next.to_string())];
        session.call(ClientRequest::txn(compares, then, Vec::new())).await;
    }

    /// Reads all accounts, or transfers money between two.
    pub(super) async fn bank_step(&self, session: &mut Session<impl ClientTransport>) {
        let accounts: Vec<_> = (0..ACCOUNTS).map(|number| format!("{}{number}", keys::BANK)).collect();
        if !self.is_bank_open.load(Ordering::Relaxed) {
            self.open_bank(session, &accounts).await;
            return;
        }
        if session.rng.chance(35) {
            let local = session.rng.chance(20);
            session.call(ClientRequest::read(&accounts, local)).await;
            return;
        }
        let mut chosen = sample_distinct(session, 2, ACCOUNTS);
        if session.rng.chance(50) {
            chosen.reverse();
        }
        let pair: Vec<_> = chosen.iter().filter_map(|number| accounts.get(*number).cloned()).collect();
        let Some(records) = read_records(session.call(ClientRequest::read(&pair, false)).await) else {
            return;
        };
        let ([from, to], [Some(source), Some(target)]) = (pair.as_slice(), records.as_slice()) else {
            return;
        };
        let (Ok(source_balance), Ok(target_balance)) =
            (source.value.parse::<i64>(), target.value.parse::<i64>())
        else {
            return;
        };
        if source_balance <= 0 {
            return;
        }
        let amount = 1 + session.rng.below(source_balance.min(20) as usize) as i64;
        let then = vec![
            Step::put(from, (source_balance - amount).to_string()),
            Step::put(to, (target_balance + amount).to_string()),
        ];
        session.call(ClientRequest::txn(unchanged(&pair, &records), then, Vec::new())).await;
    }

    /// Creates all accounts in one transaction, which can succeed only once.
    async fn open_bank(&self, session: &mut Session<impl ClientTransport>, accounts: &[String]) {
        let compares = accounts.iter().map(|key| Compare::CreateRevision { key: key.clone(), revision: 0 });
        let then = accounts.iter().map(|key| Step::put(key, INITIAL_BALANCE.to_string()));
        let otherwise = accounts.iter().take(1).map(Step::get);
        let request = ClientRequest::txn(compares.collect(), then.collect(), otherwise.collect());
        // A failed compare means that another client has created the accounts.
        if matches!(session.call(request).await, Outcome::Done { .. }) {
            self.is_bank_open.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_use_revisions_read() {
        let record =
            Record { value: "5".to_owned(), create_revision: 3, mod_revision: 7, version: 2, lease: 0 };
        let keys = ["a".to_owned(), "b".to_owned()];
        let results = vec![StepResult::Got(Some(record.clone())), StepResult::Got(None)];
        let records = read_records(Outcome::Done { revision: 9, succeeded: true, results }).unwrap();
        assert_eq!(records, [Some(record), None]);
        let expected = [
            Compare::ModRevision { key: "a".to_owned(), revision: 7 },
            Compare::ModRevision { key: "b".to_owned(), revision: 0 },
        ];
        assert_eq!(unchanged(&keys, &records), expected);
        assert_eq!(read_records(Outcome::Failed { reason: String::new() }), None);
        assert_eq!(BANK_TOTAL, 600);
    }
}
