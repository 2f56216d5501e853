//! The changes of the old cluster, revision by revision.
//!
//! A task reads them as they come, and goes on with another node when one fails. It keeps up to half a
//! gibibyte of them until somebody takes them: the old cluster may compact its history away while the new
//! one is still being made.

use std::sync::Arc;

use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::Event;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::endpoint::{MIGRATION, PATIENCE, Side};
use crate::failure::Failure;

/// Room for changes that nobody has taken yet, in KiB. Each takes one at least.
const ROOM_KIB: u32 = 512 << 10;

/// All that changed at one revision.
pub(super) struct Change {
    pub(super) revision: i64,
    /// In their order.
    pub(super) events: Vec<Event>,
    /// The size of keys and values.
    pub(super) bytes: usize,
    _room: OwnedSemaphorePermit,
}

/// The changes from a revision on.
pub(super) struct Feed {
    changes: mpsc::Receiver<Result<Change, Failure>>,
    task: JoinHandle<()>,
}

impl Feed {
    /// Begins to read the changes from revision `next` on.
    pub(super) fn start(old: Arc<Side>, next: i64) -> Self {
        let (tell, changes) = mpsc::channel(ROOM_KIB as usize);
        let room = Arc::new(Semaphore::new(ROOM_KIB as usize));
        let reader = Reader { old, next, tell, room, failing_since: None };
        Self { changes, task: tokio::spawn(reader.read()) }
    }

    /// The next revision, once it has come.
    ///
    /// # Errors
    /// When the old cluster tells no more, or has compacted what is to come.
    pub(super) async fn next(&mut self) -> Result<Change, Failure> {
        let ended = "the old cluster tells of no more changes";
        self.changes.recv().await.unwrap_or_else(|| Err(Failure::failed(MIGRATION, ended)))
    }

    /// The next revision if it has come already.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub(super) fn ready(&mut self) -> Result<Option<Change>, Failure> {
        self.changes.try_recv().ok().transpose()
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Reader {
    old: Arc<Side>,
    /// The first revision that was not told yet.
    next: i64,
    tell: mpsc::Sender<Result<Change, Failure>>,
    room: Arc<Semaphore>,
    /// When the first of the failures was that nothing has come since.
    failing_since: Option<Instant>,
}

impl Reader {
    async fn read(mut self) {
        loop {
            let turns = self.old.turns();
            let Err(status) = self.listen().await else { return };
            let since = *self.failing_since.get_or_insert_with(Instant::now);
            if !self.old.may_pass(&status) || since.elapsed() > PATIENCE {
                let failure = self.old.failure(&status);
                // Nobody may be there any more.
                let _ = self.tell.send(Err(failure)).await;
                return;
            }
            self.old.turn(turns).await;
        }
    }

    /// Passes on what one node tells; ends well when nobody wants to know any more.
    async fn listen(&mut self) -> Result<(), Status> {
        let mut answers = self.old.watch(self.next).await?;
        while let Some(answer) = answers.message().await? {
            if answer.canceled {
                return Err(why_canceled(&answer));
            }
            self.failing_since = None;
            for events in answer.events.chunk_by(|one, other| revision_of(one) == revision_of(other)) {
                let Some(revision) = events.first().map(revision_of) else { continue };
                let bytes: usize = events.iter().map(size_of).sum();
                let needed = u32::try_from(bytes >> 10).unwrap_or(u32::MAX).saturating_add(1).min(ROOM_KIB);
                let room = Arc::clone(&self.room).acquire_many_owned(needed).await;
                let room = room.expect("nobody closes it");
                let change = Change { revision, events: events.to_vec(), bytes, _room: room };
                if self.tell.send(Ok(change)).await.is_err() {
                    return Ok(());
                }
                self.next = revision + 1;
            }
        }
        Err(Status::unavailable("the watch has ended"))
    }
}

/// The reason for which a server has ended a watch.
fn why_canceled(answer: &pb::WatchResponse) -> Status {
    let reason = answer.cancel_reason.as_str();
    if answer.compact_revision > 0 {
        let oldest = answer.compact_revision;
        return Status::out_of_range(format!("the changes before revision {oldest} are compacted"));
    }
    // Such a reason is the text of a status, whose code it names.
    if reason.contains("invalid auth token") || reason.ends_with("auth store is old") {
        return Status::unauthenticated(reason);
    }
    Status::permission_denied(if reason.is_empty() { "the watch was canceled" } else { reason })
}

/// The revision of an event, a deletion too.
fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn size_of(event: &Event) -> usize {
    event.kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len())
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_canceled_watch_tells_whether_it_can_be_made_again() {
        let canceled = |compact_revision, reason: &str| {
            let answer = pb::WatchResponse {
                canceled: true,
                compact_revision,
                cancel_reason: reason.to_owned(),
                ..Default::default()
            };
            let status = why_canceled(&answer);
            (status.code(), status.message().to_owned())
        };
        let compacted = canceled(7, "");
        assert!(compacted.0 == Code::OutOfRange && compacted.1.contains("revision 7"), "{compacted:?}");
        let login = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        assert_eq!(canceled(0, login).0, Code::Unauthenticated);
        let right = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!(canceled(0, right), (Code::PermissionDenied, right.to_owned()));
    }
}
