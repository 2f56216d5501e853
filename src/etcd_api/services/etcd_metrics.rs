//! The node's figures under the names that etcd has for them, so that dashboards, alerts and agents
//! that are made for etcd tell the truth of Kvorum.
//!
//! Most are figures of Kvorum's own under another name. A figure that the caller may not see is missing here
//! too.

use super::super::ETCD_LEVEL;
use crate::config::MINOR_LEVEL;
use crate::metrics::Recast::{Gauge, Peer, Same};
use crate::metrics::{Figures, Recast};
use crate::service::{Service, Sight};

/// Kvorum's name of a figure, etcd's, and how the two differ. Counters get `_total` appended, on either side.
const NAMES: &[(&str, &str, Recast)] = &[
    ("raft_has_leader", "etcd_server_has_leader", Same),
    ("raft_is_leader", "etcd_server_is_leader", Same),
    ("raft_leader_changes", "etcd_server_leader_changes_seen", Same),
    ("raft_committed_index", "etcd_server_proposals_committed_total", Same),
    ("raft_applied_index", "etcd_server_proposals_applied_total", Same),
    ("raft_late_heartbeats", "etcd_server_heartbeat_send_failures", Same),
    ("slow_requests", "etcd_server_slow_apply", Same),
    ("read_index_slow_rounds", "etcd_server_slow_read_indexes", Same),
    ("read_index_failed_rounds", "etcd_server_read_indexes_failed", Same),
    ("raft_log_fsync_duration_seconds", "etcd_disk_wal_fsync_duration_seconds", Same),
    ("raft_log_appended_bytes", "etcd_disk_wal_write_bytes_total", Gauge),
    ("apply_duration_seconds", "etcd_disk_backend_commit_duration_seconds", Same),
    ("snapshot_sync_duration_seconds", "etcd_snap_db_fsync_duration_seconds", Same),
    ("store_puts", "etcd_mvcc_put", Same),
    ("store_deletes", "etcd_mvcc_delete", Same),
    ("store_ranges", "etcd_mvcc_range", Same),
    ("store_txns", "etcd_mvcc_txn", Same),
    // The names of etcd 3.3, which many dashboards still have.
    ("store_puts", "etcd_debugging_mvcc_put", Same),
    ("store_deletes", "etcd_debugging_mvcc_delete", Same),
    ("store_ranges", "etcd_debugging_mvcc_range", Same),
    ("store_txns", "etcd_debugging_mvcc_txn", Same),
    ("revision", "etcd_debugging_mvcc_current_revision", Same),
    ("compacted_revision", "etcd_debugging_mvcc_compact_revision", Same),
    ("compacted_versions", "etcd_debugging_mvcc_db_compaction_keys", Same),
    ("watch_sessions", "etcd_debugging_mvcc_watch_stream_total", Same),
    ("watch_watchers", "etcd_debugging_mvcc_watcher_total", Same),
    ("watch_unsynced_watchers", "etcd_debugging_mvcc_slow_watcher_total", Same),
    ("watch_queue_revisions", "etcd_debugging_mvcc_pending_events_total", Same),
    ("watch_events", "etcd_debugging_mvcc_events", Same),
    ("leases_granted", "etcd_debugging_lease_granted", Same),
    ("leases_expired", "etcd_debugging_server_lease_expired", Same),
    ("etcd_received_bytes", "etcd_network_client_grpc_received_bytes", Same),
    ("etcd_sent_bytes", "etcd_network_client_grpc_sent_bytes", Same),
    ("peer_sent_bytes", "etcd_network_peer_sent_bytes", Peer("To")),
    ("peer_received_bytes", "etcd_network_peer_received_bytes", Peer("From")),
    ("peer_failures", "etcd_network_peer_sent_failures", Peer("To")),
    ("peer_round_trip_seconds", "etcd_network_peer_round_trip_time_seconds", Peer("To")),
    ("process_open_fds", "os_fd_used", Same),
    ("process_max_fds", "os_fd_limit", Same),
    ("process_open_fds", "process_open_fds", Same),
    ("process_max_fds", "process_max_fds", Same),
];

/// Adds the figures of `service` that a caller with `sight` gets.
pub(super) async fn add(service: &Service, sight: &Sight, out: &mut Figures) {
    if let Some(keys) = service.count_keys(sight).await {
        out.gauge("etcd_debugging_mvcc_keys_total", "Keys that exist", keys);
    }
    let own = service.figures(sight);
    for &(ours, etcds, recast) in NAMES {
        out.copy(&own, ours, etcds, recast);
    }

    let vitals = service.vitals();
    let label = |name, value: &str| vec![(name, value.to_owned())];
    let version = "The version of etcd whose interface is served";
    out.gauges("etcd_server_version", version, [(label("server_version", ETCD_LEVEL), 1)]);
    out.gauges("etcd_cluster_version", version, [(label("cluster_version", MINOR_LEVEL), 1)]);
    let id = format!("{:x}", service.node_id());
    out.gauges("etcd_server_id", "The member's id in hexadecimal form", [(label("server_id", &id), 1)]);
    out.gauge("etcd_server_is_learner", "Whether it has no vote (0 or 1)", vitals.is_learner);
    out.gauge("etcd_server_proposals_pending", "Writes that wait for their outcome", vitals.waiting_writes);
    let failed = "Valid writes that were not carried out, or whose outcome is unknown";
    out.counter("etcd_server_proposals_failed", failed, vitals.failed_writes);
    for name in [
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_debugging_mvcc_db_total_size_in_bytes",
    ] {
        out.gauge(name, "Bytes of the data, of which none wait for a defragmentation", vitals.used_bytes);
    }
    let quota = "Bytes that the data may grow to before writes are refused, by the quota and on this disk";
    out.gauge("etcd_server_quota_backend_bytes", quota, vitals.most_bytes);

    let none = "Always 0, because there is no store of version 2";
    out.counter("etcd_debugging_store_expires", none, 0);
    out.counters("etcd_debugging_store_reads", none, [(label("action", "get"), 0)]);
    out.counters("etcd_debugging_store_writes", none, [(label("action", "set"), 0)]);
}
