//! Numbers out of a history: what is drawn and listed, without how.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::history::{
    Call, Compare, History, Nanos, Operation, Outcome, Step, StepResult, WatchLog, WatchNote, Way, keys,
};
use crate::timeline::{Kind, Mishap};

/// The most columns that a chart has.
const COLUMNS: u64 = 240;
const SECOND: Nanos = 1_000_000_000;

/// The workload to which a call belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Workload {
    /// Registers.
    Registers,
    /// The seed's calls.
    #[serde(rename = "seed calls")]
    Seed,
    /// Lists that transactions append to.
    Lists,
    /// Counters.
    Counters,
    /// The bank.
    Bank,
    /// Locks.
    Locks,
    /// Anything else.
    Other,
}

impl Workload {
    /// All of them, in the order in which they are drawn.
    pub(super) const ALL: [Self; 7] =
        [Self::Registers, Self::Seed, Self::Lists, Self::Counters, Self::Bank, Self::Locks, Self::Other];

    /// The workload of a call, by the prefix of its keys.
    fn of(call: &Call) -> Self {
        let key = match call {
            Call::Txn { compares, .. } => call
                .steps()
                .map(Step::key)
                .chain(compares.iter().map(Compare::key))
                .next()
                .unwrap_or_default(),
            Call::SeedWrite { key, .. } | Call::SeedRead { key } => key,
        };
        let known = [
            (keys::REGISTER, Self::Registers),
            (keys::SEED, Self::Seed),
            (keys::LIST, Self::Lists),
            (keys::COUNTER, Self::Counters),
            (keys::BANK, Self::Bank),
            (keys::LOCK, Self::Locks),
        ];
        known
            .into_iter()
            .find(|(prefix, _)| key.starts_with(prefix))
            .map_or(Self::Other, |(_, workload)| workload)
    }
}

/// True if a client was told that its write was carried out.
fn is_acknowledged_write(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Done { results, .. } => {
            results.iter().any(|result| matches!(result, StepResult::Put | StepResult::Deleted(_)))
        }
        Outcome::SeedWritten => true,
        Outcome::SeedFound { .. } | Outcome::Failed { .. } | Outcome::Unknown { .. } => false,
    }
}

/// Calls by their outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
struct Tally {
    /// Carried out.
    ok: u64,
    /// Certainly not carried out.
    failed: u64,
    /// Nobody knows.
    unknown: u64,
}

impl Tally {
    fn count(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Done { .. } | Outcome::SeedWritten | Outcome::SeedFound { .. } => self.ok += 1,
            Outcome::Failed { .. } => self.failed += 1,
            Outcome::Unknown { .. } => self.unknown += 1,
        }
    }
}

/// How long it took after a fault until a client was told that a new write was carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The fault's name.
    pub fault: String,
    /// Its kind.
    pub kind: Kind,
    /// Since it began; `None` if no write was acknowledged any more.
    pub from_begin: Option<Nanos>,
    /// Since it ended.
    pub from_end: Option<Nanos>,
}

/// Of each fault, the time to recover from it, in the order of `mishaps`.
pub fn recoveries(history: &History, mishaps: &[Mishap]) -> Vec<Recovery> {
    let writes = history.operations.iter().filter(|operation| is_acknowledged_write(operation));
    let mut writes: Vec<_> = writes.map(|operation| (operation.begun, operation.ended)).collect();
    writes.sort_unstable();
    // For each write, the first end of all that did not begin before it.
    let mut first = Nanos::MAX;
    for (_, ended) in writes.iter_mut().rev() {
        first = first.min(*ended);
        *ended = first;
    }
    let after = |moment: Nanos| {
        let place = writes.partition_point(|(begun, _)| *begun < moment);
        writes.get(place).map(|(_, ended)| ended.saturating_sub(moment))
    };
    let recovery = |mishap: &Mishap| Recovery {
        fault: mishap.fault.clone(),
        kind: mishap.kind,
        from_begin: after(mishap.begun),
        from_end: after(mishap.ended),
    };
    mishaps.iter().map(recovery).collect()
}

/// The middle and the largest of several times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Spread {
    /// The middle one; of two, the larger.
    pub median: Nanos,
    /// The largest.
    pub largest: Nanos,
}

/// The middle and the largest of `times`; `None` if there are none.
pub fn spread(times: impl IntoIterator<Item = Nanos>) -> Option<Spread> {
    let mut times: Vec<_> = times.into_iter().collect();
    times.sort_unstable();
    Some(Spread { median: *times.get(times.len() / 2)?, largest: *times.last()? })
}

/// The times to recover from all faults of one name.
#[derive(Debug, Serialize)]
struct Recoveries {
    fault: String,
    kind: Kind,
    times: usize,
    from_begin: Option<Spread>,
    from_end: Option<Spread>,
}

