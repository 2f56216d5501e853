//! Compares two states of the key space, and decides which of their differences an undo reverts.
//!
//! `kvorum undo` and `GET /v1/undo-plan` both plan with this crate. It does no I/O and writes nothing: its user
//! supplies the reads, as a [`StateReader`] for each state and a [`Cluster`] for what the states do not show.

mod compare;
pub mod kubernetes;
mod rules;

pub use compare::{Comparison, Difference, StateReader};
pub use rules::{Cluster, PlannedChange, Rules, Skip};
