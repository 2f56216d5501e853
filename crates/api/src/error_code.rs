//! The stable codes of errors. The `OpenAPI` description and the reference page are generated from this list.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Defines [`ErrorCode`] from a table of descriptions, variants, names on the wire and HTTP statuses.
macro_rules! error_codes {
    ($($(#[doc = $description:literal])+ $variant:ident = $name:literal [$($status:literal),*],)+) => {
        /// The stable, machine-readable cause of an error. In JSON, it is a string such as `"compacted"`.
        #[derive(Debug, Clone, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[doc = $description])+ $variant,)+
            /// A code that this release does not know, such as one of a newer server.
            Other(String),
        }

        impl ErrorCode {
            /// Every code except [`Self::Other`].
            pub const KNOWN: &[Self] = &[$(Self::$variant),+];

            /// Returns the name of a known code, or `other`. The set of results is fixed, so it suits a metric's label.
            pub fn label(&self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                    Self::Other(_) => "other",
                }
            }

            /// Returns the HTTP statuses with which clients receive this code; none if no error response to a client
            /// has it.
            pub fn statuses(&self) -> &'static [u16] {
                match self {
                    $(Self::$variant => &[$($status),*],)+
                    Self::Other(_) => &[],
                }
            }

            /// Returns the meaning of a known code and the fields of its `details`, in Markdown.
            pub fn description(&self) -> Option<&'static str> {
                match self {
                    $(Self::$variant => Some(concat!($($description),+).trim_start()),)+
                    Self::Other(_) => None,
                }
            }
        }

        impl From<&str> for ErrorCode {
            fn from(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)+
                    _ => Self::Other(name.to_owned()),
                }
            }
        }
    };
}

