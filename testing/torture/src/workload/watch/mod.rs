//! Watch workload: full-keyspace watchers that last the whole run, and short-lived ones.
//!
//! A watcher records every message. When its stream breaks, it resumes on any node after its last resume
//! point. Like etcd's clients, it trusts a resume point that moves backwards. It also abandons a stream that
//! stays silent, because a paused node reports no error.

mod sse;
mod stream;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kvorum_harness::rng::SeededRng;
use tokio::time::{Instant, sleep_until, timeout_at};

pub(super) use self::stream::WatchSpec;
use self::stream::{Stream, WatchMessage};
use super::Endpoint;
use super::session::{Phase, Shared};
use super::users::User;
use crate::history::{ClientApi, Nanos, WatchLog, WatchLogEntry, WatchOptions, keys};

/// Interval between progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stream may stay silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than any run.
const FOREVER: Duration = Duration::from_secs(1 << 20);
/// How long to keep reading a canceled stream.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff before reopening a stream.
const REOPEN_BACKOFF: Duration = Duration::from_millis(100);

/// State of a running watcher.
struct Watcher {
    shared: Arc<Shared>,
    rng: SeededRng,
    log: WatchLog,
    /// The first revision not yet received, or `None` until the start revision is known.
    next_revision: Option<i64>,
    /// Whether `next_revision` was derived from an event or a progress notification.
    has_resume_point: bool,
    /// Where a full-keyspace watcher publishes its progress.
    watched_revision: Option<Arc<AtomicI64>>,
    /// When the watcher stops at the latest.
    end: Option<Instant>,
    /// If set, the only node to watch, even if it stays silent.
    pinned_endpoint: Option<Endpoint>,
    /// How long it stays on one node; `None` for a random time.
    time_on_node: Option<Duration>,
}

/// Why the watcher stopped reading a stream.
enum StreamExit {
    /// The watcher is done.
    Done,
    /// The watcher should resume, possibly on another node.
    Lost,
}

/// Watches all keys from revision 2 until the last revision of the run.
pub(super) async fn watch_all(
    shared: Arc<Shared>,
    rng: SeededRng,
    api: ClientApi,
    watched_revision: Arc<AtomicI64>,
) -> WatchLog {
    let watcher = Watcher::new(shared, rng, api, String::new(), Some(2));
    Watcher { watched_revision: Some(watched_revision), ..watcher }.run().await
}

/// The nodes that a watcher uses.
pub(super) enum Placement {
    /// Always this one.
    Pinned(Endpoint),
    /// A random one, and another after this time or when the stream fails.
    Moving(Duration),
}

/// Watches keys over gRPC from revision `next_revision` (`None` for now) until the last revision of the run.
pub(super) async fn until_end(
    shared: Arc<Shared>,
    rng: SeededRng,
    (key, options): (String, WatchOptions),
    next_revision: Option<i64>,
    placement: Placement,
) -> WatchLog {
    let mut watcher = Watcher {
        watched_revision: Some(Arc::default()),
        ..Watcher::new(shared, rng, ClientApi::Grpc, key, next_revision)
    };
    watcher.log.options = options;
    match placement {
        Placement::Pinned(endpoint) => watcher.pinned_endpoint = Some(endpoint),
        Placement::Moving(time_on_node) => watcher.time_on_node = Some(time_on_node),
    }
    watcher.run().await
}

/// Runs short-lived watchers on random prefixes until the workload stops.
pub(super) async fn watch_short_lived(shared: Arc<Shared>, mut rng: SeededRng) -> Vec<WatchLog> {
    let mut logs = Vec::new();
    while shared.is_running() {
        let prefix = choose_prefix(&mut rng);
        let max_revision = shared.max_revision.load(Ordering::Relaxed);
        let next_revision = choose_start(&mut rng, max_revision);
        // The HTTP API rejects a start revision beyond the next one.
        let (api, next_revision) = if rng.chance(50) {
            (ClientApi::Http, next_revision.map(|next_revision| next_revision.min(max_revision.max(1) + 1)))
        } else {
            (ClientApi::Grpc, next_revision)
        };
        let end = Instant::now() + rng.millis(300, 9_000);
        let watcher = Watcher::new(Arc::clone(&shared), rng.fork(), api, prefix, next_revision);
        logs.push(Watcher { end: Some(end), ..watcher }.run().await);
        shared.sleep(rng.millis(50, 1_000)).await;
    }
    logs
}

/// Watches a prefix on one node until `end`, even if that node stays silent.
pub(super) async fn watch_pinned(
    shared: Arc<Shared>,
    rng: SeededRng,
    (api, prefix): (ClientApi, String),
    from_revision: i64,
    endpoint: Endpoint,
    end: Instant,
) -> WatchLog {
    let watcher = Watcher::new(shared, rng, api, prefix, Some(from_revision));
    Watcher { end: Some(end), pinned_endpoint: Some(endpoint), ..watcher }.run().await
}

