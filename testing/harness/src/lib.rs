//! Test harness shared by the torture tests, the simulation, the etcd conformance tests and the cluster
//! tests.
//!
//! It provides a seeded RNG ([`rng`]), connections to nodes ([`dial`], [`http`]), network links that can be
//! partitioned and delayed ([`links`], [`proxy`]), and a checker for etcd's watch guarantees ([`watch`]). It
//! treats nodes as black boxes, and knows nothing about the test that uses it.

pub mod dial;
pub mod http;
pub mod links;
pub mod proxy;
pub mod rng;
pub mod watch;

/// The id of a node.
pub type NodeId = u64;
