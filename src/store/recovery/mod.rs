//! Recovery from corruption or quorum loss: the health of this node's storage, and the ways to inspect,
//! rebuild and salvage its data directory. `integrity` decides when to use them on a running node.

pub mod corruption_reports;
pub mod force_new_cluster;
pub(crate) mod health;
pub mod inspect;
pub mod leases;
pub mod marker;
#[cfg(not(feature = "simulation"))]
pub(super) mod merge_logs;
pub mod rebuild_state;
#[cfg(not(feature = "simulation"))]
pub mod salvage;
pub mod verify_state;
