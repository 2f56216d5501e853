//! The results of requests for keys, leases and permissions.

use serde::{Deserialize, Serialize};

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
}
