//! A node that the others don't reach: it must not keep its watchers in silence, nor say that it
//! is ready.
//!
//! Both are judged without knowing when the node was cut off: a change that was acknowledged to
//! somebody must reach each watcher within a bounded time, or the watcher must be told that it is
//! over, and a node that calls itself ready must answer reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use hyper::Method;
use kvorum_rig::http::{Link, Question};
use tokio::time::{Instant, sleep_until};

use super::{Findings, Scene};
use crate::history::{Call, Nanos, Operation, Outcome, Step, WatchNote, Way, keys};
use crate::workload::network::Network;
use crate::workload::session::{Session, Shared};
use crate::workload::{Endpoint, Recorded, watch};

/// Within which time a node must notice that it hears nothing, and act on it.
const WITHIN: Duration = Duration::from_secs(10);
/// Between two calls of a client.
const PAUSE: Duration = Duration::from_millis(150);

/// The readiness that a node told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Look {
    /// Before it was asked.
    pub(super) at: Nanos,
    /// Its answer; false too if it said nothing.
    pub(super) is_ready: bool,
}

/// Writes at all nodes, and watches and reads at the first one.
pub(super) async fn told(mut scene: Scene, time: Duration) -> Findings {
    let end = Instant::now() + time;
    let Some(struck) = scene.nodes.first().cloned() else { return Findings::default() };
    let prefix = format!("{}told-{:016x}/", keys::REGISTER, scene.dice.next());
    let from = scene.shared.newest.load(Ordering::Relaxed).max(1) + 1;
    let (shared, dice) = (&scene.shared, &mut scene.dice);
    let writing = join_all(scene.nodes.iter().map(|node| {
        let session = Network::session(shared, dice.fork());
        work(session, node.clone(), end, |shared| put(&prefix, shared))
    }));
    let watching = join_all([Way::Http, Way::Grpc].map(|way| {
        let wish = (way, prefix.clone());
        watch::loyal(Arc::clone(shared), dice.fork(), wish, from, struck.clone(), end)
    }));
    let absent = format!("{prefix}absent");
    let reading =
        work(Network::session(shared, dice.fork()), struck.clone(), end, |_| Call::one(Step::get(&absent)));
    let asking = ask(shared, &struck, end);
    let (written, watches, (read, looks)) = join3(writing, watching, join(reading, asking)).await;

    let (now, within) = (shared.clock.now(), WITHIN.as_nanos() as Nanos);
    let written: Vec<_> = written.into_iter().flatten().collect();
    let acknowledged: Vec<_> = written.iter().filter_map(revision_of).collect();
    let of_watches = watches.iter().filter_map(|watch| {
        let way = watch.way;
        let seen = silent(&watch.notes, &acknowledged, now, within)?;
        Some(format!("node {}, over {way:?}: {seen}", struck.node))
    });
    let of_readiness = pretends(&looks, &read, within).map(|seen| format!("node {}: {seen}", struck.node));
    let broken: Vec<_> = of_watches.chain(of_readiness).collect();
    let ready = looks.iter().filter(|look| look.is_ready).count();
    let note =
        format!("{} writes meanwhile, it was ready {ready} of {} times", acknowledged.len(), looks.len());
    let operations = written.into_iter().chain(read).collect();
    Findings { recorded: Recorded { operations, watches, broken, ..Recorded::default() }, note: Some(note) }
}

fn put(prefix: &str, shared: &Shared) -> Call {
    let number = shared.new_value();
    Call::one(Step::put(format!("{prefix}{number}"), format!("v{number}")))
}

async fn work(
    mut session: Session<Network>,
    node: Endpoint,
    end: Instant,
    call: impl Fn(&Shared) -> Call,
) -> Vec<Operation> {
    while Instant::now() < end {
        let next = call(&session.shared);
        session.call_at(&node, next).await;
        session.shared.pause(PAUSE).await;
    }
    session.into_operations()
}

async fn ask(shared: &Shared, node: &Endpoint, end: Instant) -> Vec<Look> {
    let mut link = Link::new(&node.http, &shared.dialer);
    let mut looks = Vec::new();
    while Instant::now() < end {
        let at = shared.clock.now();
        let answer = link.send(Question::new(Method::GET, "/ready"), shared.limit).await;
        looks.push(Look { at, is_ready: answer.is_ok_and(|answer| answer.status == 200) });
        sleep_until((Instant::now() + PAUSE).min(end)).await;
    }
    looks
}

/// The revision of a write that was acknowledged, and when.
fn revision_of(operation: &Operation) -> Option<(i64, Nanos)> {
    let Outcome::Done { revision, .. } = operation.outcome else { return None };
    Some((revision, operation.ended))
}

/// A stream of a watcher, from its beginning to its end.
#[derive(Debug, Default)]
struct Stream {
    opened: Nanos,
    from: i64,
    /// When it was told that it has seen all changes up to which revision.
    told: Vec<(Nanos, i64)>,
    /// When it was told that it is over.
    ended: Option<Nanos>,
}

/// A change that a watcher was not told of in time though its stream went on. `written` are the
/// changes that it watches, with the time at which somebody was told of each.
pub(super) fn silent(
    notes: &[WatchNote],
    written: &[(i64, Nanos)],
    now: Nanos,
    within: Nanos,
) -> Option<String> {
    streams(notes).iter().find_map(|stream| {
        let due = |acknowledged: Nanos| acknowledged.max(stream.opened) + within;
        let late = written.iter().find(|(revision, acknowledged)| {
            let told = stream.told.iter().find(|(_, to)| to >= revision).map(|(at, _)| *at);
            let over = [told, stream.ended].into_iter().flatten().min();
            *revision >= stream.from && over.unwrap_or(now) > due(*acknowledged)
        });
        late.map(|(revision, _)| {
            let within = Duration::from_nanos(within);
            format!("a watcher was neither told of revision {revision} within {within:?} nor that its watch is over")
        })
    })
}

fn streams(notes: &[WatchNote]) -> Vec<Stream> {
    let mut streams: Vec<Stream> = Vec::new();
    for note in notes {
        if let WatchNote::Opened { at, from_revision, .. } = note {
            streams.push(Stream { opened: *at, from: *from_revision, ..Stream::default() });
        }
        let Some(stream) = streams.last_mut() else { continue };
        match note {
            WatchNote::Opened { .. } | WatchNote::Created { .. } => {}
            WatchNote::Events { at, events, .. } => {
                stream.told.extend(events.last().map(|event| (*at, event.mod_revision)));
            }
            WatchNote::Progress { at, revision } => stream.told.push((*at, *revision)),
            WatchNote::Compacted { at, .. } | WatchNote::Lost { at, .. } => stream.ended = Some(*at),
        }
    }
    streams
}

/// A time at which a node said that it is ready, though it had answered none of the `reads` that it
/// was asked for `within` before.
pub(super) fn pretends(looks: &[Look], reads: &[Operation], within: Nanos) -> Option<String> {
    let first = reads.iter().map(|read| read.begun).min()?;
    let answered: Vec<_> = reads.iter().filter_map(revision_of).map(|(_, at)| at).collect();
    let lie = looks.iter().filter(|look| look.is_ready).find(|look| {
        let since = look.at.saturating_sub(within);
        first <= since && !answered.iter().any(|at| (since..=look.at).contains(at))
    });
    lie.map(|_| {
        let within = Duration::from_nanos(within);
        format!("it said that it is ready, and had answered no read for {within:?}")
    })
}
