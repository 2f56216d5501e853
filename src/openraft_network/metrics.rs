//! The traffic between this node and its peers, in figures.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::NodeId;
use crate::metrics::{Buckets, Counter, Histogram};

/// Peers that are counted apart. Ids come from the network, and further ones count as 0.
const MAX_PEERS: usize = 64;

/// The traffic between this node and one peer.
#[derive(Debug, Default)]
pub struct Exchange {
    sent: Counter,
    received: Counter,
    failures: Counter,
    /// Heartbeats that were sent too late.
    pub(super) late_heartbeats: Counter,
    round_trips: Histogram,
}

impl Exchange {
    /// Counts bytes of messages to the peer.
    pub fn sent(&self, bytes: usize) {
        self.sent.add(bytes);
    }

    /// Counts bytes of messages from the peer.
    pub fn received(&self, bytes: usize) {
        self.received.add(bytes);
    }

    /// Counts a call that the peer did not answer.
    pub(super) fn failed(&self) {
        self.failures.increment();
    }

    /// The times of small urgent calls.
    pub(super) fn round_trips(&self) -> &Histogram {
        &self.round_trips
    }

    /// The figures so far.
    pub fn read(&self) -> PeerFigures {
        PeerFigures {
            sent_bytes: self.sent.get(),
            received_bytes: self.received.get(),
            failures: self.failures.get(),
            late_heartbeats: self.late_heartbeats.get(),
            round_trips: self.round_trips.read(),
        }
    }
}

/// The figures of an [`Exchange`] at some moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerFigures {
    /// Bytes of messages to the peer.
    pub sent_bytes: u64,
    /// Bytes of messages from the peer.
    pub received_bytes: u64,
    /// Calls that the peer did not answer.
    pub failures: u64,
    /// Heartbeats that followed the one before by more than two intervals.
    pub late_heartbeats: u64,
    /// How long heartbeats took, there and back.
    pub round_trips: Buckets,
}

/// The exchanges with all peers.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    peers: Mutex<BTreeMap<NodeId, Arc<Exchange>>>,
}

impl Traffic {
    /// The exchange with `peer`.
    pub(super) fn with(&self, peer: NodeId) -> Arc<Exchange> {
        let mut peers = self.peers.lock();
        let counted = if peers.len() < MAX_PEERS || peers.contains_key(&peer) { peer } else { 0 };
        Arc::clone(peers.entry(counted).or_default())
    }

    /// The figures of each peer so far.
    pub(super) fn read(&self) -> Vec<(NodeId, PeerFigures)> {
        self.peers.lock().iter().map(|(peer, exchange)| (*peer, exchange.read())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn however_many_ids_call_few_are_counted_apart() {
        let traffic = Traffic::default();
        for peer in 1..=1_000 {
            traffic.with(peer).received(2);
        }
        traffic.with(1).sent(5);
        let read = traffic.read();
        assert_eq!(read.len(), MAX_PEERS + 1);
        assert_eq!((read[0].0, read[0].1.received_bytes), (0, 2 * (1_000 - 64)));
        assert_eq!((read[1].0, read[1].1.received_bytes, read[1].1.sent_bytes), (1, 2, 5));
    }
}
