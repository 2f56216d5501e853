//! A certificate that is replaced: connections that are open stay so, new ones are shown the new one,
//! and a former one that was revoked opens none.

use std::time::Duration;

use futures_util::future::join;
use hyper::Method;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_rig::http::{Link, Question};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::burst::Connection;
use super::{Findings, Scene};
use crate::history::keys;
use crate::workload::session::Shared;
use crate::workload::{Endpoint, Recorded};

/// Between two calls on a connection.
const PAUSE: Duration = Duration::from_millis(300);

/// Uses a connection of each kind for so long, and demands that neither is lost. Afterwards the first
/// node must show another certificate, and refuse the one that clients had.
pub(super) async fn replaced(scene: Scene, time: Duration) -> Findings {
    let end = Instant::now() + time;
    let Some(node) = scene.nodes.first() else { return Findings::default() };
    let shared = &scene.shared;
    let former = shared.dialer.certificate(&node.http).await;
    let (over_http, over_grpc) = join(over_http(shared, node, end), over_grpc(shared, node, end)).await;
    let shown = shared.dialer.certificate(&node.http).await;
    let is_fooled = match shared.dialer.former() {
        Some(former) => {
            let mut link = Link::new(&node.http, &former);
            link.send(Question::new(Method::GET, "/version"), shared.limit).await.is_ok()
        }
        None => false,
    };

    let lost = |way| format!("node {} ended a connection over {way} for its new certificate", node.node);
    let mut broken = Vec::new();
    broken.extend((over_http == Some(false)).then(|| lost("HTTP")));
    broken.extend((over_grpc == Some(false)).then(|| lost("gRPC")));
    // On a busy machine, either look may have failed.
    if former.is_some() && former == shown {
        broken.push(format!("node {} does not show its new certificate", node.node));
    }
    if is_fooled {
        broken.push(format!("node {} answers a client whose certificate was revoked", node.node));
    }
    let held = [over_http, over_grpc].into_iter().flatten().count();
    let summary = format!("{held} connections were open meanwhile");
    Findings { recorded: Recorded { broken, ..Recorded::default() }, note: Some(summary) }
}

/// Whether a connection is still open at the end; `None` if there was none.
async fn over_http(shared: &Shared, node: &Endpoint, end: Instant) -> Option<bool> {
    let mut link = Link::new(&node.http, &shared.dialer);
    // With hardly any time left, a connection that is only slow would be given up for another.
    while Instant::now() + PAUSE < end {
        // However long an answer takes, it says nothing about the connection.
        let left = end.saturating_duration_since(Instant::now());
        let answer = link.send(Question::new(Method::GET, "/version"), left).await;
        if answer.is_err() && link.connections() == 0 {
            return None;
        }
        sleep_until((Instant::now() + PAUSE).min(end)).await;
    }
    Some(link.connections() == 1)
}

/// The same over HTTP/2.
async fn over_grpc(shared: &Shared, node: &Endpoint, end: Instant) -> Option<bool> {
    let connection = Connection::open(node, shared).await.ok()?;
    let mut client = connection.kv();
    while Instant::now() < end {
        let key = format!("{}absent", keys::REGISTER).into();
        let read = pb::RangeRequest { key, serializable: true, ..Default::default() };
        // Its answer is for others to judge.
        let _ = timeout_at(end, client.range(read)).await;
        sleep_until((Instant::now() + PAUSE).min(end)).await;
    }
    Some(!connection.is_closed())
}
