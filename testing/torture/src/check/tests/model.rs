//! A correct reference model of the store, and the builder that all tests use for histories.
//!
//! Requests take effect in the order in which they are given to a [`HistoryBuilder`]; their timestamps are
//! arbitrary.

use std::collections::{BTreeMap, HashMap};

use crate::history::{
    ClientApi, ClientRequest, Compare, Event, History, LockHold, Nanos, NodeState, Operation, Outcome,
    Record, Step, StepResult, WatchLog, WatchLogEntry,
};

/// An in-memory store.
#[derive(Debug)]
pub(super) struct Model {
    pub(super) revision: i64,
    records: BTreeMap<String, Record>,
    versions: HashMap<String, Vec<(i64, Option<Record>)>>,
    /// The time and events of each revision.
    pub(super) changes: Vec<(Nanos, Vec<Event>)>,
}

impl Model {
    pub(super) fn new() -> Self {
        Self { revision: 1, records: BTreeMap::new(), versions: HashMap::new(), changes: Vec::new() }
    }

    pub(super) fn record(&self, key: &str) -> Option<&Record> {
        self.records.get(key)
    }

    fn record_at(&self, key: &str, revision: i64) -> Option<Record> {
        let versions = self.versions.get(key)?;
        let count = versions.partition_point(|(at, _)| *at <= revision);
        versions.get(count.checked_sub(1)?)?.1.clone()
    }

    fn holds(&self, compare: &Compare) -> bool {
        match compare {
            Compare::ModRevision { key, revision } => {
                self.record(key).map_or(0, |record| record.mod_revision) == *revision
            }
            Compare::CreateRevision { key, revision } => {
                self.record(key).map_or(0, |record| record.create_revision) == *revision
            }
            Compare::Version { key, version } => {
                self.record(key).map_or(0, |record| record.version) == *version
            }
            Compare::Value { key, value } => self.record(key).is_some_and(|record| record.value == *value),
        }
    }

    fn change(&mut self, key: &str, revision: i64, record: Option<Record>) -> Event {
        match &record {
            Some(record) => drop(self.records.insert(key.to_owned(), record.clone())),
            None => drop(self.records.remove(key)),
        }
        self.versions.entry(key.to_owned()).or_default().push((revision, record.clone()));
        Event { key: key.to_owned(), mod_revision: revision, record, previous: None }
    }

    fn step(&mut self, step: &Step, revision: i64, events: &mut Vec<Event>) -> StepResult {
        match step {
            Step::Get { key } => StepResult::Got(self.record(key).cloned()),
            Step::Put { key, value, lease } => {
                let before = self.record(key);
                let record = Record {
                    value: value.clone(),
                    create_revision: before.map_or(revision, |before| before.create_revision),
                    mod_revision: revision,
                    version: before.map_or(1, |before| before.version + 1),
                    lease: lease.unwrap_or_default(),
                };
                events.push(self.change(key, revision, Some(record)));
                StepResult::Put
            }
            Step::Delete { key } => {
                let exists = self.record(key).is_some();
                if exists {
                    events.push(self.change(key, revision, None));
                }
                StepResult::Deleted(i64::from(exists))
            }
        }
    }

    /// Executes a request.
    pub(super) fn run(&mut self, request: &ClientRequest, at: Nanos) -> Outcome {
        let mut events = Vec::new();
        let revision = self.revision + 1;
        let (succeeded, steps) = match request {
            ClientRequest::Txn { compares, then, otherwise, .. } => {
                let succeeded = compares.iter().all(|compare| self.holds(compare));
                (succeeded, if succeeded { then.clone() } else { otherwise.clone() })
            }
            ClientRequest::BaseWrite { key, value: Some(value) } => (true, vec![put(key, value)]),
            ClientRequest::BaseWrite { key, value: None } => (true, vec![delete(key)]),
            ClientRequest::Rpc(_) => unreachable!("tests spell out these responses"),
            ClientRequest::BaseRead { key } => {
                let value = self.record(key).map_or_else(String::new, |record| record.value.clone());
                return Outcome::BaseFound { value };
            }
        };
        let results = steps.iter().map(|step| self.step(step, revision, &mut events)).collect();
        if !events.is_empty() {
            self.revision = revision;
            self.changes.push((at, events));
        }
        match request {
            ClientRequest::Txn { .. } => Outcome::Done { revision: self.revision, succeeded, results },
            ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } | ClientRequest::Rpc(_) => {
                Outcome::BaseWritten
            }
        }
    }

    /// Returns the response of a node that has only reached `revision`.
    pub(super) fn run_local(&self, keys: &[&str], revision: i64) -> Outcome {
        let results = keys.iter().map(|key| StepResult::Got(self.record_at(key, revision))).collect();
        Outcome::Done { revision, succeeded: true, results }
    }

    /// Expires a lease, deleting all its keys in one revision.
    pub(super) fn expire_lease(&mut self, lease: i64, at: Nanos) {
        let keys: Vec<String> = self
            .records
            .iter()
            .filter(|(_, record)| record.lease == lease)
            .map(|(key, _)| key.clone())
            .collect();
        if !keys.is_empty() {
            self.revision += 1;
            let revision = self.revision;
            let events = keys.iter().map(|key| self.change(key, revision, None)).collect();
            self.changes.push((at, events));
        }
    }

    pub(super) fn node_state(&self, node: u64) -> NodeState {
        NodeState {
            node,
            revision: self.revision,
            applied_index: self.revision as u64 + 7,
            state_hash: format!("hash-{}", self.revision),
            records: self.records.clone(),
        }
    }
}

