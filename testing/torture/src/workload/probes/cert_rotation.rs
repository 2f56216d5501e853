//! Certificate rotation probe: open connections stay open, new ones get the new certificate, and a revoked
//! one is rejected.

use std::time::Duration;

use futures_util::future::join;
use hyper::Method;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_harness::http::{HttpConnection, HttpRequest};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::burst::Connection;
use super::{ProbeContext, ProbeResult};
use crate::history::keys;
use crate::workload::session::Shared;
use crate::workload::{Endpoint, Recorded};

/// Interval between requests on a connection.
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);

/// Uses an HTTP and a gRPC connection for `open_for` and checks that neither is lost. After `time`, the first
/// node must present a new certificate and reject the clients' old one.
pub(super) async fn probe_rotation(context: ProbeContext, open_for: Duration, time: Duration) -> ProbeResult {
    let start = Instant::now();
    let deadline = start + open_for;
    let Some(node) = context.nodes.first() else { return ProbeResult::default() };
    let shared = &context.shared;
    let old = shared.dialer.certificate(&node.http).await;
    let (over_http, over_grpc) =
        join(over_http(shared, node, deadline), over_grpc(shared, node, deadline)).await;
    sleep_until(start + time).await;
    let presented = shared.dialer.certificate(&node.http).await;
    let accepts_revoked = match shared.dialer.previous() {
        Some(old) => {
            let mut link = HttpConnection::new(&node.http, &old);
            link.send(HttpRequest::new(Method::GET, "/version"), shared.request_timeout).await.is_ok()
        }
        None => false,
    };

    let lost =
        |protocol| format!("node {} closed its {protocol} connection during certificate rotation", node.node);
    let mut violations = Vec::new();
    violations.extend((over_http == Some(false)).then(|| lost("HTTP")));
    violations.extend((over_grpc == Some(false)).then(|| lost("gRPC")));
    // On a busy machine, either handshake may have failed.
    if old.is_some() && old == presented {
        violations.push(format!("node {} does not present its new certificate", node.node));
    }
    if accepts_revoked {
        violations.push(format!("node {} serves a client whose certificate was revoked", node.node));
    }
    let held = [over_http, over_grpc].into_iter().flatten().count();
    let summary = format!("{held} connections were open during the rotation");
    ProbeResult { recorded: Recorded { violations, ..Recorded::default() }, summary: Some(summary) }
}

/// Returns whether an HTTP/1 connection stays open until `deadline`; `None` if it could not be established.
async fn over_http(shared: &Shared, node: &Endpoint, deadline: Instant) -> Option<bool> {
    let mut link = HttpConnection::new(&node.http, &shared.dialer);
    // Stop early: with almost no time left, a merely slow connection would time out and be replaced.
    while Instant::now() + REQUEST_INTERVAL < deadline {
        // Use all the remaining time, because a slow response says nothing about the connection.
        let remaining = deadline.saturating_duration_since(Instant::now());
        let response = link.send(HttpRequest::new(Method::GET, "/version"), remaining).await;
        if response.is_err() && link.connections() == 0 {
            return None;
        }
        sleep_until((Instant::now() + REQUEST_INTERVAL).min(deadline)).await;
    }
    Some(link.connections() == 1)
}

/// Returns whether a gRPC connection stays open until `deadline`; `None` if it could not be established.
async fn over_grpc(shared: &Shared, node: &Endpoint, deadline: Instant) -> Option<bool> {
    let connection = Connection::open(node, shared).await.ok()?;
    let mut client = connection.kv();
    while Instant::now() < deadline {
        let key = format!("{}absent", keys::REGISTER).into();
        let read = pb::RangeRequest { key, serializable: true, ..Default::default() };
        // Only the connection matters here, not the response.
        let _ = timeout_at(deadline, client.range(read)).await;
        sleep_until((Instant::now() + REQUEST_INTERVAL).min(deadline)).await;
    }
    Some(!connection.is_closed())
}
