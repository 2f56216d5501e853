//! Change feed of a cluster, grouped by revision.
//!
//! A background task watches the cluster and fails over to another node on error. It buffers up to 512 MiB of
//! changes, because the old cluster may compact its history while the new one is still being set up.

use std::sync::Arc;

use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::Event;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;

use super::endpoint::{MIGRATION, RETRY_TIMEOUT, Side};
use crate::failure::Failure;

/// Buffer capacity in KiB. Each change counts as at least 1 KiB.
const BUFFER_KIB: u32 = 512 << 10;

/// All events of one revision.
pub(super) struct Change {
    pub(super) revision: i64,
    /// The events, in their original order.
    pub(super) events: Vec<Event>,
    /// Total size of the keys and values.
    pub(super) bytes: usize,
    _permit: OwnedSemaphorePermit,
}

/// Stream of changes starting at a given revision.
pub(super) struct Feed {
    changes: mpsc::Receiver<Result<Change, Failure>>,
    task: JoinHandle<()>,
}

impl Feed {
    /// Starts watching at revision `next`.
    pub(super) fn start(side: Arc<Side>, next: i64) -> Self {
        let (sender, changes) = mpsc::channel(BUFFER_KIB as usize);
        let capacity = Arc::new(Semaphore::new(BUFFER_KIB as usize));
        let reader = Reader { side, next, sender, capacity, failing_since: None };
        Self { changes, task: tokio::spawn(reader.read()) }
    }

    /// Waits for the next revision.
    ///
    /// # Errors
    /// [`Failure`] if the watch cannot be resumed, or the cluster has compacted the next revision.
    pub(super) async fn next(&mut self) -> Result<Change, Failure> {
        let ended = "the watch has stopped";
        self.changes.recv().await.unwrap_or_else(|| Err(Failure::failed(MIGRATION, ended)))
    }

    /// Returns the next revision if it is already buffered.
    ///
    /// # Errors
    /// Same as [`Self::next`].
    pub(super) fn try_next(&mut self) -> Result<Option<Change>, Failure> {
        self.changes.try_recv().ok().transpose()
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Reader {
    side: Arc<Side>,
    /// The first revision not yet sent to the feed.
    next: i64,
    sender: mpsc::Sender<Result<Change, Failure>>,
    capacity: Arc<Semaphore>,
    /// Start of the current run of failures. Reset by any successful watch response.
    failing_since: Option<Instant>,
}

impl Reader {
    async fn read(mut self) {
        loop {
            let failovers = self.side.failovers();
            let Err(status) = self.forward_changes().await else { return };
            let since = *self.failing_since.get_or_insert_with(Instant::now);
            if !self.side.is_retryable(&status) || since.elapsed() > RETRY_TIMEOUT {
                let failure = self.side.failure(&status);
                // The receiver may have been dropped.
                let _ = self.sender.send(Err(failure)).await;
                return;
            }
            self.side.fail_over(failovers).await;
        }
    }

    /// Forwards changes from one node. Returns `Ok` once the receiver is dropped.
    async fn forward_changes(&mut self) -> Result<(), Status> {
        let mut responses = self.side.watch(self.next).await?;
        while let Some(response) = responses.message().await? {
            if response.canceled {
                return Err(cancel_status(&response));
            }
            self.failing_since = None;
            for events in response.events.chunk_by(|one, other| revision_of(one) == revision_of(other)) {
                let Some(revision) = events.first().map(revision_of) else { continue };
                let bytes: usize = events.iter().map(size_of).sum();
                let needed = u32::try_from(bytes >> 10).unwrap_or(u32::MAX).saturating_add(1).min(BUFFER_KIB);
                let permit = Arc::clone(&self.capacity).acquire_many_owned(needed).await;
                let permit = permit.expect("the semaphore is never closed");
                let change = Change { revision, events: events.to_vec(), bytes, _permit: permit };
                if self.sender.send(Ok(change)).await.is_err() {
                    return Ok(());
                }
                self.next = revision + 1;
            }
        }
        Err(Status::unavailable("the watch stream was closed"))
    }
}

/// Converts the server's reason for canceling a watch into a status.
fn cancel_status(response: &pb::WatchResponse) -> Status {
    let reason = response.cancel_reason.as_str();
    if response.compact_revision > 0 {
        let oldest = response.compact_revision;
        return Status::out_of_range(format!("changes before revision {oldest} have been compacted"));
    }
    // The reason is a formatted gRPC status, so the code has to be recovered from the text.
    if reason.contains("invalid auth token") || reason.ends_with("auth store is old") {
        return Status::unauthenticated(reason);
    }
    Status::permission_denied(if reason.is_empty() { "the watch was canceled" } else { reason })
}

/// Returns the revision of a put or delete event.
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
    fn watch_cancel_reason_maps_to_status_code() {
        let canceled = |compact_revision, reason: &str| {
            let response = pb::WatchResponse {
                canceled: true,
                compact_revision,
                cancel_reason: reason.to_owned(),
                ..Default::default()
            };
            let status = cancel_status(&response);
            (status.code(), status.message().to_owned())
        };
        let compacted = canceled(7, "");
        assert!(compacted.0 == Code::OutOfRange && compacted.1.contains("revision 7"), "{compacted:?}");
        let expired_token = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        assert_eq!(canceled(0, expired_token).0, Code::Unauthenticated);
        let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!(canceled(0, denied), (Code::PermissionDenied, denied.to_owned()));
    }
}
