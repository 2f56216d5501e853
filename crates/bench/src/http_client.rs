//! Requester for the HTTP/1.1 API, with a dedicated connection.

use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::Response;
use http::header::RETRY_AFTER;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::client::{OpOutcome, Requester};
use crate::exchange::{Failure, HttpConnection, with_deadline};
use crate::route::CONNECT_TIMEOUT;
use crate::run::Shared;
use crate::workload::{Operation, Verdict, write_key};

/// Number of body bytes to report: enough for any error response.
const KEPT_BODY: usize = 512;

/// A connection that carries one request at a time.
pub(crate) struct HttpRequester {
    shared: Arc<Shared>,
    endpoint: usize,
    connection: Option<HttpConnection>,
    timer: Pin<Box<Sleep>>,
}

impl HttpRequester {
    /// Creates connection `number` of a run.
    pub(crate) fn new(shared: Arc<Shared>, number: usize) -> Self {
        Self { endpoint: number, connection: None, timer: Box::pin(sleep(shared.plan.args.timeout)), shared }
    }

    /// Takes the open connection, or opens one.
    async fn connect(&mut self) -> Result<HttpConnection, Failure> {
        let Shared { plan, route, token, .. } = &*self.shared;
        let open = self.connection.take();
        let connecting = async {
            if let Some(mut connection) = open
                && connection.is_ready().await
            {
                return Ok(connection);
            }
            HttpConnection::open(&plan.connector, route.endpoint(self.endpoint), token.as_ref()).await
        };
        timeout(CONNECT_TIMEOUT.min(plan.args.timeout), connecting)
            .await
            .map_err(|_| Failure::Connect(ErrorKind::TimedOut.into()))?
    }

    async fn send(
        &mut self,
        operation: Operation,
        number: u64,
        rng: &mut StdRng,
    ) -> Result<Response<Bytes>, Failure> {
        let mut connection = self.connect().await?;
        let args = &self.shared.plan.args;
        let mut key = vec![0; args.key_size];
        write_key(&mut key, number);
        let (mut head, body) =
            operation.request(&String::from_utf8_lossy(&key), self.shared.values.pick_shared(rng));
        if args.idempotency_keys && operation.is_write() {
            // Timestamp first, then random bits, as in the client's keys: key order affects the nodes'
            // storage files.
            let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            head = head.header("idempotency-key", format!("{now_ms:012x}{:020x}", rng.random::<u64>()));
        }
        let response =
            with_deadline(&mut self.timer, Instant::now() + args.timeout, connection.send(head, body));
        let response = response.await.ok_or(Failure::Timeout)??;
        self.connection = Some(connection);
        Ok(response)
    }

    fn move_to(&mut self, endpoint: usize) {
        if endpoint != self.endpoint {
            self.endpoint = endpoint;
            self.connection = None;
        }
    }
}

impl Requester for HttpRequester {
    async fn prepare(&mut self) {
        let shared = Arc::clone(&self.shared);
        self.endpoint = shared.route.first(self.endpoint).await;
        self.connection = self.connect().await.ok();
    }

    async fn execute(&mut self, operation: Operation, key: u64, rng: &mut StdRng) -> OpOutcome {
        let (head, body) = match self.send(operation, key, rng).await {
            Ok(response) => response.into_parts(),
            Err(failure) => return failure.into(),
        };
        let status = head.status.as_u16();
        let text = || String::from_utf8_lossy(body.get(..KEPT_BODY).unwrap_or(&body));
        match operation.classify(status, &body, self.shared.values.size()) {
            Verdict::Done => OpOutcome::Succeeded { absent: false },
            Verdict::Absent => OpOutcome::Succeeded { absent: true },
            Verdict::Wrong => {
                OpOutcome::Wrong { detail: format!("status {status}, {} bytes: {}", body.len(), text()) }
            }
            Verdict::Rejected => {
                let code = error_code(&text()).map_or_default(|code| format!(" {code}"));
                let seconds =
                    head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
                OpOutcome::Rejected {
                    kind: format!("status {status}{code}"),
                    detail: format!("status {status}: {}", text()),
                    retry_after: seconds.map(Duration::from_secs),
                }
            }
        }
    }

    fn on_idle(&mut self) {
        self.connection = None;
    }

    async fn on_rejection(&mut self) {
        let endpoint = self.shared.route.after_rejection(self.endpoint).await;
        self.move_to(endpoint);
    }

    async fn on_failure(&mut self) {
        let endpoint = self.shared.route.after_failure(self.endpoint).await;
        self.move_to(endpoint);
    }

    fn server(&self) -> &str {
        self.shared.route.endpoint(self.endpoint)
    }
}

/// Extracts the `code` of an error response.
fn error_code(body: &str) -> Option<&str> {
    let (_, rest) = body.split_once("\"code\":\"")?;
    let (code, _) = rest.split_once('"')?;
    code.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_').then_some(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_code_is_extracted_from_error_responses_only() {
        assert_eq!(error_code(r#"{"error":{"code":"not_leader","message":"x"}}"#), Some("not_leader"));
        assert_eq!(error_code(r#"{"error":{"code":"<b>","message":"x"}}"#), None);
        assert_eq!(error_code("<html>"), None);
    }
}
