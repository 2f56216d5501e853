//! Helpers for the tests of several packages.

mod decoders;
mod encodings;
mod preload;
mod skips;

pub use decoders::check_decoder;
pub use encodings::assert_encoding;
pub use preload::preload_library;
pub use skips::skip;
