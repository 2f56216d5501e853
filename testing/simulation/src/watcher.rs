//! A watcher of all keys that fails over to another node when its node goes down.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use kvorum::keyspace::KeyRange;
use kvorum::watch::{CancelReason, WatchEvent, WatchMessage, WatchRequest};
use kvorum_torture::history::{ClientApi, Event, WatchLog, WatchLogEntry};
use kvorum_torture::rng::SeededRng;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::clients::record;
use crate::cluster::Cluster;
use crate::{system, trace};

/// The watcher and the log of what it received.
pub(crate) struct Watcher {
    cluster: Rc<Cluster>,
    rng: RefCell<SeededRng>,
    pub(crate) entries: RefCell<Vec<WatchLogEntry>>,
    /// The last revision received in full.
    seen: RefCell<i64>,
    /// The last resume point. Like etcd's clients, the watcher accepts one that moves backwards.
    resume_point: Cell<i64>,
}

impl Watcher {
    pub(crate) fn new(cluster: Rc<Cluster>, rng: SeededRng) -> Rc<Self> {
        Rc::new(Self {
            cluster,
            rng: RefCell::new(rng),
            entries: RefCell::default(),
            seen: RefCell::new(1),
            resume_point: Cell::new(1),
        })
    }

    /// Returns the last revision received in full.
    pub(crate) fn seen(&self) -> i64 {
        *self.seen.borrow()
    }

    /// Returns everything received so far.
    pub(crate) fn log(&self) -> WatchLog {
        WatchLog::new(0, ClientApi::Grpc, String::new(), self.entries.borrow().clone())
    }

    fn push_entry(&self, entry: WatchLogEntry) {
        self.entries.borrow_mut().push(entry);
    }

    /// Watches forever.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            // A removed member receives no events.
            let nodes = self.cluster.serving();
            let node = if nodes.is_empty() { None } else { Some(*self.rng.borrow_mut().pick(&nodes)) };
            if let Some(node) = node {
                self.follow(node).await;
            }
            let backoff = self.rng.borrow_mut().millis(1, 200);
            sleep(backoff).await;
        }
    }

    /// Watches on one node until it goes down, or for a random time.
    async fn follow(&self, node: kvorum::NodeId) {
        let Some((scope, service)) = self.cluster.service(node) else { return };
        let from = self.resume_point.get() + 1;
        self.push_entry(WatchLogEntry::Opened { at: system::now(), node, from_revision: from });
        let (sender, mut receiver) = mpsc::channel(4);
        let mut watches = service.caller(self.cluster.operator()).watches();
        let reading = scope.handle().spawn(async move {
            let request =
                WatchRequest { from: Some(from), progress: true, ..WatchRequest::new(KeyRange::all()) };
            if watches.create(request).await.is_err() {
                return;
            }
            loop {
                let message = watches.next().await;
                // Request progress right after creation, when a lagging node has not yet reached the start
                // revision, and then between events.
                if matches!(message, WatchMessage::Created { .. } | WatchMessage::Events { .. }) {
                    watches.request_progress();
                }
                if sender.send(message).await.is_err() {
                    return;
                }
            }
        });
        let duration = self.rng.borrow_mut().millis(500, 8_000);
        let _ = tokio::time::timeout(duration, async {
            while let Some(message) = receiver.recv().await {
                if !self.handle_message(message) {
                    return;
                }
            }
        })
        .await;
        reading.abort();
        self.push_entry(WatchLogEntry::Lost {
            at: system::now(),
            reason: "the watcher switched to another node".to_owned(),
        });
    }

    /// Records a message. Returns whether the stream is still open.
    fn handle_message(&self, message: WatchMessage) -> bool {
        let at = system::now();
        trace::record(|| format!("watcher: {message:?}"));
        match message {
            WatchMessage::Created { revision, .. } => {
                self.push_entry(WatchLogEntry::Created { at, revision });
                true
            }
            WatchMessage::Events { revision, events, .. } => {
                let last = events.last().map_or(0, WatchEvent::revision);
                let event = |event: &WatchEvent| Event {
                    key: String::from_utf8_lossy(event.key()).into_owned(),
                    mod_revision: event.revision(),
                    record: event.record().map(record),
                    previous: None,
                };
                self.push_entry(WatchLogEntry::Events {
                    at,
                    revision,
                    events: events.iter().map(event).collect(),
                });
                self.resume_point.set(revision);
                *self.seen.borrow_mut() = last;
                true
            }
            WatchMessage::Progress { revision, .. } => {
                self.push_entry(WatchLogEntry::Progress { at, revision });
                self.resume_point.set(revision);
                true
            }
            WatchMessage::Canceled { reason, .. } => {
                if let CancelReason::Compacted { compacted } = reason {
                    self.push_entry(WatchLogEntry::Compacted { at, compact_revision: compacted });
                }
                false
            }
            WatchMessage::LargeRevision { .. } => unreachable!("the workload writes no large revision"),
            WatchMessage::Closed => false,
        }
    }

    /// Waits until the watcher has received `revision`. Returns false on timeout.
    pub(crate) async fn wait_for_revision(&self, revision: i64) -> bool {
        for _ in 0..600 {
            if self.seen() >= revision {
                return true;
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    }
}
