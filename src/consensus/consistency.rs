//! Consistency levels of reads.

/// How up to date a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began, whichever
    /// node serves it.
    Linearizable,
    /// Requests a leader-lease read, but is served as [`Self::Linearizable`], which is never weaker.
    /// Followers expire the leader's lease early (`failure_detector.rs`), so it proves nothing.
    Lease,
    /// Reads this node's applied state, which may be stale.
    Local,
}
