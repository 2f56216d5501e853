//! WAL verification: distinguishes corruption of the Raft log from a torn final write.
//!
//! RocksDB's recovery reads the WAL up to the first bad record, and treats the rest as leftovers of a
//! recycled file. That is correct for the last batch before a power loss, which was never acknowledged. After
//! a bit flip, it silently drops acknowledged entries. This module therefore reads the files first, and
//! rejects a WAL that lacks its oldest file, continues after a bad record, or ends before the writer's sync
//! watermark (`sync_watermark.rs`).
//!
//! It relies on one invariant: each batch is fsynced before the next is written, so no record of the same log
//! can follow a torn batch. Breaking that invariant would keep nodes from restarting after a power loss.
//! Verification must never modify a file, and never reject anything that a crash alone can produce.
//!
//! The files use `RocksDB`'s recyclable log format: 32 KiB blocks of fragments that never cross a block
//! boundary. Integers are little-endian. Leftovers of an older log may follow the end.
//!
//! | bytes | field |
//! |---|---|
//! | 4 | CRC-32C, masked, of everything from the type on |
//! | 2 | length of the payload |
//! | 1 | type: 5 a whole batch, 6 its first fragment, 7 a further one, 8 the last |
//! | 4 | number of the log, its low half |
//! | n | payload |

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use kvorum_core::error::StorageError;
use kvorum_rocksdb_manifest::{unmask_crc, varint};

use super::sync_watermark::{read_first_wal, write_first_wal};

const BLOCK: usize = 32 * 1024;
const HEADER: usize = 11;
/// A batch starts with its sequence number (8 bytes) and its operation count (4 bytes).
const BATCH_HEADER: usize = 12;

/// The part of a database that has been flushed and no longer needs the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) struct Flushed {
    /// Number of the oldest WAL file that is still needed. Older files may contain anything, even another
    /// log's batches if power was lost while a file was being recycled.
    pub(in crate::store) oldest: u64,
    /// The sequence number up to which all writes are in SST files.
    pub(in crate::store) sequence: u64,
}

/// Checks that the WAL in `dir` has lost nothing, at its start, in the middle, or at its end up to the sequence
/// number `synced`. If `flushed` is `None`, there is no database, so the WAL must be empty.
///
/// # Errors
/// [`StorageError::CorruptLog`] if data was lost, or another [`StorageError`] if a file cannot be read.
pub(in crate::store) fn verify_wal(
    dir: &Path,
    flushed: Option<Flushed>,
    synced: Option<u64>,
) -> Result<(), StorageError> {
    let files = files(dir)?;
    let missing_oldest = missing_oldest_file(dir, flushed, &files)?;

    let mut end: Option<End> = None;
    for (number, path) in files {
        let is_obsolete = flushed.is_some_and(|flushed| number < flushed.oldest);
        if is_obsolete {
            continue;
        }

        let scan = FileScan::from_file(&path, number)?;
        // A crash tears only the last batch.
        if let Some(later) = scan.later {
            let why = format!("a later batch is intact at byte {later}");
            return Err(StorageError::CorruptLog { path, at: scan.stop, why });
        }

        // A file without batches does not prove a loss: a start may have crashed before it recorded its first file.
        if let Some(first_sequence) = scan.first {
            if flushed.is_none() {
                let why = "the accompanying file CURRENT is missing".to_owned();
                return Err(StorageError::CorruptLog { path, at: 0, why });
            }
            if let Some(missing) = missing_oldest {
                let path = dir.join(format!("{missing:06}.log"));
                let why = format!("the file is missing, but the log continues in {number:06}.log");
                return Err(StorageError::CorruptLog { path, at: 0, why });
            }
            if let Some(end) = &end {
                end.check_continues_at(first_sequence, number)?;
            }
        }

        // An empty file after the end was created but never written. The oldest file always counts: RocksDB
        // writes batches to a later file only once that one has some, or is obsolete.
        if scan.is_nonempty || end.is_none() {
            let next = scan.next.or(end.and_then(|end| end.next));
            end = Some(End { path, stop: scan.stop, next });
        }
    }

    // A lost tail looks like a torn write, so only the sync watermark reveals it.
    match (flushed, synced) {
        (Some(flushed), Some(synced)) => check_reaches(dir, end, flushed, synced),
        _ => Ok(()),
    }
}

