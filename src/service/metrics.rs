//! Figures for machines: the seed's JSON and Prometheus' text.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use serde_json::{Value, json};

use super::Service;
use crate::NodeId;
use crate::admission::client_info::Client;
use crate::auth::Author;
use crate::deadline::Deadline;
use crate::keyspace::{KeyRange, RangeRequest};
use crate::metrics::Figures;
use crate::mvcc::{Meter, Room, Store};
use crate::openraft_network::metrics::PeerFigures;

/// The figures of a node that only etcd's port tells.
#[derive(Debug)]
pub struct Vitals {
    /// True if it is a member without a vote.
    pub is_learner: bool,
    /// Writes that wait for their outcome.
    pub waiting_writes: usize,
    /// Writes that were in order, and that were not carried out or whose outcome is unknown.
    pub failed_writes: u64,
    /// Bytes of state and log on disk; with a quota for the state, those that count against it.
    pub used_bytes: u64,
    /// How many these may become, by the quota and on this disk, before writes that add data are refused.
    pub most_bytes: u64,
}

/// How much of a node's figures somebody gets to see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sight {
    /// All of them, but those of prefixes that this caller may not read.
    Of(Author),
    /// Those that tell neither where the members are nor how many keys and revisions there are.
    Outside,
}

/// The figures that tell of the keys.
const CONTENTS: [&str; 8] = [
    "revision",
    "compacted_revision",
    "compacted_versions",
    "keys_estimate",
    "store_puts",
    "store_deletes",
    "leases",
    "leases_granted",
];

/// How long a scrape waits for the count of all keys. The next one goes on where this one has ended.
const COUNTING: Duration = Duration::from_secs(1);

