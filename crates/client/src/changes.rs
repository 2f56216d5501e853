//! Lists the keys that recent revisions changed.

use bytes::Bytes;
use serde::Deserialize;

use crate::item::{Base64, KeyBody, text_or_base64};
use crate::request::ApiRequest;
use crate::{Author, Client, Error};

/// Selects the changes to list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangesOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// Only revisions after this one.
    pub after: Option<i64>,
    /// Only revisions before this one.
    pub before: Option<i64>,
    /// Omits puts.
    pub only_deletions: bool,
    /// The maximum number of revisions in a page, up to 1,000; 100 if `None`.
    pub limit: Option<u64>,
    /// The maximum number of keys listed for each revision, up to 1,000; 10 if `None`.
    pub names: Option<u64>,
}

/// A page of changes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Changes {
    /// The store's revision.
    pub revision: i64,
    /// The oldest revision that can be read. Changes up to and including it are not listed.
    pub oldest_revision: i64,
    /// The revisions, newest first. A page can be empty even if another follows.
    pub changes: Vec<ChangedKeys>,
    /// The `before` of the next page; `None` on the last page.
    pub next: Option<i64>,
}

/// The keys that one revision changed.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "ChangedBody")]
#[non_exhaustive]
pub struct ChangedKeys {
    /// The revision.
    pub revision: i64,
    /// When it was written, in Unix milliseconds, if the node recorded that.
    pub time_ms: Option<u64>,
    /// The number of keys, which can exceed the length of `keys`.
    pub count: u64,
    /// The longest prefix that all of the keys share.
    pub prefix: Bytes,
    /// Some or all of the keys, in order.
    pub keys: Vec<Bytes>,
    /// Who made the revision; `None` if authentication was disabled.
    pub author: Option<Author>,
}

impl Client {
    /// Reads one page of changes, linearizably. Keys that the user may not read are omitted.
    ///
    /// # Errors
    /// `Api` if `limit` or `names` is out of range, or any read error.
    pub async fn changes(&self, options: &ChangesOptions) -> Result<Changes, Error> {
        let request = ApiRequest::read("/v1/changes")
            .bytes_parameter("prefix", Some(&options.prefix))
            .parameter("only", options.only_deletions.then_some("delete"))
            .parameter("after", options.after)
            .parameter("before", options.before)
            .parameter("limit", options.limit)
            .parameter("names", options.names);
        self.execute(&request).await?.json()
    }
}

#[derive(Deserialize)]
struct ChangedBody {
    revision: i64,
    time_ms: Option<u64>,
    count: u64,
    prefix: Option<String>,
    prefix_base64: Option<Base64>,
    keys: Vec<Key>,
    author: Option<Author>,
}

#[derive(Deserialize)]
struct Key(#[serde(deserialize_with = "KeyBody::read")] Bytes);

impl From<ChangedBody> for ChangedKeys {
    fn from(
        ChangedBody { revision, time_ms, count, prefix, prefix_base64, keys, author }: ChangedBody,
    ) -> Self {
        let prefix = text_or_base64(prefix, prefix_base64).unwrap_or_default();
        Self { revision, time_ms, count, prefix, keys: keys.into_iter().map(|key| key.0).collect(), author }
    }
}
