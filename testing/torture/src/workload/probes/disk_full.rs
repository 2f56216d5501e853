//! Full disk probes: writes that add data are rejected, deletes are not, and the cluster recovers by itself.
//! Also checks that a failing archive does not delay writes.

use std::time::Duration;

use hyper::Method;
use kvorum_harness::http::{HttpConnection, HttpRequest};
use serde_json::json;
use tokio::time::Instant;

use super::{PROBE_TIMEOUT, ProbeContext, ProbeResult};
use crate::history::{ClientRequest, Outcome, Step, keys};
use crate::workload::Endpoint;
use crate::workload::session::{Session, Shared};
use crate::workload::transport::ClientTransport;
use crate::workload::users::User;

/// Delay between retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Time allowed for an unobstructed write, on a busy machine.
const PROMPT_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

fn key(number: u64) -> String {
    format!("{}demand-{number:016x}", keys::REGISTER)
}

fn put(key: &str, shared: &Shared) -> ClientRequest {
    ClientRequest::single_step(Step::put(key, format!("v{}", shared.new_value())))
}

fn is_done(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Done { .. })
}

/// Returns whether the client received an explicit out-of-space error.
pub(super) fn is_no_space(outcome: &Outcome) -> bool {
    let Outcome::Failed { reason } = outcome else { return false };
    reason.ends_with(" no_space") || reason.ends_with("mvcc: database space exceeded")
}

/// Retries a request, on any node or `only` one, until the outcome satisfies `is_met`. On timeout, the error
/// describes the last outcome.
pub(super) async fn retry_until(
    session: &mut Session<impl ClientTransport>,
    only: Option<&Endpoint>,
    timeout: Duration,
    mut request: impl FnMut(&Shared) -> ClientRequest,
    is_met: impl Fn(&Outcome) -> bool,
) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    loop {
        let next = request(&session.shared);
        let outcome = match only {
            Some(endpoint) => session.call_at(endpoint, next).await,
            None => session.call(next).await,
        };
        if is_met(&outcome) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("within {timeout:?}; the last response was {outcome:?}"));
        }
        session.shared.sleep(RETRY_INTERVAL).await;
    }
}

/// Checks that a key can be written.
pub(super) async fn writes(mut context: ProbeContext, number: u64) -> ProbeResult {
    let mut session = context.session();
    let key = key(number);
    let written = retry_until(&mut session, None, PROBE_TIMEOUT, |shared| put(&key, shared), is_done).await;
    ProbeResult::new(session, written.err().map(|detail| format!("no write succeeded {detail}")))
}

/// Checks that each node executes a write without unusual delay.
pub(super) async fn prompt_writes(context: ProbeContext, number: u64) -> ProbeResult {
    at_each_node(context, PROMPT_WRITE_TIMEOUT, |shared| put(&key(number), shared), "executed no write").await
}

/// Checks that each node serves a read.
pub(super) async fn reads(context: ProbeContext) -> ProbeResult {
    at_each_node(context, PROBE_TIMEOUT, |_| ClientRequest::single_step(Step::get(key(0))), "served no read")
        .await
}

/// Checks that each node executes a request. `failure` describes a node that does not.
async fn at_each_node(
    mut context: ProbeContext,
    timeout: Duration,
    request: impl Fn(&Shared) -> ClientRequest,
    failure: &str,
) -> ProbeResult {
    let mut session = context.session();
    let mut violation = None;
    for node in &context.nodes {
        if let Err(detail) = retry_until(&mut session, Some(node), timeout, &request, is_done).await {
            violation.get_or_insert(format!("node {} {failure} {detail}", node.node));
        }
    }
    ProbeResult::new(session, violation)
}

/// Checks that writes are rejected for lack of space.
pub(super) async fn no_space(mut context: ProbeContext) -> ProbeResult {
    let mut session = context.session();
    let number = session.rng.next();
    let key = key(number);
    let rejected =
        retry_until(&mut session, None, PROBE_TIMEOUT, |shared| put(&key, shared), is_no_space).await;
    let violation = rejected.err().map(|detail| format!("no write was rejected for lack of space {detail}"));
    ProbeResult::new(session, violation)
}

/// Checks that a key can be deleted and that history can be compacted.
pub(super) async fn removal(mut context: ProbeContext, number: u64) -> ProbeResult {
    let mut session = context.session();
    let delete = |_: &Shared| ClientRequest::single_step(Step::Delete { key: key(number) });
    let deleted = retry_until(&mut session, None, PROBE_TIMEOUT, delete, is_done).await;
    let mut violation = deleted.err().map(|detail| format!("no key could be deleted {detail}"));
    if let Some(revision) = context.safe_revision {
        let compacted = compact(&context, revision, PROBE_TIMEOUT).await;
        let compaction_error =
            compacted.err().map(|detail| format!("history could not be compacted {detail}"));
        violation = violation.or(compaction_error);
    }
    ProbeResult::new(session, violation)
}

async fn compact(context: &ProbeContext, revision: i64, timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    let mut nodes = context.nodes.iter().cycle();
    loop {
        let Some(node) = nodes.next() else { return Ok(()) };
        context.shared.announce_compaction(node.node, revision);
        let body = json!({ "revision": revision }).to_string();
        let root = context.shared.user(User::Root).map(User::authorization);
        let request = HttpRequest::new(Method::POST, "/v1/compact").with_body(body).with_authorization(root);
        let mut link = HttpConnection::new(&node.http, &context.shared.dialer);
        let detail = match link.send(request, context.shared.request_timeout).await {
            // 410 means that this revision was already compacted.
            Ok(response) if matches!(response.status, 200 | 410) => return Ok(()),
            Ok(response) => format!("{} {}", response.status, response.code().unwrap_or_default()),
            Err(error) => format!("{error:?}"),
        };
        if Instant::now() >= deadline {
            return Err(format!("within {timeout:?}; the last response was {detail}"));
        }
        context.shared.sleep(RETRY_INTERVAL).await;
    }
}
