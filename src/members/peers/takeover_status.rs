//! What a handshake reports about a takeover, and what an operator should do about a member that blocks one. That member
//! takes no part in it, but logs the same advice as the others.

use std::collections::BTreeMap;

use kvorum_config::EtcdPosition;
use serde::{Deserialize, Serialize};

/// The hash of a member's keys in etcd, by revision. It is `None` if the revision is compacted or cannot be read.
pub(crate) type KeyHashes = BTreeMap<i64, Option<u64>>;

/// A node's progress in taking over etcd's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverStatus {
    /// The position of etcd's data, which cannot change during this incarnation.
    pub position: EtcdPosition,
    /// The size of the state in bytes, from the import until its cluster is bootstrapped.
    pub imported_bytes: Option<u64>,
    /// Free disk space beyond the reserve, in bytes.
    pub available_bytes: u64,
    /// Whether etcd can no longer start on the node's data directory.
    pub is_locked_out: bool,
    /// Its hashes at the members' revisions, once it has computed them. Absent if it runs 0.1.0, which computes none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hashes: Option<KeyHashes>,
}

/// How to restore a member so that it matches others that were restored.
pub(crate) const RESTORE_ADVICE: &str = "restore the same snapshot into a new data directory, with the same --initial-cluster and --initial-cluster-token";

/// How to go on without a member whose data is unusable. Starting etcd on that member would not do: it refuses a directory
/// in which Kvorum has started empty, and can replay its log twice on one that was restored alone.
pub(crate) const REMOVAL_ADVICE: &str = "stop Kvorum on all members, undo any lock-out, start etcd on the others, remove that member with `etcdctl member remove`, write one key, and repeat the takeover without it. If the others are no quorum, or one has completed the takeover, instead see \"Going on without a member\" in docs/how-to/take-over-etcd.md";

/// Returns what to do about a member without data, given whether another member was just restored.
pub(crate) fn empty_member_advice(is_restored: bool) -> String {
    if is_restored {
        return format!("If it is right, on the member without data {RESTORE_ADVICE}");
    }
    format!("If that member's data is lost, {REMOVAL_ADVICE}")
}
