//! The limits at which a node sheds load.
//!
//! Each limit has one name, used in the error, in the metric `requests_rejected_total`, and in the table in
//! `docs/how-to/operations.md`, "Overload".

use serde::{Deserialize, Serialize};

/// A limit that can cause a request to be rejected. A rejected request was not executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitKind {
    /// Connections and requests of unauthenticated clients.
    Unauthenticated,
    /// Requests in flight on one API.
    InflightRequests,
    /// Bytes of requests and responses in flight, or one caller's share of them.
    InflightBytes,
    /// Concurrently executing requests, across all APIs.
    Concurrency,
    /// One caller's fair share of the concurrency limit.
    FairShare,
    /// The client's deadline for a write.
    Deadline,
    /// A configured rate limit.
    Rate,
    /// The configured per-user limits.
    UserInflight,
    /// Streams and blocked requests per connection, or watchers per node.
    Streams,
    /// Requests waiting for a lock or an election.
    LockWaiters,
    /// Lease renewals waiting to be proposed.
    LeaseKeepalives,
    /// Queued password checks.
    PasswordChecks,
    /// Backups and snapshots being created or read.
    Exports,
}

impl LimitKind {
    /// Every limit.
    pub const ALL: [Self; 13] = [
        Self::Unauthenticated,
        Self::InflightRequests,
        Self::InflightBytes,
        Self::Concurrency,
        Self::FairShare,
        Self::Deadline,
        Self::Rate,
        Self::UserInflight,
        Self::Streams,
        Self::LockWaiters,
        Self::LeaseKeepalives,
        Self::PasswordChecks,
        Self::Exports,
    ];

    /// Returns the limit's name and a description that completes "node N has …".
    pub const fn name_and_description(self) -> (&'static str, &'static str) {
        match self {
            Self::Unauthenticated => ("unauthenticated", "too many unauthenticated requests"),
            Self::InflightRequests => ("inflight_requests", "too many requests in flight"),
            Self::InflightBytes => {
                ("inflight_bytes", "too many bytes in flight, in total or for this caller")
            }
            Self::Concurrency => ("concurrency", "too many concurrent requests"),
            Self::FairShare => ("fair_share", "too many concurrent requests from this caller"),
            Self::Deadline => {
                ("deadline", "too many pending writes to complete this one before its deadline")
            }
            Self::Rate => ("rate", "more requests from this caller than its rate limit allows"),
            Self::UserInflight => ("user_inflight", "too many requests or bytes in flight for this user"),
            Self::Streams => ("streams", "too many streams or watchers"),
            Self::LockWaiters => ("lock_waiters", "too many requests waiting for a lock or an election"),
            Self::LeaseKeepalives => ("lease_keepalives", "too many pending lease renewals"),
            Self::PasswordChecks => ("password_checks", "too many pending password checks"),
            Self::Exports => ("exports", "too many backups or snapshots in progress"),
        }
    }

    /// Returns the name used in errors, metrics and the manual.
    pub const fn name(self) -> &'static str {
        self.name_and_description().0
    }

    /// Returns whether the limit throttles a single caller while the node still has capacity for others.
    pub const fn is_per_caller(self) -> bool {
        matches!(self, Self::FairShare | Self::Rate | Self::UserInflight)
    }
}

/// Request classes for admission control. Each has its own concurrency limit, so that none can starve the
/// others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RequestClass {
    /// Reads of single keys.
    Reads,
    /// Reads of ranges.
    Ranges,
    /// Key writes and lease grants.
    Writes,
    /// New watchers.
    Watches,
    /// Cluster and user administration: membership, logins, compactions, alarms and lease revocations.
    Administration,
}

impl RequestClass {
    /// All request classes.
    pub const ALL: [Self; 5] = [Self::Reads, Self::Ranges, Self::Writes, Self::Watches, Self::Administration];

    /// Returns the name used in options, messages and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Reads => "reads",
            Self::Ranges => "ranges",
            Self::Writes => "writes",
            Self::Watches => "watches",
            Self::Administration => "administration",
        }
    }
}
