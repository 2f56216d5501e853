//! Compaction: the past that nobody reads any more is given up. And the leap of a restored
//! store beyond all that programs remember.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::item::without_defaults;
use crate::request::{Call, Effect};
use crate::{Client, Error};

/// The answer to a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compacted {
    /// The store's revision.
    pub revision: i64,
    /// The oldest revision that can still be read.
    pub compacted_revision: i64,
}

impl Client {
    /// Gives up every revision below `revision`. With `physical` the answer comes
    /// only when the space has been given back on the node that answers; a call whose
    /// answer is lost is then not repeated, for a second one would not wait.
    ///
    /// # Errors
    /// `Api` with code `compacted` if that was done before this call, with
    /// `future_revision` if the revision has not been written yet. With `physical`,
    /// `Timeout` if the node waits no longer: the revisions are given up, and their
    /// space is still being given back.
    pub async fn compact(&self, revision: i64, physical: bool) -> Result<Compacted, Error> {
        let body = without_defaults(json!({ "revision": revision, "physical": physical }));
        let (method, path) = (Method::POST, "/v1/compact");
        let call = if physical { Call::new(method, path, Effect::Write) } else { Call::keyed(method, path) };
        self.execute(&call.json(&body.into())).await?.json()
    }
}

/// The answer to a leap of the revision.
#[derive(Debug, Deserialize)]
struct BumpBody {
    revision: i64,
}

impl Client {
    /// Lets revisions go on at `revision`, unless they are there already, and gives up all before
    /// it: for a store that was restored from a copy, whose clients remember later revisions. They
    /// are then told that these are compacted. Answers the store's revision.
    ///
    /// # Errors
    /// `Api` with code `invalid_request` if the revision is below 1 or above 2^52.
    pub async fn bump_revision(&self, revision: i64) -> Result<i64, Error> {
        let call = Call::keyed(Method::POST, "/v1/bump-revision");
        let answer = self.execute(&call.json(&json!({ "revision": revision }))).await?;
        Ok(answer.json::<BumpBody>()?.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_mock_server::{Scripted, Step};

    #[tokio::test]
    async fn compact_names_the_revision_and_whether_to_wait() {
        let node = Scripted::steps([Step::reply(200, r#"{"revision":120,"compacted_revision":100}"#)]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let done = client.compact(100, false).await.unwrap();
        assert_eq!(done, Compacted { revision: 120, compacted_revision: 100 });
        client.compact(100, true).await.unwrap();
        let bodies: Vec<_> =
            node.requests().into_iter().map(|r| String::from_utf8(r.body).unwrap()).collect();
        assert_eq!(bodies, [r#"{"revision":100}"#, r#"{"physical":true,"revision":100}"#]);
    }

    #[tokio::test]
    async fn a_leap_whose_answer_was_lost_is_asked_for_again() {
        let node = Scripted::steps([Step::Close, Step::reply(200, r#"{"revision":1000}"#)]).await;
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
    async fn retried_compaction_reports_the_outcome_that_the_cluster_remembers() {
        let done = Step::reply(200, r#"{"revision":120,"compacted_revision":100}"#);
        let node = Scripted::steps([Step::Close, done]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let done = client.compact(100, false).await.unwrap();
        assert_eq!(done, Compacted { revision: 120, compacted_revision: 100 });

        let node = Scripted::steps([Step::Close, compacted()]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        assert_eq!(client.compact(100, false).await.unwrap_err().code(), "compacted");
    }

    #[tokio::test]
    async fn a_compaction_that_waits_for_the_space_is_not_repeated() {
        let node = Scripted::steps([Step::Close, compacted()]).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let outcome = client.compact(100, true).await;
        assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
        assert_eq!(node.requests().len(), 1);
    }
}
