//! The rig that the torture, the simulation, the comparison with etcd and the tests of real nodes share.
//!
//! It has random numbers that a seed repeats ([`dice`]), connections to nodes ([`dial`], [`http`]), links
//! that can be cut and slowed down ([`links`], [`proxy`]), and the judge of etcd's promises about watches
//! ([`watch`]). It knows nodes only from outside, and nothing of the run that it is part of.

pub mod dial;
pub mod http;
pub mod links;
pub mod proxy;
pub mod rng;
pub mod watch;

/// The id of a node.
pub type NodeId = u64;
