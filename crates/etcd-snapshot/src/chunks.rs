//! A snapshot as etcd's `Snapshot` RPC sends it: the database in chunks, and then its SHA-256 by itself.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use ring::digest::{Context, SHA256};

/// Maximum size of a chunk.
const CHUNK_BYTES: u64 = 64 << 10;

/// A part of a snapshot.
#[derive(Debug)]
pub struct Chunk {
    /// Its content, of at most 64 KiB.
    pub bytes: Vec<u8>,
    /// The bytes of the database that follow it, excluding the checksum.
    pub remaining_bytes: u64,
}

/// An iterator over the chunks of a snapshot. It blocks on its file, and ends after an error.
pub struct Chunks {
    file: File,
    offset: u64,
    remaining_bytes: u64,
    /// Covers the bytes before `offset`. `None` at the end.
    hash: Option<Context>,
}

impl Chunks {
    pub(crate) fn new(file: File, database_bytes: u64) -> Self {
        Self { file, offset: 0, remaining_bytes: database_bytes, hash: Some(Context::new(&SHA256)) }
    }
}

impl Iterator for Chunks {
    type Item = io::Result<Chunk>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut hash = self.hash.take()?;
        if self.remaining_bytes == 0 {
            return Some(Ok(Chunk { bytes: hash.finish().as_ref().to_vec(), remaining_bytes: 0 }));
        }
        let length = self.remaining_bytes.min(CHUNK_BYTES);
        let mut bytes = vec![0; length as usize];
        if let Err(error) = self.file.read_exact_at(&mut bytes, self.offset) {
            return Some(Err(error));
        }
        hash.update(&bytes);
        self.hash = Some(hash);
        self.offset += length;
        self.remaining_bytes -= length;
        Some(Ok(Chunk { bytes, remaining_bytes: self.remaining_bytes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::writer::sha256_of;

    #[test]
    fn checksum_is_last_chunk() {
        let size = 2 * CHUNK_BYTES + 100;
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"!", size - 1).unwrap();
        let sha256 = sha256_of(&file, size).unwrap();
        let chunks: Vec<_> = Chunks::new(file, size).map(Result::unwrap).collect();
        let sizes: Vec<_> =
            chunks.iter().map(|chunk| (chunk.bytes.len() as u64, chunk.remaining_bytes)).collect();
        assert_eq!(sizes, [(CHUNK_BYTES, CHUNK_BYTES + 100), (CHUNK_BYTES, 100), (100, 0), (32, 0)]);
        assert_eq!(chunks[3].bytes, sha256);
    }

    #[test]
    fn truncated_database_gets_no_checksum() {
        let mut chunks = Chunks::new(tempfile::tempfile().unwrap(), 1);
        chunks.next().unwrap().unwrap_err();
        assert!(chunks.next().is_none());
    }
}