pub(super) fn get(key: &str) -> Step {
    Step::Get { key: key.to_owned() }
}

pub(super) fn put(key: &str, value: &str) -> Step {
    Step::Put { key: key.to_owned(), value: value.to_owned(), lease: None }
}

pub(super) fn put_leased(key: &str, value: &str, lease: i64) -> Step {
    Step::Put { key: key.to_owned(), value: value.to_owned(), lease: Some(lease) }
}

pub(super) fn delete(key: &str) -> Step {
    Step::Delete { key: key.to_owned() }
}

pub(super) fn mod_revision(key: &str, revision: i64) -> Compare {
    Compare::ModRevision { key: key.to_owned(), revision }
}

pub(super) fn txn(compares: &[Compare], then: &[Step], otherwise: &[Step]) -> ClientRequest {
    ClientRequest::Txn {
        compares: compares.to_vec(),
        then: then.to_vec(),
        otherwise: otherwise.to_vec(),
        local: false,
    }
}

pub(super) fn steps(then: &[Step]) -> ClientRequest {
    txn(&[], then, &[])
}

pub(super) fn base_write(key: &str, value: Option<&str>) -> ClientRequest {
    ClientRequest::BaseWrite { key: key.to_owned(), value: value.map(str::to_owned) }
}

pub(super) fn base_read(key: &str) -> ClientRequest {
    ClientRequest::BaseRead { key: key.to_owned() }
}

pub(super) fn unknown() -> Outcome {
    Outcome::Unknown { reason: "no response".to_owned() }
}

pub(super) fn failed() -> Outcome {
    Outcome::Failed { reason: "no leader".to_owned() }
}

/// Builds a history while executing it on the model.
#[derive(Debug)]
pub(super) struct HistoryBuilder {
    pub(super) model: Model,
    pub(super) history: History,
}

impl HistoryBuilder {
    pub(super) fn new() -> Self {
        Self { model: Model::new(), history: History::default() }
    }

    pub(super) fn record(&mut self, span: (Nanos, Nanos), request: ClientRequest, outcome: Outcome) -> usize {
        let index = self.history.operations.len();
        let api = match request {
            ClientRequest::Txn { .. } | ClientRequest::Rpc(_) => ClientApi::Grpc,
            ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } => ClientApi::Base,
        };
        self.history.operations.push(Operation {
            client: index as u32 % 5,
            node: 1 + index as u64 % 3,
            api,
            start: span.0,
            end: span.1,
            request,
            outcome,
        });
        index
    }

    /// Adds a request that gets a response.
    pub(super) fn call(&mut self, span: (Nanos, Nanos), request: ClientRequest) -> usize {
        let outcome = self.model.run(&request, span.0);
        self.record(span, request, outcome)
    }

    /// Adds a request that takes effect but gets no response.
    pub(super) fn call_without_response(&mut self, span: (Nanos, Nanos), request: ClientRequest) -> usize {
        self.model.run(&request, span.0);
        self.record(span, request, unknown())
    }

    /// Adds a local (serializable) read.
    pub(super) fn local(&mut self, span: (Nanos, Nanos), keys: &[&str], revision: i64) -> usize {
        let outcome = self.model.run_local(keys, revision);
        let then = keys.iter().map(|key| get(key)).collect();
        let request = ClientRequest::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: true };
        self.record(span, request, outcome)
    }

    pub(super) fn hold(&mut self, client: u32, span: (Nanos, Nanos), lease: i64, fencing: i64) {
        let (from, until) = span;
        self.history.lock_holds.push(LockHold { client, lock: "l".to_owned(), lease, fencing, from, until });
    }

    /// Adds two watchers of all keys and the nodes' final states.
    pub(super) fn finish(mut self) -> History {
        for (watcher, api) in [(0, ClientApi::Http), (1, ClientApi::Grpc)] {
            let entries = watch_entries(&self.model, "", 2, 1 + watcher);
            let log = WatchLog::new(watcher as u32, api, String::new(), entries);
            self.history.watches.insert(watcher, log);
        }
        self.history.final_states = (1..=3).map(|node| self.model.node_state(node)).collect();
        self.history
    }
}

/// Returns the log of a watcher that opens once and receives `group` revisions per response.
pub(super) fn watch_entries(model: &Model, prefix: &str, from: i64, group: usize) -> Vec<WatchLogEntry> {
    let mut entries = vec![WatchLogEntry::Opened { at: 0, node: 1, from_revision: from }];
    for changes in model.changes.chunks(group) {
        let at = changes.iter().map(|(at, _)| *at).max().unwrap_or_default() + 1_000_000_000;
        let events: Vec<Event> = changes
            .iter()
            .flat_map(|(_, events)| events)
            .filter(|event| event.mod_revision >= from && event.key.starts_with(prefix))
            .cloned()
            .collect();
        if let Some(revision) = events.last().map(|event| event.mod_revision) {
            entries.push(WatchLogEntry::Events { at, revision, events });
        }
    }
    entries
}
