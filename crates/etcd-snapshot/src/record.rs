//! Schema of etcd's buckets: names, keys and value encodings.
//!
//! Revisions and lease ids are big-endian, so that keys sort in numeric order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The buckets of an etcd 3.5 database, sorted by name.
pub(crate) const BUCKETS: [&str; 10] = [
    ALARM_BUCKET,
    AUTH_BUCKET,
    ROLES_BUCKET,
    USERS_BUCKET,
    "cluster",
    KEY_BUCKET,
    LEASE_BUCKET,
    MEMBERS_BUCKET,
    "members_removed",
    META_BUCKET,
];
pub(crate) const KEY_BUCKET: &str = "key";
pub(crate) const LEASE_BUCKET: &str = "lease";
pub(crate) const MEMBERS_BUCKET: &str = "members";
pub(crate) const META_BUCKET: &str = "meta";
pub(crate) const CLUSTER_BUCKET: &str = "cluster";
pub(crate) const ALARM_BUCKET: &str = "alarm";
pub(crate) const AUTH_BUCKET: &str = "auth";
pub(crate) const ROLES_BUCKET: &str = "authRoles";
pub(crate) const USERS_BUCKET: &str = "authUsers";
/// Kvorum's own bucket, which etcd ignores: the revisions of the puts whose lease was removed. It sorts after [`BUCKETS`].
pub(crate) const DETACHED_BUCKET: &str = "migrationDetached";

pub(crate) const CONF_STATE: &str = "confState";
pub(crate) const CONSISTENT_INDEX: &str = "consistent_index";
pub(crate) const FINISHED_COMPACTION: &str = "finishedCompactRev";
pub(crate) const SCHEDULED_COMPACTION: &str = "scheduledCompactRev";
pub(crate) const STORAGE_VERSION: &str = "storageVersion";
pub(crate) const TERM: &str = "term";
pub(crate) const CLUSTER_VERSION: &str = "clusterVersion";
pub(crate) const AUTH_ENABLED: &str = "authEnabled";
/// Kvorum's own record, which etcd ignores.
pub(crate) const AUTH_WAS_DISABLED: &str = "kvorumAuthWasDisabled";
pub(crate) const AUTH_REVISION: &str = "authRevision";

/// Suffix of a tombstone's key.
const TOMBSTONE: u8 = b't';

/// The position of a change: `main` numbers transactions, and `sub` the changes within one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The transaction's revision.
    pub main: i64,
    /// Index of the change within the transaction, from 0.
    pub sub: i64,
}

impl Revision {
    /// Encodes the bucket key of a change at this revision.
    pub(crate) fn key(self, is_tombstone: bool) -> Vec<u8> {
        let mut key = Vec::with_capacity(18);
        key.extend_from_slice(&self.main.to_be_bytes());
        key.push(b'_');
        key.extend_from_slice(&self.sub.to_be_bytes());
        if is_tombstone {
            key.push(TOMBSTONE);
        }
        key
    }

    /// Parses a bucket key into its revision and whether it is a tombstone.
    pub(crate) fn parse(key: &[u8]) -> Option<(Self, bool)> {
        let (main, rest) = key.split_first_chunk()?;
        let (sub, end) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let is_tombstone = match end {
            [] => false,
            [TOMBSTONE] => true,
            _ => return None,
        };
        let revision = Self { main: i64::from_be_bytes(*main), sub: i64::from_be_bytes(*sub) };
        (revision.main >= 0 && revision.sub >= 0).then_some((revision, is_tombstone))
    }
}

/// One version of a key: etcd's `mvccpb.KeyValue`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyValue {
    /// The key; never empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The main revision at which the key was created.
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    /// The main revision of this write.
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    /// Number of writes since the key was created, starting at 1.
    #[prost(int64, tag = "4")]
    pub version: i64,
    /// The value.
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    /// The lease that the key is attached to; 0 if none.
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

/// A change to a key at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The key was written.
    Put(KeyValue),
    /// The key was deleted, or its lease expired or was revoked.
    Delete {
        /// The key; never empty.
        key: Bytes,
    },
}

impl Event {
    /// Returns the affected key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put(put) => &put.key,
            Self::Delete { key } => key,
        }
    }
}

/// A lease: etcd's `leasepb.Lease`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Lease {
    /// The lease id; greater than 0.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// Remaining TTL in seconds at the last checkpoint. 0 means no checkpoint, and the lease restarts with
    /// the full `ttl`.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// An active alarm: etcd's `etcdserverpb.AlarmMember`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct Alarm {
    /// The member that the alarm applies to.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// [`Self::NOSPACE`] or [`Self::CORRUPT`].
    #[prost(int32, tag = "2")]
    pub kind: i32,
}

