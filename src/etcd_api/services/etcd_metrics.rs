//! The node's metrics under etcd's names, so that dashboards, alerts and agents built for etcd report
//! correctly on Kvorum.
//!
//! Most are Kvorum's own metrics renamed. A metric that the caller may not see is omitted here too.

use kvorum_config::ETCD_CLUSTER_VERSION;
use kvorum_core::metrics::Conversion::{Gauge, Peer, Same};
use kvorum_core::metrics::{Conversion, MetricSet};

use super::super::ETCD_VERSION;
use crate::service::{MetricsVisibility, Service};

/// Kvorum's name of a metric, etcd's name, and the conversion between them. Counters get a `_total` suffix on
/// both sides.
const NAMES: &[(&str, &str, Conversion)] = &[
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
    // The etcd 3.3 names, which many dashboards still use.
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

/// Adds the metrics of `service` that `visibility` permits.
pub(super) async fn collect_metrics(service: &Service, visibility: &MetricsVisibility, out: &mut MetricSet) {
    if let Some(keys) = service.count_keys(visibility).await {
        out.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys", keys);
    }
    let native = service.metrics(visibility);
    for &(native_name, etcd_name, recast) in NAMES {
        out.copy(&native, native_name, etcd_name, recast);
    }

    let etcd_metrics = service.etcd_metrics();
    let label = |name, value: &str| vec![(name, value.to_owned())];
    let version = "The etcd version whose API is served";
    out.gauges("etcd_server_version", version, [(label("server_version", ETCD_VERSION), 1)]);
    out.gauges("etcd_cluster_version", version, [(label("cluster_version", ETCD_CLUSTER_VERSION), 1)]);
    let id = format!("{:x}", service.node_id());
    out.gauges("etcd_server_id", "Member id in hexadecimal", [(label("server_id", &id), 1)]);

    out.gauge("etcd_server_is_learner", "Whether this member is a learner (0 or 1)", etcd_metrics.is_learner);
    out.gauge("etcd_server_proposals_pending", "Number of pending proposals", etcd_metrics.pending_writes);
    let failed = "Valid writes that were not executed or whose outcome is unknown";
    out.counter("etcd_server_proposals_failed", failed, etcd_metrics.failed_writes);

    out.counter(
        "etcd_debugging_lease_renewed",
        "Leases renewed by this member as leader",
        etcd_metrics.leader_renewals,
    );
    if let Some(counts) = service.op_counts(visibility) {
        out.counter("etcd_debugging_lease_revoked", "Leases revoked or expired", counts.revocations as u64);
        out.ttl_histogram(
            "etcd_debugging_lease_ttl_total",
            "TTLs of granted leases in seconds",
            counts.grants,
        );
    }

    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_debugging_mvcc_db_total_size_in_bytes"] {
        out.gauge(name, "Size of the state in bytes, including garbage", etcd_metrics.total_bytes);
    }
    let in_use = "Size of the state in bytes, excluding garbage";
    out.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", in_use, etcd_metrics.used_bytes);
    let quota = "Size in bytes at which writes are rejected, given the quota and the disk";
    out.gauge("etcd_server_quota_backend_bytes", quota, etcd_metrics.max_bytes);

    let always_zero = "Always 0, because there is no v2 store";
    out.counter("etcd_debugging_store_expires", always_zero, 0);
    out.counters("etcd_debugging_store_reads", always_zero, [(label("action", "get"), 0)]);
    out.counters("etcd_debugging_store_writes", always_zero, [(label("action", "set"), 0)]);
}
