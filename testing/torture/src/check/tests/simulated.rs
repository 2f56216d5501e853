//! Generator of valid histories: concurrent clients on a correct store, with failed requests, unknown
//! outcomes that take effect late, leases, locks, stale local reads, and watchers that reconnect.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use kvorum_harness::rng::SeededRng;
use proptest::prelude::*;

use super::model::{
    HistoryBuilder, Model, base_read, base_write, delete, failed, get, mod_revision, put, put_leased, steps,
    txn, unknown,
};
use super::{assert_valid, check};
use crate::history::{
    ClientApi, ClientRequest, Compare, Event, History, LockHold, Nanos, Outcome, Record, Step, StepResult,
    WatchLog, WatchLogEntry,
};

/// A scheduled simulation event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    Begin(usize),
    Effect(usize),
    End { client: usize, index: usize },
    LeaseExpiry(i64),
}

/// How a request completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Completion {
    Responded,
    TimedOutApplied,
    TimedOutNotApplied,
    Failed,
}

struct Simulation {
    rng: SeededRng,
    builder: HistoryBuilder,
    queue: BinaryHeap<Reverse<(Nanos, u64, SimEvent)>>,
    scheduled: u64,
    remaining: usize,
    completions: HashMap<usize, Completion>,
    /// Per client, the last record it observed for each key.
    known: Vec<HashMap<String, Option<Record>>>,
    next_unique: u64,
    registers: usize,
}

const ACCOUNTS: [&str; 3] = ["bank/a", "bank/b", "bank/c"];

/// Generates a valid history of `calls` requests.
pub(super) fn simulate(seed: u64, calls: usize, clients: usize, registers: usize) -> History {
    let mut simulation = Simulation {
        rng: SeededRng::new(seed),
        builder: HistoryBuilder::new(),
        queue: BinaryHeap::new(),
        scheduled: 0,
        remaining: calls,
        completions: HashMap::new(),
        known: vec![HashMap::new(); clients],
        next_unique: 0,
        registers,
    };
    let open: Vec<_> = ACCOUNTS.iter().map(|account| put(account, "30")).collect();
    simulation.builder.call((0, 5), steps(&open));
    simulation.builder.history.bank_total = Some(90);
    for client in 0..clients {
        simulation.schedule(10 + client as u64, SimEvent::Begin(client));
    }
    while let Some(Reverse((now, _, event))) = simulation.queue.pop() {
        simulation.dispatch(now, event);
    }
    simulation.finish()
}

impl Simulation {
    fn schedule(&mut self, at: Nanos, event: SimEvent) {
        self.scheduled += 1;
        self.queue.push(Reverse((at, self.scheduled, event)));
    }

    fn dispatch(&mut self, now: Nanos, event: SimEvent) {
        match event {
            SimEvent::Begin(client) => self.begin(now, client),
            SimEvent::Effect(index) => self.effect(now, index),
            SimEvent::End { client, index } => self.end(now, client, index),
            SimEvent::LeaseExpiry(lease) => self.builder.model.expire_lease(lease, now),
        }
    }

    fn begin(&mut self, now: Nanos, client: usize) {
        if self.remaining == 0 {
            return;
        }
        self.remaining -= 1;
        let request = self.choose(client);
        let completion = match self.rng.below(100) {
            0..88 => Completion::Responded,
            88..93 => Completion::TimedOutApplied,
            93..96 => Completion::TimedOutNotApplied,
            _ => Completion::Failed,
        };
        let effect = now + 1 + self.rng.below(40) as u64;
        let mut end = effect + 1 + self.rng.below(40) as u64;
        let outcome = if completion == Completion::Failed { failed() } else { unknown() };
        if completion == Completion::TimedOutApplied {
            // The request may take effect long after the client timed out.
            end = now + 1 + self.rng.below(60) as u64;
        }
        let index = self.builder.record((now, end), request, outcome);
        self.builder.history.operations[index].client = client as u32;
        self.completions.insert(index, completion);
        if matches!(completion, Completion::Responded | Completion::TimedOutApplied) {
            let late = if completion == Completion::TimedOutApplied { self.rng.below(200) as u64 } else { 0 };
            self.schedule(effect + late, SimEvent::Effect(index));
        }
        self.schedule(end, SimEvent::End { client, index });
    }

    fn effect(&mut self, now: Nanos, index: usize) {
        let operation = &self.builder.history.operations[index];
        let (request, end) = (operation.request.clone(), operation.end);
        let model = &mut self.builder.model;
        let outcome = match &request {
            ClientRequest::Txn { then, local: true, .. } => {
                let revision = (model.revision - self.rng.below(6) as i64).max(1);
                let keys: Vec<&str> = then.iter().map(Step::key).collect();
                model.run_local(&keys, revision)
            }
            ClientRequest::Txn { .. }
            | ClientRequest::BaseWrite { .. }
            | ClientRequest::BaseRead { .. }
            | ClientRequest::Rpc(_) => model.run(&request, now),
        };
        if let ClientRequest::Txn { then, .. } = &request
            && let Outcome::Done { succeeded: true, .. } = &outcome
        {
            for step in then {
                if let crate::history::Step::Put { lease: Some(lease), .. } = step {
                    let until = end.max(now) + 50 + self.rng.below(100) as u64;
                    self.schedule(until, SimEvent::LeaseExpiry(*lease));
                }
            }
        }
        if self.completions[&index] == Completion::Responded {
            self.builder.history.operations[index].outcome = outcome;
        }
    }

