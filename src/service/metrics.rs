//! Node metrics: the base API's JSON and the Prometheus text format.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::auth::Principal;
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_core::metrics::MetricSet;
use kvorum_mvcc::{OpCounts, ResponseBudget, ScanBudget, Store};
use openraft::ServerState;
use serde_json::{Value, json};

use super::Service;
use crate::admission::client_info::Client;
use crate::deadline::Deadline;
use crate::members::state::NodeState;
use crate::openraft_network::metrics::PeerMetrics;

/// Node metrics that only the etcd API exposes.
#[derive(Debug)]
pub struct EtcdMetrics {
    /// Whether this node is a learner.
    pub is_learner: bool,
    /// Number of pending proposals.
    pub pending_writes: usize,
    /// Number of valid writes that were not executed or whose outcome is unknown.
    pub failed_writes: u64,
    /// Number of successful lease renewals that this node has executed as the leader, through whichever member.
    pub leader_renewals: u64,
    /// Size of the state in bytes, including garbage. Like etcd's database size, it excludes the Raft log.
    pub total_bytes: u64,
    /// The part of that which is not garbage, and counts against a backend quota.
    pub used_bytes: u64,
    /// The size at which writes that add data are rejected, given the quota and the free disk space.
    pub max_bytes: u64,
}

/// Which metrics a client may see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetricsVisibility {
    /// All metrics, except those of prefixes that this principal may not read.
    Authenticated(Principal),
    /// All of Prometheus' metrics, except those of prefixes. Raft's have no member addresses.
    WithoutPrefixes,
    /// Only metrics that reveal no member addresses, configuration or prefixes. Key and revision counts are included
    /// only with etcd's flags.
    Public,
}

/// Metrics that reveal information about the stored data.
const DATA_METRICS: [&str; 8] = [
    "revision",
    "compacted_revision",
    "compacted_versions",
    "keys_estimate",
    "store_puts",
    "store_deletes",
    "leases",
    "leases_granted",
];

/// How long a scrape waits for the key count. The next scrape resumes where this one stopped.
const KEY_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

impl Service {
    /// Returns the Raft metrics as the JSON of `/metrics`.
    pub fn raft_metrics(&self, visibility: &MetricsVisibility) -> Value {
        let metrics = self.node.metrics();
        let membership = &metrics.membership_config;

        // The members' addresses are not public.
        let mut nodes = serde_json::Map::new();
        if matches!(visibility, MetricsVisibility::Authenticated(_)) {
            for (id, member) in membership.nodes() {
                nodes.insert(id.to_string(), json!({"addr": member.addr}));
            }
        }

        let replication = metrics.replication.as_ref().map(|replication| {
            let entries = replication.iter().map(|(id, log_id)| (id.to_string(), json!(log_id)));
            Value::Object(entries.collect())
        });
        json!({
            "id": metrics.id,
            "current_term": metrics.current_term,
            "current_leader": self.consensus.readiness.leader(),
            "state": format!("{:?}", metrics.state),
            "vote": metrics.vote,
            "last_log_index": metrics.last_log_index,
            "last_applied": metrics.last_applied.map(|log_id| log_id.index),
            "snapshot": metrics.snapshot,
            "purged": metrics.purged,
            "membership": {
                "log_id": membership.log_id(),
                "configs": membership.get_joint_config(),
                "nodes": nodes,
            },
            "replication": replication,
        })
    }

    /// Returns the metrics that only the etcd API exposes.
    pub fn etcd_metrics(&self) -> EtcdMetrics {
        let store = self.node.state_machine.mvcc();
        let space = &self.node.space;
        let quota = self.node.backend_quota.read();

        let used_bytes = quota.map_or_else(|| store.kept_bytes(None), |(used, _)| used);
        // Unflushed data is in use, but not on disk yet.
        let total_bytes = store.disk_bytes().max(used_bytes);
        let disk_limit = max_size(total_bytes, space.usage().free, space.reserve());
        let logged_renewals = self.node.state_machine.counters().logged_renewals.load(Ordering::Relaxed);
        EtcdMetrics {
            is_learner: self.consensus.is_learner(),
            pending_writes: self.consensus.backlog.len(),
            failed_writes: self.stats.write_failures.server_errors(),
            leader_renewals: logged_renewals + self.leases.deferral.renewed(),
            total_bytes,
            used_bytes,
            max_bytes: quota.map_or(disk_limit, |(_, limit)| limit.min(disk_limit)),
        }
    }

