//! Statistics of a history, for the report's charts and tables.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::history::{
    ClientApi, ClientRequest, Compare, History, Nanos, Operation, Outcome, Step, StepResult, WatchLog,
    WatchLogEntry, keys,
};
use crate::timeline::{FaultKind, FaultRecord};

/// Maximum number of columns in a chart.
const MAX_COLUMNS: u64 = 240;
const SECOND: Nanos = 1_000_000_000;

/// The workload to which a request belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Workload {
    /// Registers.
    Registers,
    /// Base API requests.
    #[serde(rename = "base API")]
    Base,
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
    /// All workloads, in display order.
    pub(super) const ALL: [Self; 7] =
        [Self::Registers, Self::Base, Self::Lists, Self::Counters, Self::Bank, Self::Locks, Self::Other];

    /// Classifies a request by its key prefix.
    fn from_request(request: &ClientRequest) -> Self {
        let key = match request {
            ClientRequest::Txn { compares, .. } => request
                .steps()
                .map(Step::key)
                .chain(compares.iter().map(Compare::key))
                .next()
                .unwrap_or_default(),
            ClientRequest::BaseWrite { key, .. } | ClientRequest::BaseRead { key } => key,
            ClientRequest::Rpc(_) => "",
        };
        let known = [
            (keys::REGISTER, Self::Registers),
            (keys::BASE, Self::Base),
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

/// Returns whether the operation is an acknowledged write.
fn is_acknowledged_write(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Done { results, .. } => {
            results.iter().any(|result| matches!(result, StepResult::Put | StepResult::Deleted(_)))
        }
        Outcome::BaseWritten => true,
        Outcome::BaseFound { .. }
        | Outcome::Replied(_)
        | Outcome::Failed { .. }
        | Outcome::Unknown { .. } => false,
    }
}

/// Request counts by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
struct OutcomeCounts {
    /// Executed.
    ok: u64,
    /// Definitely not executed.
    failed: u64,
    /// Outcome unknown.
    unknown: u64,
}

impl OutcomeCounts {
    fn count(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Done { .. } | Outcome::BaseWritten | Outcome::BaseFound { .. } | Outcome::Replied(_) => {
                self.ok += 1;
            }
            Outcome::Failed { .. } => self.failed += 1,
            Outcome::Unknown { .. } => self.unknown += 1,
        }
    }
}

/// Recovery time of a fault: until the first newly started write was acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    /// The fault's name.
    pub fault: String,
    /// Its kind.
    pub kind: FaultKind,
    /// Measured from the fault's start; `None` if no later write was acknowledged.
    pub from_begin: Option<Nanos>,
    /// Measured from the fault's end.
    pub from_end: Option<Nanos>,
}

/// Returns the recovery time of each fault, in the order of `fault_records`.
pub fn recoveries(history: &History, fault_records: &[FaultRecord]) -> Vec<Recovery> {
    let writes = history.operations.iter().filter(|operation| is_acknowledged_write(operation));
    let mut writes: Vec<_> = writes.map(|operation| (operation.start, operation.end)).collect();
    writes.sort_unstable();
    // For each write, the earliest completion among the writes that did not start before it.
    let mut first = Nanos::MAX;
    for (_, end) in writes.iter_mut().rev() {
        first = first.min(*end);
        *end = first;
    }
    let after = |time: Nanos| {
        let index = writes.partition_point(|(start, _)| *start < time);
        writes.get(index).map(|(_, end)| end.saturating_sub(time))
    };
    let recovery = |fault_record: &FaultRecord| Recovery {
        fault: fault_record.fault.clone(),
        kind: fault_record.kind,
        from_begin: after(fault_record.start),
        from_end: after(fault_record.end),
    };
    fault_records.iter().map(recovery).collect()
}

/// The median and maximum of several durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Spread {
    /// The median; the upper one for an even count.
    pub median: Nanos,
    /// The maximum.
    pub largest: Nanos,
}

/// Returns the median and maximum of `times`, or `None` if it is empty.
pub fn spread(times: impl IntoIterator<Item = Nanos>) -> Option<Spread> {
    let mut times: Vec<_> = times.into_iter().collect();
    times.sort_unstable();
    Some(Spread { median: *times.get(times.len() / 2)?, largest: *times.last()? })
}

/// Recovery times of all faults with the same name.
#[derive(Debug, Serialize)]
struct Recoveries {
    fault: String,
    kind: FaultKind,
    times: usize,
    from_begin: Option<Spread>,
    from_end: Option<Spread>,
}