impl Alarm {
    /// The storage quota is exhausted.
    pub const NOSPACE: i32 = 1;
    /// The data may be corrupt.
    pub const CORRUPT: i32 = 2;
}

/// Users and roles, and whether authentication is enabled.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Auth {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// Whether it is off because an operator has disabled it. Only Kvorum's snapshots say so.
    pub was_disabled: bool,
    /// The auth revision, which counts changes from 1; 0 if there has been none.
    pub revision: u64,
    /// The users, in any order.
    pub users: Vec<User>,
    /// The roles, in any order.
    pub roles: Vec<Role>,
}

impl std::fmt::Debug for Auth {
    /// Omits password hashes.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { enabled, revision, users, roles, .. } = self;
        let names: Vec<_> = users.iter().map(|user| String::from_utf8_lossy(&user.name)).collect();
        write!(f, "Auth {{ enabled: {enabled}, revision: {revision}, users: {names:?}, roles: {roles:?} }}")
    }
}

/// A user: etcd's `authpb.User`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct User {
    /// The name.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The bcrypt hash of the password; empty if there is none.
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    /// The names of the user's roles.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// The options that the user was created with.
    #[prost(message, optional, tag = "4")]
    pub options: Option<UserOptions>,
}

/// User creation options: etcd's `authpb.UserAddOptions`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct UserOptions {
    /// Whether the user can authenticate only with a client certificate.
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}

/// A role: etcd's `authpb.Role`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Role {
    /// The name.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The role's permissions.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// A permission on a key range: etcd's `authpb.Permission`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Permission {
    /// [`Self::READ`], [`Self::WRITE`] or [`Self::READ_WRITE`].
    #[prost(int32, tag = "1")]
    pub kind: i32,
    /// The first key.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// Exclusive end of the range; empty for a single key, a zero byte for an unbounded range.
    #[prost(bytes = "bytes", tag = "3")]
    pub range_end: Bytes,
}

impl Permission {
    /// Read permission.
    pub const READ: i32 = 0;
    /// Write permission.
    pub const WRITE: i32 = 1;
    /// Read and write permission.
    pub const READ_WRITE: i32 = 2;
}

/// A cluster member, as etcd stores it. A restore replaces all members with those on its command line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id.
    pub id: u64,
    /// The member's peer URLs.
    #[serde(rename = "peerURLs", default, deserialize_with = "null_is_empty")]
    pub peer_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    #[serde(rename = "isLearner", default, skip_serializing_if = "is_false")]
    pub is_learner: bool,
    /// The member's name; empty until it has started.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The member's client URLs.
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the serializer passes fields by reference")]
fn is_false(value: &bool) -> bool {
    !value
}

/// etcd encodes an unset list as `null`.
fn null_is_empty<'de, D: serde::Deserializer<'de>>(source: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(source)?.unwrap_or_default())
}

/// etcd's Raft configuration: the voters and learners.
#[derive(Debug, Serialize)]
pub(crate) struct ConfState {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) learners: Vec<u64>,
    pub(crate) auto_leave: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn revision_key_round_trips_and_preserves_order(
            a in (0..i64::MAX, 0..i64::MAX), b in (0..i64::MAX, 0..i64::MAX), is_tombstone in any::<bool>(),
        ) {
            let [a, b] = [a, b].map(|(main, sub)| Revision { main, sub });
            prop_assert_eq!(Revision::parse(&a.key(is_tombstone)), Some((a, is_tombstone)));
            if a != b {
                prop_assert_eq!(a.key(is_tombstone) < b.key(!is_tombstone), a < b);
            }
        }

        #[test]
        fn revision_parse_never_panics(key in proptest::collection::vec(any::<u8>(), 0..20)) {
            if let Some((revision, is_tombstone)) = Revision::parse(&key) {
                prop_assert_eq!(revision.key(is_tombstone), key);
            }
        }
    }

    #[test]
    fn member_json_matches_etcd() {
        let json = r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default","clientURLs":["http://localhost:2379"]}"#;
        let member: Member = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&member).unwrap(), json);
        let learner: Member = serde_json::from_str(r#"{"id":1,"peerURLs":null,"isLearner":true}"#).unwrap();
        assert!(learner.is_learner && learner.peer_urls.is_empty() && learner.name.is_empty());
    }
}
