//! A connection as its calls share it: a way to cut it off, a bound on how many of them last,
//! and whether its client takes what it has asked for.
//!
//! HTTP/2 bounds all that a connection does at once, and clients wait silently when they meet
//! that bound. Calls that last for as long as their client likes therefore have a lower bound of
//! their own, which is told, so that there is always room for the others.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Notify;
use tonic::Status;

use crate::admission::overload::Refusals;
use crate::admission::semaphore::{Permit, Pool};
use crate::admission::slow_client::{Progress, STALL, StallGuard};
use crate::grpc_status::refused_by;
use crate::limit::Bound;

/// The most that a connection may do at once. Each stream may have sent one small frame that was
/// not read yet, for which the server's window for a connection has room.
pub(in crate::etcd_api) const MAX_STREAMS: u32 = 16_384;

/// How many of them may be streams of requests or answers, or wait for locks. Programs that give
/// each watch a stream of its own have some thousand.
pub(in crate::etcd_api) const MAX_LASTING: usize = 12_288;

/// A client's connection; an extension of each of its requests. Clones are the same connection.
#[derive(Debug, Clone, Default)]
pub(in crate::etcd_api) struct Connection(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    cut: Notify,
    lasting: Arc<Pool>,
    /// The answers of simple calls that are made and have not left.
    answers: Progress,
}

impl Default for Shared {
    fn default() -> Self {
        Self { cut: Notify::new(), lasting: Pool::new(MAX_LASTING), answers: Progress::default() }
    }
}

impl Connection {
    /// Cuts it off if its client takes no slice of an answer, until what this gives is dropped.
    pub(in crate::etcd_api) fn guard(&self) -> StallGuard {
        let shared = Arc::clone(&self.0);
        let (guard, watch) = StallGuard::new(STALL, move || shared.cut.notify_one());
        tokio::spawn(watch);
        guard
    }

    /// Waits until it is to be cut off.
    pub(in crate::etcd_api) async fn is_cut(&self) {
        self.0.cut.notified().await;
    }

    /// A place among the calls that last, until it is dropped.
    ///
    /// # Errors
    /// When there are too many.
    pub(in crate::etcd_api) fn last(&self, refusals: &Refusals) -> Result<Permit, Status> {
        self.0.lasting.take().ok_or_else(|| {
            refusals.count(Bound::Streams, None);
            let status = Status::resource_exhausted(format!(
                "etcdserver: the connection has {MAX_LASTING} streams and waiting calls already; put several watches \
                 on one stream, or open another connection"
            ));
            refused_by(Bound::Streams, status)
        })
    }

    /// Notes an answer that is made, until it has left.
    pub(in crate::etcd_api) fn answer(&self) -> Answering {
        self.0.answers.waiting.fetch_add(1, Ordering::Relaxed);
        Answering { connection: self.clone(), was_asked_for: false }
    }

    /// Waits until there were answers for all of `patience`, and the client took nothing of them. Each
    /// holds a place among the calls in flight, and a client that reads nothing would keep all others
    /// out.
    pub(in crate::etcd_api) async fn is_stuck(&self, patience: Duration) {
        self.0.answers.stalled(patience).await;
    }
}

/// An answer on its way to the client.
#[derive(Debug)]
pub(in crate::etcd_api) struct Answering {
    connection: Connection,
    was_asked_for: bool,
}

impl Answering {
    /// Notes that more of it is asked for. The first time says nothing of the client, the others
    /// that it has taken what came before.
    pub(in crate::etcd_api) fn progress(&mut self) {
        if self.was_asked_for {
            self.connection.0.answers.steps.fetch_add(1, Ordering::Relaxed);
        }
        self.was_asked_for = true;
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        self.connection.0.answers.steps.fetch_add(1, Ordering::Relaxed);
        self.connection.0.answers.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_client_is_stuck_once_it_takes_nothing_of_what_it_asked_for() {
        const PATIENCE: Duration = Duration::from_millis(20);
        let (idle, busy, stuck) = (Connection::default(), Connection::default(), Connection::default());
        let _long = busy.answer();
        let serve = async {
            let mut asked = Vec::new();
            loop {
                drop(busy.answer());
                // One that reads nothing may go on to ask.
                let mut answer = stuck.answer();
                answer.progress();
                asked.push(answer);
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = idle.is_stuck(PATIENCE) => panic!("it asked for nothing"),
            () = busy.is_stuck(PATIENCE) => panic!("it has got answers"),
            () = stuck.is_stuck(PATIENCE) => {}
            () = serve => {}
        }
    }

    #[test]
    fn what_lasts_leaves_room_for_other_calls_and_gives_its_place_back() {
        assert!(MAX_LASTING < MAX_STREAMS as usize);
        let (connection, refusals) = (Connection::default(), Refusals::new(1));
        let mut lasting: Vec<_> = (0..MAX_LASTING).map(|_| connection.last(&refusals).unwrap()).collect();
        assert_eq!(connection.last(&refusals).unwrap_err().code(), Code::ResourceExhausted);
        Connection::default().last(&refusals).unwrap();
        lasting.pop();
        connection.last(&refusals).unwrap();
    }
}
