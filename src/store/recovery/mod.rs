//! Recovery from corruption or quorum loss: the health of this node's storage, and the ways to inspect,
//! rebuild and salvage its data directory. `integrity` decides when to use them on a running node.

pub mod force_new_cluster;
pub mod inspect;
pub mod leases;
#[cfg(not(feature = "simulation"))]
pub(super) mod merge_logs;
pub mod rebuild_state;
#[cfg(not(feature = "simulation"))]
pub mod salvage;
pub mod set_aside;
pub mod verify_state;
