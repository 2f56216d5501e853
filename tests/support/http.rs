//! Minimal HTTP client: one request, one response, no retries. Its errors say whether the request may have
//! been received.

use std::time::Duration;

use bytes::Bytes;
use hyper::HeaderMap;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use kvorum_harness::http::Pool;
pub(crate) use kvorum_harness::http::SendError;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;

/// Longer than the request timeout of any test, so that the node's own timeout response arrives first.
const TIMEOUT: Duration = Duration::from_secs(90);

/// A fully buffered response. Unlike the harness's, its methods panic on unexpected content.
#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl TestResponse {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// Parses a numeric header, stripping the quotes of an `ETag`.
    pub(crate) fn number(&self, header: &str) -> Option<i64> {
        self.headers.get(header)?.to_str().ok()?.trim_matches('"').parse().ok()
    }

    /// Returns the stable error code, or an empty string if there is none.
    pub(crate) fn code(&self) -> String {
        let json: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        json["error"]["code"].as_str().unwrap_or_default().to_owned()
    }

    /// Asserts that the status is 2xx.
    #[track_caller]
    pub(crate) fn ok(self) -> Self {
        assert!((200..300).contains(&self.status), "{}: {}", self.status, self.text());
        self
    }

    /// Asserts the error's status and code, and returns its message and details.
    #[track_caller]
    pub(crate) fn error(&self, status: u16, code: &str) -> (String, Value) {
        assert_eq!((self.status, self.code().as_str()), (status, code), "{}", self.text());
        let json = self.json();
        (json["error"]["message"].as_str().unwrap_or_default().to_owned(), json["error"]["details"].clone())
    }
}

/// An HTTP client with a connection pool for all nodes.
#[derive(Clone, Debug)]
pub(crate) struct Http {
    pool: Pool<HttpsConnector<HttpConnector>>,
    scheme: &'static str,
    timeout: Duration,
}

impl Http {
    pub(crate) fn new() -> Self {
        let config = ClientConfig::builder_with_provider(kvorum_tls::provider());
        let config = config.with_safe_default_protocol_versions().unwrap();
        let no_roots = config.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        Self { scheme: "http", ..Self::with_tls(no_roots) }
    }

    /// Creates a client for nodes that use TLS.
    pub(crate) fn with_tls(config: ClientConfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1();
        let connector = connector.wrap_connector(tcp);
        Self {
            pool: Pool::with_connector(connector, Duration::from_secs(20)),
            scheme: "https",
            timeout: TIMEOUT,
        }
    }

    /// Returns a client with the same pool and a different timeout.
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a client with the same pool that sends the cluster secret.
    pub(crate) fn with_secret(&self, secret: Option<&str>) -> Self {
        let mut http = self.clone();
        http.pool.secret = secret.map(str::to_owned);
        http
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        addr: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<TestResponse, SendError> {
        let url = format!("{}://{addr}{path}", self.scheme);
        let response = self.pool.send(method, &url, headers, body.into(), self.timeout).await?;
        Ok(TestResponse { status: response.status, headers: response.headers, body: response.body })
    }

    /// Sends a request like [`Self::send`], but panics if there is no response.
    pub(crate) async fn call(
        &self,
        method: &str,
        addr: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> TestResponse {
        self.send(method, addr, path, headers, body).await.unwrap_or_else(|error| panic!("{error}"))
    }

    pub(crate) async fn get(&self, addr: &str, path: &str) -> TestResponse {
        self.call("GET", addr, path, &[], "").await
    }

    pub(crate) async fn post(&self, addr: &str, path: &str, body: &Value) -> TestResponse {
        self.call("POST", addr, path, &[("content-type", "application/json")], body.to_string()).await
    }

    pub(crate) async fn put(&self, addr: &str, key: &str, value: impl Into<Bytes>) -> TestResponse {
        self.call("PUT", addr, &format!("/v1/kv/{key}"), &[], value).await
    }
}
