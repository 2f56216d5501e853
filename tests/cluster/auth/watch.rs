//! A user's open watch, for tests of what keeps it open and what ends it.

use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Incoming;
use kvorum_harness::dial::Dialer;
use kvorum_harness::http::{HttpRequest, stream};
use serde_json::json;
use tokio::time::timeout;

use super::base64;
use crate::support::WAIT_TIMEOUT;

/// The watched key, which `bob` may read.
pub(super) const WATCHED: &str = "b/watched";

/// A watch on [`WATCHED`].
pub(super) struct Watch {
    body: Incoming,
    received: String,
}

impl Watch {
    /// Opens a watch at `path`, which is `/v1/watch` or etcd's `/v3/watch`, and waits until it is created.
    pub(super) async fn open(addr: &str, path: &str, authorization: &str) -> Self {
        let request = if path == "/v1/watch" {
            HttpRequest::new(Method::GET, format!("{path}?key={WATCHED}"))
        } else {
            let create = json!({"create_request": {"key": base64(WATCHED)}});
            HttpRequest::new(Method::POST, path).with_body(create.to_string())
        };
        let request = request.with_header("authorization", authorization);
        let body = stream(&Dialer::default(), addr, request, WAIT_TIMEOUT).await.unwrap();

        let mut watch = Self { body, received: String::new() };
        assert!(watch.receives("created").await, "{path}: {}", watch.received);
        watch
    }

    /// Waits until `value` arrives, or returns false once the watch has ended.
    pub(super) async fn receives(&mut self, value: &str) -> bool {
        loop {
            if self.received.contains("event: error") || self.received.contains("\"canceled\":true") {
                return false;
            }
            if self.received.contains(value) || self.received.contains(&base64(value)) {
                return true;
            }

            let frame = timeout(WAIT_TIMEOUT, self.body.frame()).await;
            let Ok(frame) = frame else { panic!("the watch is still open and silent: {}", self.received) };
            let Some(Ok(frame)) = frame else { return false };
            self.received.push_str(&String::from_utf8_lossy(&frame.into_data().unwrap_or_default()));
        }
    }
}
