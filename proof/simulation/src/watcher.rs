//! A watcher of all keys that goes to another node whenever its own is gone.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use kvorum::keyspace::KeyRange;
use kvorum::watch::{CancelReason, WatchEvent, WatchMessage, WatchRequest};
use kvorum_torture::history::{Event, WatchLog, WatchNote, Way};
use kvorum_torture::rng::Dice;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::clients::record;
use crate::cluster::Cluster;
use crate::{system, trace};

/// The watcher, with the notes of what it was told.
pub(crate) struct Watcher {
    cluster: Rc<Cluster>,
    dice: RefCell<Dice>,
    pub(crate) notes: RefCell<Vec<WatchNote>>,
    /// The last revision of which it was told everything.
    seen: RefCell<i64>,
    /// The last resume point. Like etcd's clients, the watcher believes one that goes back.
    resume_point: Cell<i64>,
}

impl Watcher {
    pub(crate) fn new(cluster: Rc<Cluster>, dice: Dice) -> Rc<Self> {
        Rc::new(Self {
            cluster,
            dice: RefCell::new(dice),
            notes: RefCell::default(),
            seen: RefCell::new(1),
            resume_point: Cell::new(1),
        })
    }

    /// The last revision of which it was told everything.
    pub(crate) fn seen(&self) -> i64 {
        *self.seen.borrow()
    }

    /// All it was told.
    pub(crate) fn log(&self) -> WatchLog {
        WatchLog::new(0, Way::Grpc, String::new(), self.notes.borrow().clone())
    }

    fn note(&self, note: WatchNote) {
        self.notes.borrow_mut().push(note);
    }

    /// Watches for ever.
    pub(crate) async fn run(self: Rc<Self>) {
        loop {
            // One that was removed has nothing to tell.
            let nodes = self.cluster.serving();
            let node = if nodes.is_empty() { None } else { Some(*self.dice.borrow_mut().pick(&nodes)) };
            if let Some(node) = node {
                self.follow(node).await;
            }
            let pause = self.dice.borrow_mut().millis(1, 200);
            sleep(pause).await;
        }
    }

    /// Watches at one node until it is gone, or for a while.
    async fn follow(&self, node: kvorum::NodeId) {
        let Some((scope, service)) = self.cluster.service(node) else { return };
        let from = self.resume_point.get() + 1;
        self.note(WatchNote::Opened { at: system::now(), node, from_revision: from });
        let (sender, mut receiver) = mpsc::channel(4);
        let mut watches = service.caller(self.cluster.operator()).watches();
        let reading = scope.handle().spawn(async move {
            let request =
                WatchRequest { from: Some(from), progress: true, ..WatchRequest::of(KeyRange::all()) };
            if watches.create(request).await.is_err() {
                return;
            }
            loop {
                let message = watches.next().await;
                // First while a node that lags has not yet reached the start, then between events.
                if matches!(message, WatchMessage::Created { .. } | WatchMessage::Events { .. }) {
                    watches.request_progress();
                }
                if sender.send(message).await.is_err() {
                    return;
                }
            }
        });
        let patience = self.dice.borrow_mut().millis(500, 8_000);
        let _ = tokio::time::timeout(patience, async {
            while let Some(message) = receiver.recv().await {
                if !self.hear(message) {
                    return;
                }
            }
        })
        .await;
        reading.abort();
        self.note(WatchNote::Lost {
            at: system::now(),
            reason: "the watcher went on to another node".to_owned(),
        });
    }

    /// Writes a message down; answers whether there may be more.
    fn hear(&self, message: WatchMessage) -> bool {
        let at = system::now();
        trace::note(|| format!("watcher: {message:?}"));
        match message {
            WatchMessage::Created { revision, .. } => {
                self.note(WatchNote::Created { at, revision });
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
                self.note(WatchNote::Events { at, revision, events: events.iter().map(event).collect() });
                self.resume_point.set(revision);
                *self.seen.borrow_mut() = last;
                true
            }
            WatchMessage::Progress { revision, .. } => {
                self.note(WatchNote::Progress { at, revision });
                self.resume_point.set(revision);
                true
            }
            WatchMessage::Canceled { reason, .. } => {
                if let CancelReason::Compacted { compacted } = reason {
                    self.note(WatchNote::Compacted { at, compact_revision: compacted });
                }
                false
            }
            WatchMessage::Closed => false,
        }
    }

    /// Waits until it has seen `revision`; false if that takes too long.
    pub(crate) async fn reaches(&self, revision: i64) -> bool {
        for _ in 0..600 {
            if self.seen() >= revision {
                return true;
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    }
}