    /// Returns the counts of the operations that this node has applied, if `visibility` includes them.
    pub fn op_counts(&self, visibility: &MetricsVisibility) -> Option<OpCounts> {
        self.shows_data_metrics(visibility).then(|| *self.node.state_machine.counters().ops.lock())
    }

    /// Returns whether `visibility` includes [`DATA_METRICS`] and the key count. etcd shows them to anyone, so the scrapers
    /// of a node with its flags have no credentials.
    fn shows_data_metrics(&self, visibility: &MetricsVisibility) -> bool {
        *visibility != MetricsVisibility::Public || self.node.config.etcd.is_some()
    }

    /// Returns the number of keys, or `None` if `visibility` hides it and on timeout. Only the first count
    /// after startup scans every key; see the MVCC store's count cache.
    pub async fn count_keys(&self, visibility: &MetricsVisibility) -> Option<u64> {
        if !self.shows_data_metrics(visibility) {
            return None;
        }
        let all = RangeRequest { count_only: true, ..RangeRequest::new(KeyRange::all()) };
        let count = move |store: &Store, budget: &ScanBudget<'_>| {
            store.read(&all, &mut ResponseBudget::new(0), budget)
        };
        // All scrapers share one flow in the fair queue.
        let scrapers = Client::default().flow_key();
        let (_, found) = self.node.scan(scrapers, Deadline::after(KEY_COUNT_TIMEOUT), count).await.ok()?;
        Some(found.count)
    }

    /// Collects the metrics that are visible with `visibility`.
    pub fn metrics(&self, visibility: &MetricsVisibility) -> MetricSet {
        let mut metrics = MetricSet::default();
        self.collect_raft_metrics(&mut metrics);
        self.collect_storage_metrics(&mut metrics);
        self.collect_cache_metrics(&mut metrics);
        self.collect_config_metrics(&mut metrics, *visibility != MetricsVisibility::Public);
        self.collect_request_metrics(&mut metrics);
        self.collect_peer_metrics(&mut metrics);
        self.collect_watch_metrics(&mut metrics);
        if let Some(more) = self.stats.extra_metrics.get() {
            more(&mut metrics);
        }
        metrics.process();

        if let MetricsVisibility::Authenticated(principal) = visibility {
            let auth_store = self.node.state_machine.auth_store_arc();
            let may_read = |keys: &KeyRange| auth_store.authorize_read(principal, keys).is_none();
            self.maintenance.collect_quota_metrics(&mut metrics, may_read);
        }
        if !self.shows_data_metrics(visibility) {
            metrics.remove(&DATA_METRICS);
        }
        metrics
    }

    fn collect_raft_metrics(&self, out: &mut MetricSet) {
        let metrics = self.node.metrics();
        let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        out.gauges("build_info", "Build information in the labels; the value is always 1", [(version, 1)]);

        let is_leader = u64::from(metrics.state == ServerState::Leader);
        out.gauge("node_id", "Id of this node", metrics.id);
        out.gauge("raft_term", "Current term", metrics.current_term);
        out.gauge("raft_is_leader", "Whether this node is the leader (0 or 1)", is_leader);

        let leader = self.consensus.readiness.leader();
        out.gauge(
            "raft_has_leader",
            "Whether this node is in contact with a confirmed leader (0 or 1)",
            u64::from(leader.is_some()),
        );
        out.gauge("raft_leader_id", "Id of the confirmed leader, 0 if there is none", leader.unwrap_or(0));
        out.gauge(
            "ready",
            "Whether this node can serve a linearizable read (0 or 1)",
            u64::from(self.members.state() == NodeState::Ready),
        );
        out.gauge(
            "replication_lag_seconds",
            "Seconds of the latest writes that this node may lack; 0 if it has caught up",
            self.consensus.readiness.lag_seconds(),
        );
        let changes = self.consensus.counters.leader_changes.get();
        out.counter("raft_leader_changes", "Leader changes seen by this node", changes);

        let is_voter = metrics.membership_config.voter_ids().any(|id| id == metrics.id);
        out.gauge("raft_is_voter", "Whether this node is a voter (0 or 1)", is_voter);
        out.gauge("raft_voters", "Voters in the membership", metrics.membership_config.voter_ids().count());

        let index = |log_id: Option<crate::LogId>| log_id.map_or(0, |it| it.index);
        out.gauge("raft_last_log_index", "Index of the last log entry", metrics.last_log_index.unwrap_or(0));
        out.gauge(
            "raft_committed_index",
            "Index of the last committed entry",
            index(metrics.local_committed),
        );
        out.gauge("raft_applied_index", "Index of the last applied entry", index(metrics.last_applied));
        out.gauge("raft_snapshot_index", "Index of the last entry in the snapshot", index(metrics.snapshot));
        out.gauge("raft_purged_index", "Index of the last purged entry", index(metrics.purged));
    }

    fn collect_peer_metrics(&self, out: &mut MetricSet) {
        let coalescer = &self.node.transport.peer_status().coalescer;
        out.counter(
            "deferred_commits",
            "Commit notifications that waited for the next append",
            coalescer.deferred_commits.get(),
        );
        out.counter(
            "deferred_appends",
            "Appends that thrifty replication delayed",
            coalescer.deferred_appends.get(),
        );

        let peers = self.node.transport.collect_metrics();
        let label = |id: &NodeId| vec![("peer", id.to_string())];
        let counts =
            |value: fn(&PeerMetrics) -> u64| peers.iter().map(move |(id, peer)| (label(id), value(peer)));
        out.counters("peer_sent_bytes", "Bytes sent to a peer", counts(|peer| peer.sent_bytes));
        out.counters("peer_received_bytes", "Bytes received from a peer", counts(|peer| peer.received_bytes));
        out.counters("peer_failures", "Peer requests that got no response", counts(|peer| peer.failures));
        out.counters(
            "peer_flow_control_waits",
            "Acknowledgements that a lagging follower held while writes waited for them",
            counts(|peer| peer.flow_control_waits),
        );

        let late = peers.iter().map(|(_, peer)| peer.late_heartbeats).sum();
        out.counter(
            "raft_late_heartbeats",
            "Heartbeats sent more than two intervals after the previous one",
            late,
        );
        let round_trips = peers.iter().map(|(id, peer)| (label(id), peer.round_trips));
        out.histograms("peer_round_trip_seconds", "Round-trip time to a peer", round_trips);
    }

    fn collect_watch_metrics(&self, out: &mut MetricSet) {
        let watch = self.watch.counters();
        out.gauge("watch_sessions", "Open watch streams", watch.sessions);
        out.gauge("watch_watchers", "Watchers", watch.watchers);
        out.gauge(
            "watch_unsynced_watchers",
            "Unsynced watchers, which are catching up from history",
            watch.unsynced,
        );
        out.gauge("watch_queue_bytes", "Bytes of events queued for slow clients", watch.queue_bytes);
        let charged = "Bytes of long keys and unsent events that are charged to watch clients";
        out.gauge("watch_charged_bytes", charged, watch.charged_bytes);
        let queued = "Revisions queued for slow clients, counted per watcher";
        out.gauge("watch_queue_revisions", queued, self.watch.queued_revisions());
        out.gauge("watch_cache_bytes", "Bytes of recent events cached in memory", watch.cache_bytes);
        out.counter("watch_events", "Events delivered to watchers", watch.events);
        out.counter(
            "watch_fell_behind",
            "Times that a watcher became unsynced because its client was too slow",
            watch.fell_behind,
        );
        out.counter(
            "watch_catch_up_batches",
            "History batches read for unsynced watchers",
            watch.catch_up_batches,
        );
        out.counter("watch_disk_reads", "Event reads from disk for watchers", watch.disk_reads);
        out.counter("watch_compacted", "Watchers canceled by compaction", watch.compacted);
    }

    fn collect_storage_metrics(&self, out: &mut MetricSet) {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let log = self.node.log.metrics();
        out.counter("raft_log_appended_entries", "Entries appended to the Raft log", log.appended_entries);
        out.counter("raft_log_appended_bytes", "Bytes appended to the Raft log", log.appended_bytes);
        out.histogram("raft_log_fsync_duration_seconds", "Latency of fsynced Raft log writes", log.syncs);
        out.gauge(
            "raft_log_fsync_age_seconds",
            "Whole seconds for which the current Raft log fsync has been running; 0 if there is none",
            self.node.log.fsync_age().as_secs(),
        );
        out.gauge("raft_log_cache_bytes", "Bytes of Raft log entries cached in memory", log.cache_bytes);

        let apply = self.node.state_machine.counters();
        out.counter("applied_entries", "Log entries applied", get(&apply.entries));
        let batches = "Latency of applying a batch of log entries";
        out.histogram("apply_duration_seconds", batches, apply.batches.read());
        out.counter("snapshots_built", "Snapshots built", get(&apply.snapshots_built));
        let failed = get(&apply.snapshots_failed);
        out.counter("snapshots_failed", "Failed snapshot builds", failed);
        out.counter(
            "snapshots_installed",
            "Snapshots installed from a peer",
            get(&apply.snapshots_installed),
        );
        let syncs = "Latency of fsyncing a snapshot received from a peer";
        out.histogram("snapshot_sync_duration_seconds", syncs, apply.snapshot_syncs.read());

        let work = *apply.ops.lock();
        let reads = &self.stats.reads;
        out.counter("store_puts", "Puts executed", work.puts as u64);
        out.counter("store_deletes", "Deletes of a key or a range", work.deletes as u64);
        out.counter(
            "store_ranges",
            "Reads and compares of a key or a range",
            work.ranges as u64 + reads.ranges.get(),
        );
        out.counter(
            "store_txns",
            "Transactions with more than one operation",
            work.txns as u64 + reads.txns.get(),
        );
        out.counter("leases_granted", "Leases granted", work.grants.count());

        let store = self.node.state_machine.mvcc();
        let removed = "Old versions and tombstones removed by compaction";
        out.counter("compacted_versions", removed, store.compacted_versions());
        out.gauge("feature_level", "Feature level agreed by all members", store.feature_level());
        out.gauge("revision", "Current store revision", store.revision());
        out.gauge("compacted_revision", "Latest compacted revision", store.compacted_revision());
        out.counter(
            "auto_compactions",
            "Automatic compactions started by this node",
            self.maintenance.compactions.get(),
        );
        out.gauge("keys_estimate", "Estimated number of keys", store.approximate_keys());
        out.gauge("state_bytes", "Size of the state on disk, in bytes", store.disk_bytes());
        out.gauge("raft_log_bytes", "Size of the Raft log on disk, in bytes", self.node.data.log_bytes());
        self.collect_integrity_metrics(out);

        let space = &self.node.space;
        out.gauge("disk_free_bytes", "Free bytes on the data directory's file system", space.usage().free);
        out.gauge("disk_total_bytes", "Total bytes on the data directory's file system", space.usage().total);
        out.gauge("disk_reserve_bytes", "Free bytes below which the node is short of space", space.reserve());
        let log_disk = space.log_disk();
        out.gauge(
            "raft_log_disk_free_bytes",
            "Free bytes on the Raft log's file system",
            log_disk.usage().free,
        );
        out.gauge(
            "raft_log_disk_reserve_bytes",
            "The reserve on the Raft log's file system",
            log_disk.reserve(),
        );
        out.counter(
            "raft_log_retention_exceeded",
            "Purges by this leader of log entries that a learner or the archive still needed",
            self.maintenance.retention_exceeded.get(),
        );

        if let Some((used, limit)) = self.node.backend_quota.read() {
            let help = "State size in bytes above which writes that add data are rejected";
            out.gauge("state_quota_bytes", help, limit);
            out.gauge("state_quota_used_bytes", "Bytes of the state that count against its quota", used);
        }
    }

    fn collect_cache_metrics(&self, out: &mut MetricSet) {
        let store = self.node.state_machine.mvcc();
        let reads = store.read_stats();
        out.gauge("block_cache_bytes", "Bytes in the state's block cache", store.memory_bytes().block_cache);
        out.counter("block_cache_hits", "Lookups that the block cache served", reads.cache_hits);
        out.counter("block_cache_misses", "Lookups that the block cache did not serve", reads.cache_misses);
        let help = "Bytes that requests and RocksDB's compactions read from the state's files";
        out.counter("state_read_bytes", help, reads.file_bytes);
    }

    fn collect_integrity_metrics(&self, out: &mut MetricSet) {
        let health = &self.node.health;
        out.gauge(
            "storage_corrupt",
            "Whether this node's data is corrupt, so that it serves no clients (0 or 1)",
            u64::from(health.is_corrupt()),
        );
        out.gauge(
            "hash_mismatch",
            "Whether this node knows of a hash mismatch between members, or of corruption on the only voter (0 or 1)",
            u64::from(health.hash_mismatch().is_some()),
        );
        out.gauge(
            "split_brain",
            "Whether a member or a listed peer of this node serves another cluster (0 or 1)",
            u64::from(self.node.transport.peer_status().split_brain().is_some()),
        );

        let hash_checks = health.hash_checks.load(Ordering::Relaxed);
        out.counter("hash_checks", "Hash checks of this node's data against its peers", hash_checks);
        let scrubbed = health.scrubbed_bytes.load(Ordering::Relaxed);
        out.counter("scrubbed_bytes", "Bytes of the state read to verify checksums", scrubbed);
        out.gauge(
            "last_repair_timestamp_seconds",
            "Unix time in seconds of the last repair of this node's data, or 0",
            health.last_repair_ms.unwrap_or(0) / 1_000,
        );
    }

    fn collect_request_metrics(&self, out: &mut MetricSet) {
        let requests = &self.stats;
        let counters = &self.consensus.counters;

        out.counter("writes", "Write requests received by this node", requests.writes.get());
        out.counter("writes_forwarded", "Writes forwarded to the leader", counters.writes_forwarded.get());
        let failures = requests.write_failures.read().into_iter();
        let failures = failures.map(|(code, count)| (vec![("code", code.to_owned())], count));
        out.counters("writes_failed", "Failed writes, by error code", failures);
        let times = "Latency of executed writes, from request to response";
        out.histogram("write_duration_seconds", times, requests.write_latency.read());

        out.counter("reads_linearizable", "Linearizable reads", counters.reads_linearizable.get());
        out.counter("reads_local", "Local reads", counters.reads_local.get());
        out.counter(
            "read_index_rounds",
            "Read index rounds, each shared by concurrent reads",
            counters.read_index_rounds.get(),
        );
        let slow = counters.read_index_slow.get();
        out.counter("read_index_slow_rounds", "Read index rounds that took more than half a second", slow);
        out.counter("read_index_failed_rounds", "Failed read index rounds", counters.read_index_failed.get());

        out.counter("txns", "Transaction requests received by this node", requests.txns.get());
        requests.slow.collect_metrics(out);

        out.gauge("leases", "Live leases", self.node.state_machine.leases().len());
        out.gauge(
            "lease_limit",
            "Maximum number of leases",
            self.node.state_machine.mvcc().lease_limit().unwrap_or(0),
        );
        out.gauge("alarms", "Active alarms", self.node.known_alarms().len());
        out.counter("lease_renewals", "Leases renewed through this node", self.leases.renewed.get());
        out.counter(
            "leases_expired",
            "Expired leases revoked by this node as leader",
            self.leases.expired.get(),
        );
        let help = "Minutes in which lease expiry has waited for disk space on this leader";
        out.counter("lease_expiry_delays", help, self.leases.space_waits.get());

        self.admission.collect_metrics(out);
    }
}

/// Returns the size to which `used` bytes may grow before `NOSPACE` is raised: all `free` disk space except
/// the `reserve`.
fn max_size(used: u64, free: u64, reserve: u64) -> u64 {
    used.saturating_add(free.saturating_sub(reserve))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_size_is_used_plus_free_minus_reserve() {
        assert_eq!(
            [max_size(100, 50, 20), max_size(100, 19, 20), max_size(100, u64::MAX, 0)],
            [130, 100, u64::MAX]
        );
    }
}
