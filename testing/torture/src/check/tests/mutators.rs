//! Mutators that inject one violation at a random position of a valid history, or return `None` if there is
//! no opportunity. The resulting history is always invalid.

use kvorum_harness::rng::SeededRng;

use super::super::txn_response::TxnResponse;
use crate::history::{
    ClientRequest, Compare, Event, History, Operation, Outcome, Record, Step, StepResult, WatchLogEntry,
};

fn pick<T>(rng: &mut SeededRng, items: Vec<T>) -> Option<T> {
    if items.is_empty() {
        return None;
    }
    let position = rng.below(items.len());
    items.into_iter().nth(position)
}

fn find_operations(history: &History, predicate: impl Fn(&Operation) -> bool) -> Vec<usize> {
    (0..history.operations.len()).filter(|index| predicate(&history.operations[*index])).collect()
}

fn is_write(operation: &Operation) -> bool {
    TxnResponse::from_operation(operation).is_some_and(|response| response.writes())
}

fn is_pure_read(operation: &Operation) -> bool {
    let ClientRequest::Txn { compares, then, local: false, .. } = &operation.request else { return false };
    compares.is_empty()
        && matches!(operation.outcome, Outcome::Done { .. })
        && then.iter().all(|step| matches!(step, Step::Get { .. }))
}

fn results(operation: &mut Operation) -> Option<(&mut i64, &mut Vec<StepResult>)> {
    match &mut operation.outcome {
        Outcome::Done { revision, results, .. } => Some((revision, results)),
        Outcome::BaseWritten
        | Outcome::BaseFound { .. }
        | Outcome::Replied(_)
        | Outcome::Failed { .. }
        | Outcome::Unknown { .. } => None,
    }
}

/// Returns a key's record as of `revision`, according to the first watcher.
fn state_at(history: &History, key: &str, revision: i64) -> Option<Record> {
    let events = history.watches[0].events();
    let last = events
        .filter(|event| event.key == key && event.mod_revision <= revision)
        .max_by_key(|event| event.mod_revision);
    last.and_then(|event| event.record.clone())
}

pub(super) fn drop_revision(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let last = history.final_states[0].revision;
    let revision = 2 + rng.below(usize::try_from(last - 1).ok().filter(|count| *count > 0)?) as i64;
    for entry in history.watches.iter_mut().flat_map(|watch| &mut watch.entries) {
        if let WatchLogEntry::Events { events, .. } = entry {
            events.retain(|event| event.mod_revision != revision);
        }
    }
    Some(())
}

pub(super) fn stale_read(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let mut choices = Vec::new();
    for index in find_operations(history, is_pure_read) {
        let start = history.operations[index].start;
        let earlier = history.operations.iter().filter(|other| other.end < start && is_write(other));
        let floor = earlier.filter_map(|other| match &other.outcome {
            Outcome::Done { revision, .. } => Some(*revision),
            Outcome::BaseWritten
            | Outcome::BaseFound { .. }
            | Outcome::Replied(_)
            | Outcome::Failed { .. }
            | Outcome::Unknown { .. } => None,
        });
        choices.extend(floor.max().map(|floor| (index, floor)));
    }
    let (index, floor) = pick(rng, choices)?;
    let older = 1 + rng.below((floor - 1) as usize) as i64;
    let ClientRequest::Txn { then, .. } = history.operations[index].request.clone() else { return None };
    let states = then.iter().map(|step| StepResult::Got(state_at(history, step.key(), older)));
    let states: Vec<StepResult> = states.collect();
    let (revision, results) = results(&mut history.operations[index])?;
    (*revision, *results) = (older, states);
    Some(())
}

pub(super) fn swap_reads(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let reads = find_operations(history, is_pure_read);
    let one = pick(rng, reads.clone())?;
    let same_request = |other: &usize| {
        history.operations[*other].request == history.operations[one].request
            && history.operations[*other].outcome != history.operations[one].outcome
    };
    let mut others: Vec<usize> = reads.into_iter().filter(same_request).collect();
    let mut swapped = history.clone();
    let mine = results(&mut swapped.operations[one])?.1.clone();
    others
        .retain(|other| results(&mut swapped.operations[*other]).is_some_and(|(_, theirs)| *theirs != mine));
    let other = pick(rng, others)?;
    let theirs = std::mem::replace(results(&mut history.operations[other])?.1, mine);
    *results(&mut history.operations[one])?.1 = theirs;
    Some(())
}

pub(super) fn duplicate_revision(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let writes = find_operations(history, is_write);
    let (one, other) = (pick(rng, writes.clone())?, pick(rng, writes)?);
    let reported = *results(&mut history.operations[other])?.0;
    *results(&mut history.operations[one])?.0 = reported;
    (one != other).then_some(())
}

