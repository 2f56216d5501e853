//! Lets equal requests that wait for a connection share one exchange.
//!
//! On a long link, reads start a confirmation round every few dozen milliseconds, and each round wants a connection. A pool
//! may grow much more slowly than that (`http_client/dial.rs`). If the rounds queued for its few connections, they would
//! wait ever longer.
//!
//! A read may use any confirmation that is sent after it has arrived (I7). So a request joins an equal one only until the
//! first byte of that one's body is written.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, SizeHint};
use kvorum_core::NodeId;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::time::Instant;

use super::transport::PeerBody;

/// For how long a waiting request may be joined. Its dial may hang in a partition that has healed meanwhile.
const MAX_JOIN_AGE: Duration = Duration::from_secs(1);

/// What makes two requests equal.
#[derive(Debug, PartialEq, Eq)]
struct Key {
    /// Each runtime has its own pool, which may have an idle connection while another has none.
    runtime: runtime::Id,
    target: NodeId,
    path: String,
    body: Bytes,
}

#[derive(Debug)]
struct WaitingCall {
    key: Key,
    since: Instant,
    is_sent: Arc<AtomicBool>,
    /// Closes without a value if the call fails or is cancelled.
    response: watch::Receiver<Option<Bytes>>,
}

impl WaitingCall {
    fn is_joinable(&self, now: Instant) -> bool {
        let is_pending = self.response.has_changed().is_ok();
        is_pending && !self.is_sent.load(Ordering::SeqCst) && now - self.since < MAX_JOIN_AGE
    }
}

/// The calls that have not been sent yet.
#[derive(Debug, Default)]
pub(super) struct SharedCalls(Mutex<Vec<WaitingCall>>);

/// How a request gets its response.
pub(super) enum Joined {
    /// An equal request was sent after this one was made, and got this response.
    Answered(Bytes),
    /// The caller must send the request.
    First(SharedCall),
}

impl SharedCalls {
    /// Waits for the response to an equal request that has not been sent yet, if there is one. If that fails, one of
    /// those that have joined it takes its place.
    pub(super) async fn join(&self, target: NodeId, path: &str, body: &Bytes) -> Joined {
        let key = Key { runtime: Handle::current().id(), target, path: path.to_owned(), body: body.clone() };
        loop {
            let mut response = {
                let now = Instant::now();
                let mut calls = self.0.lock();
                calls.retain(|call| call.is_joinable(now));
                let Some(equal) = calls.iter().find(|call| call.key == key) else {
                    let (sender, response) = watch::channel(None);
                    let is_sent = Arc::default();
                    calls.push(WaitingCall { key, since: now, is_sent: Arc::clone(&is_sent), response });
                    return Joined::First(SharedCall { body: body.clone(), is_sent, response: sender });
                };
                equal.response.clone()
            };

            let _ = response.changed().await;
            if let Some(response) = response.borrow().clone() {
                return Joined::Answered(response);
            }
        }
    }
}

/// A request that others may join.
pub(super) struct SharedCall {
    body: Bytes,
    is_sent: Arc<AtomicBool>,
    response: watch::Sender<Option<Bytes>>,
}

impl SharedCall {
    /// Returns the body with which the request must be sent.
    pub(super) fn body(&self) -> PeerBody {
        ObservedBody { inner: Full::new(self.body.clone()), is_sent: Arc::clone(&self.is_sent) }
            .boxed_unsync()
    }

    /// Passes `response` to the requests that have joined this one.
    pub(super) fn finish(self, response: &Bytes) {
        self.response.send_replace(Some(response.clone()));
    }
}

/// A body that records when it is about to be written.
struct ObservedBody {
    inner: Full<Bytes>,
    is_sent: Arc<AtomicBool>,
}

impl Body for ObservedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.is_sent.store(true, Ordering::SeqCst);
        Pin::new(&mut self.inner).poll_frame(context).map_err(|never| match never {})
    }

    fn is_end_stream(&self) -> bool {
        // An empty body is never polled.
        let is_end = self.inner.is_end_stream();
        self.is_sent.fetch_or(is_end, Ordering::SeqCst);
        is_end
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::openraft_network::transport::Purpose;
    use crate::openraft_network::wire::Encoding;
    use crate::openraft_network::{PeerHttpClient, Transport};
    use crate::store::data_dir::DataDir;

    static BODY: Bytes = Bytes::from_static(b"ask");

    /// Returns the call if the request must be sent, and `None` if it has joined another.
    fn first(calls: &SharedCalls, target: NodeId, body: &Bytes) -> Option<SharedCall> {
        let Joined::First(call) = calls.join(target, "/", body).now_or_never()? else {
            panic!("no response yet")
        };
        Some(call)
    }

    #[tokio::test]
    async fn request_joins_only_an_equal_one_that_is_not_being_sent() {
        let calls = SharedCalls::default();
        let waiting = first(&calls, 2, &BODY).unwrap();
        let mut body = waiting.body();
        assert!(first(&calls, 2, &BODY).is_none());
        assert!(first(&calls, 3, &BODY).is_some() && first(&calls, 2, &"other".into()).is_some());

        body.frame().await.unwrap().unwrap();
        assert!(first(&calls, 2, &BODY).is_some(), "its response could be older than this request");
    }

    #[tokio::test]
    async fn request_outlives_the_one_that_it_has_joined() {
        let calls = SharedCalls::default();
        let cancelled = first(&calls, 2, &BODY).unwrap();
        let [mut second, mut third] = [(); 2].map(|()| Box::pin(calls.join(2, "/", &BODY)));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());

        drop(cancelled);
        let Joined::First(successor) = second.await else { panic!("nothing was sent") };
        assert!((&mut third).now_or_never().is_none());
        successor.finish(&"yes".into());
        assert!(matches!(third.await, Joined::Answered(response) if response == "yes"));
    }

    #[tokio::test]
    async fn confirmations_that_wait_for_a_connection_are_sent_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport = Transport::new(PeerHttpClient::default(), data, Encoding::Binary);
        let timeout = Duration::from_secs(20);
        let call = |_| transport.call(Purpose::Confirmation, 2, &addr, "/append", BODY.clone(), timeout);
        let respond_once = async {
            let mut socket = listener.accept().await.unwrap().0;
            assert!(socket.read(&mut [0; 4_096]).await.unwrap() > 0);
            socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nyes").await.unwrap();
            socket
        };
        let (responses, _socket) = tokio::join!(join_all((0..10).map(call)), respond_once);
        assert!(responses.into_iter().all(|response| response.unwrap() == "yes"));
    }
}
