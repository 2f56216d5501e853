//! Starts a new cluster from stored data.

pub mod leases;
#[cfg(not(feature = "simulation"))]
mod merge_logs;
pub mod new_cluster;
#[cfg(not(feature = "simulation"))]
pub mod salvage;
