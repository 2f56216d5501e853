//! Leases: grant, renew, inspect and revoke.
//!
//! Keys attached to a lease are deleted when it is revoked or expires. TTLs are in whole seconds, as on the
//! server.

use std::time::Duration;

use crate::{ErrorCode, Lease, Leases, Revoked};
use bytes::Bytes;
use futures_util::future::join_all;
use reqwest::Method;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use crate::item::KeyBody;
use crate::request::{ApiRequest, Effect};
use crate::{Client, Error};

/// Maximum number of leases that are looked up at once on a node that cannot list their details.
const CONCURRENT_LOOKUPS: usize = 8;

/// The status of a lease.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct LeaseStatus {
    /// The store's revision.
    pub revision: i64,
    /// The lease ID.
    pub id: i64,
    /// The remaining TTL in seconds.
    pub ttl: i64,
    /// The TTL in seconds that a renewal resets it to.
    pub granted_ttl: i64,
    /// The attached keys, if they were requested.
    #[serde(default, deserialize_with = "read_keys")]
    pub keys: Option<Vec<Bytes>>,
}

/// A lease in [`LeaseDetails`].
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct LeaseDetail {
    /// The lease ID.
    pub id: i64,
    /// The remaining TTL in seconds.
    pub ttl: i64,
    /// The TTL in seconds that a renewal resets it to.
    pub granted_ttl: i64,
    /// The first of its keys in key order, if it has any.
    #[serde(default, deserialize_with = "read_key")]
    pub first_key: Option<Bytes>,
}

/// The leases whose keys the user may read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseDetails {
    /// The store's revision.
    pub revision: i64,
    /// The leases, ordered by remaining TTL, shortest first.
    pub leases: Vec<LeaseDetail>,
    /// Whether a lease was omitted because the user may not read one of its keys.
    pub is_incomplete: bool,
}

/// A response of `/v1/lease-details`.
#[derive(Deserialize)]
struct LeasePage {
    revision: i64,
    leases: Vec<LeaseDetail>,
    next: Option<i64>,
    #[serde(default)]
    incomplete: bool,
}

impl Client {
    /// Grants a lease of `ttl`, rounded up to whole seconds. The cluster may grant a longer TTL.
    ///
    /// The request is retried if its response is lost; any lease from the first attempt simply expires.
    ///
    /// # Errors
    /// `Api` with code `lease_ttl_too_large`.
    pub async fn lease_grant(&self, ttl: Duration) -> Result<Lease, Error> {
        let request = ApiRequest::new(Method::POST, "/v1/leases", Effect::HarmlessWrite);
        self.execute(&request.json(&json!({ "ttl": seconds(ttl) }))).await?.json()
    }

    /// Grants a lease with a given ID. The request is not retried, because a retry could not distinguish its
    /// own lease from another client's.
    ///
    /// # Errors
    /// Same as [`Self::lease_grant`]; also `Api` with code `lease_exists`, or `OutcomeUnknown` if the
    /// response is lost.
    pub async fn lease_grant_with_id(&self, ttl: Duration, id: i64) -> Result<Lease, Error> {
        let request = ApiRequest::new(Method::POST, "/v1/leases", Effect::Write);
        self.execute(&request.json(&json!({ "ttl": seconds(ttl), "id": id }))).await?.json()
    }

    /// Renews a lease for its full TTL.
    ///
    /// # Errors
    /// `Api` with code `lease_not_found` if it has expired or was revoked; `PermissionDenied` unless the user
    /// may write all of its keys.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<Lease, Error> {
        let path = format!("/v1/leases/{id}/keep-alive");
        self.execute(&ApiRequest::new(Method::POST, path, Effect::HarmlessWrite)).await?.json()
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    /// `Api` with code `lease_not_found` if it had already expired or been revoked.
    pub async fn lease_revoke(&self, id: i64) -> Result<Revoked, Error> {
        self.execute(&ApiRequest::keyed(Method::DELETE, format!("/v1/leases/{id}"))).await?.json()
    }

    /// Returns a lease's remaining TTL and, if `keys` is set, its attached keys.
    ///
    /// # Errors
    /// `Api` with code `lease_not_found` if it has expired or was revoked.
    pub async fn lease_time_to_live(&self, id: i64, keys: bool) -> Result<LeaseStatus, Error> {
        self.execute(&ApiRequest::read(format!("/v1/leases/{id}")).flag("keys", keys)).await?.json()
    }

