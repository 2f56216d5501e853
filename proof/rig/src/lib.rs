//! The rig that the torture, the simulation, the comparison with etcd and the tests of real nodes share.
//!
//! It knows nodes only from outside, and nothing of the run that it is part of.

pub mod dial;
pub mod dice;
pub mod http;
pub mod links;
pub mod proxy;

/// The id of a node.
pub type NodeId = u64;
