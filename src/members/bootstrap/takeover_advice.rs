//! What an operator should do about a member that blocks a takeover. That member and the others log the same advice.

/// How to restore a member so that it matches others that were restored.
pub(super) const RESTORE_ADVICE: &str = "restore the same snapshot into a new data directory, with the same --initial-cluster and --initial-cluster-token";

/// How to go on without a member whose data is unusable. Starting etcd on that member would not do: it refuses a directory
/// in which Kvorum has started empty, and can replay its log twice on one that was restored alone.
pub(super) const REMOVAL_ADVICE: &str = "stop Kvorum on all members, undo any lock-out, start etcd on the others, remove that member with `etcdctl member remove`, write one key, and repeat the takeover without it. If the others are no quorum, or one has completed the takeover, instead see \"Going on without a member\" in docs/how-to/take-over-etcd.md";

/// Returns what to do about a member without data, given whether another member was just restored.
pub(super) fn empty_member_advice(is_restored: bool) -> String {
    if is_restored {
        return format!("If it is right, on the member without data {RESTORE_ADVICE}");
    }
    format!("If that member's data is lost, {REMOVAL_ADVICE}")
}
