//! The space that keys and their history take.

use std::ops::AddAssign;

use crate::DiskUsage;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::item::{Base64, text_or_base64};
use crate::request::ApiRequest;
use crate::{Client, Consistency, Error};

/// Selects the keys to measure, and how they are grouped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UsageOptions {
    /// Only keys with this prefix.
    pub prefix: Bytes,
    /// The bytes that end a level of the key hierarchy; `/` if `None`.
    pub separator: Option<Bytes>,
    /// The number of levels below the prefix to group by; 1 if `None`.
    pub depth: Option<u64>,
    /// The read consistency level.
    pub consistency: Consistency,
}

/// The space that some keys take, as uncompressed bytes of keys and values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// Number of existing keys.
    pub keys: u64,
    /// Their size.
    pub bytes: u64,
    /// Number of overwritten or deleted versions that have not been compacted.
    pub history_versions: u64,
    /// Their size.
    pub history_bytes: u64,
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.history_versions += other.history_versions;
        self.history_bytes += other.history_bytes;
    }
}

/// What one page has counted of a prefix or of a single key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "EntryBody")]
#[non_exhaustive]
pub struct UsageEntry {
    /// The common prefix, or the key.
    pub name: Bytes,
    /// Whether `name` is a prefix. It is a key if that has fewer levels than the depth.
    pub is_prefix: bool,
    /// The counts.
    pub usage: Usage,
}

/// One page of a measurement.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[non_exhaustive]
pub struct UsagePage {
    /// The store's revision.
    pub revision: i64,
    /// What this page has counted. Add up the entries with the same name over all pages.
    pub entries: Vec<UsageEntry>,
    /// The fraction of the history that has been scanned, from 0 to 1. Live keys are scanned first.
    pub history_scanned: f64,
    /// The cursor of the next page; `None` on the last.
    pub cursor: Option<String>,
    /// The responding node's disk usage. Only on the last page, and only if the prefix is empty.
    pub disk: Option<DiskUsage>,
}

impl Client {
    /// Reads one page of a measurement: the first, or the one at `cursor`. The pages are not a snapshot.
    ///
    /// # Errors
    /// `PermissionDenied` unless the user may read the whole prefix, or any read error.
    pub async fn usage(&self, options: &UsageOptions, cursor: Option<&str>) -> Result<UsagePage, Error> {
        let request = ApiRequest::read("/v1/usage")
            .bytes_parameter("prefix", Some(&options.prefix))
            .bytes_parameter("separator", options.separator.as_ref())
            .parameter("depth", options.depth)
            .parameter("cursor", cursor);
        self.execute(&options.consistency.add_to(request)).await?.json()
    }
}

#[derive(Deserialize)]
struct EntryBody {
    prefix: Option<String>,
    prefix_base64: Option<Base64>,
    key: Option<String>,
    key_base64: Option<Base64>,
    #[serde(flatten)]
    usage: Usage,
}

impl From<EntryBody> for UsageEntry {
    fn from(EntryBody { prefix, prefix_base64, key, key_base64, usage }: EntryBody) -> Self {
        let prefix = text_or_base64(prefix, prefix_base64);
        let is_prefix = prefix.is_some();
        Self {
            name: prefix.or_else(|| text_or_base64(key, key_base64)).unwrap_or_default(),
            is_prefix,
            usage,
        }
    }
}
