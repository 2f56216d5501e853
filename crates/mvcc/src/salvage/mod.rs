//! Salvage: reads what is still intact from a corrupt store, and merges corrupt copies into one.

pub(super) mod merge_copies;
pub(super) mod skip_corrupt;
