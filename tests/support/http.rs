//! HTTP as a client without opinions speaks it: one request, one answer, nothing
//! repeated, and it says whether a failed request may have arrived.

use std::time::Duration;

use bytes::Bytes;
use hyper::HeaderMap;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use kvorum_rig::http::Pool;
pub(crate) use kvorum_rig::http::Trouble;
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;

/// Longer than any time limit of a node that tests leave at its default, so that
/// it is the node that answers.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An answer with its whole body. Unlike that of the rig, it fails the test where it is not as expected.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Answer {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// A header's number, with or without the quotes of an `ETag`.
    pub(crate) fn number(&self, header: &str) -> Option<i64> {
        self.headers.get(header)?.to_str().ok()?.trim_matches('"').parse().ok()
    }

    /// The stable code of an error.
    pub(crate) fn code(&self) -> String {
        let json: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        json["error"]["code"].as_str().unwrap_or_default().to_owned()
    }

    /// Checks that it is a 2xx.
    #[track_caller]
    pub(crate) fn ok(self) -> Self {
        assert!((200..300).contains(&self.status), "{}: {}", self.status, self.text());
        self
    }

    /// Checks that it is this error and returns its message and details.
    #[track_caller]
    pub(crate) fn error(&self, status: u16, code: &str) -> (String, Value) {
        assert_eq!((self.status, self.code().as_str()), (status, code), "{}", self.text());
        let json = self.json();
        (json["error"]["message"].as_str().unwrap_or_default().to_owned(), json["error"]["details"].clone())
    }
}

/// A pool of connections to any node.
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
        let nobody = config.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        Self { scheme: "http", ..Self::with_tls(nobody) }
    }

    /// Calls nodes that speak TLS.
    pub(crate) fn with_tls(config: ClientConfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1();
        let connector = connector.wrap_connector(tcp);
        Self { pool: Pool::over(connector, Duration::from_secs(20)), scheme: "https", timeout: TIMEOUT }
    }

    /// The same connections with another time limit.
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The same connections, sending the cluster's secret.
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
    ) -> Result<Answer, Trouble> {
        let url = format!("{}://{addr}{path}", self.scheme);
        let answer = self.pool.send(method, &url, headers, body.into(), self.timeout).await?;
        Ok(Answer { status: answer.status, headers: answer.headers, body: answer.body })
    }

    /// [`Self::send`] where no answer is a failure of the test.
    pub(crate) async fn call(
        &self,
        method: &str,
        addr: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Answer {
        self.send(method, addr, path, headers, body).await.unwrap_or_else(|trouble| panic!("{trouble}"))
    }

    pub(crate) async fn get(&self, addr: &str, path: &str) -> Answer {
        self.call("GET", addr, path, &[], "").await
    }

    pub(crate) async fn post(&self, addr: &str, path: &str, body: &Value) -> Answer {
        self.call("POST", addr, path, &[("content-type", "application/json")], body.to_string()).await
    }

    pub(crate) async fn put(&self, addr: &str, key: &str, value: impl Into<Bytes>) -> Answer {
        self.call("PUT", addr, &format!("/v1/kv/{key}"), &[], value).await
    }
}