/// Returns the number of the oldest WAL file that is needed, if it is not among `files`. Entries are flushed long before
/// the vote, so no gap in the sequence numbers would show that this file is gone.
fn missing_oldest_file(
    dir: &Path,
    flushed: Option<Flushed>,
    files: &[(u64, PathBuf)],
) -> Result<Option<u64>, StorageError> {
    let (Some(flushed), Some(first_of_last_start)) = (flushed, read_first_wal(dir)?) else { return Ok(None) };
    let oldest = flushed.oldest.max(first_of_last_start);
    let exists = files.iter().any(|(number, _)| *number == oldest);
    Ok((!exists).then_some(oldest))
}

/// Checks that the write with the sequence number `synced` is in the WAL, which stops at `end`, or in an SST file.
fn check_reaches(dir: &Path, end: Option<End>, flushed: Flushed, synced: u64) -> Result<(), StorageError> {
    let is_in_wal = end.as_ref().and_then(|end| end.next).is_some_and(|next| synced < next);
    let is_flushed = synced <= flushed.sequence;
    if is_in_wal || is_flushed {
        return Ok(());
    }
    let why = "the log ends there, but later records had been fsynced".to_owned();
    Err(match end {
        Some(End { path, stop, .. }) => StorageError::CorruptLog { path, at: stop, why },
        None => StorageError::CorruptLog { path: dir.to_owned(), at: 0, why },
    })
}

/// Records the WAL file that RocksDB has just created in opening `dir`, so that [`verify_wal`] can require it.
/// RocksDB's own number is only a lower bound (`testing/upstream/rocksdb-oldest-wal-number-names-no-wal.sh`).
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub(in crate::store) fn record_first_wal(dir: &Path) -> Result<(), StorageError> {
    match files(dir)?.last() {
        Some((number, _)) => write_first_wal(dir, *number),
        None => Ok(()),
    }
}

/// Callback that receives the key and value of each put, or `None` for a gap of unreadable records.
pub(in crate::store) type Visit<'a> = &'a mut dyn FnMut(Option<(&[u8], &[u8])>);

/// Visits every readable put in the WAL in `dir` that is not covered by `flushed`, skipping corrupt records.
/// This includes puts that were later overwritten or deleted.
///
/// # Errors
/// [`StorageError`] if a file cannot be read.
pub(in crate::store) fn visit_puts(
    dir: &Path,
    flushed: Flushed,
    visit: Visit<'_>,
) -> Result<(), StorageError> {
    let mut progress = FileScan { next: Some(flushed.sequence + 1), ..FileScan::default() };
    for (number, path) in files(dir)? {
        if number < flushed.oldest {
            continue;
        }
        visit_intact_batches(&path, number, |batch| {
            // Sequence numbers are consecutive, so a jump means that a batch was unreadable.
            let sequence = batch.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
            if sequence > progress.next {
                visit(None);
            }
            progress.count(batch);
            let mut operations = batch.get(BATCH_HEADER..).unwrap_or_default();
            while next_operation(&mut operations, visit).is_some() {}
        })?;
    }
    Ok(())
}

/// Visits each batch of the WAL file `number` whose fragments are all intact.
fn visit_intact_batches(path: &Path, number: u64, mut visit: impl FnMut(&[u8])) -> Result<(), StorageError> {
    let mut blocks = Blocks::open(path)?;
    let log = number as u32;
    // The batch being reassembled; `None` between batches, and after a corrupt fragment.
    let mut batch: Option<Vec<u8>> = None;
    loop {
        let mut at = 0;
        while at + HEADER <= BLOCK {
            let Some((kind, payload)) = fragment(&blocks.block, at, log) else {
                batch = None;
                // No fragment crosses a block boundary, so the next block is always a safe place to resume.
                let Some(next) = skip_corrupt(&blocks.block, at, log) else { break };
                at = next;
                continue;
            };
            at += HEADER + payload.len();

            if kind.begins() {
                batch = Some(Vec::new());
            }
            if let Some(batch) = &mut batch {
                batch.extend_from_slice(payload);
            }
            if kind.ends()
                && let Some(complete) = batch.take()
            {
                visit(&complete);
            }
        }

        if !blocks.advance()? {
            return Ok(());
        }
    }
}

/// Consumes one operation from the `rest` of a batch, and visits it if it is a put. Returns `None` at the
/// end.
///
/// An operation is a tag, a column family id, and one or two length-prefixed strings.
fn next_operation(rest: &mut &[u8], visit: Visit<'_>) -> Option<()> {
    const DELETE: u8 = 0x4;
    const PUT: u8 = 0x5;
    const DELETE_RANGE: u8 = 0xe;
    fn length_prefixed<'b>(rest: &mut &'b [u8]) -> Option<&'b [u8]> {
        let length = usize::try_from(varint(rest)?).ok()?;
        rest.split_off(..length)
    }
    let tag = *rest.split_off_first()?;
    varint(rest)?;
    match tag {
        PUT => visit(Some((length_prefixed(rest)?, length_prefixed(rest)?))),
        DELETE => drop(length_prefixed(rest)?),
        DELETE_RANGE => drop((length_prefixed(rest)?, length_prefixed(rest)?)),
        _ => return None,
    }
    Some(())
}

