//! Single keys: put, get, delete.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::{HeaderValue, IF_MATCH, IF_NONE_MATCH};
use serde::{Deserialize, Serialize};

use crate::history::now_ms;
use crate::query::encode;
use crate::request::{Call, Effect};
use crate::{Client, Error};

/// The condition that a write sets for the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key's modification revision is this one.
    Revision(i64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// The same, resting on the leader's lease: bounded clock drift is assumed.
    Lease,
    /// The state that the node that answers has applied so far.
    Local,
}

impl Consistency {
    /// Asks for it in a call; the API's default is left out.
    pub(crate) fn add_to(self, call: Call) -> Call {
        match self {
            Self::Linearizable => call,
            Self::Lease => call.parameter("consistency", Some("lease")),
            Self::Local => call.parameter("consistency", Some("local")),
        }
    }
}

/// How to put.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// The condition for the write to happen.
    pub condition: Option<Condition>,
    /// A token of 1 to 256 visible ASCII bytes, unique to this write, that lets it be repeated without being
    /// applied twice. The client makes one unless it is given; give one to repeat a write across calls.
    /// A key is recognised for the nodes' `idempotency_ttl_ms`. The one in [`Error::OutcomeUnknown`] also
    /// carries the write's stamp, after `.kvorum-stamp-`, and never applies twice.
    pub idempotency_key: Option<String>,
    /// The lease to attach the key to.
    pub lease: Option<i64>,
}

/// How to delete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// The condition for the write to happen; `Absent` makes no sense here.
    pub condition: Option<Condition>,
    /// As in [`PutOptions::idempotency_key`].
    pub idempotency_key: Option<String>,
}

/// How to get.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GetOptions {
    /// The past revision to read; the current one if `None`.
    pub revision: Option<i64>,
    /// How fresh the answer must be.
    pub consistency: Consistency,
}

/// The answer to a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The store's revision of this write, which is now the key's modification revision.
    pub revision: i64,
    /// True if the key was absent before.
    pub created: bool,
    /// How many times the key was set since it was created.
    pub version: i64,
}

/// The answer to a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    /// The store's revision after it.
    pub revision: i64,
    /// How many keys were removed: none or one.
    pub deleted: u64,
}

/// A key's value and what is known about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of its last write.
    pub mod_revision: i64,
    /// How many times it was set since it was created.
    pub version: i64,
    /// The lease it is attached to.
    pub lease: Option<i64>,
    /// The store's revision that the answer reflects.
    pub revision: i64,
}

impl Client {
    /// Sets `key` to `value`. If the answer is lost, the write is sent again, and happens once.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the write was sent and no definite answer came within the time limit.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.put_with(key, value, PutOptions::default()).await
    }

    /// Sets `key` to `value` under a condition, or with a lease.
    ///
    /// # Errors
    /// As for [`Self::put`]; `ConditionFailed` if the condition does not hold.
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Written, Error> {
        let path = key_path(key.as_ref())?;
        let call = self.write_call(Method::PUT, path, options.idempotency_key.as_deref())?;
        let call = only_if(call, options.condition);
        self.execute(&call.parameter("lease", options.lease).body(value.into())).await?.json()
    }

    /// Reads `key`, with every write that was acknowledged before; `None` if it does not exist.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, Error> {
        self.get_with(key, GetOptions::default()).await
    }

    /// Reads `key` at a past revision, or less fresh; `None` if it does not exist there.
    ///
    /// # Errors
    /// `Api` with code `compacted` or `future_revision` if the revision cannot be read.
    pub async fn get_with(&self, key: impl AsRef<[u8]>, options: GetOptions) -> Result<Option<Found>, Error> {
        let call = Call::read(key_path(key.as_ref())?).parameter("revision", options.revision);
        let answer = match self.execute(&options.consistency.add_to(call)).await {
            Ok(answer) => answer,
            Err(Error::Api { code, .. }) if code == "not_found" => return Ok(None),
            Err(error) => return Err(error),
        };
        let mod_revision = answer.required_integer("etag")?;
        Ok(Some(Found {
            create_revision: answer.required_integer("x-kvorum-create-revision")?,
            mod_revision,
            version: answer.required_integer("x-kvorum-version")?,
            lease: answer.integer("x-kvorum-lease")?,
            revision: answer.required_integer("x-kvorum-revision")?,
            value: answer.body,
        }))
    }

    /// Removes `key`; removing an absent key succeeds and removes nothing.
    ///
    /// # Errors
    /// As for [`Self::put`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.delete_with(key, DeleteOptions::default()).await
    }

    /// Removes `key` under a condition.
    ///
    /// # Errors
    /// As for [`Self::put_with`].
    pub async fn delete_with(&self, key: impl AsRef<[u8]>, options: DeleteOptions) -> Result<Deleted, Error> {
        if options.condition == Some(Condition::Absent) {
            return Err(Error::InvalidInput("deleting only what is absent can never do anything".to_owned()));
        }
        let path = key_path(key.as_ref())?;
        let call = self.write_call(Method::DELETE, path, options.idempotency_key.as_deref())?;
        let call = only_if(call, options.condition);
        self.execute(&call).await?.json()
    }

    /// Returns a write with the caller's idempotency key, or else a new one unless writes are sent only once.
    pub(crate) fn write_call(&self, method: Method, path: String, key: Option<&str>) -> Result<Call, Error> {
        if key.is_none() && !self.repeats_writes {
            return Ok(Call::new(method, path, Effect::Write));
        }
        Call::with_key(method, path, key)
    }
}

fn only_if(call: Call, condition: Option<Condition>) -> Call {
    let any = HeaderValue::from_static("*");
    match condition {
        None => call,
        Some(Condition::Exists) => call.header(IF_MATCH, any),
        Some(Condition::Absent) => call.header(IF_NONE_MATCH, any),
        Some(Condition::Revision(revision)) => {
            let tag = HeaderValue::try_from(format!("\"{revision}\""))
                .expect("a quoted number is a valid header value");
            call.header(IF_MATCH, tag)
        }
    }
}

/// An idempotency key that no other write has: the time, and 80 random bits. Keys that come in the order of
/// time are cheaper for nodes to remember and to forget.
pub fn new_idempotency_key() -> String {
    // The keys of the standard library's hashes come from the system's randomness.
    let random = || RandomState::new().build_hasher().finish();
    format!("{:012x}{:04x}{:016x}", now_ms(), random() as u16, random())
}

fn key_path(key: &[u8]) -> Result<String, Error> {
    path_of_key("/v1/kv", key)
}

/// The path of a key below `folder`, slashes encoded too, so that no key is a path of its own.
pub(crate) fn path_of_key(folder: &str, key: &[u8]) -> Result<String, Error> {
    if key.is_empty() {
        return Err(Error::InvalidInput("the key is empty; it must be at least 1 byte".to_owned()));
    }
    // URLs have no way to write these two: even encoded they are steps in a path.
    if key == b"." || key == b".." {
        return Err(Error::InvalidInput(
            "the keys \".\" and \"..\" cannot stand in a URL; use POST /write and /read for them".to_owned(),
        ));
    }
    Ok(format!("{folder}/{}", encode(key)))
}

#[cfg(test)]
mod tests;
