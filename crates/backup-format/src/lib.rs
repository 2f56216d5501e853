//! Backup files: all files of a checkpoint of a node's state in one, behind a header.
//!
//! [`pack()`] makes a backup piece by piece, a [`Decoder`] takes one apart as its bytes come, and
//! [`verify`], [`unpack`] and the like do so with files. Nothing here knows the server, nor what is in the
//! files of a checkpoint but for the checksums that they have there. `docs/design/storage-format.md` describes every byte.
//!
//! - Each part of a backup ends with a checksum that is seeded with the one before, so that parts
//!   which are missing, doubled or in another place are found like damaged ones.
//! - The reader takes nothing on trust: a part is looked at once it is whole and its checksum fits,
//!   and no part is larger than a chunk of a file, whatever the lengths in it say.
//! - What was damaged when a backup was made would be whole in it. So the files are held against the
//!   checksums that were made when they were written, by who makes a backup and by who reads it.

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

mod decoder;
mod encoder;
mod files;
#[cfg(test)]
mod tests;

pub use decoder::{Decoder, Fault, Part};
pub use encoder::pack;
pub use files::{ReadError, Unpacker, Verified, is_backup, read_header, unpack, verify};

/// The format version that this release writes, and the highest that it reads.
pub const FORMAT: u32 = 1;

/// The most bytes of a piece that [`pack()`] makes.
pub const LARGEST_PIECE: usize = CHUNK_BYTES + SUM_BYTES;

/// The first bytes of every backup.
const MAGIC: [u8; 8] = *b"KVBACKUP";
/// The bytes before the header: magic, format version, length of the header.
const START_BYTES: usize = MAGIC.len() + 4 + 4;
/// The most bytes of a header.
const MOST_HEADER_BYTES: usize = 64 << 10;
/// Bytes of a file in one chunk; its last one has what is left.
const CHUNK_BYTES: usize = 256 << 10;
/// The bytes of a checksum.
const SUM_BYTES: usize = 8;

/// The facts that a backup tells of itself. Fields that a later release may add are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The cluster, 16 hexadecimal digits; empty if the node belonged to none.
    pub cluster_id: String,
    /// The node that has made it.
    pub node_id: u64,
    /// The revision of the data.
    pub revision: i64,
    /// The compacted revision, zero if there is none: the oldest state that can be restored is the
    /// one at this revision, or at 1.
    pub compacted: i64,
    /// The hash over keys, users and roles, as `/v1/status` shows it.
    pub state_hash: u64,
    /// When it was made, in milliseconds of Unix time, by the node's clock.
    pub created_ms: u64,
    /// The release of the node.
    pub release: String,
}

/// The checksum of a part that follows one with the checksum `before`, which is zero for the first.
fn checksum(before: u64, part: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(before, part)
}

/// The bytes of the next chunk of a file that has `left` bytes left.
fn chunk_bytes(left: u64) -> usize {
    usize::try_from(left).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES))
}
