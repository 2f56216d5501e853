//! Consistency levels of reads.

/// How up to date a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began, whichever
    /// node serves it.
    Linearizable,
    /// Reads this node's applied state, which may be stale.
    Local,
}