    /// Returns the IDs of all leases.
    ///
    /// # Errors
    /// `PermissionDenied` unless the user may read every leased key.
    pub async fn leases(&self) -> Result<Leases, Error> {
        self.execute(&ApiRequest::read("/v1/leases")).await?.json()
    }

    /// Returns the leases whose keys the user may read, each with its remaining TTL and its first key.
    ///
    /// They are read in pages, so one that is granted or ends meanwhile may be missing. A node of 0.1.0 takes a
    /// request for each lease, and gives no first key for one whose keys do not fit in a response.
    ///
    /// # Errors
    /// From a node of 0.1.0, the same as [`Self::leases`].
    pub async fn lease_details(&self) -> Result<LeaseDetails, Error> {
        let mut details = match self.read_lease_pages().await {
            Err(error) if error.code() == ErrorCode::UnknownRoute => self.look_up_each_lease().await?,
            details => details?,
        };
        details.leases.sort_by_key(|lease| lease.ttl);
        Ok(details)
    }

    async fn read_lease_pages(&self) -> Result<LeaseDetails, Error> {
        let mut details = LeaseDetails::default();
        let mut after: Option<i64> = None;
        loop {
            let request = ApiRequest::read("/v1/lease-details").parameter("after", after);
            let page: LeasePage = self.execute(&request).await?.json()?;
            details.revision = page.revision;
            details.leases.extend(page.leases);
            details.is_incomplete |= page.incomplete;
            after = page.next;
            if after.is_none() {
                return Ok(details);
            }
        }
    }

