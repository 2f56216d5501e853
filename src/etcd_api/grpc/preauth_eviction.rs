//! Eviction of unauthenticated HTTP/2 requests without closing their connection (`admission/connections/`).
//!
//! The interceptor ends an evicted request with a status, but that requires a client that reads. The
//! request's task is therefore cancelled as well, which resets the stream and frees everything it holds.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;

use crate::admission::connections::{ConnectionState, PreAuthPermit};
use crate::etcd_api::ResponseFuture;

/// Executor for the stream tasks of one connection. The HTTP library spawns each request's task right after
/// calling the service for it, and before it handles the next request.
#[derive(Clone)]
pub(in crate::etcd_api) struct StreamExecutor {
    conn_state: Arc<ConnectionState>,
    next: Arc<Mutex<Option<PreAuthRequest>>>,
}

/// An unauthenticated request.
struct PreAuthRequest {
    permit: Arc<PreAuthPermit>,
    /// Every response chunk holds a receiver until the library has sent it.
    chunks: watch::Sender<()>,
}

/// A chunk of a response.
struct Chunk {
    data: Bytes,
    _unsent: watch::Receiver<()>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl StreamExecutor {
    pub(in crate::etcd_api) fn new(conn_state: &Arc<ConnectionState>) -> Self {
        Self { conn_state: Arc::clone(conn_state), next: Arc::default() }
    }

    /// Makes the next spawned task stop when `permit` is evicted, and charges the response to it.
    pub(in crate::etcd_api) fn track(
        &self,
        permit: &Arc<PreAuthPermit>,
        future: ResponseFuture,
    ) -> ResponseFuture {
        let permit = Arc::clone(permit);
        let (chunks, unsent) = watch::channel(());
        *self.next.lock() = Some(PreAuthRequest { permit: Arc::clone(&permit), chunks });

        let track_chunk = move |data: Bytes| {
            permit.grow(data.len());
            Bytes::from_owner(Chunk { data, _unsent: unsent.clone() })
        };
        Box::pin(async move {
            let response: Response<Body> = future.await?;
            Ok(response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&track_chunk)))))
        })
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let Some(PreAuthRequest { permit, chunks }) = self.next.lock().take() else {
            tokio::spawn(stream);
            return;
        };

        let conn_state = Arc::clone(&self.conn_state);
        let stream = Box::pin(stream);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stream => {}
                () = permit.evicted() => return,
            }

            // The library buffers the tail of a response for a client that does not read, and only closing
            // the connection frees it. An authenticated connection is left open: it may belong to a proxy,
            // which reads its responses.
            tokio::select! {
                biased;
                () = chunks.closed() => {}
                () = permit.evicted() => if !conn_state.is_authenticated() {
                    conn_state.close();
                },
            }
        });
    }
}
