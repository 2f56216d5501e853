//! gRPC message framing: each message is preceded by a compression flag byte and a four-byte length.

use bytes::{BufMut as _, BytesMut};
use tonic::Status;

/// Length of the prefix before each message.
pub const PREFIX_BYTES: usize = 5;

/// A parsed message prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prefix {
    /// Whether the message is compressed.
    pub is_compressed: bool,
    /// Length of the message in bytes.
    pub length: usize,
}

impl Prefix {
    /// Parses the prefix at the start of `bytes`; `None` if it is incomplete.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let [flag, length @ ..] = *bytes.first_chunk::<PREFIX_BYTES>()?;
        Some(Self { is_compressed: flag != 0, length: u32::from_be_bytes(length) as usize })
    }
}

/// Writes the prefix of an uncompressed message of `length` bytes.
pub(crate) fn put_prefix(framed: &mut BytesMut, length: u32) {
    framed.put_u8(0);
    framed.put_u32(length);
}

/// Returns the error for an oversized message, in the wording of etcd's gRPC library.
pub fn too_large(length: usize, max_bytes: usize) -> Status {
    Status::resource_exhausted(format!("grpc: received message larger than max ({length} vs. {max_bytes})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_round_trips() {
        let mut framed = BytesMut::new();
        put_prefix(&mut framed, 70_000);
        assert_eq!(Prefix::parse(&framed), Some(Prefix { is_compressed: false, length: 70_000 }));
        assert_eq!(Prefix::parse(&framed[..4]), None);
    }
}
