//! The node's figures under the names that etcd has for them, so that dashboards and alerts
//! that are made for etcd tell the truth of Kvorum.

use super::super::ETCD_LEVEL;
use crate::metrics::{Figures, Labels};
use crate::service::{PeerFigures, Vitals};

/// Adds `vitals` to figures whose names stand as they are given.
pub(super) fn add(vitals: &Vitals, out: &mut Figures) {
    let label = |name, value: &str| vec![(name, value.to_owned())];
    let version = "The version of etcd whose interface is served";
    out.gauges("etcd_server_version", version, [(label("server_version", ETCD_LEVEL), 1)]);
    let id = format!("{:x}", vitals.node_id);
    out.gauges("etcd_server_id", "The member's id in hexadecimal form", [(label("server_id", &id), 1)]);

    out.gauge("etcd_server_has_leader", "Whether there is a leader (0 or 1)", u64::from(vitals.has_leader));
    out.gauge("etcd_server_is_leader", "Whether this member leads (0 or 1)", u64::from(vitals.is_leader));
    out.gauge("etcd_server_is_learner", "Whether it has no vote (0 or 1)", u64::from(vitals.is_learner));
    out.counter("etcd_server_leader_changes_seen", "Leader changes seen", vitals.leader_changes);
    out.counter("etcd_server_proposals_committed", "Log entries that are committed", vitals.committed_index);
    out.counter("etcd_server_proposals_applied", "Log entries that are applied", vitals.applied_index);
    out.gauge("etcd_server_proposals_pending", "Writes that wait for their outcome", vitals.waiting_writes);
    let failed = "Valid writes that were not carried out, or whose outcome is unknown";
    out.counter("etcd_server_proposals_failed", failed, vitals.failed_writes);

    out.times("etcd_disk_wal_fsync_duration_seconds", "Synced writes of the log", vitals.disk.log_syncs);
    let applies = "Batches in which entries are applied";
    out.times("etcd_disk_backend_commit_duration_seconds", applies, vitals.disk.applies);
    out.gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of the state", vitals.disk.state_bytes);
    let in_use = "The same: what is not in use goes by itself, and nothing has to be defragmented";
    out.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", in_use, vitals.disk.state_bytes);
    let quota = "What the state may grow to before writes are refused, by the quota and on this disk";
    out.gauge("etcd_server_quota_backend_bytes", quota, vitals.disk.largest_state_bytes);

    let peers = |name, value: fn(&PeerFigures) -> u64| {
        vitals.peers.iter().map(move |(id, peer)| (label(name, &format!("{id:x}")), value(peer)))
    };
    let sent = "Bytes of messages to a member";
    out.counters("etcd_network_peer_sent_bytes", sent, peers("To", |peer| peer.sent_bytes));
    let received = "Bytes of messages from a member";
    out.counters("etcd_network_peer_received_bytes", received, peers("From", |peer| peer.received_bytes));
    let failures = "Calls that a member did not answer";
    out.counters("etcd_network_peer_sent_failures", failures, peers("To", |peer| peer.failures));
    let measured = vitals.peers.iter().filter(|(_, peer)| peer.round_trips.count() > 0);
    let round_trips =
        measured.map(|(id, peer)| -> (Labels, _) { (label("To", &format!("{id:x}")), peer.round_trips) });
    let help = "Heartbeats to a member, there and back";
    out.times_by("etcd_network_peer_round_trip_time_seconds", help, round_trips);
}
