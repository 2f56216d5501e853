//! Per-peer traffic metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_core::NodeId;
use kvorum_core::metrics::{Buckets, Counter, Histogram};
use parking_lot::Mutex;

/// Maximum number of peers tracked individually. IDs come from the network, so further ones are counted as
/// node 0.
const MAX_PEERS: usize = 64;

/// Traffic counters for one peer.
#[derive(Debug, Default)]
pub struct PeerCounters {
    sent: Counter,
    received: Counter,
    failures: Counter,
    /// Heartbeats that were sent too late.
    pub(super) late_heartbeats: Counter,
    /// Acknowledgements that the peer's flow control held while a commit waited for them.
    pub(super) flow_control_waits: Counter,
    round_trips: Histogram,
}

impl PeerCounters {
    /// Counts bytes sent to the peer.
    pub fn sent(&self, bytes: usize) {
        self.sent.add(bytes);
    }

    /// Counts bytes received from the peer.
    pub fn received(&self, bytes: usize) {
        self.received.add(bytes);
    }

    /// Counts a request that got no response.
    pub(super) fn failed(&self) {
        self.failures.increment();
    }

    /// Returns the round-trip times of heartbeats and other small, urgent requests.
    pub(super) fn round_trips(&self) -> &Histogram {
        &self.round_trips
    }

    /// Returns the current values.
    pub fn read(&self) -> PeerMetrics {
        PeerMetrics {
            sent_bytes: self.sent.get(),
            received_bytes: self.received.get(),
            failures: self.failures.get(),
            late_heartbeats: self.late_heartbeats.get(),
            flow_control_waits: self.flow_control_waits.get(),
            round_trips: self.round_trips.read(),
        }
    }
}

/// The values of a [`PeerCounters`] at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerMetrics {
    /// Bytes sent to the peer.
    pub sent_bytes: u64,
    /// Bytes received from the peer.
    pub received_bytes: u64,
    /// Requests that got no response.
    pub failures: u64,
    /// Heartbeats sent more than two intervals after the previous one.
    pub late_heartbeats: u64,
    /// Acknowledgements that the peer's flow control held while a commit waited for them.
    pub flow_control_waits: u64,
    /// Heartbeat round-trip times.
    pub round_trips: Buckets,
}

/// Traffic counters of all peers.
#[derive(Debug, Default)]
pub(super) struct PeerTraffic {
    peers: Mutex<BTreeMap<NodeId, Arc<PeerCounters>>>,
}

impl PeerTraffic {
    /// Returns the counters for `peer`.
    pub(super) fn for_peer(&self, peer: NodeId) -> Arc<PeerCounters> {
        let mut peers = self.peers.lock();
        let label = if peers.len() < MAX_PEERS || peers.contains_key(&peer) { peer } else { 0 };
        Arc::clone(peers.entry(label).or_default())
    }

    /// Returns the current values for each peer.
    pub(super) fn read(&self) -> Vec<(NodeId, PeerMetrics)> {
        self.peers.lock().iter().map(|(peer, counters)| (*peer, counters.read())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_tracked_peers_is_bounded() {
        let traffic = PeerTraffic::default();
        for peer in 1..=1_000 {
            traffic.for_peer(peer).received(2);
        }
        traffic.for_peer(1).sent(5);
        let read = traffic.read();
        assert_eq!(read.len(), MAX_PEERS + 1);
        assert_eq!((read[0].0, read[0].1.received_bytes), (0, 2 * (1_000 - 64)));
        assert_eq!((read[1].0, read[1].1.received_bytes, read[1].1.sent_bytes), (1, 2, 5));
    }
}
