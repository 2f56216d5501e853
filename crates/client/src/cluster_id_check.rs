//! Pins a client's writes to one cluster, to guard against split brain.
//!
//! The endpoints can come to belong to two clusters: after a new cluster is forced from a surviving node, the
//! members presumed lost may return, and both clusters respond. A client that alternated between them would
//! split its writes. Before its first write, a client with several endpoints therefore asks each for its
//! cluster ID. From then on it sends that ID, and nodes of other clusters reject the request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::join_all;
use kvorum_api::ErrorCode;
use reqwest::Method;
use reqwest::header::{HeaderName, HeaderValue};
use serde::Deserialize;

use crate::credentials::AuthScope;
use crate::request::{ApiRequest, Attempt, Effect, MIN_ATTEMPT_TIMEOUT, Reply};
use crate::{Client, Error};

/// Header with the ID of the cluster that a request is meant for.
pub(crate) const CLUSTER: HeaderName = HeaderName::from_static("x-kvorum-cluster");

/// The cluster that a client writes to. Shared by the client's clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterPin(Arc<Mutex<PinState>>);

#[derive(Debug, Clone, Default)]
enum PinState {
    /// No node was queried yet, or none responded.
    #[default]
    Unresolved,
    /// The nodes did not report a cluster ID.
    Unreported,
    Cluster(HeaderValue),
}

#[derive(Deserialize)]
struct StatusBody {
    cluster_id: Option<String>,
}

impl ClusterPin {
    /// Returns the pinned cluster ID, if any.
    pub(crate) fn cluster(&self) -> Option<HeaderValue> {
        if let PinState::Cluster(id) = &*self.state() { Some(id.clone()) } else { None }
    }

    /// Clears the pin, so that the next write queries the nodes again.
    pub(crate) fn clear(&self) {
        *self.state() = PinState::Unresolved;
    }

    /// Disables pinning, as if the nodes had reported no cluster ID.
    #[cfg(test)]
    pub(crate) fn disable(&self) {
        *self.state() = PinState::Unreported;
    }

    fn is_resolved(&self) -> bool {
        !matches!(&*self.state(), PinState::Unresolved)
    }

    fn state(&self) -> MutexGuard<'_, PinState> {
        // The value is only ever replaced whole, so poisoning is harmless.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Returns the endpoints that respond in time, by the ID of their cluster. More than one entry means split brain.
    ///
    /// An endpoint that rejects the client's credentials does not tell its ID. If it does not belong to the same
    /// cluster as the others, it is listed under `another cluster`.
    pub async fn clusters(&self) -> BTreeMap<String, Vec<&str>> {
        self.probe_clusters().await.0
    }

    /// Returns [`Self::clusters`], and whether any endpoint has given a final response.
    async fn probe_clusters(&self) -> (BTreeMap<String, Vec<&str>>, bool) {
        let request = ApiRequest::new(Method::GET, "/v1/status", Effect::Probe).with_scope(AuthScope::Admin);
        let probes = self.endpoints.iter().map(|it| self.attempt::<Reply>(&request, it, MIN_ATTEMPT_TIMEOUT));

        let mut clusters = BTreeMap::<String, Vec<_>>::new();
        let mut denying = Vec::new();
        let mut has_response = false;
        for (endpoint, attempt) in self.endpoints.iter().zip(join_all(probes).await) {
            has_response |= matches!(attempt, Attempt::Done(_) | Attempt::Final(_));
            match attempt {
                Attempt::Done(response) => {
                    if let Ok(StatusBody { cluster_id: Some(cluster) }) = response.json() {
                        clusters.entry(cluster).or_default().push(endpoint.authority());
                    }
                }
                Attempt::Final(Error::Unauthenticated { .. } | Error::PermissionDenied { .. })
                | Attempt::Rejected { error: Error::Unauthenticated { .. }, .. } => denying.push(endpoint),
                Attempt::Final(_) | Attempt::Rejected { .. } | Attempt::Ambiguous { .. } => {}
            }
        }

        // The nodes of another cluster reject this one's tokens, but they check the header before the credentials.
        if let Some(cluster) = clusters.keys().next().and_then(|id| HeaderValue::try_from(id).ok()) {
            let request = request.header(CLUSTER, cluster);
            let probes =
                denying.iter().map(|it| self.attempt_as::<Reply>(None, &request, it, MIN_ATTEMPT_TIMEOUT));
            for (endpoint, attempt) in denying.iter().zip(join_all(probes).await) {
                if matches!(attempt, Attempt::Final(error) if error.code() == ErrorCode::WrongCluster) {
                    clusters.entry("another cluster".to_owned()).or_default().push(endpoint.authority());
                }
            }
        }
        (clusters, has_response)
    }

