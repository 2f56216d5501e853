//! Charges an unauthenticated connection for the bytes that the HTTP libraries buffer.
//!
//! No request has consumed those bytes yet. The connection is therefore charged at the socket, for the most that it has
//! sent between two instants at which it had no open request.

use std::sync::Arc;

use super::ConnectionState;
use crate::admission::preauth_pool::PreAuthSlot;

/// The allowance of each connection, which is not counted.
pub(super) const UNCOUNTED_BYTES: usize = 16 << 10;
/// The most that the libraries buffer for an HTTP/1.1 connection before they stop reading.
const READ_AHEAD_BYTES: usize = 192 << 10;

/// Accounts for the bytes that an HTTP library may have buffered for an unauthenticated connection.
#[derive(Default)]
pub(super) struct BufferedBytes {
    /// Bytes received since the connection last had no open request.
    bytes: usize,
    /// High-water mark of `bytes`, since buffers do not shrink.
    counted: usize,
    pub(super) slot: Option<PreAuthSlot>,
    /// Number of live [`OpenRequest`] guards.
    open: usize,
}

/// Guard for a request on an unauthenticated connection. An HTTP library may buffer the request's bytes until
/// it is dropped.
#[derive(Debug)]
pub struct OpenRequest(Arc<ConnectionState>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut buffered = self.0.buffered.lock();
        buffered.open -= 1;
        if buffered.open == 0 {
            buffered.bytes = 0;
        }
    }
}

impl ConnectionState {
    /// Charges `bytes` read from the socket while the connection is unauthenticated. The connection is closed
    /// if it is evicted from that budget. If requests are `sequential`, as with HTTP/1.1, read-ahead is
    /// bounded and so is the charge.
    pub fn record_read(&self, bytes: usize, sequential: bool) {
        if bytes == 0 || self.is_authenticated() {
            return;
        }
        let mut buffered = self.buffered.lock();
        let max = if sequential { READ_AHEAD_BYTES } else { usize::MAX };
        buffered.bytes = buffered.bytes.saturating_add(bytes).min(max);
        // Another thread may have authenticated the connection in the meantime.
        if buffered.bytes > buffered.counted.max(UNCOUNTED_BYTES) && !self.is_authenticated() {
            let more = buffered.bytes - buffered.counted;
            buffered.counted = buffered.bytes;
            let enter = || {
                self.limiter.preauth.buffered.enter(
                    (self.address, 0),
                    0,
                    self.limiter.eviction_callback(&self.close),
                )
            };
            buffered.slot.get_or_insert_with(enter).grow(more, usize::MAX);
        }
    }

    /// Records that a request's headers have arrived. Returns `None` on an authenticated connection.
    pub fn open(self: &Arc<Self>) -> Option<OpenRequest> {
        if self.is_authenticated() {
            return None;
        }
        self.buffered.lock().open += 1;
        Some(OpenRequest(Arc::clone(self)))
    }
}