    fn end(&mut self, now: Nanos, client: usize, index: usize) {
        let operation = self.builder.history.operations[index].clone();
        if let (ClientRequest::Txn { then, otherwise, .. }, Outcome::Done { succeeded, results, revision }) =
            (&operation.request, &operation.outcome)
        {
            for (step, result) in (if *succeeded { then } else { otherwise }).iter().zip(results) {
                if let StepResult::Got(record) = result {
                    let key = step.key().to_owned();
                    self.known[client].insert(key, record.clone());
                }
                if let crate::history::Step::Put { key, lease: Some(lease), .. } = step
                    && key.starts_with("lock/")
                {
                    let until = now + self.rng.below(50) as u64;
                    self.builder.history.lock_holds.push(LockHold {
                        client: client as u32,
                        lock: key.clone(),
                        lease: *lease,
                        fencing: *revision,
                        from: now,
                        until,
                    });
                }
            }
        }
        let think_time = 1 + self.rng.below(10) as u64;
        self.schedule(now + think_time, SimEvent::Begin(client));
    }

    fn value(&mut self) -> String {
        self.next_unique += 1;
        format!("v{}", self.next_unique)
    }

    fn key(&mut self, prefix: &str) -> String {
        format!("{prefix}{}", self.rng.below(self.registers))
    }

    fn known(&self, client: usize, key: &str) -> Option<&Option<Record>> {
        self.known[client].get(key)
    }

    fn choose(&mut self, client: usize) -> ClientRequest {
        match self.rng.below(100) {
            0..45 => self.choose_register(client),
            45..65 => {
                let key = self.key("base/");
                match self.rng.below(10) {
                    0..5 => base_read(&key),
                    5..8 => base_write(&key, Some(&self.value())),
                    _ => base_write(&key, None),
                }
            }
            65..78 => self.choose_list(client),
            78..84 => {
                let record = self.known(client, "ctr/0").cloned().flatten();
                let (revision, count) = record.map_or((0, 0), |record| {
                    (record.mod_revision, record.value.parse::<i64>().expect("the counter is a number"))
                });
                let event = (count + 1).to_string();
                txn(&[mod_revision("ctr/0", revision)], &[put("ctr/0", &event)], &[get("ctr/0")])
            }
            84..95 => self.choose_transfer(client),
            _ => {
                self.next_unique += 1;
                let free = Compare::CreateRevision { key: "lock/l".to_owned(), revision: 0 };
                txn(&[free], &[put_leased("lock/l", "me", self.next_unique as i64)], &[])
            }
        }
    }

    fn choose_register(&mut self, client: usize) -> ClientRequest {
        let (key, other) = (self.key("reg/"), self.key("reg/"));
        let value = self.value();
        match self.rng.below(20) {
            0..4 => steps(&[put(&key, &value)]),
            4..8 => steps(&[get(&key)]),
            8..9 => steps(&[delete(&key)]),
            9..14 => match self.known(client, &key).cloned() {
                Some(record) => {
                    let revision = record.map_or(0, |record| record.mod_revision);
                    txn(&[mod_revision(&key, revision)], &[put(&key, &value)], &[get(&key)])
                }
                None => steps(&[get(&key)]),
            },
            14 if key != other => steps(&[get(&key), put(&key, &value), delete(&other), get(&other)]),
            15 | 16 => {
                let then = vec![get(&key), get(&other)];
                ClientRequest::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: true }
            }
            17 => {
                self.next_unique += 1;
                steps(&[put_leased(&format!("{key}-leased"), &value, self.next_unique as i64)])
            }
            18 => steps(&[get(&format!("{key}-leased"))]),
            _ => {
                let compare = Compare::Value { key: key.clone(), value: "v1".to_owned() };
                txn(&[compare], &[get(&key), delete(&key)], &[get(&key)])
            }
        }
    }

    fn choose_list(&mut self, client: usize) -> ClientRequest {
        let list = |position: usize| format!("list/{position}");
        let position = self.builder.history.operations.len() / 300 * 2;
        let (one, other) = (list(position), list(position + 1));
        let (Some(first), Some(second)) =
            (self.known(client, &one).cloned(), self.known(client, &other).cloned())
        else {
            return steps(&[get(&one), get(&other)]);
        };
        self.known[client].remove(&one);
        self.next_unique += 1;
        let grown = |record: &Option<Record>, element: u64| match record {
            Some(record) => format!("{},{element}", record.value),
            None => element.to_string(),
        };
        let revision = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.mod_revision);
        let compares = [mod_revision(&one, revision(&first)), mod_revision(&other, revision(&second))];
        let mut then = vec![put(&one, &grown(&first, self.next_unique))];
        if self.rng.chance(50) {
            then.push(put(&other, &grown(&second, self.next_unique)));
        }
        txn(&compares, &then, &[get(&one), get(&other)])
    }

    fn choose_transfer(&mut self, client: usize) -> ClientRequest {
        let all: Vec<_> = ACCOUNTS.iter().map(|account| get(account)).collect();
        let (from, to) = (*self.rng.pick(&ACCOUNTS), *self.rng.pick(&ACCOUNTS));
        let (Some(Some(source)), Some(Some(target))) =
            (self.known(client, from).cloned(), self.known(client, to).cloned())
        else {
            return steps(&all);
        };
        let balance = |record: &Record| record.value.parse::<i64>().expect("the balance is a number");
        if from == to || balance(&source) == 0 || self.rng.chance(30) {
            return steps(&all);
        }
        let amount = 1 + self.rng.below(balance(&source) as usize) as i64;
        let same = [mod_revision(from, source.mod_revision), mod_revision(to, target.mod_revision)];
        let moved = [
            put(from, &(balance(&source) - amount).to_string()),
            put(to, &(balance(&target) + amount).to_string()),
        ];
        txn(&same, &moved, &all)
    }

    fn finish(mut self) -> History {
        for (watcher, prefix) in ["", "", "reg/", "list/", "lock/", "bank/"].into_iter().enumerate() {
            let entries = watch(&mut self.rng, &self.builder.model, prefix);
            let api = if watcher % 2 == 0 { ClientApi::Grpc } else { ClientApi::Http };
            let watcher = watcher as u32;
            self.builder.history.watches.push(WatchLog::new(watcher, api, prefix.to_owned(), entries));
        }
        self.builder.history.operations.push(crate::history::Operation::unobserved_compaction(
            1,
            0,
            self.builder.model.revision + 1,
        ));
        self.builder.history.final_states = (1..=3).map(|node| self.builder.model.node_state(node)).collect();
        self.builder.history
    }
}

