//! Segments: pieces of the applied log, as they are kept.
//!
//! The front of a segment has its header and the sums of it and of the entries, so that a look at the first
//! bytes of an object tells everything but the entries. The entries follow compressed.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};

use bytes::Bytes;
use lz4_flex::frame::{FrameDecoder, FrameEncoder, FrameInfo};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::encryption::{Fault, front, newer};
use crate::position::{Mark, Position};

/// The first bytes of a segment.
const MAGIC: [u8; 8] = *b"KVSEGMNT";
/// The format version that this release writes, and the highest that it reads.
const FORMAT: u32 = 1;
/// The bytes before the header: magic, format version, length of the header.
const START_BYTES: usize = MAGIC.len() + 4 + 4;
/// The bytes behind the header that are about the entries: their length and their sum.
const ENTRY_BYTES: usize = 8 + SUM_BYTES;
/// All bytes of the front that are behind the header: those, the sum of what is before it, and the length of
/// what follows.
const END_BYTES: usize = ENTRY_BYTES + SUM_BYTES + 8;
const SUM_BYTES: usize = 32;
/// The most marks in a header.
const MOST_MARKS: usize = 4_096;
/// The most bytes of a header; those marks take half of it.
const MOST_HEADER_BYTES: usize = 512 << 10;
/// The most bytes of entries: more than the log has that is applied at once, within which nobody knows the
/// state.
pub const MOST_ENTRY_BYTES: usize = 72 << 20;

/// The most bytes of a front.
pub(crate) const MOST_FRONT_BYTES: usize = START_BYTES + MOST_HEADER_BYTES + END_BYTES;
/// More than a segment has, with what compression and sealing can add.
pub(crate) const MOST_SEGMENT_BYTES: u64 = 76 << 20;

/// The facts that a segment tells of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// The node that has written it.
    pub node_id: u64,
    /// The release of the node.
    pub release: String,
    /// The position before its first entry.
    pub begin: Position,
    /// The position behind its last entry: it holds the entries from `begin.index` to before `end.index`.
    pub end: Position,
    /// The hash over keys, users and roles at `end`, as `/v1/status` shows it.
    pub state_hash: u64,
    /// Times within it, and the revisions that had been reached by then, in order; at most 4,096.
    pub marks: Vec<Mark>,
    /// The sum of the segment that ends where this one begins; empty if there is none, as after a gap.
    pub previous: String,
}

/// A piece of the log that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// The facts about it.
    pub header: SegmentHeader,
    /// Its entries, as the server encodes them; at most [`MOST_ENTRY_BYTES`].
    pub entries: Bytes,
}

/// The front of a segment that was read.
#[derive(Debug)]
pub(crate) struct Front {
    pub(crate) header: SegmentHeader,
    /// The sum by which the next segment names this one.
    pub(crate) sum: String,
    /// The bytes that the front has.
    bytes: usize,
    entry_bytes: usize,
    entry_sum: [u8; SUM_BYTES],
    /// The bytes that follow it.
    frame_bytes: u64,
}

impl Segment {
    /// The SHA-256 by which the next segment names this one, in hexadecimal. It covers the header and the
    /// entries, and does not depend on how they are kept.
    pub fn sum(&self) -> String {
        hex(&sum_of(&self.front()))
    }

    /// The bytes to store, and the sum.
    ///
    /// # Errors
    /// When it could not be read again.
    pub(crate) fn encode(&self) -> Result<(Vec<u8>, String), Fault> {
        check(&self.header)?;
        if self.entries.len() > MOST_ENTRY_BYTES {
            return Err(Fault::damaged("it has more entries than a segment can hold"));
        }
        let mut segment = self.front();
        if segment.len() > START_BYTES + MOST_HEADER_BYTES + ENTRY_BYTES {
            return Err(Fault::damaged("its header is too long"));
        }
        let sum = sum_of(&segment);
        let frame = compress(&self.entries);
        segment.reserve_exact(SUM_BYTES + 8 + frame.len());
        segment.extend_from_slice(&sum);
        segment.extend_from_slice(&(frame.len() as u64).to_le_bytes());
        segment.extend_from_slice(&frame);
        Ok((segment, hex(&sum)))
    }

