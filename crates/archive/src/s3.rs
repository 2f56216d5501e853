//! Buckets of S3, and of servers that speak as it does.
//!
//! Region, endpoint and credentials come from the variables `AWS_…`, or from the role of the machine. The
//! HTTP client has the TLS of all clients here: ring's cryptography and the system's authorities, whatever
//! else the process has installed.

use std::error::Error;
use std::time::Duration;

use kvorum_client_tls::{Tls, no_tls};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use reqwest::Url;

/// How long it may take to connect. It is tried three times, and then the target is away.
const LONGEST_CONNECT: Duration = Duration::from_secs(3);
/// How often a request is repeated, and until when.
const RETRIES: usize = 2;
const LONGEST_RETRY: Duration = Duration::from_secs(8);

/// The bucket, to which `settings` lead. Nothing is sent yet.
///
/// # Errors
/// Why it can't be used, and what to do.
pub(crate) fn open(settings: AmazonS3Builder, bucket: &str) -> Result<AmazonS3, String> {
    let is_plain = |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    if bucket.is_empty() || !is_plain(bucket) {
        return Err("it names no bucket; write s3://BUCKET/PREFIX".to_owned());
    }
    if let Some(region) = settings.get_config_value(&AmazonS3ConfigKey::Region)
        && !is_plain(&region)
    {
        return Err(format!("AWS_REGION is {region:?}, which is no region"));
    }
    let retries = RetryConfig {
        backoff: BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() },
        max_retries: RETRIES,
        retry_timeout: LONGEST_RETRY,
    };
    let settings = with_endpoint(settings)?.with_bucket_name(bucket).with_retry(retries);
    // Some servers answer a request to remove many in their own way, and all know how to remove one.
    let settings = settings.with_disable_bulk_delete(true);
    settings.with_http_connector(Connector).build().map_err(|error| error.to_string())
}

/// The same settings, with their endpoint as a URL that can be used.
fn with_endpoint(settings: AmazonS3Builder) -> Result<AmazonS3Builder, String> {
    let own = settings.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
    let Some(endpoint) = own.or_else(|| settings.get_config_value(&AmazonS3ConfigKey::Endpoint)) else {
        return Ok(settings);
    };
    let url = Url::parse(endpoint.trim()).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.ok_or_else(|| {
        format!("the endpoint {endpoint:?} (AWS_ENDPOINT_URL) is not an address; write https://HOST:PORT")
    })?;
    let allows_http = AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp);
    if url.scheme() == "http" && !is_yes(settings.get_config_value(&allows_http)) {
        return Err(format!(
            "the endpoint {url} does not speak TLS, so that everything could be read on the way; set \
             AWS_ALLOW_HTTP=true if that is all right"
        ));
    }
    Ok(settings.with_config(AmazonS3ConfigKey::S3Endpoint, url.as_str().trim_end_matches('/')))
}

fn is_yes(value: Option<String>) -> bool {
    let words = ["1", "true", "on", "yes", "y"];
    value.is_some_and(|value| words.iter().any(|word| value.eq_ignore_ascii_case(word)))
}

/// Makes the HTTP clients: for the bucket, and for those who give credentials.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let failed =
            |source: Box<dyn Error + Send + Sync>| object_store::Error::Generic { store: "HTTP", source };
        let allows_http = is_yes(options.get_config_value(&ClientConfigKey::AllowHttp));
        let tls = Tls::new().config(&["http/1.1"]);
        // A system without authorities will do if TLS need not be spoken.
        let tls = if allows_http && matches!(tls, Err(kvorum_client_tls::Error::NoAuthority)) {
            no_tls()
        } else {
            tls.map_err(|error| failed(error.into()))?
        };
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .https_only(!allows_http)
            .connect_timeout(LONGEST_CONNECT)
            // Objects come as they are, whatever the client could unpack.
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
