//! Full disks: what adds data is refused, what removes it is not, and it ends by itself. And a bad archive,
//! which must hold no write up.

use std::time::Duration;

use hyper::Method;
use kvorum_rig::http::{Link, Question};
use serde_json::json;
use tokio::time::Instant;

use super::{Findings, PATIENCE, Scene};
use crate::history::{Call, Outcome, Step, keys};
use crate::workload::Endpoint;
use crate::workload::session::{Session, Shared};
use crate::workload::transport::Wire;
use crate::workload::users::User;

/// How long to wait before a call is made again.
const AGAIN: Duration = Duration::from_millis(100);
/// How long a write may take that nothing holds up, on a busy machine.
const PROMPTLY: Duration = Duration::from_secs(10);

fn key(number: u64) -> String {
    format!("{}demand-{number:016x}", keys::REGISTER)
}

fn put(key: &str, shared: &Shared) -> Call {
    Call::one(Step::put(key, format!("v{}", shared.new_value())))
}

fn is_done(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Done { .. })
}

/// True if a client was told in plain words that there is no room.
pub(super) fn is_no_space(outcome: &Outcome) -> bool {
    let Outcome::Failed { reason } = outcome else { return false };
    reason.ends_with(" no_space") || reason.ends_with("mvcc: database space exceeded")
}

/// Makes a call again and again, until the outcome is as demanded; else says what the last one was.
/// All nodes are asked, or only one.
pub(super) async fn until(
    session: &mut Session<impl Wire>,
    only: Option<&Endpoint>,
    limit: Duration,
    mut call: impl FnMut(&Shared) -> Call,
    is_met: impl Fn(&Outcome) -> bool,
) -> Result<(), String> {
    let end = Instant::now() + limit;
    loop {
        let next = call(&session.shared);
        let outcome = match only {
            Some(endpoint) => session.call_at(endpoint, next).await,
            None => session.call(next).await,
        };
        if is_met(&outcome) {
            return Ok(());
        }
        if Instant::now() >= end {
            return Err(format!("within {limit:?}; the last answer was {outcome:?}"));
        }
        session.shared.pause(AGAIN).await;
    }
}

/// Demands that a key can be written.
pub(super) async fn writes(mut scene: Scene, number: u64) -> Findings {
    let mut session = scene.session();
    let key = key(number);
    let written = until(&mut session, None, PATIENCE, |shared| put(&key, shared), is_done).await;
    Findings::of(session, written.err().map(|seen| format!("no write was carried out {seen}")))
}

/// Demands that each node carries a write out as if nothing were wrong.
pub(super) async fn prompt_writes(scene: Scene, number: u64) -> Findings {
    at_each_node(scene, PROMPTLY, |shared| put(&key(number), shared), "carried no write out").await
}

/// Demands that each node answers a read.
pub(super) async fn reads(scene: Scene) -> Findings {
    at_each_node(scene, PATIENCE, |_| Call::one(Step::get(key(0))), "answered no read").await
}

/// Demands that each node carries a call out; `failure` says that one did not.
async fn at_each_node(
    mut scene: Scene,
    limit: Duration,
    call: impl Fn(&Shared) -> Call,
    failure: &str,
) -> Findings {
    let mut session = scene.session();
    let mut broken = None;
    for node in &scene.nodes {
        if let Err(seen) = until(&mut session, Some(node), limit, &call, is_done).await {
            broken.get_or_insert(format!("node {} {failure} {seen}", node.node));
        }
    }
    Findings::of(session, broken)
}

/// Demands that writes are refused for want of room.
pub(super) async fn no_space(mut scene: Scene) -> Findings {
    let mut session = scene.session();
    let number = session.dice.next();
    let key = key(number);
    let refused = until(&mut session, None, PATIENCE, |shared| put(&key, shared), is_no_space).await;
    let broken = refused.err().map(|seen| format!("no write was refused for want of room {seen}"));
    Findings::of(session, broken)
}

/// Demands that a key can be deleted, and that history can be compacted.
pub(super) async fn removal(mut scene: Scene, number: u64) -> Findings {
    let mut session = scene.session();
    let delete = |_: &Shared| Call::one(Step::Delete { key: key(number) });
    let deleted = until(&mut session, None, PATIENCE, delete, is_done).await;
    let mut broken = deleted.err().map(|seen| format!("no key could be deleted {seen}"));
    if let Some(revision) = scene.safe_revision {
        let compacted = compact(&scene, revision, PATIENCE).await;
        let refused = compacted.err().map(|seen| format!("history could not be compacted {seen}"));
        broken = broken.or(refused);
    }
    Findings::of(session, broken)
}

async fn compact(scene: &Scene, revision: i64, limit: Duration) -> Result<(), String> {
    let end = Instant::now() + limit;
    let mut nodes = scene.nodes.iter().cycle();
    loop {
        let Some(node) = nodes.next() else { return Ok(()) };
        let body = json!({ "revision": revision }).to_string();
        let root = scene.shared.user(User::Root).map(User::authorization);
        let question = Question::new(Method::POST, "/v1/compact").with_body(body).by(root);
        let mut link = Link::new(&node.http, &scene.shared.dialer);
        let seen = match link.send(question, scene.shared.limit).await {
            // Somebody may have compacted so far before.
            Ok(answer) if matches!(answer.status, 200 | 410) => return Ok(()),
            Ok(answer) => format!("{} {}", answer.status, answer.code().unwrap_or_default()),
            Err(trouble) => format!("{trouble:?}"),
        };
        if Instant::now() >= end {
            return Err(format!("within {limit:?}; the last answer was {seen}"));
        }
        scene.shared.pause(AGAIN).await;
    }
}
