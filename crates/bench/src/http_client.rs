//! Requester for the HTTP/1.1 API, with a dedicated connection.

use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::client::{OpOutcome, Requester};
use crate::connect::Stream;
use crate::exchange::{Failure, exchange, with_deadline};
use crate::http1::{RequestTemplate, Response, ResponseReader};
use crate::plan::Args;
use crate::route::CONNECT_TIMEOUT;
use crate::run::Shared;
use crate::workload::{Operation, Verdict, write_key};

/// Number of body bytes to keep: enough for any error response.
const KEPT_BODY: usize = 512;

/// A connection that carries one request at a time.
pub(crate) struct HttpRequester {
    shared: Arc<Shared>,
    endpoint: usize,
    stream: Option<Stream>,
    requests: Vec<(Operation, RequestTemplate)>,
    /// The endpoint in the `Host` header of `requests`.
    requests_for: Option<usize>,
    reader: ResponseReader,
    buffer: Vec<u8>,
    timer: Pin<Box<Sleep>>,
}

impl HttpRequester {
    /// Creates connection `number` of a run.
    pub(crate) fn new(shared: Arc<Shared>, number: usize) -> Self {
        let plan = &shared.plan;
        let buffer = vec![0; plan.args.value_size.saturating_add(1024).clamp(4 * 1024, 64 * 1024)];
        Self {
            endpoint: number,
            stream: None,
            requests: Vec::new(),
            requests_for: None,
            reader: ResponseReader::new(KEPT_BODY),
            buffer,
            timer: Box::pin(sleep(plan.args.timeout)),
            shared,
        }
    }

    async fn connect(&mut self) -> Result<(), Failure> {
        let shared = Arc::clone(&self.shared);
        let host = shared.route.endpoint(self.endpoint);
        if self.requests_for != Some(self.endpoint) {
            let plan = &shared.plan;
            let (token, Args { key_size, value_size, .. }) = (shared.token.as_ref(), &plan.args);
            let request =
                |op: Operation| RequestTemplate::new(op.shape(), host, token, *key_size, *value_size);
            self.requests =
                plan.operations().iter().map(|&operation| (operation, request(operation))).collect();
            self.requests_for = Some(self.endpoint);
        }
        let connecting =
            timeout(CONNECT_TIMEOUT.min(shared.plan.args.timeout), shared.plan.connector.connect(host));
        self.stream = Some(connecting.await.map_err(|_| Failure::Connect(ErrorKind::TimedOut.into()))??);
        Ok(())
    }

    fn rejected(&self, response: Response) -> OpOutcome {
        let body = String::from_utf8_lossy(self.reader.body_start());
        let code = error_code(&body).map(|code| format!(" {code}")).unwrap_or_default();
        OpOutcome::Rejected {
            kind: format!("status {}{code}", response.status),
            detail: format!("status {}: {body}", response.status),
            retry_after: response.retry_after_seconds.map(Duration::from_secs),
        }
    }

    fn wrong(&self, response: Response) -> OpOutcome {
        let body = String::from_utf8_lossy(self.reader.body_start());
        let len = response.body_len;
        OpOutcome::Wrong { detail: format!("status {}, {len} bytes: {body}", response.status) }
    }

    fn move_to(&mut self, endpoint: usize) {
        if endpoint != self.endpoint {
            self.endpoint = endpoint;
            self.stream = None;
        }
    }
}

impl Requester for HttpRequester {
    async fn prepare(&mut self) {
        let shared = Arc::clone(&self.shared);
        self.endpoint = shared.route.first(self.endpoint).await;
        let _ = self.connect().await;
    }

    async fn execute(&mut self, operation: Operation, key: u64, rng: &mut StdRng) -> OpOutcome {
        if self.stream.is_none()
            && let Err(failure) = self.connect().await
        {
            return failure.into();
        }
        let Self { shared, stream, requests, reader, buffer, timer, .. } = self;
        let open_stream = stream.as_mut().expect("connected above");
        let (_, request) = requests
            .iter_mut()
            .find(|(other, _)| *other == operation)
            .expect("connecting prepares a request for every operation of the plan");
        write_key(request.key_mut(), key);
        if shared.plan.args.idempotency_keys && operation.is_write() {
            // Timestamp first, then random bits, as in the client's keys: key order affects the nodes'
            // storage files.
            let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            request.set_idempotency_key(now_ms << 80 | u128::from(rng.random::<u64>()));
        }
        let value = if request.has_value() { shared.values.pick(rng) } else { b"" };
        let deadline = Instant::now() + shared.plan.args.timeout;
        let result =
            with_deadline(timer, deadline, exchange(open_stream, request, value, reader, buffer)).await;
        let response = match result.unwrap_or(Err(Failure::Timeout)) {
            Ok(response) => response,
            Err(failure) => {
                *stream = None;
                return failure.into();
            }
        };
        if response.close {
            *stream = None;
        }
        match operation.classify(&response, reader.body_start(), shared.values.size()) {
            Verdict::Done => OpOutcome::Succeeded { absent: false },
            Verdict::Absent => OpOutcome::Succeeded { absent: true },
            Verdict::Wrong => self.wrong(response),
            Verdict::Rejected => self.rejected(response),
        }
    }

    fn on_idle(&mut self) {
        self.stream = None;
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
