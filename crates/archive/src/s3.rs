//! The backend for S3 and S3-compatible servers.
//!
//! Region, endpoint and credentials come from the `AWS_*` variables or the instance role. The HTTP client
//! uses the same TLS setup as Kvorum's other clients, regardless of the process-wide default: ring, and the
//! CAs in `AWS_CA_BUNDLE` or else the system's.

mod settings;
mod transport;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider, Checksum,
};
use object_store::client::HttpConnector as _;
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, CredentialProvider, RetryConfig};
use reqwest::Url;

pub(crate) use self::settings::Settings;
use self::transport::{Connector, SharedClient, is_truthy};
use crate::diagnosis::{NoCredentials, demands_checksum};
use crate::timeouts::retry_timeout;

/// The delays between attempts. Each is random, up to `base` times the previous one, so a base of 2 would keep them short.
const BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(100),
    max_backoff: Duration::from_secs(3),
    base: 4.0,
};

/// A bucket, with the connections and the credentials for it.
pub(crate) struct Bucket {
    builder: AmazonS3Builder,
    /// Whether the bucket has asked for checksums. They are not sent otherwise, because some servers reject them.
    needs_checksums: AtomicBool,
}

impl Bucket {
    /// Validates the settings for the bucket `name`. Sends no request.
    ///
    /// # Errors
    /// A message that says which setting is invalid, and how to fix it.
    pub(crate) fn open(settings: Settings, name: &str) -> Result<Self, String> {
        let Settings { builder, ca_bundle } = settings;
        if let Some(region) = builder.get_config_value(&AmazonS3ConfigKey::Region)
            && !is_plain(&region)
        {
            return Err(format!("AWS_REGION is {region:?}, which is not a valid region"));
        }
        // Servers differ in their responses to bulk deletes, but all support single deletes.
        let builder = with_endpoint(builder)?.with_bucket_name(name).with_disable_bulk_delete(true);

        let connector = Connector::new(ca_bundle)?;
        let options = ClientOptions::new().with_allow_http(allows_http(&builder));
        let client = connector.connect(&options).map_err(|error| error.to_string())?;

        // The library chooses the source of the credentials while it builds a store.
        let store = builder.clone().with_retry(retries(0)).with_http_connector(connector).build();
        let store = store.map_err(|error| error.to_string())?;
        let credentials = Arc::new(Credentials(Arc::clone(store.credentials())));
        let builder = builder.with_credentials(credentials).with_http_connector(SharedClient(client));
        Ok(Self { builder, needs_checksums: AtomicBool::new(false) })
    }

    /// Returns a store for requests that transfer about `bytes` each, because the library sets the retries for a whole
    /// store. This is cheap: all stores share their connections and credentials.
    pub(crate) fn store(&self, bytes: u64) -> AmazonS3 {
        let mut builder = self.builder.clone().with_retry(retries(bytes));
        if self.needs_checksums.load(Ordering::Relaxed) {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        builder.build().expect("`open` has built a store with these settings")
    }

    /// Makes all later stores send checksums if `error` asks for them, and returns whether it does. An algorithm that
    /// the operator has chosen stays.
    pub(crate) fn enable_checksums_after(&self, error: &object_store::Error) -> bool {
        let is_chosen = self.builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_some();
        let enables = demands_checksum(error) && !is_chosen;
        self.needs_checksums.fetch_or(enables, Ordering::Relaxed);
        enables
    }
}

/// Marks the errors of a credential provider, which would otherwise look like those of the bucket.
#[derive(Debug)]
struct Credentials(AwsCredentialProvider);

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let credential = self.0.get_credential().await;
        credential.map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: Box::new(NoCredentials(error)),
        })
    }
}

fn retries(bytes: u64) -> RetryConfig {
    RetryConfig { backoff: BACKOFF, max_retries: usize::MAX, retry_timeout: retry_timeout(bytes) }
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
    if url.scheme() == "http" && !allows_http(&settings) {
        return Err(format!(
            "the endpoint {url} does not use TLS, so data would be sent in plaintext; set \
             AWS_ALLOW_HTTP=true to allow that"
        ));
    }
    Ok(settings.with_config(AmazonS3ConfigKey::S3Endpoint, url.as_str().trim_end_matches('/')))
}

fn allows_http(settings: &AmazonS3Builder) -> bool {
    is_truthy(settings.get_config_value(&AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)))
}

#[cfg(test)]
mod tests;