/// Returns the positions of event responses that are directly followed by another.
fn adjacent_messages(history: &History) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    for (watch, log) in history.watches.iter().enumerate() {
        for (position, pair) in log.entries.windows(2).enumerate() {
            if matches!(pair, [WatchLogEntry::Events { .. }, WatchLogEntry::Events { .. }]) {
                found.push((watch, position));
            }
        }
    }
    found
}

fn events(history: &mut History, (watch, position): (usize, usize)) -> Option<&mut Vec<Event>> {
    match history.watches.get_mut(watch)?.entries.get_mut(position)? {
        WatchLogEntry::Events { events, .. } => Some(events),
        WatchLogEntry::Opened { .. }
        | WatchLogEntry::Created { .. }
        | WatchLogEntry::Progress { .. }
        | WatchLogEntry::Compacted { .. }
        | WatchLogEntry::Lost { .. } => None,
    }
}

pub(super) fn lose_event(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let position = pick(rng, adjacent_messages(history))?;
    let events = events(history, position)?;
    let lost = rng.below(events.len());
    events.remove(lost);
    Some(())
}

pub(super) fn reorder_messages(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let (watch, position) = pick(rng, adjacent_messages(history))?;
    history.watches[watch].entries.swap(position, position + 1);
    Some(())
}

pub(super) fn repeat_message(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let (watch, position) = pick(rng, adjacent_messages(history))?;
    let entry = history.watches[watch].entries[position].clone();
    history.watches[watch].entries.insert(position, entry);
    Some(())
}

pub(super) fn split_revision(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let mut choices = Vec::new();
    for (watch, log) in history.watches.iter().enumerate() {
        for (position, entry) in log.entries.iter().enumerate() {
            let WatchLogEntry::Events { events, .. } = entry else { continue };
            let inside = events.windows(2).position(|pair| pair[0].mod_revision == pair[1].mod_revision);
            choices.extend(inside.map(|inside| (watch, position, inside + 1)));
        }
    }
    let (watch, position, inside) = pick(rng, choices)?;
    let rest = events(history, (watch, position))?.split_off(inside);
    let entry = WatchLogEntry::Events { at: u64::MAX, revision: rest.last()?.mod_revision, events: rest };
    history.watches[watch].entries.insert(position + 1, entry);
    Some(())
}

pub(super) fn early_progress(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let (watch, position) = pick(rng, adjacent_messages(history))?;
    let next = events(history, (watch, position + 1))?.first()?.mod_revision;
    let entry = WatchLogEntry::Progress { at: u64::MAX, revision: next };
    history.watches[watch].entries.insert(position + 1, entry);
    Some(())
}

pub(super) fn early_header(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let (watch, position) = pick(rng, adjacent_messages(history))?;
    let next = events(history, (watch, position + 1))?.first()?.mod_revision;
    let WatchLogEntry::Events { revision, .. } = &mut history.watches[watch].entries[position] else {
        return None;
    };
    *revision = next;
    Some(())
}

pub(super) fn forge_event(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let position = pick(rng, adjacent_messages(history))?;
    let event = events(history, position)?.first_mut()?;
    match &mut event.record {
        Some(record) => record.lease += 1,
        None => event.key.push('x'),
    }
    Some(())
}

pub(super) fn wrong_total(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let reads = find_operations(history, |operation| {
        is_pure_read(operation)
            && matches!(&operation.request, ClientRequest::Txn { then, .. } if then.len() == 3)
    });
    let index = pick(rng, reads)?;
    let StepResult::Got(Some(record)) = results(&mut history.operations[index])?.1.first_mut()? else {
        return None;
    };
    record.value = (record.value.parse::<i64>().ok()? + 1).to_string();
    Some(())
}

pub(super) fn overlapping_lock(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let position = rng.below(history.lock_holds.len().checked_sub(1).filter(|pairs| *pairs > 0)?);
    history.lock_holds.sort_by_key(|hold| hold.from);
    history.lock_holds[position].until = history.lock_holds[position + 1].from + 1;
    Some(())
}

pub(super) fn stale_fencing_token(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let position = rng.below(history.lock_holds.len().checked_sub(1).filter(|pairs| *pairs > 0)?);
    history.lock_holds.sort_by_key(|hold| hold.from);
    history.lock_holds[position + 1].fencing = history.lock_holds[position].fencing;
    Some(())
}

pub(super) fn diverged_node(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let state = &mut history.final_states[rng.below(3)];
    match rng.below(4) {
        0 => state.revision -= 1,
        1 => state.applied_index += 1,
        2 => state.state_hash.push('x'),
        _ => state.records.values_mut().next()?.version += 1,
    }
    Some(())
}

pub(super) fn lost_key(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let key = pick(rng, history.final_states[0].records.keys().cloned().collect())?;
    for state in &mut history.final_states {
        state.records.remove(&key);
    }
    Some(())
}

