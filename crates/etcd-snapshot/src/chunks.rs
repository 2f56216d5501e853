//! A snapshot as etcd's `Snapshot` RPC sends it: the database in chunks, and then its SHA-256 by itself.

use std::io::{self, Write};
use std::mem;

use ring::digest::{Context, SHA256};

use crate::writer::{Layout, WriteError};

/// Maximum size of a chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// A part of a snapshot.
#[derive(Debug)]
pub struct Chunk {
    /// Its content, of at most 64 KiB.
    pub bytes: Vec<u8>,
    /// The bytes of the database that follow it, excluding the checksum.
    pub remaining_bytes: u64,
}

/// The output of a [streaming](crate::Writer::streaming) writer, which passes each full chunk to `F`.
pub struct Chunker<F> {
    send: F,
    layout: Layout,
    /// The next chunk, as far as it has been written.
    buffer: Vec<u8>,
    /// The bytes of the database that have not been sent.
    remaining_bytes: u64,
    /// Covers those that have been sent.
    hash: Context,
}

impl<F: FnMut(Chunk) -> io::Result<()>> Chunker<F> {
    pub(crate) fn new(layout: Layout, send: F) -> Self {
        let buffer = Vec::with_capacity(CHUNK_BYTES);
        Self { send, layout, buffer, remaining_bytes: layout.database_bytes(), hash: Context::new(&SHA256) }
    }

    /// Sends the last chunk and the checksum, if the database has turned out to have the announced layout.
    pub(crate) fn finish(mut self, actual: Layout) -> Result<(), WriteError> {
        if actual != self.layout {
            return Err(WriteError::LayoutChanged);
        }
        self.flush()?;
        let checksum = Chunk { bytes: self.hash.finish().as_ref().to_vec(), remaining_bytes: 0 };
        Ok((self.send)(checksum)?)
    }
}

impl<F: FnMut(Chunk) -> io::Result<()>> Write for Chunker<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let room = CHUNK_BYTES - self.buffer.len();
        self.buffer.write(bytes.get(..room).unwrap_or(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES));
        self.hash.update(&bytes);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes.len() as u64);
        (self.send)(Chunk { bytes, remaining_bytes: self.remaining_bytes })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;
    use crate::{Event, KeyValue, Revision, SnapshotInfo, Writer};

    fn info() -> SnapshotInfo {
        let members = Vec::new();
        SnapshotInfo { term: 1, applied_index: 1, compact_revision: None, cluster_version: None, members }
    }

    /// Pushes `count` puts whose values have various lengths and consist of `byte`.
    fn push(writer: &mut Writer<impl Write>, count: i64, byte: u8) {
        for main in 1..=count {
            let value = vec![byte; main.unsigned_abs() as usize * 997 % 9_000].into();
            let put = KeyValue {
                key: "k".into(),
                create_revision: 1,
                mod_revision: main,
                version: 1,
                value,
                lease: 0,
            };
            writer.push(Revision { main, sub: 0 }, &Event::Put(put)).unwrap();
        }
    }

    /// Streams `count` puts with the layout of `counted` puts.
    fn stream(counted: i64, count: i64) -> (Vec<Chunk>, Result<(), WriteError>) {
        let mut counting = Writer::counting(info()).unwrap();
        push(&mut counting, counted, 0);
        let mut chunks = Vec::new();
        let send = |chunk| {
            chunks.push(chunk);
            Ok(())
        };
        let mut writer = Writer::streaming(info(), counting.into_layout(), send).unwrap();
        push(&mut writer, count, 7);
        let result = writer.finish_stream();
        (chunks, result)
    }

    #[test]
    fn stream_equals_the_file_and_ends_with_the_checksum_by_itself() {
        for count in (0..40).chain([1_000]) {
            let mut writer = Writer::new(tempfile::tempfile().unwrap(), info()).unwrap();
            push(&mut writer, count, 7);
            let mut finished = writer.finish().unwrap();
            let mut file = Vec::new();
            finished.file.read_to_end(&mut file).unwrap();

            let (mut chunks, result) = stream(count, count);
            result.unwrap();
            assert_eq!(chunks.pop().unwrap().bytes, finished.sha256);
            let database = &file[..file.len() - finished.sha256.len()];
            assert!(chunks.iter().map(|chunk| &chunk.bytes).eq(database.chunks(CHUNK_BYTES)), "{count} puts");
            let remaining = (1..=chunks.len()).map(|sent| database.len().saturating_sub(sent * CHUNK_BYTES));
            assert!(chunks.iter().map(|chunk| chunk.remaining_bytes as usize).eq(remaining), "{count} puts");
        }
    }

    #[test]
    fn stream_of_other_content_gets_no_checksum() {
        for count in [50, 150] {
            let (chunks, result) = stream(100, count);
            assert!(matches!(result, Err(WriteError::LayoutChanged)), "{result:?}");
            assert!(chunks.iter().all(|chunk| chunk.bytes.len() == CHUNK_BYTES));
        }
    }
}