error_codes! {
    /// The request is malformed. Details: `unknown_parameter`, if that is the cause.
    InvalidRequest = "invalid_request" [400],
    /// The revision does not exist yet. Details: `requested`, `current`.
    FutureRevision = "future_revision" [400],
    /// The transaction modifies a key twice.
    DuplicateKey = "duplicate_key" [400],
    /// The transaction exceeds `max_txn_ops`, or the limit on all depths together. Details: `count`, `limit`.
    TooManyOperations = "too_many_operations" [400],
    /// The TTL exceeds the maximum. Details: `ttl`, `limit`.
    LeaseTtlTooLarge = "lease_ttl_too_large" [400],
    /// A client used the peer port, or a peer used the client port. With 409, a member's address is not its peer
    /// port. Details: `port`, the correct one.
    WrongPort = "wrong_port" [400, 409],
    /// The cluster secret is missing or wrong.
    InvalidClusterSecret = "invalid_cluster_secret" [401],
    /// The request comes from another host without a credential, and authentication has never been enabled.
    RemoteAccessDenied = "remote_access_denied" [401],
    /// The request has no credentials.
    Unauthenticated = "unauthenticated" [401],
    /// The token is invalid or has expired. Log in again.
    InvalidToken = "invalid_token" [401],
    /// The JWT predates a change to users or roles. Log in again.
    OldAuthRevision = "old_auth_revision" [401],
    /// The user name or password is wrong.
    WrongPassword = "wrong_password" [401],
    /// The user has no password.
    NoPassword = "no_password" [401],
    /// The user lacks a permission. Details: `user`, `permission`, `resource`; absent if permissions changed
    /// repeatedly during the request.
    PermissionDenied = "permission_denied" [403],
    /// The request's `Origin` is not allowed.
    OriginNotAllowed = "origin_not_allowed" [403],
    /// The request's `Host` is not allowed.
    UnknownHost = "unknown_host" [403],
    /// The console mode forbids writes.
    ReadOnly = "read_only" [403],
    /// The key, member or quota does not exist. Details: `revision`.
    NotFound = "not_found" [404],
    /// The path does not exist.
    UnknownRoute = "unknown_route" [404],
    /// The lease does not exist or has expired. Details: `lease`.
    LeaseNotFound = "lease_not_found" [404],
    /// `keep_value` or `keep_lease` refers to a missing key.
    KeyNotFound = "key_not_found" [404],
    /// The user does not exist.
    UserNotFound = "user_not_found" [404],
    /// The role does not exist.
    RoleNotFound = "role_not_found" [404],
    /// The user does not have the role.
    RoleNotGranted = "role_not_granted" [404],
    /// The role has no permission on exactly these keys.
    PermissionNotGranted = "permission_not_granted" [404],
    /// The path does not support the method. See the `Allow` header. Details: `allow`.
    MethodNotAllowed = "method_not_allowed" [405],
    /// The `X-Kvorum-Cluster` header names a different cluster.
    WrongCluster = "wrong_cluster" [409],
    /// The idempotency key was used for a different write.
    IdempotencyMismatch = "idempotency_mismatch" [409],
    /// The request's stamp is too old or from another cluster.
    StaleStamp = "stale_stamp" [409],
    /// The lease ID is in use. Details: `lease`.
    LeaseExists = "lease_exists" [409],
    /// The cluster or the user has reached the lease limit.
    TooManyLeases = "too_many_leases" [409],
    /// The write **was applied**, but its response is too large or no longer stored. Details: `revision`.
    ResponseUnavailable = "response_unavailable" [409],
    /// Authentication is not enabled.
    AuthDisabled = "auth_disabled" [409],
    /// The user already exists.
    UserExists = "user_exists" [409],
    /// The user still has an old password, which must be dropped before the next rotation.
    OldPasswordExists = "old_password_exists" [409],
    /// The role already exists.
    RoleExists = "role_exists" [409],
    /// Authentication cannot be enabled without the user `root`.
    NoRootUser = "no_root_user" [409],
    /// Authentication cannot be enabled while the user `root` lacks the role `root`.
    NoRootRole = "no_root_role" [409],
    /// The node cannot sign tokens.
    NoSigningKey = "no_signing_key" [409],
    /// A node already belongs to a cluster.
    AlreadyInitialized = "already_initialized" [409],
    /// Another membership change is running.
    MembershipChangeInProgress = "membership_change_in_progress" [409],
    /// A member has not responded at its new address yet.
    AddressUpdateInProgress = "address_update_in_progress" [409],
    /// A node advertises an address other than the one in the membership.
    MemberAddressMismatch = "member_address_mismatch" [409],
    /// The ID or address belongs to another member.
    NodeIdInUse = "node_id_in_use" [409],
    /// The node at that address has another ID, belongs to another cluster or runs an older release.
    WrongNode = "wrong_node" [409],
    /// Too few voters are ready for the change.
    NoQuorum = "no_quorum" [409],
    /// The target of a leadership transfer is not a voter.
    NotAVoter = "not_a_voter" [409],
    /// No voter is ready to take over leadership.
    UnreachableSuccessor = "unreachable_successor" [409],
    /// Leadership did not move to its target.
    LeaderTransferFailed = "leader_transfer_failed" [409],
    /// A member is down or runs an older release.
    UpgradeIncomplete = "upgrade_incomplete" [409],
    /// The node is empty or catching up, and cannot provide a snapshot.
    NoDataYet = "no_data_yet" [409],
    /// The node has no room to sort a snapshot for etcd.
    DiskFull = "disk_full" [409],
    /// The request conflicts with the node's or the cluster's state in another way.
    Conflict = "conflict" [409],
    /// The revision has been compacted. Details: `requested`, `oldest`.
    Compacted = "compacted" [410],
    /// The precondition is false. Details: `mod_revision`, `revision`.
    ConditionFailed = "condition_failed" [412],
    /// A key, value or body exceeds its limit. Details: `what`, `size`, `limit`, `option`.
    TooLarge = "too_large" [413],
    /// The request deletes too much. Delete smaller ranges, as `kvorum del --prefix --chunked` does. Details:
    /// `max_keys`, `max_bytes`.
    DeletionTooLarge = "deletion_too_large" [413],
    /// The puts of a transaction keep or overwrite too many bytes of values. Put fewer keys at a time. Details:
    /// `max_bytes`.
    RewriteTooLarge = "rewrite_too_large" [413],
    /// A write transaction scans too much. Read in a separate request. Details: `max_keys`, `max_bytes`.
    ScanTooLarge = "scan_too_large" [413],
    /// The result of a read is too large. Details: `limit`.
    ResponseTooLarge = "response_too_large" [413],
    /// Users and roles have reached their size limit.
    AuthStoreFull = "auth_store_full" [413],
    /// The node is shedding load. Details: `limit`.
    Overloaded = "overloaded" [429],
    /// This client exceeds its fair share or a per-user limit. Details: `limit`.
    Throttled = "throttled" [429],
    /// This node's files are corrupt. Try another node. Details: `cursor`.
    StorageCorrupt = "storage_corrupt" [500],
    /// The `CORRUPT` alarm is active. Details: `member`.
    CorruptAlarm = "corrupt_alarm" [500],
    /// The node has failed and is stopping.
    Internal = "internal" [500],
    /// The leader changed. The request was not executed. Details: `leader_id`, `leader_addr`.
    NotLeader = "not_leader" [503],
    /// No leader, no quorum or no free connection. The request was not executed. Details: `uninitialized` if the
    /// node is not initialised; `corrupt_log` if it awaits repair.
    Unavailable = "unavailable" [503],
    /// A read timed out, or a management operation is still running. With 408, the request body arrived too slowly.
    /// Details: `matched_index`, `last_log_index` for a learner.
    Timeout = "timeout" [408, 504],
    /// The write **may still commit**.
    OutcomeUnknown = "outcome_unknown" [504],
    /// The `NOSPACE` alarm is active. Deletes and compaction still work. Details: `member`.
    NoSpace = "no_space" [507],
    /// What the request deletes or rewrites may not fit on a member's disk. It was not executed. Details:
    /// `available_bytes`, `member`.
    InsufficientSpace = "insufficient_space" [507],
    /// The write would exceed a prefix quota. Details: `prefix`; `limit` and `bytes` if you may read the prefix.
    QuotaExceeded = "quota_exceeded" [507],

    // Only the access log has this code, because the response has no body.
    /// The client's cached copy is current.
    NotModified = "not_modified" [],

    // Nodes send these only to each other.
    /// The node belongs to no cluster yet, so a leader must admit it.
    Uninitialized = "uninitialized" [],
    /// The node is catching up or has corrupt data.
    MayNotVote = "may_not_vote" [],
    /// The node's committed entries contradict the leader's log.
    LogDiverged = "log_diverged" [],
    /// The node may have voted for a newer leader.
    OutdatedLeader = "outdated_leader" [],
    /// The node has stored the snapshot, and installs it at its next start.
    KeptForRecovery = "kept_for_recovery" [],
    /// The snapshot is corrupt on its sender, which must verify its files.
    CorruptSnapshot = "corrupt_snapshot" [],
    /// The node is quarantined with a corrupt Raft log.
    CorruptLog = "corrupt_log" [],

    // The client detects these itself.
    /// An argument is invalid, and nothing was sent.
    InvalidInput = "invalid_input" [],
    /// No endpoint could be reached.
    Unreachable = "unreachable" [],
    /// The endpoint does not respond like a Kvorum node.
    Protocol = "protocol" [],
    /// The server does not support users and roles.
    NotServed = "not_served" [],
    /// The lease could not be renewed within its TTL.
    LeaseLost = "lease_lost" [],
}

