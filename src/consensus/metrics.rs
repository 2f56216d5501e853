//! Metrics of the consensus layer.

use kvorum_core::metrics::Counter;

/// Monotonic counters of consensus activity on this node.
#[derive(Debug, Default)]
pub(crate) struct ConsensusCounters {
    pub(crate) writes_forwarded: Counter,
    pub(crate) reads_linearizable: Counter,
    pub(crate) reads_local: Counter,
    pub(crate) read_index_rounds: Counter,
    pub(crate) read_index_slow: Counter,
    pub(crate) read_index_failed: Counter,
    pub(crate) leader_changes: Counter,
}
