//! Writes JSON strings for crates that are optimized for size.

/// Appends `text` to `out` as a JSON string.
///
/// Generic code is optimized with the crate that instantiates it. In one that is optimized for size, `serde_json` makes
/// several calls for each byte.
pub fn push_quoted(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("writing to memory cannot fail");
}
