//! Probe for a node that is stopped gracefully in a healthy cluster: no request may wait there for its timeout.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::Instant;

use super::{ProbeContext, ProbeResult};
use crate::history::{ClientRequest, Nanos, Operation, Step, keys};
use crate::workload::network::Network;
use crate::workload::session::{Session, Shared};
use crate::workload::{Endpoint, Recorded};

/// A failed request that took this long has waited for the nodes' request timeout of 2 s. One that they answer at once takes
/// at most the second in which they drain their writes.
const TIMED_OUT: Duration = Duration::from_millis(1_900);
/// Number of clients that read from the first node. It must be busy, so that some wait for apply as it stops.
const READERS: usize = 6;
/// Pause between a client's requests, which bounds the history.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);

/// Writes to all nodes and reads from the first, while that is stopped.
pub(super) async fn probe_stop(mut context: ProbeContext, time: Duration) -> ProbeResult {
    let deadline = Instant::now() + time;
    let Some(target) = context.nodes.first().cloned() else { return ProbeResult::default() };
    let prefix = format!("{}stop-{:016x}/", keys::REGISTER, context.rng.next());
    let (shared, rng) = (&context.shared, &mut context.rng);

    let put = |shared: &Shared| {
        let number = shared.new_value();
        ClientRequest::single_step(Step::put(format!("{prefix}{number}"), format!("v{number}")))
    };
    let get = |_: &Shared| ClientRequest::single_step(Step::get(format!("{prefix}absent")));
    let writers = context
        .nodes
        .iter()
        .map(|node| run_client(Network::session(shared, rng.fork()), node, deadline, put));
    let writing = join_all(writers);
    let readers =
        (0..READERS).map(|_| run_client(Network::session(shared, rng.fork()), &target, deadline, get));
    let (written, read) = join(writing, join_all(readers)).await;

    let operations: Vec<_> = written.into_iter().chain(read).flatten().collect();
    let violations = find_timeout(&operations, &target).into_iter().collect();
    let summary = format!("{} requests", operations.len());
    ProbeResult {
        recorded: Recorded { operations, violations, ..Recorded::default() },
        summary: Some(summary),
    }
}

async fn run_client(
    mut session: Session<Network>,
    node: &Endpoint,
    deadline: Instant,
    request: impl Fn(&Shared) -> ClientRequest,
) -> Vec<Operation> {
    while Instant::now() < deadline {
        let next = request(&session.shared);
        session.call_at(node, next).await;
        session.shared.sleep(REQUEST_INTERVAL).await;
    }
    session.into_operations()
}

/// Describes a request that has failed at `target` only after its timeout, while the other nodes executed requests.
pub(super) fn find_timeout(operations: &[Operation], target: &Endpoint) -> Option<String> {
    let timed_out = TIMED_OUT.as_nanos() as Nanos;
    let mut failed = operations.iter().filter(|it| it.node == target.node && it.end - it.start >= timed_out);
    failed.find_map(|slow| {
        let reason = slow.outcome.reason()?;

        // If the machine has stalled, or the cluster had no leader, the others were as slow.
        let is_served_meanwhile = |other: &Operation| {
            let is_within = other.start > slow.start && other.end < slow.start + timed_out / 2;
            other.node != target.node && other.outcome.reason().is_none() && is_within
        };
        let took = Duration::from_nanos(slow.end - slow.start);
        let description =
            format!("node {} was stopping, and failed a request only after {took:?}: {reason}", slow.node);
        operations.iter().any(is_served_meanwhile).then_some(description)
    })
}
