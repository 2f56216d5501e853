//! The backend for S3 and S3-compatible servers.
//!
//! Region, endpoint and credentials come from the `AWS_*` variables or the instance role. The HTTP client
//! uses the same TLS setup as Kvorum's other clients, ring and the system's CAs, regardless of the
//! process-wide default.

mod settings;

use std::error::Error;
use std::time::Duration;

use kvorum_client_tls::{Tls, no_tls};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use reqwest::Url;

pub(crate) use self::settings::Settings;

/// Connect timeout. The target counts as unreachable after three attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of retries of a request, and their total timeout.
const MAX_RETRIES: usize = 2;
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);

/// Builds the client for `bucket`. Sends no request.
///
/// # Errors
/// A message that says which setting is invalid, and how to fix it.
pub(crate) fn open(settings: Settings, bucket: &str) -> Result<AmazonS3, String> {
    let settings = settings.builder;
    if let Some(region) = settings.get_config_value(&AmazonS3ConfigKey::Region)
        && !is_plain(&region)
    {
        return Err(format!("AWS_REGION is {region:?}, which is not a valid region"));
    }
    let retries = RetryConfig {
        backoff: BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() },
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
    };
    let settings = with_endpoint(settings)?.with_bucket_name(bucket).with_retry(retries);
    // Servers differ in their responses to bulk deletes, but all support single deletes.
    let settings = settings.with_disable_bulk_delete(true);
    settings.with_http_connector(Connector).build().map_err(|error| error.to_string())
}

/// Returns whether `text` has only characters that a bucket's or a region's name may have.
pub(crate) fn is_plain(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
}

/// Validates and normalizes the endpoint URL, if one is set.
fn with_endpoint(settings: AmazonS3Builder) -> Result<AmazonS3Builder, String> {
    let own = settings.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
    let Some(endpoint) = own.or_else(|| settings.get_config_value(&AmazonS3ConfigKey::Endpoint)) else {
        return Ok(settings);
    };
    let url = Url::parse(endpoint.trim()).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.ok_or_else(|| {
        format!("the endpoint {endpoint:?} (AWS_ENDPOINT_URL) is not a valid URL; use https://HOST:PORT")
    })?;
    let allows_http = AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp);
    if url.scheme() == "http" && !is_truthy(settings.get_config_value(&allows_http)) {
        return Err(format!(
            "the endpoint {url} does not use TLS, so data would be sent in plaintext; set \
             AWS_ALLOW_HTTP=true to allow that"
        ));
    }
    Ok(settings.with_config(AmazonS3ConfigKey::S3Endpoint, url.as_str().trim_end_matches('/')))
}

fn is_truthy(value: Option<String>) -> bool {
    let words = ["1", "true", "on", "yes", "y"];
    value.is_some_and(|value| words.iter().any(|word| value.eq_ignore_ascii_case(word)))
}

/// Builds the HTTP clients for the bucket and for credential providers.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let failed =
            |source: Box<dyn Error + Send + Sync>| object_store::Error::Generic { store: "HTTP", source };
        let allows_http = is_truthy(options.get_config_value(&ClientConfigKey::AllowHttp));
        let tls = Tls::new().config(&["http/1.1"]);
        // Plain HTTP works on a system without CA certificates.
        let tls = if allows_http && matches!(tls, Err(kvorum_client_tls::Error::NoCa)) {
            no_tls()
        } else {
            tls.map_err(|error| failed(error.into()))?
        };
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(!allows_http)
            .connect_timeout(CONNECT_TIMEOUT)
            // Objects must arrive as stored, without transparent decompression.
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate()
            .user_agent(concat!("kvorum/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| failed(error.into()))?;
        Ok(HttpClient::new(client))
    }
}

#[cfg(test)]
mod tests;