fn by_fault(recoveries: &[Recovery]) -> Vec<Recoveries> {
    let mut groups = BTreeMap::<(Kind, &str), Vec<&Recovery>>::new();
    for recovery in recoveries {
        groups.entry((recovery.kind, &recovery.fault)).or_default().push(recovery);
    }
    let summed = groups.into_iter().map(|((kind, fault), group)| Recoveries {
        fault: fault.to_owned(),
        kind,
        times: group.len(),
        from_begin: spread(group.iter().filter_map(|recovery| recovery.from_begin)),
        from_end: spread(group.iter().filter_map(|recovery| recovery.from_end)),
    });
    summed.collect()
}

/// Latencies of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
struct Latency {
    median: Nanos,
    high: Nanos,
}

/// The calls that ended within a column.
#[derive(Debug, Clone, Default, Serialize)]
struct Column {
    outcomes: Tally,
    by_workload: [u64; Workload::ALL.len()],
    reads: Option<Latency>,
    writes: Option<Latency>,
}

/// All numbers of a run.
#[derive(Debug, Serialize)]
pub(super) struct Figures {
    /// From the first call to the last one or the run's end.
    span: Nanos,
    /// How much time a column has.
    column: Nanos,
    columns: Vec<Column>,
    total: Tally,
    by_workload: Vec<((Workload, Way), Tally)>,
    failed: Vec<(String, u64)>,
    unknown: Vec<(String, u64)>,
    recoveries: Vec<Recoveries>,
    /// By whether they watched only a part, and by way: how many watchers, and how often they opened and were
    /// told messages, events, progress and compactions.
    watchers: Vec<((bool, Way), [u64; 6])>,
    /// The longest time in which no write was acknowledged.
    longest_gap: Option<Nanos>,
    holdings: usize,
}

impl Figures {
    pub(super) fn of(history: &History, mishaps: &[Mishap], duration: Nanos) -> Self {
        let ends = history.operations.iter().map(|operation| operation.ended);
        let span = ends
            .chain(mishaps.iter().map(|mishap| mishap.ended))
            .max()
            .unwrap_or(0)
            .max(duration)
            .max(SECOND);
        let column = SECOND * span.div_ceil(SECOND * COLUMNS);
        let outcomes = || history.operations.iter().map(|operation| &operation.outcome);
        let (mut total, mut by_workload) = (Tally::default(), BTreeMap::<_, Tally>::new());
        for operation in &history.operations {
            let place = (Workload::of(&operation.call), operation.way);
            by_workload.entry(place).or_default().count(&operation.outcome);
            total.count(&operation.outcome);
        }
        Self {
            span,
            column,
            columns: columns(&history.operations, span, column),
            total,
            by_workload: by_workload.into_iter().collect(),
            failed: reasons(outcomes().filter(|outcome| !outcome.is_unknown())),
            unknown: reasons(outcomes().filter(|outcome| outcome.is_unknown())),
            recoveries: by_fault(&recoveries(history, mishaps)),
            watchers: watchers(&history.watches),
            longest_gap: longest_gap(&history.operations),
            holdings: history.holdings.len(),
        }
    }
}

fn columns(operations: &[Operation], span: Nanos, width: Nanos) -> Vec<Column> {
    let count = span.div_ceil(width).max(1) as usize;
    let mut columns = vec![Column::default(); count];
    let mut times: Vec<[Vec<Nanos>; 2]> = vec![Default::default(); count];
    for operation in operations {
        let place = ((operation.ended / width) as usize).min(count - 1);
        let (Some(column), Some([reads, writes])) = (columns.get_mut(place), times.get_mut(place)) else {
            continue;
        };
        column.outcomes.count(&operation.outcome);
        if operation.outcome.reason().is_none() {
            let workload = Workload::of(&operation.call);
            if let Some(count) = column.by_workload.get_mut(workload as usize) {
                *count += 1;
            }
            let times = if operation.call.only_reads() { reads } else { writes };
            times.push(operation.ended.saturating_sub(operation.begun));
        }
    }
    for (column, [mut reads, mut writes]) in columns.iter_mut().zip(times) {
        column.reads = latency(&mut reads);
        column.writes = latency(&mut writes);
    }
    columns
}

fn latency(times: &mut [Nanos]) -> Option<Latency> {
    times.sort_unstable();
    let high = times.len().checked_sub(1)?.min(times.len() * 99 / 100);
    Some(Latency { median: *times.get(times.len() / 2)?, high: *times.get(high)? })
}

/// Each reason with how often it came, the most frequent first.
fn reasons<'a>(outcomes: impl Iterator<Item = &'a Outcome>) -> Vec<(String, u64)> {
    let mut counts = BTreeMap::<&str, u64>::new();
    for reason in outcomes.filter_map(Outcome::reason) {
        *counts.entry(reason).or_default() += 1;
    }
    let mut counts: Vec<_> = counts.into_iter().map(|(reason, count)| (reason.to_owned(), count)).collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    counts
}

