//! Register workload: put, get, compare-and-set and delete over the etcd and `/v1` APIs, and set, delete and
//! get over the base API.

use std::collections::BTreeMap;

use super::key_rotation::Slots;
use super::session::Session;
use super::transport::ClientTransport;
use crate::history::{ClientRequest, Compare, Outcome, Record, Step, StepResult, keys};

/// Requests per key before it is retired.
const REQUESTS_PER_KEY: u64 = 150;
/// Size of a large value, in bytes.
const LARGE_VALUE_BYTES: usize = 1_100;
/// Maximum number of keys in a client's cache.
const MAX_CACHED_KEYS: usize = 64;

/// The registers shared by all clients.
#[derive(Debug)]
pub(super) struct Registers {
    slots: Slots,
    base_slots: Slots,
}

impl Registers {
    /// Uses `count` keys at a time. Keep it small, so that clients contend.
    pub(super) fn new(count: usize) -> Self {
        Self {
            slots: Slots::new(keys::REGISTER, count, REQUESTS_PER_KEY),
            base_slots: Slots::new(keys::BASE, count.div_ceil(2), REQUESTS_PER_KEY),
        }
    }

    /// Sends one request to a register.
    pub(super) async fn step(
        &self,
        session: &mut Session<impl ClientTransport>,
        observed: &mut ObservedValues,
    ) {
        let slot = self.slots.random(&mut session.rng);
        let key = self.slots.take(slot);
        let request = choose(session, observed, &key);
        let outcome = session.call(request.clone()).await;
        observed.update(&key, &request, &outcome);
    }

    /// Sends one request over the base API.
    pub(super) async fn base_step(&self, session: &mut Session<impl ClientTransport>) {
        let slot = self.base_slots.random(&mut session.rng);
        let key = self.base_slots.take(slot);
        let request = match session.rng.below(10) {
            0..5 => ClientRequest::BaseRead { key },
            5 => ClientRequest::BaseWrite { key, value: None },
            _ => ClientRequest::BaseWrite { key, value: Some(new_value(session)) },
        };
        session.call(request).await;
    }
}

/// The last revision and value that a client observed for each key.
#[derive(Debug, Default)]
pub(super) struct ObservedValues(BTreeMap<String, (i64, String)>);

impl ObservedValues {
    fn update(&mut self, key: &str, request: &ClientRequest, outcome: &Outcome) {
        let Outcome::Done { revision, succeeded, results } = outcome else { return };
        let ClientRequest::Txn { then, otherwise, .. } = request else { return };
        let steps = if *succeeded { then } else { otherwise };
        for (step, result) in steps.iter().zip(results) {
            match (step, result) {
                (_, StepResult::Got(Some(Record { value, mod_revision, .. }))) => {
                    self.0.insert(key.to_owned(), (*mod_revision, value.clone()));
                }
                (Step::Put { value, .. }, StepResult::Put) => {
                    self.0.insert(key.to_owned(), (*revision, value.clone()));
                }
                (_, StepResult::Got(None) | StepResult::Put | StepResult::Deleted(_)) => {
                    self.0.remove(key);
                }
            }
        }
        if self.0.len() > MAX_CACHED_KEYS {
            self.0.pop_first();
        }
    }

    fn revision(&self, key: &str) -> i64 {
        self.0.get(key).map_or(0, |(revision, _)| *revision)
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|(_, value)| value.as_str())
    }
}

pub(super) fn new_value(session: &Session<impl ClientTransport>) -> String {
    let number = session.shared.new_value();
    // Some values are large enough for nodes to store them separately from their keys.
    let length = if number.is_multiple_of(8) { LARGE_VALUE_BYTES } else { 0 };
    format!("{:.<length$}", format!("v{number}"))
}

fn choose<W: ClientTransport>(
    session: &mut Session<W>,
    observed: &ObservedValues,
    key: &str,
) -> ClientRequest {
    let owned_key = || key.to_owned();
    let unchanged = Compare::ModRevision { key: owned_key(), revision: observed.revision(key) };
    let same_value = match observed.value(key) {
        Some(value) => Compare::Value { key: owned_key(), value: value.to_owned() },
        None => Compare::CreateRevision { key: owned_key(), revision: 0 },
    };
    let (compare, then) = match session.rng.below(100) {
        0..24 => return ClientRequest::single_step(Step::put(key, new_value(session))),
        24..52 => return ClientRequest::read(&[owned_key()], false),
        52..60 => return ClientRequest::read(&[owned_key()], true),
        60..78 => (unchanged, Step::put(key, new_value(session))),
        78..90 => (same_value, Step::put(key, new_value(session))),
        90..94 => (unchanged, Step::Delete { key: owned_key() }),
        _ => return ClientRequest::single_step(Step::Delete { key: owned_key() }),
    };
    // Half of the compare-and-sets read the key on failure. The rest can use a dedicated route.
    let otherwise = if session.rng.chance(50) { vec![Step::get(key)] } else { Vec::new() };
    ClientRequest::txn(vec![compare], vec![then], otherwise)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_holds_last_observed_value() {
        let mut observed = ObservedValues::default();
        let set = Step::Put { key: "k".to_owned(), value: "v1".to_owned(), lease: None };
        let get = Step::Get { key: "k".to_owned() };
        let request =
            ClientRequest::Txn { compares: Vec::new(), then: vec![set], otherwise: vec![get], local: false };
        let done = |succeeded, result| Outcome::Done { revision: 8, succeeded, results: vec![result] };
        observed.update("k", &request, &done(true, StepResult::Put));
        assert_eq!((observed.revision("k"), observed.value("k")), (8, Some("v1")));
        let record =
            Record { value: "v2".to_owned(), create_revision: 3, mod_revision: 6, version: 2, lease: 0 };
        observed.update("k", &request, &done(false, StepResult::Got(Some(record))));
        assert_eq!((observed.revision("k"), observed.value("k")), (6, Some("v2")));
        observed.update("k", &request, &Outcome::Unknown { reason: String::new() });
        assert_eq!(observed.revision("k"), 6);
        observed.update("k", &request, &done(false, StepResult::Got(None)));
        assert_eq!((observed.revision("k"), observed.value("k")), (0, None));
    }
}
