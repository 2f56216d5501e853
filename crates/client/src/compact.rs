//! Compaction of old revisions, and the revision bump after a restore.

use crate::Compacted;
use kvorum_api::BumpResponse;
use reqwest::Method;
use serde_json::json;

use crate::request::{ApiRequest, Effect};
use crate::{Client, Error};

impl Client {
    /// Discards all revisions below `revision`. With `physical`, returns only once the responding node has
    /// reclaimed the space, and is not retried after a lost response, because a retry would not wait.
    ///
    /// # Errors
    /// `Api` with code `compacted` if the revision was already compacted, or `future_revision` if it has not
    /// been written yet. With `physical`, `Timeout` if the node stops waiting: the revisions are compacted,
    /// and their space is still being reclaimed.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<Compacted, Error> {
        let path = "/v1/compact";
        let request = if physical {
            ApiRequest::new(Method::POST, path, Effect::Write)
                .json(&json!({ "revision": revision, "physical": true }))
        } else {
            ApiRequest::keyed(Method::POST, path).json(&json!({ "revision": revision }))
        };
        self.execute(&request).await?.json()
    }
}

impl Client {
    /// Advances the revision to at least `revision` and compacts everything before it. Use this on a restored
    /// store whose clients remember later revisions: they then get a `compacted` error. Returns the store's
    /// revision.
    ///
    /// # Errors
    /// `Api` with code `invalid_request` if the revision is below 1 or above 2^52.
    pub async fn bump_revision(&self, revision: i64) -> Result<i64, Error> {
        let request = ApiRequest::keyed(Method::POST, "/v1/bump-revision");
        let response = self.execute(&request.json(&json!({ "revision": revision }))).await?;
        Ok(response.json::<BumpResponse>()?.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_mock_server::{MockServer, Step};

    #[tokio::test]
    async fn compact_sends_revision_and_physical_flag() {
        let node =
            MockServer::steps([Step::reply(200, r#"{"revision":120,"compacted_revision":100}"#)]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let done = client.compact(100, false).await.unwrap();
        assert_eq!(done, Compacted { revision: 120, compacted_revision: 100 });
        client.compact(100, true).await.unwrap();
        let bodies: Vec<_> =
            node.requests().into_iter().map(|r| String::from_utf8(r.body).unwrap()).collect();
        assert_eq!(bodies, [r#"{"revision":100}"#, r#"{"physical":true,"revision":100}"#]);
    }

    #[tokio::test]
    async fn revision_bump_is_retried_after_lost_response() {
        let node = MockServer::steps([Step::Close, Step::reply(200, r#"{"revision":1000}"#)]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        assert_eq!(client.bump_revision(1_000).await.unwrap(), 1_000);
        for request in node.requests() {
            let sent = (request.method.as_str(), request.target.as_str(), request.body.as_slice());
            assert_eq!(sent, ("POST", "/v1/bump-revision", br#"{"revision":1000}"#.as_slice()));
        }
    }

    fn compacted() -> Step {
        let details = json!({ "requested": 100, "oldest": 110 });
        let error = json!({ "code": "compacted", "message": "m", "details": details });
        Step::reply(410, json!({ "error": error }).to_string())
    }

    #[tokio::test]
    async fn retried_compaction_returns_original_outcome() {
        let done = Step::reply(200, r#"{"revision":120,"compacted_revision":100}"#);
        let node = MockServer::steps([Step::Close, done]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let done = client.compact(100, false).await.unwrap();
        assert_eq!(done, Compacted { revision: 120, compacted_revision: 100 });

        let node = MockServer::steps([Step::Close, compacted()]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        assert_eq!(client.compact(100, false).await.unwrap_err().code(), "compacted");
    }

    #[tokio::test]
    async fn physical_compaction_is_not_retried() {
        let node = MockServer::steps([Step::Close, compacted()]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let outcome = client.compact(100, true).await;
        assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
        assert_eq!(node.requests().len(), 1);
    }
}