/// Watches one node until the stream closes or `time` elapses, and returns what it has received.
pub(super) async fn watch_briefly(
    api: ClientApi,
    endpoint: &Endpoint,
    spec: &WatchSpec,
    time: Duration,
    shared: &Shared,
) -> Vec<WatchLogEntry> {
    let (end, mut entries) = (Instant::now() + time, Vec::new());
    let Ok(mut stream) = stream::open(api, endpoint, spec, shared.request_timeout).await else {
        return entries;
    };
    while !entries.last().is_some_and(WatchLogEntry::is_final)
        && let Ok(message) = timeout_at(end, stream.next()).await
    {
        entries.push(log_entry(shared.clock.now(), message));
    }
    entries
}

fn log_entry(at: Nanos, message: WatchMessage) -> WatchLogEntry {
    match message {
        WatchMessage::Created(revision) => WatchLogEntry::Created { at, revision },
        WatchMessage::Events(revision, events) => WatchLogEntry::Events { at, revision, events },
        WatchMessage::Progress(revision) => WatchLogEntry::Progress { at, revision },
        WatchMessage::Compacted(compact_revision) => WatchLogEntry::Compacted { at, compact_revision },
        WatchMessage::Closed(reason) => WatchLogEntry::Lost { at, reason },
    }
}

fn choose_prefix(rng: &mut SeededRng) -> String {
    let kinds = [keys::REGISTER, keys::BASE, keys::LIST, keys::COUNTER, keys::BANK, keys::LOCK];
    let kind = *rng.pick(&kinds);
    match rng.below(4) {
        0 => String::new(),
        1 => format!("{kind}{}", rng.below(4)),
        _ => kind.to_owned(),
    }
}

/// Picks a start revision: now, recent, or old enough to be compacted.
fn choose_start(rng: &mut SeededRng, max_revision: i64) -> Option<i64> {
    let back = |rng: &mut SeededRng, max: i64| (max_revision - rng.below(max.max(1) as usize) as i64).max(2);
    match rng.below(10) {
        0..4 => None,
        4..7 => Some(back(rng, 500)),
        7 => Some(back(rng, max_revision)),
        8 => Some(2 + rng.below(50) as i64),
        // Occasionally a future revision.
        _ => Some(max_revision + 1 + rng.below(200) as i64),
    }
}

impl Watcher {
    fn new(
        shared: Arc<Shared>,
        rng: SeededRng,
        api: ClientApi,
        prefix: String,
        next_revision: Option<i64>,
    ) -> Self {
        let log = WatchLog::new(shared.new_client_id(), api, prefix, Vec::new());
        Self {
            shared,
            rng,
            log,
            next_revision,
            has_resume_point: false,
            watched_revision: None,
            end: None,
            pinned_endpoint: None,
            time_on_node: None,
        }
    }

    /// Returns whether this watcher runs until the last revision of the run.
    fn is_full_keyspace(&self) -> bool {
        self.watched_revision.is_some()
    }

    /// Watches until done.
    async fn run(mut self) -> WatchLog {
        while !self.is_done() {
            let Some(endpoint) = self.choose_node() else {
                tokio::time::sleep(REOPEN_BACKOFF).await;
                continue;
            };
            let from_revision = self.next_revision.unwrap_or(0);
            let at = self.shared.clock.now();
            self.log.entries.push(WatchLogEntry::Opened { at, node: endpoint.node, from_revision });
            let (prefix, resumes) = (self.log.prefix.clone(), self.has_resume_point);
            // Only root may watch all keys.
            let (user, dialer) = (self.shared.user(User::Root), self.shared.dialer.clone());
            let (options, exemptions) = (self.log.options.clone(), self.shared.external.unwrap_or_default());
            let options = WatchSpec { prefix, from_revision, resumes, user, dialer, options, exemptions };
            match stream::open(self.log.api, &endpoint, &options, self.shared.request_timeout).await {
                Ok(stream) => match self.follow(stream).await {
                    StreamExit::Done => break,
                    StreamExit::Lost => {}
                },
                Err(message) => {
                    self.record(message);
                }
            }
            // A watcher that received nothing has no resume point.
            if !self.is_full_keyspace() && self.next_revision.is_none() {
                break;
            }
            tokio::time::sleep(REOPEN_BACKOFF).await;
        }
        self.log
    }

    /// Records that the watcher abandoned a stream.
    fn record_closed(&mut self, reason: &str) {
        self.log.entries.push(WatchLogEntry::Lost { at: self.shared.clock.now(), reason: reason.to_owned() });
    }

    fn choose_node(&mut self) -> Option<Endpoint> {
        self.pinned_endpoint.clone().or_else(|| self.shared.watch_endpoint(&mut self.rng))
    }