/// The end of the files read so far.
struct End {
    path: PathBuf,
    stop: u64,
    /// The next sequence number, if known.
    next: Option<u64>,
}

impl End {
    /// Checks that no batch is missing before the file `number`, which starts at `first_sequence`.
    fn check_continues_at(&self, first_sequence: u64, number: u64) -> Result<(), StorageError> {
        if self.next.is_some_and(|next| next >= first_sequence) {
            return Ok(());
        }
        let why = format!("the log continues in {number:06}.log, but the records in between are missing");
        Err(StorageError::CorruptLog { path: self.path.clone(), at: self.stop, why })
    }
}

/// Lists the WAL files, sorted by number.
fn files(dir: &Path) -> Result<Vec<(u64, PathBuf)>, StorageError> {
    let failed = |error: std::io::Error| StorageError::file("listing", dir, &error);
    let mut files = Vec::new();
    for file in std::fs::read_dir(dir).map_err(failed)? {
        let path = file.map_err(failed)?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
        if path.extension().is_some_and(|end| end == "log")
            && let Some(number) = number
        {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}

/// The result of scanning one WAL file.
#[derive(Debug, Default)]
struct FileScan {
    /// Whether the file is non-empty.
    is_nonempty: bool,
    /// Sequence number of the first non-empty batch. (Recovery writes an empty batch to a new log after it
    /// has dropped the tail of an old one.)
    first: Option<u64>,
    /// The sequence number after the last complete batch.
    next: Option<u64>,
    /// Offset of the end of the last valid fragment in sequence.
    stop: u64,
    /// Offset of the first batch that starts after `stop`.
    later: Option<u64>,
}

/// A fragment's position within its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Full = 5,
    First = 6,
    Middle = 7,
    Last = 8,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Full, Self::First, Self::Middle, Self::Last];

    fn code(self) -> u8 {
        self as u8
    }

    fn begins(self) -> bool {
        matches!(self, Self::Full | Self::First)
    }

    fn ends(self) -> bool {
        matches!(self, Self::Full | Self::Last)
    }
}

/// A fragment header, not yet validated.
struct Header {
    crc: u32,
    len: usize,
    code: u8,
    log: u32,
}

impl Header {
    /// Parses the header at `at`, or returns `None` if it does not fit in the block.
    fn at(block: &[u8], at: usize) -> Option<Self> {
        let &[c0, c1, c2, c3, l0, l1, code, n0, n1, n2, n3] = block.get(at..)?.first_chunk::<HEADER>()?;
        let crc = unmask_crc(u32::from_le_bytes([c0, c1, c2, c3]));
        let len = usize::from(u16::from_le_bytes([l0, l1]));
        Some(Self { crc, len, code, log: u32::from_le_bytes([n0, n1, n2, n3]) })
    }

    /// Returns the fragment's type, if it is valid and the fragment belongs to `log`.
    fn kind_in(&self, log: u32) -> Option<Kind> {
        if self.log != log {
            return None;
        }
        Kind::ALL.into_iter().find(|kind| kind.code() == self.code)
    }
}

/// Returns the CRC of a fragment's type and log number, to be extended with the payload.
fn seed(kind: Kind, log: u32) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[kind.code()]), &log.to_le_bytes())
}

/// Returns the fragment at `at` if it is intact and belongs to `log`.
fn fragment(block: &[u8], at: usize, log: u32) -> Option<(Kind, &[u8])> {
    let header = Header::at(block, at)?;
    let kind = header.kind_in(log)?;
    let payload = block.get(at + HEADER..)?.get(..header.len)?;
    (crc32c::crc32c_append(seed(kind, log), payload) == header.crc).then_some((kind, payload))
}

