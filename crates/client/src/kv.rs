//! Single-key operations: put, get and delete.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use crate::{Deleted, Written};
use bytes::Bytes;
use kvorum_api::ErrorCode;
use reqwest::Method;
use reqwest::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};

use crate::history::now_ms;
use crate::query::encode;
use crate::request::{ApiRequest, Effect};
use crate::{Client, Error};

/// A precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The key has this `mod_revision`.
    Revision(i64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// Reads the state that the responding node has applied, which may be stale.
    Local,
}

impl Consistency {
    /// Adds the level to a request, unless it is the API's default.
    pub(crate) fn add_to(self, request: ApiRequest) -> ApiRequest {
        match self {
            Self::Linearizable => request,
            Self::Local => request.parameter("consistency", Some("local")),
        }
    }
}

/// Options of a put.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// The precondition of the write.
    pub condition: Option<Condition>,
    /// A key of 1 to 256 visible ASCII bytes, unique to this write, that lets it be retried without being
    /// applied twice. The client generates one by default; supply one to retry a write across calls. Nodes
    /// recognise a key for `idempotency_ttl`. The key in [`Error::OutcomeUnknown`] also carries the
    /// write's stamp, after `.kvorum-stamp-`, and never applies twice.
    pub idempotency_key: Option<String>,
    /// The lease to attach the key to.
    pub lease: Option<i64>,
}

/// Options of a delete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// The precondition of the write. `Absent` is not allowed.
    pub condition: Option<Condition>,
    /// See [`PutOptions::idempotency_key`].
    pub idempotency_key: Option<String>,
}

/// Options of a get.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GetOptions {
    /// The past revision to read; the current one if `None`.
    pub revision: Option<i64>,
    /// The read consistency level.
    pub consistency: Consistency,
}

/// A key's value and metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Found {
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of its last write.
    pub mod_revision: i64,
    /// Number of writes since the key was created.
    pub version: i64,
    /// The lease it is attached to.
    pub lease: Option<i64>,
    /// The store's revision that the response reflects.
    pub revision: i64,
}

impl Client {
    /// Sets `key` to `value`. If the response is lost, the write is retried and executes once.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the write was sent and no definite response arrived before the timeout.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.put_with(key, value, PutOptions::default()).await
    }

    /// Sets `key` to `value` with a precondition, a lease or an idempotency key.
    ///
    /// # Errors
    /// Same as [`Self::put`]; also `ConditionFailed` if the precondition fails.
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Written, Error> {
        let path = key_path(key.as_ref())?;
        let request = self.write_request(Method::PUT, path, options.idempotency_key.as_deref())?;
        let request = with_condition(request, options.condition);
        self.execute(&request.parameter("lease", options.lease).body(value.into())).await?.json()
    }

    /// Reads `key` linearizably. Returns `None` if it does not exist.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, Error> {
        self.get_with(key, GetOptions::default()).await
    }

    /// Reads `key` at a past revision or with weaker consistency. Returns `None` if it does not exist there.
    ///
    /// # Errors
    /// `Api` with code `compacted` or `future_revision` if the revision cannot be read.
    pub async fn get_with(&self, key: impl AsRef<[u8]>, options: GetOptions) -> Result<Option<Found>, Error> {
        let request = ApiRequest::read(key_path(key.as_ref())?).parameter("revision", options.revision);
        let response = match self.execute(&options.consistency.add_to(request)).await {
            Ok(response) => response,
            Err(Error::Api { code: ErrorCode::NotFound, .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let mod_revision = response.required_integer("etag")?;
        Ok(Some(Found {
            create_revision: response.required_integer("x-kvorum-create-revision")?,
            mod_revision,
            version: response.required_integer("x-kvorum-version")?,
            lease: response.integer("x-kvorum-lease")?,
            revision: response.required_integer("x-kvorum-revision")?,
            value: response.body,
        }))
    }

    /// Deletes `key`. Deleting an absent key succeeds and does nothing.
    ///
    /// # Errors
    /// Same as [`Self::put`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.delete_with(key, DeleteOptions::default()).await
    }

    /// Deletes `key` with a precondition or an idempotency key.
    ///
    /// # Errors
    /// Same as [`Self::put_with`].
    pub async fn delete_with(&self, key: impl AsRef<[u8]>, options: DeleteOptions) -> Result<Deleted, Error> {
        if options.condition == Some(Condition::Absent) {
            return Err(Error::InvalidInput("a delete cannot require the key to be absent".to_owned()));
        }
        let path = key_path(key.as_ref())?;
        let request = self.write_request(Method::DELETE, path, options.idempotency_key.as_deref())?;
        let request = with_condition(request, options.condition);
        self.execute(&request).await?.json()
    }

    /// Builds a write request with the caller's idempotency key, or with a new one unless write retries are
    /// disabled.
    pub(crate) fn write_request(
        &self,
        method: Method,
        path: String,
        key: Option<&str>,
    ) -> Result<ApiRequest, Error> {
        if key.is_none() && !self.retries_writes {
            return Ok(ApiRequest::new(method, path, Effect::Write));
        }
        ApiRequest::with_key(method, path, key)
    }
}

fn with_condition(request: ApiRequest, condition: Option<Condition>) -> ApiRequest {
    let any = HeaderValue::from_static("*");
    match condition {
        None => request,
        Some(Condition::Exists) => request.header(IF_MATCH, any),
        Some(Condition::Absent) => request.header(IF_NONE_MATCH, any),
        Some(Condition::Revision(revision)) => {
            let tag = HeaderValue::try_from(format!("\"{revision}\""))
                .expect("a quoted number is a valid header value");
            request.header(IF_MATCH, tag)
        }
    }
}

/// Returns a unique idempotency key: a timestamp and 80 random bits. Time-ordered keys are cheaper for nodes
/// to store and expire.
pub fn new_idempotency_key() -> String {
    // `RandomState` is seeded by the OS.
    let random = || RandomState::new().build_hasher().finish();
    format!("{:012x}{:04x}{:016x}", now_ms(), random() as u16, random())
}

fn key_path(key: &[u8]) -> Result<String, Error> {
    key_path_under("/v1/kv", key)
}

/// Returns the URL path of a key under `base`. Slashes are encoded too, so the key is always one path
/// segment.
pub(crate) fn key_path_under(base: &str, key: &[u8]) -> Result<String, Error> {
    if key.is_empty() {
        return Err(Error::InvalidInput("the key is empty; it must be at least 1 byte".to_owned()));
    }
    // URLs cannot express these two: even when encoded, they are dot segments.
    if key == b"." || key == b".." {
        return Err(Error::InvalidInput(
            "the keys \".\" and \"..\" cannot be used in a URL; use POST /write and /read for them"
                .to_owned(),
        ));
    }
    Ok(format!("{base}/{}", encode(key)))
}

#[cfg(test)]
mod tests;
