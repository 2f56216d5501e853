//! What readers demand.

/// How up to date a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the read began, whichever
    /// node serves it.
    Linearizable,
    /// As recent as a leader's lease permits. Openraft does not restore the promise behind a lease
    /// when a node restarts, so this is served as [`Self::Linearizable`]: never weaker than asked
    /// for.
    Lease,
    /// As recent as what this node has applied, which may be behind.
    Local,
}
