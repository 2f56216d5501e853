//! Probe for a node that its peers cannot reach: it must neither leave its watchers stale nor report ready.
//!
//! Neither check needs to know when the node was cut off. Within a bounded time, each watcher must receive
//! every acknowledged change or have its watch closed, and a node that reports ready must serve reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use hyper::Method;
use kvorum_harness::http::{HttpConnection, HttpRequest};
use tokio::time::{Instant, sleep_until};

use super::{ProbeContext, ProbeResult};
use crate::history::{ClientApi, ClientRequest, Nanos, Operation, Outcome, Step, WatchLogEntry, keys};
use crate::workload::network::Network;
use crate::workload::session::{Session, Shared};
use crate::workload::{Endpoint, Recorded, watch};

/// Time within which a node must detect that it is cut off, and react.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between a client's requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);

/// The result of one readiness check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReadinessSample {
    /// Time just before the request.
    pub(super) at: Nanos,
    /// Whether the node reported ready; false if it did not respond.
    pub(super) is_ready: bool,
}

/// Writes to all nodes, while watching, reading and polling readiness on the first.
pub(super) async fn probe_unreachable(mut context: ProbeContext, time: Duration) -> ProbeResult {
    let deadline = Instant::now() + time;
    let Some(target) = context.nodes.first().cloned() else { return ProbeResult::default() };
    let prefix = format!("{}told-{:016x}/", keys::REGISTER, context.rng.next());
    let from = context.shared.max_revision.load(Ordering::Relaxed).max(1) + 1;
    let (shared, rng) = (&context.shared, &mut context.rng);
    let writing = join_all(context.nodes.iter().map(|node| {
        let session = Network::session(shared, rng.fork());
        run_client(session, node.clone(), deadline, |shared| put(&prefix, shared))
    }));
    let watching = join_all([ClientApi::Http, ClientApi::Grpc].map(|api| {
        let spec = (api, prefix.clone());
        watch::watch_pinned(Arc::clone(shared), rng.fork(), spec, from, target.clone(), deadline)
    }));
    let absent = format!("{prefix}absent");
    let reading = run_client(Network::session(shared, rng.fork()), target.clone(), deadline, |_| {
        ClientRequest::single_step(Step::get(&absent))
    });
    let polling = poll_readiness(shared, &target, deadline);
    let (written, watches, (read, samples)) = join3(writing, watching, join(reading, polling)).await;

    let (now, within) = (shared.clock.now(), DETECTION_TIMEOUT.as_nanos() as Nanos);
    let written: Vec<_> = written.into_iter().flatten().collect();
    let acknowledged: Vec<_> = written.iter().filter_map(revision_and_time).collect();
    let watch_violations = watches.iter().filter_map(|watch| {
        let api = watch.api;
        let problem = find_stale_watch(&watch.entries, &acknowledged, now, within)?;
        Some(format!("node {}, over {api:?}: {problem}", target.node))
    });
    let readiness_violation = find_false_readiness(&samples, &read, within)
        .map(|problem| format!("node {}: {problem}", target.node));
    let violations: Vec<_> = watch_violations.chain(readiness_violation).collect();
    let ready = samples.iter().filter(|sample| sample.is_ready).count();
    let summary =
        format!("{} writes acknowledged, ready in {ready} of {} checks", acknowledged.len(), samples.len());
    let operations = written.into_iter().chain(read).collect();
    ProbeResult {
        recorded: Recorded { operations, watches, violations, ..Recorded::default() },
        summary: Some(summary),
    }
}

fn put(prefix: &str, shared: &Shared) -> ClientRequest {
    let number = shared.new_value();
    ClientRequest::single_step(Step::put(format!("{prefix}{number}"), format!("v{number}")))
}

async fn run_client(
    mut session: Session<Network>,
    node: Endpoint,
    deadline: Instant,
    request: impl Fn(&Shared) -> ClientRequest,
) -> Vec<Operation> {
    while Instant::now() < deadline {
        let next = request(&session.shared);
        session.call_at(&node, next).await;
        session.shared.sleep(REQUEST_INTERVAL).await;
    }
    session.into_operations()
}

