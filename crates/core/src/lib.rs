//! The types that every layer of the Kvorum server shares: commands and their encoding, keys, users and
//! roles, errors, limits and metrics.
//!
//! This crate depends on neither Raft, RocksDB nor HTTP.

pub mod auth;
pub mod codec;
pub mod command;
pub mod error;
pub mod fd_limit;
#[cfg(feature = "grpc")]
pub mod grpc_status;
pub mod keyspace;
pub mod memory_budget;
pub mod metrics;
pub mod mutants;
pub mod overload_limit;
pub mod throttle;

/// A node's ID, unique within its cluster.
pub type NodeId = u64;
