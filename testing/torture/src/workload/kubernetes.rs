//! A workload shaped like kube-apiserver's: paginated lists, watches from a list's revision, conditional updates from
//! that cache, objects that share a lease, and a compactor. Further reads vary the options that it leaves alone.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::registers::new_value;
use super::session::Session;
use super::transport::ClientTransport;
use crate::history::{ClientRequest, Compare, Outcome, Range, Reply, Rpc, Step, StepResult, WatchLog, keys};

const OBJECTS: usize = 12;
/// The key whose version decides which server compacts.
const COMPACTION_KEY: &str = "compact_rev_key";
/// Together, the large objects exceed the 1 MiB from which a server reads a range while it sends it.
const LARGE_PREFIX: &str = "large/";
const LARGE_OBJECTS: usize = 9;
const LARGE_BYTES: usize = 128 << 10;

/// The settings of one simulated kube-apiserver.
#[derive(Debug, Clone, Copy)]
pub struct ApiServerOptions {
    /// The interval between its attempts to compact.
    pub compaction_interval: Duration,
    /// Whether it also writes and lists large objects.
    pub has_large_objects: bool,
}

/// Runs one server until the workload stops, and returns its watches.
pub(super) async fn work(
    session: &mut Session<impl ClientTransport>,
    options: ApiServerOptions,
) -> Vec<WatchLog> {
    let (mut watches, mut compactor, mut compacted_at) = (Vec::new(), Compactor::default(), Instant::now());
    let mut large_objects = (0..LARGE_OBJECTS).filter(|_| options.has_large_objects);
    while session.shared.is_running() {
        let Some((revision, mut cache)) = list(session).await else { continue };
        for _ in 0..=session.rng.below(3) {
            update(session, &cache).await;
        }
        let time = session.rng.millis(10, 200);
        let watch = session.watch(keys::REGISTRY, revision + 1, time).await;
        cache.extend(
            watch.events().map(|it| (it.key.clone(), it.record.as_ref().map_or(0, |it| it.mod_revision))),
        );
        watches.push(watch);
        update(session, &cache).await;
        read(session).await;
        if session.rng.chance(30) {
            share_lease(session).await;
        }
        if compacted_at.elapsed() >= options.compaction_interval {
            compactor.step(session).await;
            compacted_at = Instant::now();
        }
        // It sorts after the large objects, so it changes while a server sends them.
        let put = Step::put(format!("{LARGE_PREFIX}small"), new_value(session));
        session.call(ClientRequest::single_step(put)).await;
        if let Some(number) = large_objects.next() {
            let value = new_value(session) + &" ".repeat(LARGE_BYTES);
            session
                .call(ClientRequest::single_step(Step::put(format!("{LARGE_PREFIX}{number}"), value)))
                .await;
        } else if options.has_large_objects && session.rng.chance(3) {
            let (streamed, revision) = (session.rng.chance(50), session.rng.chance(50).then_some(revision));
            session.rpc(Rpc::Range(Range { revision, streamed, ..under(LARGE_PREFIX) })).await;
        }
    }
    watches
}

/// Returns the range of a prefix that ends with its only slash.
fn under(prefix: &str) -> Range {
    Range { start: prefix.to_owned(), end: Some(prefix.replace('/', "0")), ..Range::default() }
}

fn object(number: usize) -> String {
    format!("{}{}", keys::REGISTRY, number % OBJECTS)
}

/// Lists all objects at the revision of the first page. Returns it, and each key's `mod_revision`.
async fn list(session: &mut Session<impl ClientTransport>) -> Option<(i64, BTreeMap<String, i64>)> {
    let (limit, streamed) = (Some(2 + session.rng.below(OBJECTS)), session.rng.chance(30));
    let (mut range, mut cache) = (Range { limit, streamed, ..under(keys::REGISTRY) }, BTreeMap::new());
    // The bound only matters if a faulty server repeats a page.
    for _ in 0..OBJECTS {
        let Reply::Page(page) = session.rpc(Rpc::Range(range.clone())).await? else { return None };
        let revision = *range.revision.get_or_insert(page.revision);
        cache.extend(page.items.iter().map(|(key, record)| (key.clone(), record.mod_revision)));
        let Some((last, _)) = page.items.last().filter(|_| page.more) else { return Some((revision, cache)) };
        range.start = format!("{last}\0");
    }
    None
}

