//! Bank checker: transfers between accounts never change the total balance.
//!
//! One transaction opens the bank by setting all accounts. No account exists before it, and all exist after
//! it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::Verdict;
use super::reference_order::EventOrder;
use super::txn_response::TxnResponse;
use crate::history::{History, Record, Step, keys};

const CHECK: &str = "bank";

/// Checks all observations of the bank.
pub(super) fn check(history: &History, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let Some(total) = history.bank_total else { return };
    // All accounts that appear in any request.
    let steps = history.operations.iter().flat_map(|operation| operation.request.steps());
    let accounts: BTreeSet<_> = steps.map(Step::key).filter(|key| key.starts_with(keys::BANK)).collect();
    verdict.count("bank.accounts", accounts.len() as u64);
    for (index, response) in TxnResponse::all(history) {
        // Accounts that the transaction read before changing them itself.
        let mut seen: BTreeMap<&str, Option<&Record>> = BTreeMap::new();
        for (key, record) in response.gets().filter(|(key, _)| key.starts_with(keys::BANK)) {
            seen.entry(key).or_insert(record);
        }
        let writes_first = response.effects().any(|(key, _)| seen.contains_key(key));
        let balances = seen.iter().map(|(key, record)| (*key, *record));
        if seen.len() == accounts.len() && !writes_first {
            verdict.count("bank.whole_reads", 1);
            check_total(
                total,
                balances,
                &[index],
                &format!("a read at revision {}", response.revision),
                verdict,
            );
        } else {
            for (key, record) in balances {
                if let Some(record) = record {
                    balance(key, record, &[index], verdict);
                }
            }
        }
    }
    let is_open = TxnResponse::all(history)
        .any(|(_, response)| response.effects().any(|(key, _)| key.starts_with(keys::BANK)));
    for state in &history.final_states {
        let balances = accounts.iter().map(|key| (*key, state.records.get(*key)));
        check_total(total, balances, &[], &format!("the final state of node {}", state.node), verdict);
        if is_open && !accounts.iter().any(|key| state.records.contains_key(*key)) {
            verdict.problem((CHECK, "wrong-total"), None, &[], || {
                format!("the final state of node {} has no accounts", state.node)
            });
        }
    }
    check_every_revision(total, order, verdict);
}

/// Parses a balance, and reports a problem if it is invalid or negative.
fn balance(key: &str, record: &Record, operations: &[usize], verdict: &mut Verdict) -> Option<i64> {
    match record.value.parse::<i64>() {
        Ok(balance) if balance >= 0 => return Some(balance),
        Ok(balance) => verdict.problem((CHECK, "negative"), Some(key), operations, || {
            format!("{key} is {balance} at revision {}", record.mod_revision)
        }),
        Err(_) => verdict.problem((CHECK, "no-balance"), Some(key), operations, || {
            format!("{key} is {:?} at revision {}", record.value, record.mod_revision)
        }),
    }
    None
}

/// Checks a consistent read of all accounts.
fn check_total<'a>(
    total: i64,
    balances: impl Iterator<Item = (&'a str, Option<&'a Record>)>,
    operations: &[usize],
    source: &str,
    verdict: &mut Verdict,
) {
    let (mut sum, mut absent, mut found, mut all_valid) = (0_i64, None, 0, true);
    for (key, record) in balances {
        let Some(record) = record else {
            absent = Some(key);
            continue;
        };
        found += 1;
        match balance(key, record, operations, verdict) {
            Some(balance) => sum = sum.saturating_add(balance),
            None => all_valid = false,
        }
    }
    if found == 0 || !all_valid {
        // The bank was not open yet, or the problem has already been reported.
        return;
    }
    if sum != total || absent.is_some() {
        verdict.problem((CHECK, "wrong-total"), absent, operations, || {
            let missing = absent.map_or_else(String::new, |key| format!(" without {key}"));
            format!("{source} has a total balance of {sum}{missing}, expected {total}")
        });
    }
}

/// Checks the total at every revision.
fn check_every_revision(total: i64, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let mut balances: HashMap<&str, i64> = HashMap::new();
    let mut sum = 0_i64;
    for (revision, key_changes) in order.revisions() {
        let mut moved = false;
        for key_change in key_changes.iter().filter(|key_change| key_change.event.key.starts_with(keys::BANK))
        {
            moved = true;
            let key = key_change.event.key.as_str();
            let current =
                key_change.event.record.as_ref().and_then(|record| balance(key, record, &[], verdict));
            let current = current.unwrap_or_default();
            let before = balances.insert(key, current).unwrap_or_default();
            sum = sum.saturating_add(current).saturating_sub(before);
        }
        if moved {
            verdict.count("bank.transfers", 1);
            if sum != total {
                verdict.problem((CHECK, "wrong-total"), None, &[], || {
                    format!("the total balance at revision {revision} is {sum}, expected {total}")
                });
                // One bad transfer would otherwise be reported again for every later state.
                return;
            }
        }
    }
}