async fn poll_readiness(shared: &Shared, node: &Endpoint, deadline: Instant) -> Vec<ReadinessSample> {
    let mut link = HttpConnection::new(&node.http, &shared.dialer);
    let mut samples = Vec::new();
    while Instant::now() < deadline {
        let at = shared.clock.now();
        let response = link.send(HttpRequest::new(Method::GET, "/ready"), shared.request_timeout).await;
        samples.push(ReadinessSample { at, is_ready: response.is_ok_and(|response| response.status == 200) });
        sleep_until((Instant::now() + REQUEST_INTERVAL).min(deadline)).await;
    }
    samples
}

/// Returns the revision and completion time of a successful operation.
fn revision_and_time(operation: &Operation) -> Option<(i64, Nanos)> {
    let Outcome::Done { revision, .. } = operation.outcome else { return None };
    Some((revision, operation.end))
}

/// One watch stream, from open to close.
#[derive(Debug, Default)]
struct Stream {
    opened: Nanos,
    from: i64,
    /// Each time at which the stream had delivered all changes up to a revision, with that revision.
    delivered: Vec<(Nanos, i64)>,
    /// When the stream was closed.
    end: Option<Nanos>,
}

/// Reports a change that a watcher did not receive in time although its stream stayed open. `written` holds
/// the watched changes, each with the time of its acknowledgement.
pub(super) fn find_stale_watch(
    entries: &[WatchLogEntry],
    written: &[(i64, Nanos)],
    now: Nanos,
    within: Nanos,
) -> Option<String> {
    streams(entries).iter().find_map(|stream| {
        let due = |acknowledged: Nanos| acknowledged.max(stream.opened) + within;
        let late = written.iter().find(|(revision, acknowledged)| {
            let delivered_at = stream.delivered.iter().find(|(_, to)| to >= revision).map(|(at, _)| *at);
            let resolved_at = [delivered_at, stream.end].into_iter().flatten().min();
            *revision >= stream.from && resolved_at.unwrap_or(now) > due(*acknowledged)
        });
        late.map(|(revision, _)| {
            let within = Duration::from_nanos(within);
            format!(
                "a watcher neither received revision {revision} within {within:?} nor had its watch closed"
            )
        })
    })
}

fn streams(entries: &[WatchLogEntry]) -> Vec<Stream> {
    let mut streams: Vec<Stream> = Vec::new();
    for entry in entries {
        if let WatchLogEntry::Opened { at, from_revision, .. } = entry {
            streams.push(Stream { opened: *at, from: *from_revision, ..Stream::default() });
        }
        let Some(stream) = streams.last_mut() else { continue };
        match entry {
            WatchLogEntry::Opened { .. } | WatchLogEntry::Created { .. } => {}
            WatchLogEntry::Events { at, events, .. } => {
                stream.delivered.extend(events.last().map(|event| (*at, event.mod_revision)));
            }
            WatchLogEntry::Progress { at, revision } => stream.delivered.push((*at, *revision)),
            WatchLogEntry::Compacted { at, .. } | WatchLogEntry::Lost { at, .. } => stream.end = Some(*at),
        }
    }
    streams
}

/// Reports a readiness check that passed although the node had served none of the `reads` in the preceding
/// `within`.
pub(super) fn find_false_readiness(
    samples: &[ReadinessSample],
    reads: &[Operation],
    within: Nanos,
) -> Option<String> {
    let first = reads.iter().map(|read| read.start).min()?;
    let served_at: Vec<_> = reads.iter().filter_map(revision_and_time).map(|(_, at)| at).collect();
    let false_ready = samples.iter().filter(|sample| sample.is_ready).find(|sample| {
        let since = sample.at.saturating_sub(within);
        first <= since && !served_at.iter().any(|at| (since..=sample.at).contains(at))
    });
    false_ready.map(|_| {
        let within = Duration::from_nanos(within);
        format!("reported ready although it had served no read for {within:?}")
    })
}