    async fn look_up_each_lease(&self) -> Result<LeaseDetails, Error> {
        let Leases { revision, leases: ids } = self.leases().await?;
        let mut details = LeaseDetails { revision, ..LeaseDetails::default() };
        for batch in ids.chunks(CONCURRENT_LOOKUPS) {
            let lookups: Vec<_> = batch.iter().map(|id| self.look_up_lease(*id)).collect();
            for found in join_all(lookups).await {
                // Since the listing, a lease may have ended, or got a key that the user may not read.
                match found {
                    Ok(lease) => details.leases.push(lease),
                    Err(Error::PermissionDenied { .. }) => details.is_incomplete = true,
                    Err(error) if error.code() == ErrorCode::LeaseNotFound => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(details)
    }

    async fn look_up_lease(&self, id: i64) -> Result<LeaseDetail, Error> {
        let LeaseStatus { ttl, granted_ttl, keys, .. } = match self.lease_time_to_live(id, true).await {
            Err(error) if error.code() == ErrorCode::ResponseTooLarge => {
                self.lease_time_to_live(id, false).await?
            }
            status => status?,
        };
        Ok(LeaseDetail { id, ttl, granted_ttl, first_key: keys.into_iter().flatten().next() })
    }
}

/// Rounds a TTL up to whole seconds, with a minimum of one.
fn seconds(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX).max(1)
}

/// Deserializes the key of an object.
fn read_key<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Bytes>, D::Error> {
    KeyBody::read(source).map(Some)
}

/// Deserializes the keys from a list of objects.
fn read_keys<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Vec<Bytes>>, D::Error> {
    #[derive(Deserialize)]
    struct Key(#[serde(deserialize_with = "KeyBody::read")] Bytes);

    Ok(Option::<Vec<Key>>::deserialize(source)?.map(|keys| keys.into_iter().map(|key| key.0).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_mock_server::{MockServer, Step};

    async fn node(steps: impl IntoIterator<Item = Step>) -> (MockServer, Client) {
        let node = MockServer::steps(steps).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        (node, client)
    }

    fn sent(node: &MockServer) -> Vec<String> {
        let line = |r: kvorum_mock_server::Request| {
            format!("{} {} {}", r.method, r.target, String::from_utf8(r.body).unwrap())
        };
        node.requests().into_iter().map(line).collect()
    }

    #[tokio::test]
    async fn lease_requests_match_api() {
        let steps = [
            Step::reply(201, r#"{"revision":5,"id":7,"ttl":30}"#),
            Step::reply(201, r#"{"revision":5,"id":9,"ttl":30}"#),
            Step::reply(200, r#"{"revision":5,"id":7,"ttl":30}"#),
            Step::reply(200, r#"{"revision":5,"leases":[7,9]}"#),
            Step::reply(200, r#"{"revision":6,"revoked":7}"#),
        ];
        let (node, client) = node(steps).await;
        assert_eq!(
            client.lease_grant(Duration::from_secs(30)).await.unwrap(),
            Lease { revision: 5, id: 7, ttl: 30 }
        );
        client.lease_grant_with_id(Duration::from_millis(29_001), 9).await.unwrap();
        client.lease_keep_alive(7).await.unwrap();
        assert_eq!(client.leases().await.unwrap().leases, [7, 9]);
        assert_eq!(client.lease_revoke(7).await.unwrap(), Revoked { revision: 6, revoked: 7 });
        let expected = [
            r#"POST /v1/leases {"ttl":30}"#,
            r#"POST /v1/leases {"id":9,"ttl":30}"#,
            "POST /v1/leases/7/keep-alive ",
            "GET /v1/leases ",
            "DELETE /v1/leases/7 ",
        ];
        assert_eq!(sent(&node), expected);
    }

    #[tokio::test]
    async fn time_to_live_returns_keys_on_request() {
        let plain = r#"{"revision":5,"id":7,"ttl":28,"granted_ttl":30}"#;
        let keys =
            r#"{"revision":5,"id":7,"ttl":28,"granted_ttl":30,"keys":[{"key":"a"},{"key_base64":"/w=="}]}"#;
        let (node, client) = node([Step::reply(200, plain), Step::reply(200, keys)]).await;
        let status = client.lease_time_to_live(7, false).await.unwrap();
        assert_eq!((status.ttl, status.granted_ttl, status.keys), (28, 30, None));
        let status = client.lease_time_to_live(7, true).await.unwrap();
        assert_eq!(status.keys.unwrap(), [&b"a"[..], &[0xff][..]]);
        assert_eq!(sent(&node), ["GET /v1/leases/7 ", "GET /v1/leases/7?keys=true "]);
    }

    #[tokio::test]
    async fn lease_details_from_an_older_node_survive_changes_to_single_leases() {
        let node = MockServer::start(|request: &kvorum_mock_server::Request| match request.target.as_str() {
            "/v1/lease-details" => Step::error(404, "unknown_route"),
            "/v1/leases" => Step::reply(200, r#"{"revision":5,"leases":[1,2,3,4]}"#),
            "/v1/leases/1?keys=true" => Step::error(404, "lease_not_found"),
            "/v1/leases/2?keys=true" => Step::error(403, "permission_denied"),
            "/v1/leases/3?keys=true" => Step::error(413, "response_too_large"),
            "/v1/leases/3" => Step::reply(200, r#"{"revision":5,"id":3,"ttl":8,"granted_ttl":9}"#),
            _ => Step::reply(
                200,
                r#"{"revision":5,"id":4,"ttl":2,"granted_ttl":9,"keys":[{"key":"a"},{"key":"b"}]}"#,
            ),
        })
        .await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let leases = vec![
            LeaseDetail { id: 4, ttl: 2, granted_ttl: 9, first_key: Some("a".into()) },
            LeaseDetail { id: 3, ttl: 8, granted_ttl: 9, first_key: None },
        ];
        assert_eq!(
            client.lease_details().await.unwrap(),
            LeaseDetails { revision: 5, leases, is_incomplete: true }
        );
    }

    #[tokio::test]
    async fn grant_is_retried_only_without_explicit_id() {
        let granted = || Step::reply(201, r#"{"revision":5,"id":7,"ttl":30}"#);
        let (first, client) = node([Step::Close, granted()]).await;
        client.lease_grant(Duration::from_secs(30)).await.unwrap();
        assert_eq!(first.requests().len(), 2);
        let (second, client) = node([Step::Close, granted()]).await;
        let outcome = client.lease_grant_with_id(Duration::from_secs(30), 7).await;
        assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
        assert_eq!(second.requests().len(), 1);
    }

    #[tokio::test]
    async fn retried_revoke_returns_original_outcome() {
        let (_first, client) = node([Step::Close, Step::reply(200, r#"{"revision":9,"revoked":7}"#)]).await;
        assert_eq!(client.lease_revoke(7).await.unwrap(), Revoked { revision: 9, revoked: 7 });
        let (_second, client) = node([Step::Close, Step::error(404, "lease_not_found")]).await;
        assert_eq!(client.lease_revoke(7).await.unwrap_err().code(), "lease_not_found");
    }

    #[tokio::test]
    async fn keep_alive_is_retried_after_a_lost_response_but_not_after_expiry() {
        let renewed = Step::reply(200, r#"{"revision":5,"id":7,"ttl":30}"#);
        let (node, client) = node([Step::Close, Step::error(404, "lease_not_found"), renewed]).await;
        let error = client.lease_keep_alive(7).await.unwrap_err();
        assert_eq!(error.code(), "lease_not_found");
        assert_eq!(sent(&node), ["POST /v1/leases/7/keep-alive "; 2]);
    }
}
