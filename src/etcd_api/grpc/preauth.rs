//! Strangers' calls over HTTP/2, which make room without their connection (`edge/connections.rs`).
//!
//! The interceptor ends such a call with a status. That needs a client who reads, so the call's task is ended
//! too, which resets the stream and frees all that it holds.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;

use crate::admission::connections::{Link, Pass};
use crate::etcd_api::ResponseFuture;

/// Starts the tasks of one connection's streams. The library does that for each call right after it has asked
/// for the answer, and before it looks at the next one.
#[derive(Clone)]
pub(in crate::etcd_api) struct Streams {
    link: Arc<Link>,
    next: Arc<Mutex<Option<Watched>>>,
}

/// A stranger's call.
struct Watched {
    pass: Arc<Pass>,
    /// Each piece of its answer has a receiver, until the library has sent it.
    pieces: watch::Sender<()>,
}

/// A piece of an answer.
struct Piece {
    data: Bytes,
    _unsent: watch::Receiver<()>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Streams {
    pub(in crate::etcd_api) fn new(link: &Arc<Link>) -> Self {
        Self { link: Arc::clone(link), next: Arc::default() }
    }

    /// Has the task that is started next end when `pass` makes room, and counts its `answer`.
    pub(in crate::etcd_api) fn watch(&self, pass: &Arc<Pass>, answer: ResponseFuture) -> ResponseFuture {
        let (pass, (pieces, unsent)) = (Arc::clone(pass), watch::channel(()));
        *self.next.lock() = Some(Watched { pass: Arc::clone(&pass), pieces });
        let piece = move |data: Bytes| {
            pass.grow(data.len());
            Bytes::from_owner(Piece { data, _unsent: unsent.clone() })
        };
        Box::pin(async move {
            let response: Response<Body> = answer.await?;
            Ok(response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&piece)))))
        })
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let Some(Watched { pass, pieces }) = self.next.lock().take() else {
            tokio::spawn(stream);
            return;
        };
        let (link, stream) = (Arc::clone(&self.link), Box::pin(stream));
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stream => {}
                () = pass.displaced() => return,
            }
            // The library keeps the end of an answer for a client that does not take it, and only the end of
            // the connection takes that back. A proven one may be a proxy's, which takes what it has asked
            // for.
            tokio::select! {
                biased;
                () = pieces.closed() => {}
                () = pass.displaced() => if !link.is_proven() {
                    link.cut();
                },
            }
        });
    }
}
