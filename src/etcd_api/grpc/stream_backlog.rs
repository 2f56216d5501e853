//! Limits the streams whose clients do not keep up with their responses.
//!
//! Such a stream fills its HTTP/2 buffers in both directions, and takes about fifteen times the memory of an idle one.
//! The buffers cannot be inspected, so a stream counts as backlogged until it is polled and has nothing to send.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::connection::Connection;
use crate::admission::controller::AdmissionController;
use crate::admission::overload::OverloadReporter;
use crate::memory_budget::{FlowKey, Reservation};
use crate::overload_limit::LimitKind;

/// How long a stream may be backlogged without a permit, as when one event goes to very many streams.
const GRACE: Duration = Duration::from_secs(1);
/// The same behind the JSON gateway, where a line may first wait two seconds for memory.
const GATEWAY_GRACE: Duration = Duration::from_secs(3);
/// The grace period starts again whenever the client has read this much.
const PROGRESS_BYTES: usize = 64 << 10;

/// Holds one of its caller's permits while a stream is backlogged, or closes the connection if it gets none.
pub(super) struct StreamBacklog {
    permit: Reservation,
    /// Dropping it cancels the task that waits for a permit, or holds one that came late.
    waiter: Option<oneshot::Sender<()>>,
    /// Bytes sent since that task was started.
    sent: usize,
    grace: Duration,
    connection: Connection,
    overload: OverloadReporter,
}

impl StreamBacklog {
    /// Starts to track a stream of `caller`. The client's flow-control window may not admit even its first byte.
    pub(super) fn new(
        admission: &AdmissionController,
        caller: FlowKey,
        connection: Connection,
        is_gateway: bool,
    ) -> Self {
        let grace = if is_gateway { GATEWAY_GRACE } else { GRACE };
        let permit = admission.backlogged_streams.share_of(caller).reserve();
        let mut backlog =
            Self { permit, waiter: None, sent: 0, grace, connection, overload: admission.overload.clone() };
        backlog.record_sent(0);
        backlog
    }

    /// Records that the stream has nothing to send.
    pub(super) fn record_idle(&mut self) {
        self.permit.shrink_to(0);
        self.waiter = None;
    }

    /// Records that `bytes` were passed to the connection, and may wait there for the client.
    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.sent = self.sent.saturating_add(bytes);
        self.waiter.take_if(|_| self.sent >= PROGRESS_BYTES);
        if self.permit.bytes() == 0 && self.waiter.is_none() && !self.permit.grow(1) {
            let (waiter, mut caught_up) = oneshot::channel();
            (self.waiter, self.sent) = (Some(waiter), 0);
            let grace = self.grace;
            let (share, connection, overload) =
                (Arc::clone(self.permit.budget()), self.connection.clone(), self.overload.clone());
            tokio::spawn(async move {
                let mut permit = share.reserve();
                if tokio::time::timeout(grace, &mut caught_up).await.is_ok() {
                    return;
                }
                if !permit.grow(1) {
                    // A status would queue behind the unread responses.
                    overload.record(LimitKind::Streams, None);
                    connection.close();
                }
                let _ = caught_up.await;
            });
        }
    }
}
