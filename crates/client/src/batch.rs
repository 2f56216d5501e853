//! Bulk writes: many operations in one request, executed in order but not atomically.

use kvorum_api::{BatchBody, BatchOp, BatchResponse, OpBody};
use reqwest::Method;

use crate::request::{ApiRequest, Effect};
use crate::{Client, Error, Operation};

impl Client {
    /// Executes puts and deletes in order, in as many transactions as needed. Other clients may read and
    /// write between those transactions.
    ///
    /// # Errors
    /// `BatchStopped` if part of the batch was executed, and `OutcomeUnknown` if any part may have been.
    /// After any other error, nothing was executed.
    pub async fn batch(&self, operations: &[Operation]) -> Result<BatchResponse, Error> {
        let write = |operation: &Operation| match operation.body() {
            OpBody { put, delete, get: None, txn: None } => Ok(BatchOp { put, delete }),
            _ => Err(Error::InvalidInput("a batch may contain only puts and deletes".to_owned())),
        };
        let operations = operations.iter().map(write).collect::<Result<_, _>>()?;
        let document = BatchBody { operations }.to_json();
        let request = ApiRequest::new(Method::POST, "/v1/batch", Effect::Batch);
        self.execute(&request.document(document.into())).await?.json()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Put, Range};
    use kvorum_mock_server::{MockServer, Step};
    use serde_json::{Value, json};

    fn client(node: &MockServer) -> Client {
        Client::builder().endpoints([node.addr()]).timeout(std::time::Duration::from_secs(2)).build().unwrap()
    }

    fn stopped(status: u16, code: &str, completed: u64) -> Step {
        let details = json!({ "completed": completed });
        let body = json!({ "error": { "code": code, "message": "m", "details": details } });
        Step::reply(status, body.to_string())
    }

    fn puts() -> [Operation; 2] {
        [Operation::put("a", "1"), Operation::put("b", "2")]
    }

    #[tokio::test]
    async fn batch_sends_operations_in_order() {
        let node =
            MockServer::steps([Step::reply(200, r#"{"revision":12,"operations":2,"transactions":1}"#)]).await;
        let put = Put { key: "a".into(), value: Some(vec![0xff].into()), lease: Some(7), ..Put::default() };
        let operations = [Operation::Put(put), Operation::delete(Range::prefix("p/"))];
        let done = client(&node).batch(&operations).await.unwrap();
        assert_eq!(done, BatchResponse { revision: 12, operations: 2, transactions: 1 });
        let request = &node.requests()[0];
        assert_eq!((request.method.as_str(), request.target.as_str()), ("POST", "/v1/batch"));
        let expected = json!({ "operations": [
            { "put": { "key": "a", "value_base64": "/w==", "lease": 7 } }, { "delete": { "prefix": "p/" } },
        ]});
        assert_eq!(serde_json::from_slice::<Value>(&request.body).unwrap(), expected);
    }

    #[tokio::test]
    async fn partially_executed_batch_is_not_retried() {
        for (status, code) in
            [(503, "unavailable"), (504, "outcome_unknown"), (413, "too_large"), (500, "internal")]
        {
            let node = MockServer::steps([stopped(status, code, 128)]).await;
            let Err(Error::BatchStopped { completed, cause }) = client(&node).batch(&puts()).await else {
                panic!("{code}: expected BatchStopped");
            };
            assert_eq!((completed, node.requests().len()), (128, 1), "{code}");
            let unknown = matches!(*cause, Error::OutcomeUnknown { .. });
            assert_eq!(unknown, status == 504 || status == 500, "{code}");
        }
    }

    #[tokio::test]
    async fn unexecuted_batch_is_retried() {
        let done = Step::reply(200, r#"{"revision":12,"operations":2,"transactions":1}"#);
        let node = MockServer::steps([stopped(503, "unavailable", 0), done]).await;
        client(&node).batch(&puts()).await.unwrap();
        assert_eq!(node.requests().len(), 2);
    }

    #[tokio::test]
    async fn batch_is_not_retried_after_lost_response() {
        let node = MockServer::steps([Step::Close]).await;
        let outcome = client(&node).batch(&puts()).await;
        assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
        assert_eq!(node.requests().len(), 1);
    }

    #[tokio::test]
    async fn batch_rejects_reads() {
        let node = MockServer::steps([Step::Close]).await;
        let outcome = client(&node).batch(&[Operation::get(Range::All)]).await;
        assert!(matches!(outcome, Err(Error::InvalidInput(_))), "{outcome:?}");
        assert!(node.requests().is_empty());
    }
}