fn watchers(watches: &[WatchLog]) -> Vec<((bool, Way), [u64; 6])> {
    let mut groups = BTreeMap::<(bool, Way), [u64; 6]>::new();
    for watch in watches {
        let whole = watch.prefix.is_empty()
            && matches!(watch.notes.first(), Some(WatchNote::Opened { from_revision: 2, .. }));
        let [count, opened, messages, events, progress, compacted] =
            groups.entry((!whole, watch.way)).or_default();
        *count += 1;
        for note in &watch.notes {
            match note {
                WatchNote::Opened { .. } => *opened += 1,
                WatchNote::Events { events: told, .. } => {
                    *messages += 1;
                    *events += told.len() as u64;
                }
                WatchNote::Progress { .. } => *progress += 1,
                WatchNote::Compacted { .. } => *compacted += 1,
                WatchNote::Created { .. } | WatchNote::Lost { .. } => {}
            }
        }
    }
    groups.into_iter().collect()
}

fn longest_gap(operations: &[Operation]) -> Option<Nanos> {
    let writes = operations.iter().filter(|operation| is_acknowledged_write(operation));
    let mut ends: Vec<_> = writes.map(|operation| operation.ended).collect();
    ends.sort_unstable();
    ends.windows(2).filter_map(|pair| Some(pair.last()? - pair.first()?)).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(begun: Nanos, ended: Nanos, outcome: Outcome) -> Operation {
        let then = vec![Step::Put { key: "reg/1/0".to_owned(), value: "v".to_owned(), lease: None }];
        let call = Call::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: false };
        Operation { client: 1, node: 1, way: Way::Grpc, begun, ended, call, outcome }
    }

    fn done() -> Outcome {
        Outcome::Done { revision: 3, succeeded: true, results: vec![StepResult::Put] }
    }

    fn mishap(begun: Nanos, ended: Nanos) -> Mishap {
        Mishap {
            fault: "kill-leader".to_owned(),
            kind: Kind::Kill,
            detail: String::new(),
            nodes: vec![1],
            count: 1,
            begun,
            ended,
        }
    }

    #[test]
    fn recovery_is_the_first_acknowledged_write_that_began_later() {
        let unknown = Outcome::Unknown { reason: "x".to_owned() };
        let not_held = Outcome::Done { revision: 3, succeeded: false, results: Vec::new() };
        let operations = vec![
            // It began before the fault, so its end says nothing.
            write(90, 120, done()),
            write(101, 103, unknown),
            write(102, 104, not_held),
            write(105, 300, done()),
            write(110, 150, done()),
            write(400, 410, done()),
        ];
        let history = History { operations, ..History::default() };
        let found = recoveries(&history, &[mishap(100, 200), mishap(395, 500)]);
        let times: Vec<_> = found.iter().map(|recovery| (recovery.from_begin, recovery.from_end)).collect();
        assert_eq!(times, [(Some(50), Some(210)), (Some(15), None)]);
        assert_eq!(spread([5, 1, 9]), Some(Spread { median: 5, largest: 9 }));
        assert_eq!(spread([]), None);
    }

    #[test]
    fn calls_are_counted_where_they_ended() {
        let failed = Outcome::Failed { reason: "503 unavailable".to_owned() };
        let operations = vec![
            write(0, SECOND / 2, done()),
            write(0, SECOND + 1, failed.clone()),
            write(0, SECOND + 2, failed),
            write(SECOND, 3 * SECOND, done()),
        ];
        let history = History { operations, ..History::default() };
        let figures = Figures::of(&history, &[], 3 * SECOND);
        assert_eq!((figures.columns.len(), figures.column), (3, SECOND));
        let outcomes: Vec<_> = figures.columns.iter().map(|column| column.outcomes).collect();
        let ok = Tally { ok: 1, ..Tally::default() };
        assert_eq!(outcomes, [ok, Tally { failed: 2, ..Tally::default() }, ok]);
        assert_eq!(figures.columns[0].writes, Some(Latency { median: SECOND / 2, high: SECOND / 2 }));
        assert_eq!((figures.columns[0].reads, figures.columns[1].writes), (None, None));
        assert_eq!(figures.columns[2].by_workload, [1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(figures.failed, [("503 unavailable".to_owned(), 2)]);
        assert_eq!(
            figures.by_workload,
            [((Workload::Registers, Way::Grpc), Tally { ok: 2, failed: 2, unknown: 0 })]
        );
        assert_eq!(figures.longest_gap, Some(5 * SECOND / 2));
        assert_eq!(Figures::of(&History::default(), &[], 0).columns.len(), 1);
        assert_eq!(Figures::of(&History::default(), &[], 3_600 * SECOND).columns.len(), 240);
    }

    #[test]
    fn a_high_latency_is_one_that_one_in_a_hundred_exceeds() {
        let mut times: Vec<_> = (1..=1_000).rev().collect();
        assert_eq!(latency(&mut times), Some(Latency { median: 501, high: 991 }));
        assert_eq!(latency(&mut [7]), Some(Latency { median: 7, high: 7 }));
        assert_eq!(latency(&mut []), None);
    }
}
