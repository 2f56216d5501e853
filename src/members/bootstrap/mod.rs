//! Bootstrap: how a node with an empty data directory discovers its peers, and then creates a cluster or
//! joins one.

pub(crate) mod discovery;
pub(crate) mod join;
pub(super) mod new_cluster;