/// Returns the log of a watcher that occasionally loses its connection.
fn watch(rng: &mut SeededRng, model: &Model, prefix: &str) -> Vec<WatchLogEntry> {
    let mut entries = vec![WatchLogEntry::Opened { at: 0, node: 1, from_revision: 2 }];
    let mut position = 0;
    let mut now = 0;
    while position < model.changes.len() {
        let until = (position + 1 + rng.below(4)).min(model.changes.len());
        let changes = &model.changes[position..until];
        // Events are never received before they happen in the model.
        now = changes.iter().map(|(at, _)| *at).fold(now, Nanos::max) + 1 + rng.below(30) as u64;
        let events: Vec<Event> = changes
            .iter()
            .flat_map(|(_, events)| events)
            .filter(|event| event.key.starts_with(prefix))
            .cloned()
            .collect();
        position = until;
        let last = position as i64 + 1;
        if let Some(revision) = events.last().map(|event| event.mod_revision) {
            entries.push(WatchLogEntry::Events { at: now, revision, events });
        }
        if rng.chance(10) {
            entries.push(WatchLogEntry::Progress { at: now, revision: last });
        }
        if rng.chance(4) {
            entries.push(WatchLogEntry::Lost { at: now, reason: "reset".to_owned() });
            // Sometimes resume from a revision that was already received.
            let from = (last + 1 - rng.below(4) as i64).max(2);
            position = from as usize - 2;
            entries.push(WatchLogEntry::Opened { at: now, node: 2, from_revision: from });
            if rng.chance(20) && !prefix.is_empty() && from <= model.revision {
                entries.push(WatchLogEntry::Compacted { at: now, compact_revision: from + 1 });
                let from_revision = from + 1;
                position += 1;
                entries.push(WatchLogEntry::Opened { at: now, node: 3, from_revision });
            }
        }
    }
    entries
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn generated_valid_histories_pass(seed in any::<u64>(), calls in 1..400_usize, clients in 1..9_usize) {
        let history = simulate(seed, calls, clients, 4);
        let verdict = check(&history);
        prop_assert!(verdict.passed(), "{verdict}");
    }
}

#[test]
fn long_history_exercises_every_checker() {
    let verdict = assert_valid(&simulate(1, 200_000, 12, 40));
    for counter in [
        "truth.revisions",
        "revision.writes",
        "revision.reads",
        "revision.local_reads",
        "revision.base_reads",
        "revision.base_writes",
        "revision.unknown_that_happened",
        "revision.lease_ends",
        "revision.compares_that_failed",
        "wgl.operations",
        "append.transactions",
        "append.elements",
        "bank.whole_reads",
        "bank.transfers",
        "lock.holds",
        "watch.events",
        "watch.progress",
        "finals.registers",
    ] {
        assert!(verdict.counted(counter) > 1000 || counter == "finals.registers", "{counter}\n{verdict}");
    }
    assert_eq!(verdict.counted("wgl.skipped_hard_keys"), 0, "{verdict}");
    assert_eq!(verdict.counted("history.operations"), 200_002);
}