/// Returns the offset of the fragment that follows the corrupt one at `at`, if it can be determined. Never
/// searches payloads, because a client could have stored bytes that look like a fragment.
fn skip_corrupt(block: &[u8], at: usize, log: u32) -> Option<usize> {
    let header = Header::at(block, at)?;
    let rest = block.get(at + HEADER..)?;
    let stated = rest.get(..header.len);

    // Only the type or the log number is corrupt: the rest matches the checksum.
    if let Some(payload) = stated
        && Kind::ALL.into_iter().any(|kind| crc32c::crc32c_append(seed(kind, log), payload) == header.crc)
    {
        return Some(at + HEADER + header.len);
    }

    // Only the length is corrupt: another length matches the checksum.
    let kind = header.kind_in(log)?;
    let mut crc = seed(kind, log);
    for (len, byte) in rest.iter().enumerate() {
        if crc == header.crc {
            return Some(at + HEADER + len);
        }
        crc = crc32c::crc32c_append(crc, std::slice::from_ref(byte));
    }

    // The payload or the checksum is corrupt.
    stated.map(|payload| at + HEADER + payload.len())
}

/// Reads a file block by block.
struct Blocks<'a> {
    path: &'a Path,
    file: File,
    block: Vec<u8>,
    /// The block's offset in the file.
    start: u64,
}

impl<'a> Blocks<'a> {
    fn open(path: &'a Path) -> Result<Self, StorageError> {
        let file = File::open(path).map_err(|error| StorageError::file("opening", path, &error))?;
        let mut blocks = Self { path, file, block: Vec::with_capacity(BLOCK), start: 0 };
        blocks.fill()?;
        Ok(blocks)
    }

    fn fill(&mut self) -> Result<(), StorageError> {
        self.block.clear();
        let read = (&self.file).take(BLOCK as u64).read_to_end(&mut self.block);
        read.map(drop).map_err(|error| StorageError::file("reading", self.path, &error))
    }

    /// Moves to the next block, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, StorageError> {
        if self.block.len() < BLOCK {
            return Ok(false);
        }
        self.start += BLOCK as u64;
        self.fill()?;
        Ok(!self.block.is_empty())
    }
}

impl FileScan {
    fn from_file(path: &Path, number: u64) -> Result<Self, StorageError> {
        // The format stores only the low 32 bits.
        let log = number as u32;
        let mut blocks = Blocks::open(path)?;
        let mut scan = Self { is_nonempty: !blocks.block.is_empty(), ..Self::default() };
        let at = scan.read(&mut blocks, log)?;
        scan.later = find_batch(&mut blocks, at, log)?;
        Ok(scan)
    }

    /// Reads records as recovery does, and returns the offset in the block at which it stopped.
    fn read(&mut self, blocks: &mut Blocks<'_>, log: u32) -> Result<usize, StorageError> {
        let mut at = 0;
        let mut batch_header = Vec::with_capacity(BATCH_HEADER);
        let mut in_batch = false;
        loop {
            // A block trailer too short for a header is padding.
            if at + HEADER > BLOCK {
                if !blocks.advance()? {
                    return Ok(at);
                }
                at = 0;
            }

            // Recovery stops at a corrupt fragment, and at one that is out of place in its batch.
            let Some((kind, payload)) = fragment(&blocks.block, at, log) else { return Ok(at) };
            if kind.begins() == in_batch {
                return Ok(at);
            }

            // Only the batch's header is needed, and it may span fragments.
            if kind.begins() {
                batch_header.clear();
            }
            let missing = BATCH_HEADER - batch_header.len();
            batch_header.extend(payload.iter().take(missing));

            at += HEADER + payload.len();
            in_batch = !kind.ends();
            self.stop = blocks.start + at as u64;
            if !in_batch {
                self.count(&batch_header);
            }
        }
    }

    /// Records the header of a complete batch.
    fn count(&mut self, batch_header: &[u8]) {
        let Some((sequence, rest)) = batch_header.split_first_chunk::<8>() else { return };
        let Some(operations) = rest.first_chunk::<4>() else { return };
        let sequence = u64::from_le_bytes(*sequence);
        let operations = u64::from(u32::from_le_bytes(*operations));
        if operations > 0 && self.first.is_none() {
            self.first = Some(sequence);
        }
        self.next = Some(sequence.saturating_add(operations));
    }
}

/// Returns the offset of the first batch that starts at or after `at`, skipping corrupt fragments.
fn find_batch(blocks: &mut Blocks<'_>, mut at: usize, log: u32) -> Result<Option<u64>, StorageError> {
    loop {
        let mut next = Some(at);
        while let Some(at) = next {
            next = match fragment(&blocks.block, at, log) {
                Some((kind, _)) if kind.begins() => return Ok(Some(blocks.start + at as u64)),
                Some((_, payload)) => Some(at + HEADER + payload.len()),
                None => skip_corrupt(&blocks.block, at, log),
            };
        }
        if !blocks.advance()? {
            return Ok(None);
        }
        at = 0;
    }
}

#[cfg(test)]
mod tests;
