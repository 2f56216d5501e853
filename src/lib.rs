//! Kvorum: a strongly consistent, replicated key-value store.
//!
//! Each process is one node: an Openraft instance on RocksDB, served over HTTP. Start reading at
//! [`start_node`], which starts the components in dependency order. Requests flow
//! one way: `network` (or a peer) → `service` → `consensus` → Raft → `store` → `mvcc`.

pub mod admission;
pub mod backups;
pub mod consensus;
pub mod context;
mod deadline;
#[cfg(not(feature = "simulation"))]
pub mod etcd_api;
pub mod exit;
pub mod integrity;
pub mod leases;
pub mod maintenance;
pub mod members;
#[cfg(not(feature = "simulation"))]
pub mod network;
#[cfg(not(feature = "simulation"))]
pub mod node;
/// The part of a node that a simulation runs: the replica, without listeners.
#[cfg(feature = "simulation")]
pub mod node {
    pub mod replica;
}
pub mod openraft_network;
mod raft_types;
pub mod recovery;
pub mod service;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod store;
#[cfg(not(feature = "simulation"))]
pub mod takeover;
mod tasks;
pub mod watch;

#[cfg(not(feature = "simulation"))]
pub use node::{Node, start_node};
pub use raft_types::{Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// The Raft instance of a node.
pub type Raft = openraft::Raft<TypeConfig, store::StateMachineStore>;
