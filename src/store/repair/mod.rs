//! Repair of a stopped node's data directory: the ways to inspect it, and to rebuild its state. `integrity` decides when
//! a running node needs them.

pub mod inspect;
pub mod rebuild_state;
pub mod set_aside;
pub mod verify_state;
