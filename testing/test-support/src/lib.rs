//! Helpers for the tests of several packages.

mod decoders;
mod skips;

pub use decoders::check_decoder;
pub use skips::skip;