impl Service {
    /// Raft's metrics as `/metrics` gives them in JSON.
    pub fn raft_metrics(&self, sight: &Sight) -> Value {
        let metrics = self.node.metrics();
        let membership = &metrics.membership_config;
        let told = membership.nodes().filter(|_| *sight != Sight::Outside);
        let nodes: serde_json::Map<_, _> =
            told.map(|(id, member)| (id.to_string(), json!({"addr": member.addr}))).collect();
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

    /// The figures that only etcd's port tells.
    pub fn vitals(&self) -> Vitals {
        let on_disk = self.node.store.store().disk_bytes() + self.node.data.log_bytes();
        let space = &self.node.space;
        let by_disk = largest(on_disk, space.room().free, space.reserve());
        // With a quota the part that counts, so that the two can be compared.
        let (used_bytes, most) = self.upkeep.allowance.read().unwrap_or((on_disk, by_disk));
        Vitals {
            is_learner: self.consensus.is_learner(),
            waiting_writes: self.consensus.backlog.len(),
            failed_writes: self.stats.write_failures.troubles(),
            used_bytes,
            most_bytes: most.min(by_disk),
        }
    }

    /// How many keys there are; `None` for strangers, and if the count takes too long. Only the first
    /// count after a start looks at every key (`mvcc/counts.rs`).
    pub async fn count_keys(&self, sight: &Sight) -> Option<u64> {
        if *sight == Sight::Outside {
            return None;
        }
        let all = RangeRequest { count_only: true, ..RangeRequest::of(KeyRange::all()) };
        let count = move |store: &Store, meter: &Meter<'_>| store.read(&all, &mut Room::of(0), meter);
        // All scrapers together take one caller's turns.
        let scrapers = Client::default().holder();
        let (_, found) = self.node.scan(scrapers, Deadline::after(COUNTING), count).await.ok()?;
        Some(found.count)
    }

    /// The figures that a caller with this `sight` gets.
    pub fn figures(&self, sight: &Sight) -> Figures {
        let mut figures = Figures::default();
        self.raft_figures(&mut figures);
        self.storage_figures(&mut figures);
        self.config_figures(&mut figures, *sight != Sight::Outside);
        self.request_figures(&mut figures);
        self.peer_figures(&mut figures);
        self.watch_figures(&mut figures);
        if let Some(more) = self.stats.more_figures.get() {
            more(&mut figures);
        }
        figures.process();
        match sight {
            Sight::Of(author) => {
                let rules = self.node.store.rules_now();
                let may_read = |keys: &KeyRange| rules.judge_reading(author, keys).is_none();
                self.upkeep.quota_figures(&mut figures, may_read);
            }
            Sight::Outside => figures.leave_out(&CONTENTS),
        }
        figures
    }

    fn raft_figures(&self, out: &mut Figures) {
        let metrics = self.node.metrics();
        let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        out.gauges("build_info", "Always 1; the labels say what runs", [(version, 1)]);
        let index = |log_id: Option<crate::LogId>| log_id.map_or(0, |it| it.index);
        let is_leader = u64::from(metrics.state == ServerState::Leader);
        out.gauge("node_id", "Id of this node", metrics.id);
        out.gauge("raft_term", "Current term", metrics.current_term);
        out.gauge("raft_is_leader", "Whether this node leads (0 or 1)", is_leader);
        let leader = self.consensus.readiness.leader();
        out.gauge(
            "raft_has_leader",
            "Whether a leader is confirmed that this node hears (0 or 1)",
            u64::from(leader.is_some()),
        );
        out.gauge("raft_leader_id", "Id of the confirmed leader, 0 if there is none", leader.unwrap_or(0));
        out.gauge(
            "ready",
            "Whether this node would answer a linearizable read now (0 or 1)",
            u64::from(self.consensus.trouble().is_none()),
        );
        let changes = self.consensus.counters.leader_changes.get();
        out.counter("raft_leader_changes", "Leader changes that this node has seen", changes);
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == metrics.id);
        out.gauge("raft_is_voter", "Whether this node has a vote (0 or 1)", is_voter);
        out.gauge("raft_voters", "Voters in the membership", metrics.membership_config.voter_ids().count());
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

    fn peer_figures(&self, out: &mut Figures) {
        let peers = self.node.transport.figures();
        let label = |id: &NodeId| vec![("peer", id.to_string())];
        let counts =
            |value: fn(&PeerFigures) -> u64| peers.iter().map(move |(id, peer)| (label(id), value(peer)));
        out.counters("peer_sent_bytes", "Bytes of messages to a peer", counts(|peer| peer.sent_bytes));
        out.counters(
            "peer_received_bytes",
            "Bytes of messages from a peer",
            counts(|peer| peer.received_bytes),
        );
        out.counters("peer_failures", "Calls that a peer did not answer", counts(|peer| peer.failures));
        let late = peers.iter().map(|(_, peer)| peer.late_heartbeats).sum();
        out.counter("raft_late_heartbeats", "Heartbeats that this node sent over two intervals apart", late);
        let round_trips = peers.iter().map(|(id, peer)| (label(id), peer.round_trips));
        out.times_by("peer_round_trip_seconds", "Heartbeats to a peer, there and back", round_trips);
    }

    fn watch_figures(&self, out: &mut Figures) {
        let watch = self.watch.counters();
        out.gauge("watch_sessions", "Open streams of watchers", watch.sessions);
        out.gauge("watch_watchers", "Watchers", watch.watchers);
        out.gauge("watch_unsynced_watchers", "Watchers that read from history to catch up", watch.unsynced);
        out.gauge("watch_queue_bytes", "Bytes of changes that wait for slow clients", watch.queue_bytes);
        let queued = "Revisions that wait for slow clients, once for each watcher";
        out.gauge("watch_queue_revisions", queued, self.watch.queued_revisions());
        out.gauge("watch_cache_bytes", "Bytes of the newest changes in memory", watch.recent_bytes);
        out.counter("watch_events", "Changes handed to watchers", watch.events);
        out.counter("watch_fell_behind", "Times that a watcher's client read too slowly", watch.fell_behind);
        out.counter("watch_catch_up_batches", "Pieces of history read for watchers", watch.catch_up_turns);
        out.counter("watch_disk_reads", "Reads of changes from disk for watchers", watch.disk_reads);
        out.counter("watch_compacted", "Watchers ended by a compaction", watch.compacted);
    }

    fn storage_figures(&self, out: &mut Figures) {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let log = self.node.log.metrics();
        out.counter("raft_log_appended_entries", "Entries appended to the log", log.appended_entries);
        out.counter("raft_log_appended_bytes", "Bytes appended to the log", log.appended_bytes);
        out.times("raft_log_fsync_duration_seconds", "Synced writes of the log", log.syncs);
        out.gauge("raft_log_cache_bytes", "Bytes of recent log entries in memory", log.cache_bytes);
        let apply = self.node.store.counters();
        out.counter("applied_entries", "Log entries applied", get(&apply.entries));
        let batches = "Batches in which entries are applied";
        out.times("apply_duration_seconds", batches, apply.batches.read());
        out.counter("snapshots_built", "Snapshots built", get(&apply.snapshots_built));
        let failed = get(&apply.snapshots_failed);
        out.counter("snapshots_failed", "Attempts to build a snapshot that failed", failed);
        out.counter(
            "snapshots_installed",
            "Snapshots installed from a peer",
            get(&apply.snapshots_installed),
        );
        let syncs = "Syncs of the files of each snapshot from a peer";
        out.times("snapshot_sync_duration_seconds", syncs, apply.snapshot_syncs.read());
        let (work, reads) = (*apply.work.lock(), &self.stats.reads);
        out.counter("store_puts", "Keys that were set", work.puts as u64);
        out.counter("store_deletes", "Deletions of a key or a range", work.deletes as u64);
        out.counter(
            "store_ranges",
            "Reads and compares of a key or a range",
            work.ranges as u64 + reads.ranges.get(),
        );
        out.counter(
            "store_txns",
            "Transactions of more than one operation",
            work.txns as u64 + reads.txns.get(),
        );
        out.counter("leases_granted", "Leases that were granted", work.grants as u64);
        let store = self.node.store.store();
        let removed = "Former values and deletions that compactions removed";
        out.counter("compacted_versions", removed, store.compacted_versions());
        out.gauge("feature_level", "Feature level that all members agreed on", store.feature_level());
        out.gauge("revision", "Revision of the data", store.revision());
        out.gauge("compacted_revision", "Newest compacted revision", store.compacted_revision());
        out.counter(
            "auto_compactions",
            "Compactions that this node made by itself as the leader",
            self.upkeep.compactions.get(),
        );
        out.gauge("keys_estimate", "Estimated number of keys", store.approximate_keys());
        out.gauge("state_bytes", "Bytes of the state on disk", store.disk_bytes());
        out.gauge("raft_log_bytes", "Bytes of the log on disk", self.node.data.log_bytes());
        self.integrity_figures(out);
        let space = &self.node.space;
        out.gauge("disk_free_bytes", "Free bytes of the data folder's disk", space.room().free);
        out.gauge("disk_total_bytes", "Bytes of the data folder's disk", space.room().total);
        out.gauge(
            "disk_reserve_bytes",
            "Free bytes below which writes that add data are refused",
            space.reserve(),
        );
        if let Some((used, most)) = self.upkeep.allowance.read() {
            let help = "Bytes that the state may take before writes that add data are refused";
            out.gauge("state_quota_bytes", help, most);
            out.gauge("state_quota_used_bytes", "Bytes of the state that count against its quota", used);
        }
    }

    fn integrity_figures(&self, out: &mut Figures) {
        let soundness = &self.node.soundness;
        out.gauge(
            "storage_corrupt",
            "Whether this node's data is damaged, so that it serves nobody (0 or 1)",
            u64::from(soundness.is_damaged()),
        );
        out.gauge(
            "hash_mismatch",
            "Whether members hold different data, or the only voter's is damaged, as far as this node knows (0 or 1)",
            u64::from(soundness.difference().is_some()),
        );
        let comparisons = soundness.comparisons.load(Ordering::Relaxed);
        out.counter("hash_checks", "Comparisons of this node's data with the others'", comparisons);
        let scrubbed = soundness.scrubbed_bytes.load(Ordering::Relaxed);
        out.counter("scrubbed_bytes", "Bytes of the state that were read for their checksums", scrubbed);
        out.gauge(
            "last_repair_timestamp_seconds",
            "When this node's data was last repaired, in seconds since 1970, or 0",
            soundness.last_repair_ms.unwrap_or(0) / 1_000,
        );
    }

    fn request_figures(&self, out: &mut Figures) {
        let (requests, counters) = (&self.stats, &self.consensus.counters);
        out.counter("writes", "Writes asked of this node", requests.writes.get());
        out.counter("writes_forwarded", "Writes carried to the leader", counters.writes_forwarded.get());
        let failures = requests.write_failures.read().into_iter();
        let failures = failures.map(|(code, count)| (vec![("code", code.to_owned())], count));
        out.counters("writes_failed", "Writes answered with an error, by its code", failures);
        let times = "Writes that were carried out, from request to answer";
        out.times("write_duration_seconds", times, requests.write_times.read());
        out.counter("reads_linearizable", "Linearizable reads", counters.reads_linearizable.get());
        out.counter("reads_local", "Local reads", counters.reads_local.get());
        out.counter("read_index_rounds", "Confirmations shared by reads", counters.read_index_rounds.get());
        let slow = counters.read_index_slow.get();
        out.counter("read_index_slow_rounds", "Confirmations that took over half a second", slow);
        out.counter(
            "read_index_failed_rounds",
            "Confirmations that failed",
            counters.read_index_failed.get(),
        );
        out.counter("txns", "Transactions asked of this node", requests.txns.get());
        out.counter(
            "slow_requests",
            "Reads and writes that took longer than slow_request_ms",
            requests.slow.count(),
        );
        out.gauge("leases", "Leases that live", self.node.store.leases().len());
        out.gauge("alarms", "Alarms that are raised", self.node.known_alarms().len());
        out.counter("lease_renewals", "Leases renewed through this node", self.leases.renewed.get());
        out.counter(
            "leases_expired",
            "Leases that this node ended as the leader, as their time was up",
            self.leases.expired.get(),
        );
        self.gate.figures(out);
    }
}

/// The size that data of `used` bytes may grow to before `NOSPACE` is raised: it may have all that is `free`
/// on its disk, but for the `reserve`.
fn largest(used: u64, free: u64, reserve: u64) -> u64 {
    used.saturating_add(free.saturating_sub(reserve))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_the_size_and_the_room_outside_the_reserve() {
        assert_eq!(
            [largest(100, 50, 20), largest(100, 19, 20), largest(100, u64::MAX, 0)],
            [130, 100, u64::MAX]
        );
    }
}
