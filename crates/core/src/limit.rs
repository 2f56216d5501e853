//! The bounds by which a node refuses calls for the sake of others.
//!
//! Each has one name, which stands in the error, in the metric `requests_rejected_total` and in the table of
//! `docs/how-to/operations.md`, "Overload".

use serde::{Deserialize, Serialize};

/// A bound that may refuse a call. The call was not carried out then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// The connections and calls of those who have proven nothing.
    Strangers,
    /// The requests in flight at one front.
    Requests,
    /// The bytes of requests and answers in flight, or a caller's share of them.
    Memory,
    /// The calls that are carried out, of all fronts together.
    Places,
    /// One caller's share of those places.
    Share,
    /// The time that a caller waits for a write.
    Time,
    /// A configured limit of rate.
    Rate,
    /// The configured limits of one user.
    User,
    /// The streams and waiting calls of one connection, or the watchers of a node.
    Streams,
    /// The calls that wait for a lock or for leadership.
    Waiting,
    /// The writes that wait for their outcome.
    Backlog,
    /// The renewals of leases that wait to be proposed.
    Renewals,
    /// The passwords that wait to be checked.
    Logins,
    /// The backups and snapshots that are being made or read.
    Exports,
}

impl Bound {
    /// All of them.
    pub const ALL: [Self; 14] = [
        Self::Strangers,
        Self::Requests,
        Self::Memory,
        Self::Places,
        Self::Share,
        Self::Time,
        Self::Rate,
        Self::User,
        Self::Streams,
        Self::Waiting,
        Self::Backlog,
        Self::Renewals,
        Self::Logins,
        Self::Exports,
    ];

    /// The name, and what a node has when the bound is reached.
    pub const fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Strangers => ("unauthenticated", "too many calls of callers who have not logged in"),
            Self::Requests => ("inflight_requests", "too many requests in flight"),
            Self::Memory => {
                ("inflight_bytes", "too many bytes in flight, or this caller's take too much of them")
            }
            Self::Places => ("concurrency", "too many calls in progress"),
            Self::Share => ("fair_share", "too many calls of this caller in progress"),
            Self::Time => ("deadline", "too many writes to answer this one in time"),
            Self::Rate => ("rate", "more calls of this caller than its limit allows"),
            Self::User => ("user_inflight", "too much of this user in flight"),
            Self::Streams => ("streams", "too many streams or watchers"),
            Self::Waiting => ("lock_waiters", "too many calls that wait for a lock or for leadership"),
            Self::Backlog => ("pending_proposals", "too many writes waiting for their outcome"),
            Self::Renewals => ("lease_keepalives", "too many renewals of leases waiting"),
            Self::Logins => ("password_checks", "too many passwords waiting to be checked"),
            Self::Exports => ("exports", "too many backups or snapshots in progress"),
        }
    }

    /// The name in errors, metrics and the manual.
    pub const fn name(self) -> &'static str {
        self.words().0
    }

    /// True if it holds back one caller, while the node has room for others.
    pub const fn is_one_callers(self) -> bool {
        matches!(self, Self::Share | Self::Rate | Self::User)
    }
}

/// Kinds of calls. Each has places of its own, so that none can take all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CallKind {
    /// Reads of single keys.
    Reads,
    /// Reads of ranges.
    Ranges,
    /// Changes of keys, and new leases.
    Writes,
    /// New watchers.
    Watches,
    /// The care for cluster and users: members, logins, compactions, alarms, and the ends of leases.
    Administration,
}

impl CallKind {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Reads, Self::Ranges, Self::Writes, Self::Watches, Self::Administration];

    /// The name in options, messages and figures.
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