    /// Reads a segment, and checks every sum. Answers with it the one that [`Segment::sum`] would compute.
    ///
    /// # Errors
    /// When it is not as it was written, or of a newer release.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Self, String), Fault> {
        let front = Front::read(bytes)?.ok_or_else(|| Fault::damaged("the rest of it is missing"))?;
        let frame = bytes.get(front.bytes..).unwrap_or_default();
        if frame.len() as u64 != front.frame_bytes {
            return Err(Fault::damaged("it has another length than it says"));
        }
        let entries = decompress(frame, front.entry_bytes)?;
        if sum_of(&entries) != front.entry_sum {
            return Err(Fault::damaged("the checksum of its entries does not fit"));
        }
        Ok((Self { header: front.header, entries: entries.into() }, front.sum))
    }

    /// Everything that the sum covers.
    fn front(&self) -> Vec<u8> {
        let header = serde_json::to_vec(&self.header).expect("numbers and texts can be written as JSON");
        let mut front = Vec::with_capacity(START_BYTES + header.len() + END_BYTES);
        front.extend_from_slice(&MAGIC);
        front.extend_from_slice(&FORMAT.to_le_bytes());
        // One that is longer than this can tell is refused when it is to be stored.
        front.extend_from_slice(&u32::try_from(header.len()).unwrap_or(u32::MAX).to_le_bytes());
        front.extend_from_slice(&header);
        front.extend_from_slice(&(self.entries.len() as u64).to_le_bytes());
        front.extend_from_slice(&sum_of(&self.entries));
        front
    }
}

impl Front {
    /// Reads the front from the first bytes of a segment; `None` if it has more than those.
    ///
    /// # Errors
    /// As for [`Segment::decode`].
    pub(crate) fn read(bytes: &[u8]) -> Result<Option<Self>, Fault> {
        let Some((mut start, rest)) = bytes.split_at_checked(START_BYTES) else { return Ok(None) };
        let magic: [u8; MAGIC.len()] = front(&mut start);
        if magic != MAGIC {
            return Err(Fault::damaged("it does not begin as segments do"));
        }
        let found = u32::from_le_bytes(front(&mut start));
        if found != FORMAT {
            return Err(newer(found, FORMAT));
        }
        let length = usize::try_from(u32::from_le_bytes(front(&mut start))).unwrap_or(usize::MAX);
        if length > MOST_HEADER_BYTES {
            return Err(Fault::damaged("its header is longer than one can be"));
        }
        let Some((header, rest)) = rest.split_at_checked(length) else { return Ok(None) };
        let Some((mut end, _)) = rest.split_at_checked(END_BYTES) else { return Ok(None) };
        let entry_bytes = usize::try_from(u64::from_le_bytes(front(&mut end))).unwrap_or(usize::MAX);
        let entry_sum: [u8; SUM_BYTES] = front(&mut end);
        let sum: [u8; SUM_BYTES] = front(&mut end);
        let frame_bytes = u64::from_le_bytes(front(&mut end));
        let covered = START_BYTES + length + ENTRY_BYTES;
        if sum_of(bytes.get(..covered).unwrap_or_default()) != sum {
            return Err(Fault::damaged("the checksum of its header does not fit"));
        }
        if entry_bytes > MOST_ENTRY_BYTES {
            return Err(Fault::damaged("it has more entries than a segment can hold"));
        }
        let header =
            serde_json::from_slice(header).map_err(|_| Fault::damaged("its header can't be read"))?;
        check(&header)?;
        let bytes = START_BYTES + length + END_BYTES;
        Ok(Some(Self { header, sum: hex(&sum), bytes, entry_bytes, entry_sum, frame_bytes }))
    }
}

/// Refuses a header that makes no sense.
fn check(header: &SegmentHeader) -> Result<(), Fault> {
    if header.begin >= header.end {
        return Err(Fault::damaged("it does not end behind its begin"));
    }
    let is_in_order = |one: &Mark, next: &Mark| one.time_ms <= next.time_ms && one.revision <= next.revision;
    if header.marks.len() > MOST_MARKS || !header.marks.is_sorted_by(is_in_order) {
        return Err(Fault::damaged("its marks are too many or not in order"));
    }
    Ok(())
}

fn compress(entries: &[u8]) -> Vec<u8> {
    let info = FrameInfo::new().block_checksums(true);
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::with_capacity(entries.len() / 2));
    encoder.write_all(entries).expect("memory takes everything");
    encoder.finish().expect("memory takes everything")
}

/// Takes a frame apart that is to give `length` bytes, and never takes memory for more.
fn decompress(frame: &[u8], length: usize) -> Result<Vec<u8>, Fault> {
    let mut entries = Vec::with_capacity(length);
    let read = FrameDecoder::new(frame).take(length as u64 + 1).read_to_end(&mut entries);
    if read.is_err() || entries.len() != length {
        return Err(Fault::damaged("its entries can't be decompressed"));
    }
    Ok(entries)
}

fn sum_of(bytes: &[u8]) -> [u8; SUM_BYTES] {
    let mut sum = [0; SUM_BYTES];
    sum.copy_from_slice(digest(&SHA256, bytes).as_ref());
    sum
}

/// Bytes in hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests;