    fn is_done(&self) -> bool {
        let phase = *self.shared.phase.borrow();
        match phase {
            Phase::Work => self.end.is_some_and(|end| Instant::now() >= end),
            Phase::Halt => !self.is_full_keyspace(),
            Phase::Finish { revision, deadline } => {
                !self.is_full_keyspace()
                    || Instant::now() >= deadline
                    || self.next_revision.is_some_and(|next_revision| next_revision > revision)
            }
        }
    }

    /// Records the messages of a stream until it breaks or the watcher is done.
    async fn follow(&mut self, mut stream: Stream) -> StreamExit {
        let mut last_message = Instant::now();
        let mut next_progress_request = last_message + PROGRESS_INTERVAL;
        let mut phase = self.shared.phase.clone();
        // Unpinned watchers switch nodes periodically, so resumption is tested even without faults.
        let (idle_timeout, time_on_node) = match (&self.pinned_endpoint, self.is_full_keyspace()) {
            (Some(_), _) => (FOREVER, FOREVER),
            (None, true) => (IDLE_TIMEOUT, self.rng.millis(8_000, 60_000)),
            (None, false) => (IDLE_TIMEOUT, self.rng.millis(100, 9_000)),
        };
        let switch_at = last_message + self.time_on_node.unwrap_or(time_on_node);
        // Request progress immediately, while a lagging node may still be behind the start revision.
        stream.request_progress();
        loop {
            if self.is_done() {
                self.close(stream).await;
                return StreamExit::Done;
            }
            let end =
                self.end.map_or(last_message + idle_timeout, |end| end.min(last_message + idle_timeout));
            tokio::select! {
                // Poll the stream first, so that no message is left unread.
                biased;
                message = timeout_at(end, stream.next()) => match message {
                    Ok(message) => {
                        last_message = Instant::now();
                        if !self.record(message) {
                            return StreamExit::Lost;
                        }
                    }
                    Err(_) if last_message + idle_timeout <= Instant::now() => {
                        self.record_closed(&format!("abandoned after {idle_timeout:?} of silence"));
                        return StreamExit::Lost;
                    }
                    // The watcher's own deadline has passed.
                    Err(_) => {}
                },
                _ = phase.changed() => {}
                () = sleep_until(switch_at) => {
                    self.record_closed("watcher switched nodes");
                    return StreamExit::Lost;
                }
                () = sleep_until(next_progress_request) => {
                    stream.request_progress();
                    next_progress_request = Instant::now() + PROGRESS_INTERVAL;
                }
            }
        }
    }

    /// Closes a stream, either with a cancel request (gRPC only) or by disconnecting.
    async fn close(&mut self, mut stream: Stream) {
        if !self.is_full_keyspace() && self.rng.chance(50) && stream.cancel() {
            let end = Instant::now() + DRAIN_TIMEOUT;
            while let Ok(message) = timeout_at(end, stream.next()).await {
                if !self.record(message) {
                    return;
                }
            }
        }
        self.record_closed("closed by the watcher");
    }

    /// Records a message. Returns `false` if the stream has terminated.
    fn record(&mut self, message: WatchMessage) -> bool {
        let is_created = matches!(message, WatchMessage::Created(_));
        match message {
            // Without an explicit start revision, this says where the stream starts.
            WatchMessage::Created(revision) => self.next_revision = self.next_revision.or(Some(revision + 1)),
            WatchMessage::Events(revision, _) | WatchMessage::Progress(revision) => {
                (self.has_resume_point, self.next_revision) = (true, Some(revision + 1));
            }
            WatchMessage::Compacted(oldest) => self.next_revision = self.next_revision.max(Some(oldest)),
            WatchMessage::Closed(_) => {}
        }
        let entry = log_entry(self.shared.clock.now(), message);
        let is_open = !entry.is_final();
        self.log.entries.push(entry);
        if let (Some(watched_revision), Some(next_revision)) = (&self.watched_revision, self.next_revision)
            && !is_created
        {
            watched_revision.fetch_max(next_revision - 1, Ordering::Relaxed);
            self.shared.max_revision.fetch_max(next_revision - 1, Ordering::Relaxed);
        }
        is_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lived_watchers_start_at_past_current_and_future_revisions() {
        let mut rng = SeededRng::new(1);
        let starts: Vec<_> = (0..400).map(|_| choose_start(&mut rng, 10_000)).collect();
        assert!(starts.contains(&None));
        assert!(starts.iter().flatten().all(|start| (2..10_202).contains(start)));
        for range in [2..9_000, 9_500..10_001, 10_001..10_202] {
            assert!(starts.iter().flatten().any(|start| range.contains(start)), "{range:?}");
        }
        assert!((0..50).all(|_| choose_start(&mut rng, 0).is_none_or(|start| start >= 1)));
        let prefixes: Vec<_> = (0..200).map(|_| choose_prefix(&mut rng)).collect();
        for prefix in ["", "reg/", "list/2", "lock/"] {
            assert!(prefixes.iter().any(|chosen| chosen == prefix), "{prefix}");
        }
    }
}
