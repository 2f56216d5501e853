//! The HTTP client under `object_store`, which decides what that library retries.
//!
//! The library retries a request by the status of its response, or by the [`HttpErrorKind`] of its error. Every request
//! of an archive can safely be repeated, so only two kinds are used: one that is always retried, and one that never is.
//! Until a server has responded once, a failure to reach it is not retried, because its address is probably wrong.

use std::error::Error;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use kvorum_client_tls::{Tls, no_tls};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{Method, StatusCode};
use rustls::ClientConfig;

use crate::timeouts::{BASE_TIMEOUT, attempt_timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const UPLOAD_TIMEOUT: &str = "<Code>RequestTimeout</Code>";
const RETRIED: HttpErrorKind = HttpErrorKind::Request;
const NOT_RETRIED: HttpErrorKind = HttpErrorKind::Unknown;

/// Builds the HTTP clients for the bucket and for credential providers.
#[derive(Debug)]
pub(super) struct Connector {
    /// `None` on a system without CA certificates, where only plain HTTP works.
    tls: Option<ClientConfig>,
}

impl Connector {
    /// Loads the CAs in `ca_bundle`, or else the system's.
    pub(super) fn new(ca_bundle: Option<PathBuf>) -> Result<Self, String> {
        let tls = ca_bundle.map_or_else(Tls::new, |file| Tls::new().ca(file));
        match tls.config(&["http/1.1"]) {
            Ok(tls) => Ok(Self { tls: Some(tls) }),
            Err(kvorum_client_tls::Error::NoCa) => Ok(Self { tls: None }),
            Err(error) => Err(format!("AWS_CA_BUNDLE is invalid: {error}")),
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let failed =
            |source: Box<dyn Error + Send + Sync>| object_store::Error::Generic { store: "HTTP", source };
        let allows_http = is_truthy(options.get_config_value(&ClientConfigKey::AllowHttp));
        if self.tls.is_none() && !allows_http {
            return Err(failed(
                "the system has no CA certificates; install them, or set AWS_CA_BUNDLE".into(),
            ));
        }

        let builder = || {
            reqwest::Client::builder()
                .tls_backend_preconfigured(self.tls.clone().unwrap_or_else(no_tls))
                .https_only(!allows_http)
                .connect_timeout(CONNECT_TIMEOUT)
                // Objects must arrive as stored, without transparent decompression.
                .no_gzip()
                .no_brotli()
                .no_zstd()
                .no_deflate()
                .user_agent(concat!("kvorum/", env!("CARGO_PKG_VERSION")))
        };
        let downloads = builder().read_timeout(BASE_TIMEOUT).build().map_err(|error| failed(error.into()))?;
        let others = builder().build().map_err(|error| failed(error.into()))?;
        Ok(HttpClient::new(Transport { downloads, others, has_responded: AtomicBool::new(false) }))
    }
}

/// Hands out an existing client, so that several stores share its connections.
#[derive(Debug)]
pub(super) struct SharedClient(pub(super) HttpClient);

impl HttpConnector for SharedClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

/// Sends the requests for one server.
#[derive(Debug)]
struct Transport {
    /// Has a timeout for each read of a response, which would also end a long upload.
    downloads: reqwest::Client,
    others: reqwest::Client,
    has_responded: AtomicBool,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Completing an upload takes time by the size of the whole object, which only the caller knows.
        let has_upload_id = request.uri().query().is_some_and(|query| query.contains("uploadId="));
        let timeout = if request.method() == Method::POST && has_upload_id {
            Duration::MAX
        } else {
            attempt_timeout(request.body().content_length() as u64)
        };

        let sent = tokio::time::timeout(timeout, self.send(request)).await;
        let sent = sent.unwrap_or_else(|elapsed| Err(HttpError::new(HttpErrorKind::Timeout, elapsed)));
        sent.map_err(|error| self.classify(error))
    }
}

impl Transport {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_download = request.method() == Method::GET && request.uri().query().is_none();
        let client = if is_download { &self.downloads } else { &self.others };
        let response = HttpService::call(client, request).await?;
        self.has_responded.store(true, Ordering::Relaxed);

        // The library resumes a download that breaks off, but no other response. Reading those here makes a break
        // fail the attempt.
        if is_download {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;

        // AWS responds to a stalled upload with 400, which the library would not retry.
        if head.status == StatusCode::BAD_REQUEST && String::from_utf8_lossy(&body).contains(UPLOAD_TIMEOUT) {
            head.status = StatusCode::REQUEST_TIMEOUT;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    /// Gives `error` the kind that makes the library retry the request, or give up.
    fn classify(&self, error: HttpError) -> HttpError {
        // A server that has accepted the connection exists, even if it then closes it.
        let is_broken_connection =
            matches!(error.kind(), HttpErrorKind::Request | HttpErrorKind::Interrupted);
        let server_exists = is_broken_connection || self.has_responded.load(Ordering::Relaxed);
        let may_pass = server_exists && error.kind() != HttpErrorKind::InvalidRequest;
        HttpError::new(if may_pass { RETRIED } else { NOT_RETRIED }, error)
    }
}

/// Returns whether `object_store` takes the value of a setting for true.
pub(super) fn is_truthy(value: Option<String>) -> bool {
    let words = ["1", "true", "on", "yes", "y"];
    value.is_some_and(|value| words.iter().any(|word| value.eq_ignore_ascii_case(word)))
}
