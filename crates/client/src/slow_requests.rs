//! A node's latest slow requests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::credentials::AuthScope;
use crate::request::ApiRequest;
use crate::{Client, Error};

/// The latest slow requests of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowRequests {
    /// The node's ID.
    pub node_id: u64,
    /// The duration above which a request is slow, in milliseconds.
    pub threshold_ms: u64,
    /// The requests, newest first.
    pub requests: Vec<SlowRequest>,
}

/// A slow read or write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SlowRequest {
    /// When it ended, in Unix milliseconds.
    pub time_ms: u64,
    /// Its kind, such as `put`, `txn` or `read-only range`.
    pub request: String,
    /// `ok`, `canceled` if its client left first, or an error code.
    pub outcome: String,
    /// The authenticated user.
    pub user: Option<String>,
    /// Its client's address.
    pub remote: Option<String>,
    /// Its first keys, ranges or leases, as in the access log.
    pub keys: Vec<Map<String, Value>>,
    /// Bytes of the keys and values that it puts.
    pub request_bytes: u64,
    /// Bytes of the keys and values that it returns.
    pub response_bytes: u64,
    /// Its duration in microseconds.
    pub duration_us: u64,
    /// The microseconds that it spent in each stage, by name.
    pub stages_us: BTreeMap<String, u64>,
}

impl Client {
    /// Returns the latest slow requests of the responding node; use [`Client::only`] to choose it.
    ///
    /// # Errors
    /// `PermissionDenied` unless the user has the `root` role, or the monitoring role and read permission on all keys.
    pub async fn slow_requests(&self) -> Result<SlowRequests, Error> {
        self.execute(&ApiRequest::read("/v1/slow-requests").with_scope(AuthScope::Admin)).await?.json()
    }
}
