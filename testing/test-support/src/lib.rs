//! Helpers for the tests of several packages.

mod decoders;
mod encodings;
mod skips;

pub use decoders::check_decoder;
pub use encodings::assert_encoding;
pub use skips::skip;
