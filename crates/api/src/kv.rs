//! The results of requests for keys, leases and permissions.

use serde::{Deserialize, Serialize};

/// ID of the placeholder lease, which leased keys have in the new cluster of a migration until the cutover. It belongs to
/// no client, so lease listings omit it. It is "migrat" in ASCII, and below the IDs that Kvorum generates.
pub const MIGRATION_LEASE: i64 = 0x6d69_6772_6174;
/// TTL of [`MIGRATION_LEASE`] in seconds: 100 years.
pub const MIGRATION_LEASE_TTL: i64 = 100 * 365 * 24 * 3_600;

/// Maximum nesting depth of transactions.
pub const MAX_TXN_DEPTH: usize = 32;
/// Maximum nesting depth of a transaction as JSON. Each level is an object, a list and an operation, and the innermost
/// operation holds an object.
pub const MAX_TXN_JSON_DEPTH: usize = 3 * MAX_TXN_DEPTH + 1;
/// The error message for a transaction that exceeds [`MAX_TXN_DEPTH`].
pub const TXN_TOO_DEEP: &str = "transactions are nested more than 32 levels deep";

/// Result of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PutResponse {
    /// The revision of this write, which is now the key's modification revision.
    pub revision: i64,
    /// True if the key did not exist before.
    pub created: bool,
    /// Number of writes to the key since its creation.
    pub version: i64,
    /// The key's new lease, if the put had a `ttl`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<i64>,
}

/// Result of a delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeleteResponse {
    /// Store revision after the delete.
    pub revision: i64,
    /// Number of keys deleted: 1, or 0 if the key did not exist.
    pub deleted: u64,
}

/// Result of a `count_only` listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CountResponse {
    /// The revision at which the keys were counted.
    pub revision: i64,
    /// Number of keys in the range.
    pub count: u64,
}

/// A lease that was just granted or renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseTtlResponse {
    /// Current store revision.
    pub revision: i64,
    /// Lease ID.
    pub id: i64,
    /// Granted TTL in seconds; raised to the minimum if the requested TTL was too short.
    pub ttl: i64,
}

/// All leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasesResponse {
    /// Current store revision.
    pub revision: i64,
    /// Lease IDs, ordered by expiry, soonest first.
    pub leases: Vec<i64>,
}

/// Result of a lease revocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RevokeResponse {
    /// Store revision after the attached keys were deleted.
    pub revision: i64,
    /// ID of the revoked lease.
    pub revoked: i64,
}

/// The result of a permission check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CanResponse {
    /// Whether the access is allowed.
    pub allowed: bool,
    /// The roles that allow it: either one, or several that each cover part of the keys.
    pub roles: Vec<String>,
    /// Whether the user has a password. Users without one authenticate by client certificate.
    pub has_password: bool,
    /// Whether the password is being rotated, so that the previous one is valid too.
    #[serde(default)]
    pub has_old_password: bool,
}

/// The result of a logout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogoutResponse {
    /// Whether the token is now invalid on all nodes. A JWT cannot be ended.
    pub is_ended: bool,
    /// When a token that is still valid expires, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
}

/// The result of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchResponse {
    /// The store's revision after the batch.
    pub revision: i64,
    /// The number of operations, all of which were executed.
    pub operations: u64,
    /// The number of transactions used.
    pub transactions: u64,
}

/// A revision and the corresponding time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RevisionTimeResponse {
    /// The revision; null if the node's records do not go back to the requested time.
    pub revision: Option<i64>,
    /// Earliest time at which the node is known to have had the revision, in Unix milliseconds.
    pub time_ms: Option<u64>,
    /// How far back the node's records go. Present only if `revision` is null.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest: Option<OldestRevision>,
}

/// The oldest point in time that the node has recorded and can still read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OldestRevision {
    /// Its revision; null if there is none yet.
    pub revision: Option<i64>,
    /// Its time, in Unix milliseconds.
    pub time_ms: Option<u64>,
    /// Whether the cluster started empty, at revision 1, and has never been compacted.
    pub began_empty: bool,
}

/// A stamp for writes with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StampResponse {
    /// The opaque value for `X-Kvorum-Stamp`.
    #[cfg_attr(feature = "openapi", schema(example = "5f0c2a9e41d7b386-1042"))]
    pub stamp: String,
}

/// The attribute to sort by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SortTarget {
    /// The key.
    Key,
    /// The number of writes since it was created.
    Version,
    /// The revision that created it.
    CreateRevision,
    /// The revision that last modified it.
    ModRevision,
    /// The value.
    Value,
}

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub enum CompareOperator {
    /// Equal.
    #[serde(rename = "=")]
    Equal,
    /// Not equal.
    #[serde(rename = "!=")]
    NotEqual,
    /// The key's attribute is greater than the operand.
    #[serde(rename = ">")]
    Greater,
    /// The key's attribute is less than the operand.
    #[serde(rename = "<")]
    Less,
}
