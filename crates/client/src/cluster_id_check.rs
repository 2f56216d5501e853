//! Keeps the writes of a client with one cluster.
//!
//! Endpoints may come to belong to two: members that were given up as lost come back after a survivor has
//! gone on without them, and both answer. A client that took turns would write a part here and a part there. So
//! before its first write, a client with several endpoints asks each for its cluster. From then on it names
//! that one, and nodes of others refuse the call.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::join_all;
use reqwest::Method;
use reqwest::header::{HeaderName, HeaderValue};
use serde::Deserialize;

use crate::credentials::Field;
use crate::request::{Attempt, Call, Effect, Reply, SHORTEST_ATTEMPT};
use crate::{Client, Error};

/// Names the cluster that a call is meant for.
pub(crate) const CLUSTER: HeaderName = HeaderName::from_static("x-kvorum-cluster");
/// The code with which a node refuses a call that is meant for another cluster.
pub(crate) const WRONG_CLUSTER: &str = "wrong_cluster";

/// The cluster that a client writes to; clones of the client share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Allegiance(Arc<Mutex<Known>>);

#[derive(Debug, Clone, Default)]
enum Known {
    /// Nobody was asked, or nobody answered.
    #[default]
    Nothing,
    /// The nodes did not say.
    Untold,
    Cluster(HeaderValue),
}

#[derive(Deserialize)]
struct StatusBody {
    cluster_id: Option<String>,
}

impl Allegiance {
    /// The cluster to name, once it is known.
    pub(crate) fn cluster(&self) -> Option<HeaderValue> {
        if let Known::Cluster(id) = &*self.known() { Some(id.clone()) } else { None }
    }

    /// Lets the next write ask anew.
    pub(crate) fn forget(&self) {
        *self.known() = Known::Nothing;
    }

    /// Lets writes go on as if the nodes had not said.
    #[cfg(test)]
    pub(crate) fn ask_nobody(&self) {
        *self.known() = Known::Untold;
    }

    fn is_known(&self) -> bool {
        !matches!(&*self.known(), Known::Nothing)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        // It is replaced as a whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Finds out which cluster the endpoints belong to, unless that is known or there is but one of them.
    ///
    /// # Errors
    /// `InvalidInput` if they belong to several.
    pub(crate) async fn choose_cluster(&self) -> Result<(), Error> {
        if self.endpoints.len() < 2 || self.allegiance.is_known() {
            return Ok(());
        }
        let call = Call::new(Method::GET, "/v1/status", Effect::Probe).of_field(Field::Oversight);
        let asked = self.endpoints.iter().map(|endpoint| async {
            match self.attempt::<Reply>(&call, endpoint, SHORTEST_ATTEMPT).await {
                Attempt::Done(answer) => Some((endpoint.authority(), answer.json::<StatusBody>().ok())),
                Attempt::Final(_) => Some((endpoint.authority(), None)),
                Attempt::Refused { .. } | Attempt::Lost { .. } => None,
            }
        });
        let mut known = Known::Nothing;
        let mut clusters = BTreeMap::<String, Vec<&str>>::new();
        for (endpoint, status) in join_all(asked).await.into_iter().flatten() {
            match status.and_then(|status| status.cluster_id) {
                Some(cluster) => clusters.entry(cluster).or_default().push(endpoint),
                None => known = Known::Untold,
            }
        }
        if clusters.len() > 1 {
            let told = clusters.iter().map(|(id, endpoints)| format!("{} to {id}", endpoints.join(", ")));
            let told = told.collect::<Vec<_>>().join("; ");
            return Err(Error::InvalidInput(format!(
                "the endpoints belong to different clusters, and nothing was sent: {told}; name only those of one"
            )));
        }
        let cluster = clusters.into_keys().next().and_then(|id| HeaderValue::try_from(id).ok());
        *self.allegiance.known() = cluster.map_or(known, Known::Cluster);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Request, Scripted, Step};
    use serde_json::json;

    use super::*;

    /// A node of `cluster`, which refuses what is meant for others.
    async fn node_of(cluster: &'static str) -> Scripted {
        Scripted::start(move |request: &Request| {
            match (request.target.as_str(), request.header("x-kvorum-cluster")) {
                ("/v1/status", _) => Step::reply(200, json!({ "cluster_id": cluster }).to_string()),
                (_, Some(meant)) if meant != cluster => Step::error(409, WRONG_CLUSTER),
                _ => Step::reply(200, json!({ "revision": 2, "created": true, "version": 1 }).to_string()),
            }
        })
        .await
    }

    fn writes(node: &Scripted) -> usize {
        node.requests().iter().filter(|request| request.target.starts_with("/v1/kv/")).count()
    }

    fn client(nodes: &[&Scripted]) -> Client {
        Client::builder().endpoints(nodes.iter().map(|node| node.addr())).build().unwrap()
    }

    #[tokio::test]
    async fn nothing_is_written_where_endpoints_belong_to_two_clusters() {
        let (one, two) = (node_of("aa").await, node_of("bb").await);
        let refused = client(&[&one, &two]).put("k", "v").await.unwrap_err();
        assert!(matches!(&refused, Error::InvalidInput(message) if message.contains("to aa; ")), "{refused}");
        assert_eq!((writes(&one), writes(&two)), (0, 0));
    }

    #[tokio::test]
    async fn a_client_stays_with_its_cluster_when_another_one_comes_up() {
        let (one, other) = (node_of("aa").await, node_of("bb").await);
        let client = client(&[&other, &one]);
        // As if the other one had not been there when the client began.
        *client.allegiance.known() = Known::Cluster(HeaderValue::from_static("aa"));
        client.put("k", "v").await.unwrap();
        assert_eq!((writes(&other), writes(&one)), (1, 1), "the first one refuses it");
    }

    #[tokio::test]
    async fn a_write_that_may_have_happened_is_not_repeated_in_another_cluster() {
        let replaced = Scripted::steps([Step::Close, Step::error(409, WRONG_CLUSTER)]).await;
        let other = node_of("bb").await;
        let client = client(&[&replaced, &other]);
        *client.allegiance.known() = Known::Cluster(HeaderValue::from_static("aa"));
        assert_eq!(client.put("k", "v").await.unwrap_err().code(), "outcome_unknown");
        assert!(other.requests().iter().all(|request| request.header("x-kvorum-cluster") == Some("aa")));
    }

    #[tokio::test]
    async fn a_client_goes_on_with_the_only_cluster_that_is_left() {
        let (one, two) = (node_of("bb").await, node_of("bb").await);
        let client = client(&[&one, &two]);
        *client.allegiance.known() = Known::Cluster(HeaderValue::from_static("aa"));
        client.put("k", "v").await.unwrap();
        assert_eq!(client.allegiance.cluster().unwrap(), "bb");
    }
}
