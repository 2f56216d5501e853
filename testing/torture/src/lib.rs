//! Jepsen-style fault injection tests of Kvorum's guarantees.
//!
//! A run starts nodes as processes and drives client workloads through every node and API while it injects
//! faults: kills, power losses, partitions, pauses, disk failures and clock jumps. Every response is recorded
//! ([`history`]). Once the cluster has converged, checkers that know nothing about the faults search the
//! history for consistency violations. The nodes archive continuously during the run, and random points in
//! time are restored ([`restores`]).

pub mod bit_flip;
pub mod bitrot;
pub mod check;
pub mod cluster;
pub mod fault;
pub mod history;
pub mod options;
pub mod record;
pub mod report;
pub mod restores;
pub mod run;
pub mod timeline;
pub mod workload;

// Re-exported because callers pass an RNG to the workloads.
pub use kvorum_harness::rng;
