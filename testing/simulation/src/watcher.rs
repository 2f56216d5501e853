//! A watcher of all keys that fails over to another node when its node goes down.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kvorum::watch::{WatchEvent, WatchMessage, WatchRequest};
use kvorum_core::keyspace::KeyRange;
use kvorum_torture::history::{ClientApi, WatchLog, WatchLogEntry};
use kvorum_torture::rng::SeededRng;
use kvorum_torture::workload::Readers;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::clients::log_entry;
use crate::cluster::Cluster;
use crate::trace;

/// The watcher and the log of what it received.
pub(crate) struct Watcher {
    cluster: Rc<Cluster>,
    rng: RefCell<SeededRng>,
    pub(crate) entries: RefCell<Vec<WatchLogEntry>>,
    /// The last revision received in full.
    pub(crate) seen: Arc<AtomicI64>,
    /// The nodes that it prefers.
    pub(crate) readers: Cell<Readers>,
    /// The last resume point. Like etcd's clients, the watcher accepts one that moves backwards.
    resume_point: Cell<i64>,
}

impl Watcher {
    pub(crate) fn new(cluster: Rc<Cluster>, rng: SeededRng) -> Rc<Self> {
        Rc::new(Self {
            cluster,
            rng: RefCell::new(rng),
            entries: RefCell::default(),
            seen: Arc::new(AtomicI64::new(1)),
            readers: Cell::new(Readers::ALL),
            resume_point: Cell::new(1),
        })
    }

    /// Returns the last revision received in full.
    pub(crate) fn seen(&self) -> i64 {
        self.seen.load(Ordering::Relaxed)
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
            let node = self.readers.get().for_watch(&nodes, &mut self.rng.borrow_mut()).copied();
            if let Some(node) = node {
                self.follow(node).await;
            }
            let backoff = self.rng.borrow_mut().millis(1, 200);
            sleep(backoff).await;
        }
    }

    /// Watches on one node until it goes down, or for a random time.
    async fn follow(&self, node: kvorum_core::NodeId) {
        let Some((scope, service)) = self.cluster.service(node) else { return };
        let from = self.resume_point.get() + 1;
        self.push_entry(WatchLogEntry::Opened { at: self.cluster.clock.now(), node, from_revision: from });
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
            at: self.cluster.clock.now(),
            reason: "the watcher switched to another node".to_owned(),
        });
    }

    /// Records a message. Returns whether the stream is still open.
    fn handle_message(&self, message: WatchMessage) -> bool {
        trace::record(|| format!("watcher: {message:?}"));
        if let WatchMessage::Events { revision, .. } | WatchMessage::Progress { revision, .. } = &message {
            self.resume_point.set(*revision);
        }
        if let WatchMessage::Events { events, .. } = &message {
            self.seen.store(events.last().map_or(0, WatchEvent::revision), Ordering::Relaxed);
        }
        let entry = log_entry(self.cluster.clock.now(), message);
        let is_open = !entry.is_final();
        self.push_entry(entry);
        is_open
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
