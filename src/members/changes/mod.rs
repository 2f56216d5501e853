//! Membership changes.

pub(crate) mod attributes;
pub(crate) mod feature_level;
pub(crate) mod joint_consensus;
pub(crate) mod learners;
pub mod list;
pub(crate) mod pending;
pub(crate) mod promotion;
pub(crate) mod rejoin;
pub(crate) mod requests;
pub(crate) mod switchover;
pub(crate) mod update_address;
pub(crate) mod voters;