/// Creates, updates or deletes an object, unless it has changed since it was cached.
async fn update(session: &mut Session<impl ClientTransport>, cache: &BTreeMap<String, i64>) {
    let key = object(session.rng.below(OBJECTS));
    let revision = cache.get(&key).copied().unwrap_or(0);
    let step = if revision > 0 && session.rng.chance(20) {
        Step::Delete { key: key.clone() }
    } else {
        Step::put(&key, new_value(session))
    };
    let is_unchanged = Compare::ModRevision { key: key.clone(), revision };
    session.call(ClientRequest::txn(vec![is_unchanged], vec![step], vec![Step::get(key)])).await;
}

/// Attaches some objects to a new lease, which takes them from their old ones. Then revokes it, or lets it expire.
async fn share_lease(session: &mut Session<impl ClientTransport>) {
    let Some(lease) = session.grant(2).await else { return };
    let first = session.rng.below(OBJECTS);
    let put = |number| Step::Put { key: object(number), value: new_value(session), lease: Some(lease.id) };
    let puts = (first..first + 3).map(put).collect();
    session.call(ClientRequest::txn(Vec::new(), puts, Vec::new())).await;
    for _ in 0..session.rng.below(3) {
        let rpc = if session.rng.chance(70) { Rpc::Revoke } else { Rpc::Renew };
        session.rpc(rpc(lease.id)).await;
    }
}

/// Reads the keys of any workload with random options, at a revision that may be compacted or in the future.
async fn read(session: &mut Session<impl ClientTransport>) {
    let (latest, rng) = (session.shared.max_revision.load(Ordering::Relaxed), &mut session.rng);
    let keys = match rng.below(4) {
        0 => Range { start: object(rng.below(OBJECTS)), ..Range::default() },
        1 => under(keys::REGISTRY),
        _ => under(rng.pick::<&str>(&keys::ALL)),
    };
    let max_age = *rng.pick(&[10, 100, 2_000]);
    let revision = rng.chance(60).then(|| (latest + 3 - rng.below(max_age) as i64).max(1));
    let limit = Some(*rng.pick(&[1, 3, 50]));
    let [descending, keys_only, count_only, local, streamed] = [20, 20, 15, 40, 30].map(|it| rng.chance(it));
    session
        .rpc(Rpc::Range(Range {
            revision,
            limit,
            descending,
            keys_only,
            count_only,
            local,
            streamed,
            ..keys
        }))
        .await;
}

/// What a server has seen at its last attempt to compact.
#[derive(Default)]
struct Compactor {
    /// The version of [`COMPACTION_KEY`].
    version: i64,
    /// The store's revision.
    revision: i64,
}

impl Compactor {
    /// Compacts up to the last attempt, unless another server has made one since. Then reads on both sides of that revision.
    async fn step(&mut self, session: &mut Session<impl ClientTransport>) {
        let is_own_turn = Compare::Version { key: COMPACTION_KEY.to_owned(), version: self.version };
        let claim = ClientRequest::txn(
            vec![is_own_turn],
            vec![Step::put(COMPACTION_KEY, new_value(session))],
            vec![Step::get(COMPACTION_KEY)],
        );
        let Outcome::Done { revision, results, .. } = session.call(claim).await else { return };
        let previous = std::mem::replace(&mut self.revision, revision);
        if let Some(StepResult::Got(record)) = results.first() {
            self.version = record.as_ref().map_or(0, |record| record.version);
            return;
        }
        self.version += 1;
        let Some(revision) = session.shared.safe_revision().min(Some(previous)).filter(|it| *it > 1) else {
            return;
        };
        session.rpc(Rpc::Compact(revision)).await;
        for revision in [revision - 1, revision].map(Some) {
            session.rpc(Rpc::Range(Range { revision, ..under(keys::REGISTRY) })).await;
        }
    }
}