    /// Discovers and pins the endpoints' cluster, unless it is known or there is only one endpoint.
    ///
    /// # Errors
    /// `InvalidInput` if the endpoints belong to different clusters.
    pub(crate) async fn pin_cluster(&self) -> Result<(), Error> {
        if self.endpoints.len() < 2 || self.cluster_pin.is_resolved() {
            return Ok(());
        }
        let (clusters, has_response) = self.probe_clusters().await;
        let state = if has_response { PinState::Unreported } else { PinState::Unresolved };
        if clusters.len() > 1 {
            let summary = clusters.iter().map(|(id, endpoints)| format!("{} to {id}", endpoints.join(", ")));
            let summary = summary.collect::<Vec<_>>().join("; ");
            return Err(Error::InvalidInput(format!(
                "the endpoints belong to different clusters, and nothing was sent: {summary}; use the endpoints of only one"
            )));
        }
        let cluster = clusters.into_keys().next().and_then(|id| HeaderValue::try_from(id).ok());
        *self.cluster_pin.state() = cluster.map_or(state, PinState::Cluster);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Request, Step};
    use serde_json::json;

    use super::*;

    /// Starts a node of `cluster` that rejects requests meant for other clusters.
    async fn node_in(cluster: &'static str) -> MockServer {
        MockServer::start(move |request: &Request| {
            match (request.target.as_str(), request.header("x-kvorum-cluster")) {
                ("/v1/status", _) => Step::reply(200, json!({ "cluster_id": cluster }).to_string()),
                (_, Some(expected)) if expected != cluster => Step::error(409, "wrong_cluster"),
                _ => Step::reply(200, json!({ "revision": 2, "created": true, "version": 1 }).to_string()),
            }
        })
        .await
    }

    fn writes(node: &MockServer) -> usize {
        node.requests().iter().filter(|request| request.target.starts_with("/v1/kv/")).count()
    }

    fn client(nodes: &[&MockServer]) -> Client {
        Client::builder().endpoints(nodes.iter().map(|node| node.addr())).build().unwrap()
    }

    #[tokio::test]
    async fn write_fails_if_endpoints_span_two_clusters() {
        let (one, two) = (node_in("aa").await, node_in("bb").await);
        let rejected = client(&[&one, &two]).put("k", "v").await.unwrap_err();
        assert!(
            matches!(&rejected, Error::InvalidInput(message) if message.contains("to aa; ")),
            "{rejected}"
        );
        assert_eq!((writes(&one), writes(&two)), (0, 0));
    }

    #[tokio::test]
    async fn node_that_rejects_the_token_is_still_checked() {
        let one = node_in("aa").await;
        for (cluster, is_written) in [("aa", true), ("bb", false)] {
            let two = MockServer::start(move |request: &Request| match request.header("x-kvorum-cluster") {
                Some(expected) if expected != cluster => Step::error(409, "wrong_cluster"),
                _ => Step::error(401, "invalid_token"),
            })
            .await;
            let client = Client::builder().endpoints([one.addr(), two.addr()]).token("t").build().unwrap();
            assert_eq!(client.put("k", "v").await.is_ok(), is_written);
        }
    }

    #[tokio::test]
    async fn client_stays_pinned_when_another_cluster_appears() {
        let (one, other) = (node_in("aa").await, node_in("bb").await);
        let client = client(&[&other, &one]);
        // Simulate that the other cluster was down when the client started.
        *client.cluster_pin.state() = PinState::Cluster(HeaderValue::from_static("aa"));
        client.put("k", "v").await.unwrap();
        assert_eq!((writes(&other), writes(&one)), (1, 1), "the first node rejects the write");
    }

    #[tokio::test]
    async fn ambiguous_write_is_not_retried_on_another_cluster() {
        let replaced = MockServer::steps([Step::Close, Step::error(409, "wrong_cluster")]).await;
        let other = node_in("bb").await;
        let client = client(&[&replaced, &other]);
        *client.cluster_pin.state() = PinState::Cluster(HeaderValue::from_static("aa"));
        assert_eq!(client.put("k", "v").await.unwrap_err().code(), "outcome_unknown");
        assert!(other.requests().iter().all(|request| request.header("x-kvorum-cluster") == Some("aa")));
    }

    #[tokio::test]
    async fn client_switches_to_only_remaining_cluster() {
        let (one, two) = (node_in("bb").await, node_in("bb").await);
        let client = client(&[&one, &two]);
        *client.cluster_pin.state() = PinState::Cluster(HeaderValue::from_static("aa"));
        client.put("k", "v").await.unwrap();
        assert_eq!(client.cluster_pin.cluster().unwrap(), "bb");
    }
}