impl ErrorCode {
    /// Returns the code as it is on the wire.
    pub fn as_str(&self) -> &str {
        if let Self::Other(name) = self { name } else { self.label() }
    }

    /// Returns whether this rejection of a retry also holds for an earlier attempt whose outcome is unknown.
    ///
    /// That is so if the cluster remembers the rejection under the idempotency key, or returns it for every attempt.
    /// After any other code, and after any unknown one, the earlier attempt may still commit.
    pub fn is_conclusive(&self) -> bool {
        match self {
            Self::FutureRevision
            | Self::DuplicateKey
            | Self::LeaseTtlTooLarge
            | Self::LeaseNotFound
            | Self::KeyNotFound
            | Self::UserNotFound
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::ResponseUnavailable
            | Self::AuthDisabled
            | Self::RoleExists
            | Self::NoRootUser
            | Self::NoRootRole
            | Self::Compacted
            | Self::ConditionFailed => true,
            Self::InvalidRequest
            | Self::TooManyOperations
            | Self::WrongPort
            | Self::InvalidClusterSecret
            | Self::RemoteAccessDenied
            | Self::Unauthenticated
            | Self::InvalidToken
            | Self::OldAuthRevision
            | Self::WrongPassword
            | Self::NoPassword
            | Self::PermissionDenied
            | Self::OriginNotAllowed
            | Self::UnknownHost
            | Self::ReadOnly
            | Self::NotFound
            | Self::UnknownRoute
            | Self::MethodNotAllowed
            | Self::WrongCluster
            | Self::IdempotencyMismatch
            | Self::StaleStamp
            | Self::LeaseExists
            | Self::TooManyLeases
            | Self::UserExists
            | Self::OldPasswordExists
            | Self::NoSigningKey
            | Self::AlreadyInitialized
            | Self::MembershipChangeInProgress
            | Self::AddressUpdateInProgress
            | Self::MemberAddressMismatch
            | Self::NodeIdInUse
            | Self::WrongNode
            | Self::NoQuorum
            | Self::NotAVoter
            | Self::UnreachableSuccessor
            | Self::LeaderTransferFailed
            | Self::UpgradeIncomplete
            | Self::NoDataYet
            | Self::DiskFull
            | Self::Conflict
            | Self::TooLarge
            | Self::DeletionTooLarge
            | Self::RewriteTooLarge
            | Self::ScanTooLarge
            | Self::ResponseTooLarge
            | Self::AuthStoreFull
            | Self::Overloaded
            | Self::Throttled
            | Self::StorageCorrupt
            | Self::CorruptAlarm
            | Self::Internal
            | Self::NotLeader
            | Self::Unavailable
            | Self::Timeout
            | Self::OutcomeUnknown
            | Self::NoSpace
            | Self::InsufficientSpace
            | Self::QuotaExceeded
            | Self::NotModified
            | Self::Uninitialized
            | Self::MayNotVote
            | Self::LogDiverged
            | Self::OutdatedLeader
            | Self::KeptForRecovery
            | Self::CorruptSnapshot
            | Self::CorruptLog
            | Self::InvalidInput
            | Self::Unreachable
            | Self::Protocol
            | Self::NotServed
            | Self::LeaseLost
            | Self::Other(_) => false,
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Compares the name on the wire, which keeps working when a later release gives an [`ErrorCode::Other`] a variant.
impl PartialEq<str> for ErrorCode {
    fn eq(&self, name: &str) -> bool {
        self.as_str() == name
    }
}

impl PartialEq<&str> for ErrorCode {
    fn eq(&self, name: &&str) -> bool {
        self == *name
    }
}

impl Serialize for ErrorCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for ErrorCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|name| Self::from(name.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_code_round_trips_through_its_name() {
        for code in ErrorCode::KNOWN {
            assert_eq!(&ErrorCode::from(code.as_str()), code);
        }
    }

    #[test]
    fn unknown_code_keeps_its_name_and_is_not_conclusive() {
        let code = ErrorCode::from("from_the_future");
        assert_eq!((code.as_str(), code.label()), ("from_the_future", "other"));
        assert!(!code.is_conclusive());
    }

    #[test]
    fn conclusive_codes_are_those_that_the_state_machine_decides() {
        let conclusive = ErrorCode::KNOWN.iter().filter(|code| code.is_conclusive());
        let mut names: Vec<_> = conclusive.map(ErrorCode::as_str).collect();
        names.sort_unstable();
        let expected = [
            "auth_disabled",
            "compacted",
            "condition_failed",
            "duplicate_key",
            "future_revision",
            "key_not_found",
            "lease_not_found",
            "lease_ttl_too_large",
            "no_root_role",
            "no_root_user",
            "permission_not_granted",
            "response_unavailable",
            "role_exists",
            "role_not_found",
            "role_not_granted",
            "user_not_found",
        ];
        assert_eq!(names, expected);
    }
}