pub(super) fn failed_write(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let choices = find_operations(history, |operation| {
        is_write(operation)
            || matches!(
                (&operation.request, &operation.outcome),
                (ClientRequest::BaseWrite { value: Some(_), .. }, Outcome::BaseWritten)
            )
    });
    // A delete-only operation could be explained by another operation.
    let sets = |index: &usize| {
        match &history.operations[*index].request {
        ClientRequest::Txn { then, .. } => {
            then.iter().any(|step| matches!(step, Step::Put { key, .. } if key.starts_with("reg/") || key.starts_with("list/")))
        }
        ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } | ClientRequest::Rpc(_) => true,
    }
    };
    let index = pick(rng, choices.into_iter().filter(sets).collect())?;
    history.operations[index].outcome = super::model::failed();
    Some(())
}

pub(super) fn other_value(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let index = pick(rng, find_operations(history, is_write))?;
    let ClientRequest::Txn { then, .. } = &mut history.operations[index].request else { return None };
    let value = then.iter_mut().find_map(|step| match step {
        Step::Put { value, .. } => Some(value),
        Step::Get { .. } | Step::Delete { .. } => None,
    })?;
    value.push('0');
    Some(())
}

pub(super) fn stale_base_read(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let mut choices = Vec::new();
    let written = |operation: &Operation| operation.outcome == Outcome::BaseWritten;
    for (index, read) in history.operations.iter().enumerate() {
        let (ClientRequest::BaseRead { key }, Outcome::BaseFound { .. }) = (&read.request, &read.outcome)
        else {
            continue;
        };
        for old in history.operations.iter().filter(|old| written(old)) {
            let ClientRequest::BaseWrite { key: old_key, value: Some(value) } = &old.request else {
                continue;
            };
            let replaced = |new: &Operation| {
                matches!(&new.request, ClientRequest::BaseWrite { key: new_key, .. } if new_key == key)
                    && written(new)
                    && new.start > old.end
                    && new.end < read.start
            };
            if old_key == key && history.operations.iter().any(replaced) {
                choices.push((index, value.clone()));
            }
        }
    }
    let (index, value) = pick(rng, choices)?;
    history.operations[index].outcome = Outcome::BaseFound { value };
    Some(())
}

pub(super) fn wrong_compare(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let choices = find_operations(history, |operation| {
        matches!(
            (&operation.request, &operation.outcome),
            (ClientRequest::Txn { compares, .. }, Outcome::Done { succeeded: true, .. })
                if matches!(compares.first(), Some(Compare::ModRevision { .. }))
        )
    });
    let index = pick(rng, choices)?;
    let ClientRequest::Txn { compares, .. } = &mut history.operations[index].request else { return None };
    let Some(Compare::ModRevision { revision, .. }) = compares.first_mut() else { return None };
    *revision += 1;
    Some(())
}

pub(super) fn time_travel(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let index = pick(rng, find_operations(history, is_write))?;
    let last = history.operations.iter().map(|operation| operation.end).max()?;
    let others = find_operations(history, |operation| is_write(operation) && operation.end < last);
    let newest = others.into_iter().filter(|other| *other != index).filter_map(|other| {
        TxnResponse::from_operation(&history.operations[other]).map(|response| response.revision)
    });
    let newest = newest.max()?;
    let operation = &mut history.operations[index];
    (operation.start, operation.end) = (last + 1, last + 2);
    let reported = *results(operation)?.0;
    (reported < newest).then_some(())
}

pub(super) fn truncated_list(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let mut choices = Vec::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let Some(response) = TxnResponse::from_operation(operation) else { continue };
        for (position, result) in response.results.iter().enumerate() {
            if matches!(result, StepResult::Got(Some(record)) if record.value.contains(',')) {
                choices.push((index, position));
            }
        }
    }
    let (index, position) = pick(rng, choices)?;
    let StepResult::Got(Some(record)) = &mut results(&mut history.operations[index])?.1[position] else {
        return None;
    };
    let end = record.value.rfind(',')?;
    record.value.truncate(end);
    Some(())
}

pub(super) fn wrong_delete(history: &mut History, rng: &mut SeededRng) -> Option<()> {
    let mut choices = Vec::new();
    for (index, operation) in history.operations.iter().enumerate() {
        let Some(response) = TxnResponse::from_operation(operation) else { continue };
        // A lone delete could be explained by an operation with an unknown outcome.
        let puts = response.results.contains(&StepResult::Put);
        for (position, result) in response.results.iter().enumerate().filter(|_| puts) {
            if matches!(result, StepResult::Deleted(_)) {
                choices.push((index, position));
            }
        }
    }
    let (index, position) = pick(rng, choices)?;
    let StepResult::Deleted(count) = &mut results(&mut history.operations[index])?.1[position] else {
        return None;
    };
    *count = 1 - *count;
    Some(())
}