fn by_fault(recoveries: &[Recovery]) -> Vec<Recoveries> {
    let mut groups = BTreeMap::<(FaultKind, &str), Vec<&Recovery>>::new();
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

/// Median and 99th percentile latency of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
struct Latency {
    median: Nanos,
    high: Nanos,
}

/// The requests that completed within one chart column.
#[derive(Debug, Clone, Default, Serialize)]
struct Column {
    outcomes: OutcomeCounts,
    by_workload: [u64; Workload::ALL.len()],
    reads: Option<Latency>,
    writes: Option<Latency>,
}

/// All statistics of a run.
#[derive(Debug, Serialize)]
pub(super) struct RunStats {
    /// Time from the start of the run to its end, or to the last request or fault if that is later.
    span: Nanos,
    /// The time span of one column.
    column: Nanos,
    columns: Vec<Column>,
    total: OutcomeCounts,
    by_workload: Vec<((Workload, ClientApi), OutcomeCounts)>,
    failed: Vec<(String, u64)>,
    unknown: Vec<(String, u64)>,
    recoveries: Vec<Recoveries>,
    /// Grouped by partial or full watch and by API: the number of watchers, opens, responses, events,
    /// progress notifications and compaction errors.
    watchers: Vec<((bool, ClientApi), [u64; 6])>,
    /// The longest interval without an acknowledged write.
    longest_gap: Option<Nanos>,
    lock_holds: usize,
}

impl RunStats {
    pub(super) fn new(history: &History, fault_records: &[FaultRecord], duration: Nanos) -> Self {
        let ends = history.operations.iter().map(|operation| operation.end);
        let span = ends
            .chain(fault_records.iter().map(|fault_record| fault_record.end))
            .max()
            .unwrap_or(0)
            .max(duration)
            .max(SECOND);
        let column = SECOND * span.div_ceil(SECOND * MAX_COLUMNS);
        let outcomes = || history.operations.iter().map(|operation| &operation.outcome);
        let (mut total, mut by_workload) = (OutcomeCounts::default(), BTreeMap::<_, OutcomeCounts>::new());
        for operation in &history.operations {
            let group = (Workload::from_request(&operation.request), operation.api);
            by_workload.entry(group).or_default().count(&operation.outcome);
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
            recoveries: by_fault(&recoveries(history, fault_records)),
            watchers: watchers(&history.watches),
            longest_gap: longest_gap(&history.operations),
            lock_holds: history.lock_holds.len(),
        }
    }
}

fn columns(operations: &[Operation], span: Nanos, width: Nanos) -> Vec<Column> {
    let count = span.div_ceil(width).max(1) as usize;
    let mut columns = vec![Column::default(); count];
    let mut times: Vec<[Vec<Nanos>; 2]> = vec![Default::default(); count];
    for operation in operations {
        let index = ((operation.end / width) as usize).min(count - 1);
        let (Some(column), Some([reads, writes])) = (columns.get_mut(index), times.get_mut(index)) else {
            continue;
        };
        column.outcomes.count(&operation.outcome);
        if operation.outcome.reason().is_none() {
            let workload = Workload::from_request(&operation.request);
            if let Some(count) = column.by_workload.get_mut(workload as usize) {
                *count += 1;
            }
            let times = if operation.request.is_read_only() { reads } else { writes };
            times.push(operation.end.saturating_sub(operation.start));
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

/// Returns each reason with its count, most frequent first.
fn reasons<'a>(outcomes: impl Iterator<Item = &'a Outcome>) -> Vec<(String, u64)> {
    let mut counts = BTreeMap::<&str, u64>::new();
    for reason in outcomes.filter_map(Outcome::reason) {
        *counts.entry(reason).or_default() += 1;
    }
    let mut counts: Vec<_> = counts.into_iter().map(|(reason, count)| (reason.to_owned(), count)).collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    counts
}

fn watchers(watches: &[WatchLog]) -> Vec<((bool, ClientApi), [u64; 6])> {
    let mut groups = BTreeMap::<(bool, ClientApi), [u64; 6]>::new();
    for watch in watches {
        let is_full_watch = watch.prefix.is_empty()
            && matches!(watch.entries.first(), Some(WatchLogEntry::Opened { from_revision: 2, .. }));
        let [count, opened, messages, events, progress, compacted] =
            groups.entry((!is_full_watch, watch.api)).or_default();
        *count += 1;
        for entry in &watch.entries {
            match entry {
                WatchLogEntry::Opened { .. } => *opened += 1,
                WatchLogEntry::Events { events: received, .. } => {
                    *messages += 1;
                    *events += received.len() as u64;
                }
                WatchLogEntry::Progress { .. } => *progress += 1,
                WatchLogEntry::Compacted { .. } => *compacted += 1,
                WatchLogEntry::Created { .. } | WatchLogEntry::Lost { .. } => {}
            }
        }
    }
    groups.into_iter().collect()
}

fn longest_gap(operations: &[Operation]) -> Option<Nanos> {
    let writes = operations.iter().filter(|operation| is_acknowledged_write(operation));
    let mut ends: Vec<_> = writes.map(|operation| operation.end).collect();
    ends.sort_unstable();
    ends.windows(2).filter_map(|pair| Some(pair.last()? - pair.first()?)).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(start: Nanos, end: Nanos, outcome: Outcome) -> Operation {
        let then = vec![Step::Put { key: "reg/1/0".to_owned(), value: "v".to_owned(), lease: None }];
        let request = ClientRequest::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: false };
        Operation { client: 1, node: 1, api: ClientApi::Grpc, start, end, request, outcome }
    }

    fn done() -> Outcome {
        Outcome::Done { revision: 3, succeeded: true, results: vec![StepResult::Put] }
    }

    fn fault_record(start: Nanos, end: Nanos) -> FaultRecord {
        FaultRecord {
            fault: "kill-leader".to_owned(),
            kind: FaultKind::Kill,
            detail: String::new(),
            nodes: vec![1],
            count: 1,
            start,
            end,
        }
    }

    #[test]
    fn recovery_ends_with_first_acknowledged_later_write() {
        let unknown = Outcome::Unknown { reason: "x".to_owned() };
        let not_held = Outcome::Done { revision: 3, succeeded: false, results: Vec::new() };
        let operations = vec![
            // Started before the fault, so its completion does not count.
            write(90, 120, done()),
            write(101, 103, unknown),
            write(102, 104, not_held),
            write(105, 300, done()),
            write(110, 150, done()),
            write(400, 410, done()),
        ];
        let history = History { operations, ..History::default() };
        let found = recoveries(&history, &[fault_record(100, 200), fault_record(395, 500)]);
        let times: Vec<_> = found.iter().map(|recovery| (recovery.from_begin, recovery.from_end)).collect();
        assert_eq!(times, [(Some(50), Some(210)), (Some(15), None)]);
        assert_eq!(spread([5, 1, 9]), Some(Spread { median: 5, largest: 9 }));
        assert_eq!(spread([]), None);
    }

    #[test]
    fn requests_are_bucketed_by_completion_time() {
        let failed = Outcome::Failed { reason: "503 unavailable".to_owned() };
        let operations = vec![
            write(0, SECOND / 2, done()),
            write(0, SECOND + 1, failed.clone()),
            write(0, SECOND + 2, failed),
            write(SECOND, 3 * SECOND, done()),
        ];
        let history = History { operations, ..History::default() };
        let stats = RunStats::new(&history, &[], 3 * SECOND);
        assert_eq!((stats.columns.len(), stats.column), (3, SECOND));
        let outcomes: Vec<_> = stats.columns.iter().map(|column| column.outcomes).collect();
        let ok = OutcomeCounts { ok: 1, ..OutcomeCounts::default() };
        assert_eq!(outcomes, [ok, OutcomeCounts { failed: 2, ..OutcomeCounts::default() }, ok]);
        assert_eq!(stats.columns[0].writes, Some(Latency { median: SECOND / 2, high: SECOND / 2 }));
        assert_eq!((stats.columns[0].reads, stats.columns[1].writes), (None, None));
        assert_eq!(stats.columns[2].by_workload, [1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(stats.failed, [("503 unavailable".to_owned(), 2)]);
        assert_eq!(
            stats.by_workload,
            [((Workload::Registers, ClientApi::Grpc), OutcomeCounts { ok: 2, failed: 2, unknown: 0 })]
        );
        assert_eq!(stats.longest_gap, Some(5 * SECOND / 2));
        assert_eq!(RunStats::new(&History::default(), &[], 0).columns.len(), 1);
        assert_eq!(RunStats::new(&History::default(), &[], 3_600 * SECOND).columns.len(), 240);
    }

    #[test]
    fn high_latency_is_99th_percentile() {
        let mut times: Vec<_> = (1..=1_000).rev().collect();
        assert_eq!(latency(&mut times), Some(Latency { median: 501, high: 991 }));
        assert_eq!(latency(&mut [7]), Some(Latency { median: 7, high: 7 }));
        assert_eq!(latency(&mut []), None);
    }
}
