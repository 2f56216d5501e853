//! Checks that a node responds before a request depends on it.
//!
//! A hung node still accepts connections. A write that cannot be retried would end there with an unknown
//! outcome, and could execute whenever the node resumes. Any other request would wait there for its share of
//! the timeout, which may be minutes.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::endpoint::Endpoint;
use crate::request::{ApiRequest, Attempt, Effect, Reply};
use crate::{Client, Error};

/// Timeout of a ping in the first round over the endpoints.
pub(crate) const INITIAL_PING_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that does not respond to a ping for this long counts as unreachable, which ends the request early if
/// no other node is left.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(8);
/// Longest share of the timeout that is risked on an endpoint that has not just responded.
const MAX_BLIND_WAIT: Duration = Duration::from_secs(5);
/// How long a response shows that an endpoint is not hung.
const RESPONSE_MAX_AGE: Duration = Duration::from_secs(1);

/// The index of the endpoint that responded last, and when. Shared by the client's clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastResponse(Arc<Mutex<Option<(usize, Instant)>>>);

impl LastResponse {
    pub(crate) fn record(&self, index: usize) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((index, Instant::now()));
    }

    fn is_recent(&self, index: usize) -> bool {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.is_some_and(|(last, at)| last == index && at.elapsed() < RESPONSE_MAX_AGE)
    }
}

impl Client {
    /// Returns whether the endpoint at `index` must respond to a ping before it gets `request`.
    pub(crate) fn needs_ping(&self, request: &ApiRequest, index: usize) -> bool {
        let count = u32::try_from(self.endpoints.len()).unwrap_or(u32::MAX);
        let is_risky = match request.effect {
            Effect::Probe => false,
            Effect::Write | Effect::Batch => true,
            Effect::Read | Effect::KeyedWrite | Effect::HarmlessWrite => {
                count > 1 && self.timeout / count > MAX_BLIND_WAIT
            }
        };
        is_risky && !self.last_response.is_recent(index)
    }

    /// Checks that `endpoint` sends any response within `limit`.
    ///
    /// # Errors
    /// `Transport` if it is unreachable, and `Unavailable` if it does not respond.
    pub(crate) async fn ping(&self, endpoint: &Endpoint, limit: Duration) -> Result<(), Error> {
        match self.attempt_as::<Reply>(None, &ApiRequest::read("/version"), endpoint, limit).await {
            Attempt::Rejected { error: error @ Error::Transport { .. }, .. } => Err(error),
            Attempt::Ambiguous { error: Error::Timeout { message, .. }, .. }
                if limit >= UNREACHABLE_AFTER =>
            {
                Err(Error::Transport { message, tls: None })
            }
            Attempt::Ambiguous { error, .. } => {
                Err(Error::unavailable(format!("{error}, so nothing was sent to it")))
            }
            Attempt::Done(_) | Attempt::Final(_) | Attempt::Rejected { .. } => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Request, Step};

    use super::*;

    async fn hung() -> MockServer {
        MockServer::start_raw(|_: &Request| Step::Hang).await
    }

    fn client(nodes: &[&MockServer], timeout: Duration) -> Client {
        let client = Client::builder()
            .endpoints(nodes.iter().map(|node| node.addr()))
            .timeout(timeout)
            .build()
            .unwrap();
        client.cluster_pin.disable();
        client
    }

    fn got_only_pings(node: &MockServer) -> bool {
        node.requests().iter().all(|request| request.target == "/version")
    }

    #[tokio::test]
    async fn hung_endpoint_gets_no_unretryable_write_and_no_long_request() {
        let lease = r#"{"revision":1,"id":7,"ttl":5,"granted_ttl":5}"#;
        let (hung, healthy) =
            (hung().await, MockServer::start(move |_: &Request| Step::reply(200, lease)).await);
        let client = |seconds| client(&[&hung, &healthy], Duration::from_secs(seconds));
        client(10).lease_grant_with_id(Duration::from_secs(5), 7).await.unwrap();
        client(3_600).lease_time_to_live(7, false).await.unwrap();
        assert!(got_only_pings(&hung));
    }

    #[tokio::test]
    async fn only_endpoint_counts_as_unreachable_long_before_timeout() {
        let hung = hung().await;
        let client = Client::builder().endpoints([hung.addr()]).timeout(Duration::from_secs(120));
        let error =
            client.unreachable_timeout(Duration::from_secs(2)).build().unwrap().snapshot().await.unwrap_err();
        assert!(error.code() == "unavailable" && hung.requests().len() <= 4, "{error}");
    }

    #[tokio::test]
    async fn write_is_not_sent_if_all_endpoints_hang() {
        let (one, two) = (hung().await, hung().await);
        for nodes in [&[&one][..], &[&one, &two]] {
            let client = client(nodes, Duration::from_secs(1));
            let error = client.lease_grant_with_id(Duration::from_secs(5), 7).await.unwrap_err();
            assert!(error.code() == "unavailable" && got_only_pings(&one) && got_only_pings(&two), "{error}");
        }
    }
}
