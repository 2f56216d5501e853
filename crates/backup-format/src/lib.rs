//! The backup file format: a header, followed by all files of a checkpoint of a node's state.
//!
//! [`pack()`] writes a backup as a stream of chunks, a [`Decoder`] parses one incrementally, and [`verify`],
//! [`extract`] and the like work on files. This crate knows nothing of the server, or of the checkpoint's
//! files beyond their checksums. `docs/design/storage-format.md` specifies the format.
//!
//! - Each part ends with a checksum seeded with the previous one, so missing, duplicated and reordered parts
//!   are detected like corrupt ones.
//! - Input is untrusted: a part is parsed only once it is complete and its checksum matches, and no part is
//!   larger than a file chunk, whatever its length fields say.
//! - These checksums cannot detect corruption that predates the backup. So both the writer and the reader
//!   also verify the files against the checksums recorded when the files were written.

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

mod decoder;
mod encoder;
mod files;
#[cfg(test)]
mod tests;

pub use decoder::{Decoder, FormatError, Part};
pub use encoder::pack;
pub use files::{Extractor, ReadError, Verified, extract, is_backup, read_header, verify};

/// The format version that this release writes, and the highest that it reads.
pub const FORMAT: u32 = 1;

/// Maximum size of a chunk that [`pack()`] emits.
pub const MAX_CHUNK_BYTES: usize = CHUNK_BYTES + CHECKSUM_BYTES;

/// The magic bytes of a backup.
const MAGIC: [u8; 8] = *b"KVBACKUP";
/// Size of the fields before the header: magic, format version, header length.
const START_BYTES: usize = MAGIC.len() + 4 + 4;
/// Maximum header size.
const MAX_HEADER_BYTES: usize = 64 << 10;
/// Bytes of file data per chunk. A file's last chunk holds the remainder.
const CHUNK_BYTES: usize = 256 << 10;
/// Size of a checksum.
const CHECKSUM_BYTES: usize = 8;

/// The metadata of a backup. Unknown fields from later releases are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The cluster ID, as 16 hexadecimal digits; empty if the node was not in a cluster.
    pub cluster_id: String,
    /// The node that created the backup.
    pub node_id: u64,
    /// The revision of the data.
    pub revision: i64,
    /// The compact revision, or zero if there is none. The oldest restorable revision is this one, or 1.
    pub compacted: i64,
    /// The hash of keys, users and roles, as reported by `/v1/status`.
    pub state_hash: u64,
    /// Creation time by the node's clock, in Unix milliseconds.
    pub created_ms: u64,
    /// The Kvorum version of the node.
    pub release: String,
}

/// Returns the checksum of a part, seeded with that of the previous part (zero for the first).
fn checksum(previous: u64, part: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(previous, part)
}

/// Returns the size of the next chunk of a file with `remaining` bytes to go.
fn chunk_bytes(remaining: u64) -> usize {
    usize::try_from(remaining).map_or(CHUNK_BYTES, |remaining| remaining.min(CHUNK_BYTES))
}
