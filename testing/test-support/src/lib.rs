//! Helpers for the tests of several packages.

mod decoders;

pub use decoders::check_decoder;
