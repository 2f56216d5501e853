//! The storage format of log segments.
//!
//! A segment's preamble holds its header and the checksums of the header and the entries, so reading the
//! first bytes of an object yields everything but the entries. The compressed entries follow.

mod earlier_layout;

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use lz4_flex::frame::{FrameDecoder, FrameEncoder, FrameInfo};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use self::earlier_layout::HeaderWithMarks;
use crate::encryption::{ContentError, take_array, unsupported_format};
use crate::position::{Position, Sample};

/// The magic bytes of a segment.
const MAGIC: [u8; 8] = *b"KVSEGMNT";
/// The format version that this release writes, and the highest that it reads.
const FORMAT: u32 = 1;
/// Size of the fields before the header: magic, format version, header length.
const START_BYTES: usize = MAGIC.len() + 4 + 4;
/// Size of the fields after the header that describe the entries: their length and checksum.
const ENTRY_INFO_BYTES: usize = 8 + CHECKSUM_BYTES;
/// Size of the whole preamble after the header: those fields, the checksum of everything before it, and the
/// compressed length.
const END_BYTES: usize = ENTRY_INFO_BYTES + CHECKSUM_BYTES + 8;
const CHECKSUM_BYTES: usize = 32;
/// Maximum number of samples in a header.
const MAX_SAMPLES: usize = 4_096;
/// Maximum header size. A sample takes at most 121 bytes of it.
const MAX_HEADER_BYTES: usize = 512 << 10;
/// Maximum size of a segment's entries. It exceeds the largest batch applied at once, which cannot be split
/// because the state within it is unknown.
pub const MAX_ENTRY_BYTES: usize = 72 << 20;

/// Maximum size of a preamble.
pub(crate) const MAX_PREAMBLE_BYTES: usize = START_BYTES + MAX_HEADER_BYTES + END_BYTES;
/// Upper bound on the stored size of a segment, including compression and encryption overhead.
pub(crate) const MAX_SEGMENT_BYTES: u64 = 76 << 20;

/// The metadata of a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentHeader {
    /// The node that wrote it.
    pub node_id: u64,
    /// The Kvorum version of that node.
    pub release: String,
    /// The position before its first entry.
    pub begin: Position,
    /// The position after its last entry. It holds the entries `begin.index..end.index`.
    pub end: Position,
    /// The hash of keys, users and roles at `end`, as reported by `/v1/status`.
    pub state_hash: u64,
    /// The states within the segment and the last one before it, in order; at most 4,096.
    pub samples: Vec<Sample>,
    /// The checksum of the segment that ends where this one starts; empty if there is none, as after a gap.
    pub previous: String,
}

/// A contiguous range of applied log entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// Its metadata.
    pub header: SegmentHeader,
    /// Its entries, as encoded by the server; at most [`MAX_ENTRY_BYTES`].
    pub entries: Bytes,
}

/// The parsed preamble of a segment.
#[derive(Debug)]
pub(crate) struct Preamble {
    pub(crate) header: SegmentHeader,
    /// The segment's checksum, which the next segment records.
    pub(crate) checksum: String,
    /// The size of the preamble.
    bytes: usize,
    entry_bytes: usize,
    entries_checksum: [u8; CHECKSUM_BYTES],
    /// The size of the compressed entries that follow.
    frame_bytes: u64,
}

impl Segment {
    /// Returns the hexadecimal SHA-256 that the next segment records. It covers the header and the entries,
    /// and is independent of compression and encryption.
    pub fn checksum(&self) -> String {
        HEXLOWER.encode(&sha256(&self.preamble()))
    }

    /// Returns the encoded segment and its checksum.
    ///
    /// # Errors
    /// `ContentError::Corrupt` if the segment is invalid or too large to be read back.
    pub(crate) fn encode(&self) -> Result<(Vec<u8>, String), ContentError> {
        validate_header(&self.header)?;
        if self.entries.len() > MAX_ENTRY_BYTES {
            return Err(ContentError::corrupt("its entries exceed the maximum segment size"));
        }
        let mut segment = self.preamble();
        if segment.len() > START_BYTES + MAX_HEADER_BYTES + ENTRY_INFO_BYTES {
            return Err(ContentError::corrupt("its header is too long"));
        }
        let checksum = sha256(&segment);
        let frame = compress(&self.entries);
        segment.reserve_exact(CHECKSUM_BYTES + 8 + frame.len());
        segment.extend_from_slice(&checksum);
        segment.extend_from_slice(&(frame.len() as u64).to_le_bytes());
        segment.extend_from_slice(&frame);
        Ok((segment, HEXLOWER.encode(&checksum)))
    }

    /// Decodes a segment and verifies all its checksums. Also returns the value of [`Segment::checksum`].
    ///
    /// # Errors
    /// `ContentError::Corrupt` if it fails verification or has a newer format.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Self, String), ContentError> {
        let preamble = Preamble::read(bytes)?.ok_or_else(|| ContentError::corrupt("it is truncated"))?;
        debug_assert!(preamble.bytes <= bytes.len());
        let frame = bytes.get(preamble.bytes..).unwrap_or_default();
        if frame.len() as u64 != preamble.frame_bytes {
            return Err(ContentError::corrupt("its length does not match its header"));
        }
        let entries = decompress(frame, preamble.entry_bytes)?;
        if sha256(&entries) != preamble.entries_checksum {
            return Err(ContentError::corrupt("checksum mismatch in its entries"));
        }
        Ok((Self { header: preamble.header, entries: entries.into() }, preamble.checksum))
    }

    /// Encodes the part of the preamble that the checksum covers.
    fn preamble(&self) -> Vec<u8> {
        let header = serde_json::to_vec(&self.header).expect("a header always serializes to JSON");
        let mut preamble = Vec::with_capacity(START_BYTES + header.len() + END_BYTES);
        preamble.extend_from_slice(&MAGIC);
        preamble.extend_from_slice(&FORMAT.to_le_bytes());
        // `encode` rejects a header whose length would overflow.
        preamble.extend_from_slice(&u32::try_from(header.len()).unwrap_or(u32::MAX).to_le_bytes());
        preamble.extend_from_slice(&header);
        preamble.extend_from_slice(&(self.entries.len() as u64).to_le_bytes());
        preamble.extend_from_slice(&sha256(&self.entries));
        preamble
    }
}

impl Preamble {
    /// Parses the preamble from the first bytes of a segment. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// The same as [`Segment::decode`].
    pub(crate) fn read(bytes: &[u8]) -> Result<Option<Self>, ContentError> {
        let Some((mut start, rest)) = bytes.split_at_checked(START_BYTES) else { return Ok(None) };
        let magic: [u8; MAGIC.len()] = take_array(&mut start);
        if magic != MAGIC {
            return Err(ContentError::corrupt("it does not start with the segment magic"));
        }
        let found = u32::from_le_bytes(take_array(&mut start));
        if found != FORMAT {
            return Err(unsupported_format(found, FORMAT));
        }

        // The length is not verified yet, so bound it before asking for that many bytes.
        let length = usize::try_from(u32::from_le_bytes(take_array(&mut start))).unwrap_or(usize::MAX);
        if length > MAX_HEADER_BYTES {
            return Err(ContentError::corrupt("its header exceeds the maximum size"));
        }
        let Some((header, rest)) = rest.split_at_checked(length) else { return Ok(None) };
        let Some((mut end, _)) = rest.split_at_checked(END_BYTES) else { return Ok(None) };
        let entry_bytes = usize::try_from(u64::from_le_bytes(take_array(&mut end))).unwrap_or(usize::MAX);
        let entries_checksum: [u8; CHECKSUM_BYTES] = take_array(&mut end);
        let checksum: [u8; CHECKSUM_BYTES] = take_array(&mut end);
        let frame_bytes = u64::from_le_bytes(take_array(&mut end));

        // Verify the checksum before interpreting the header.
        let covered = START_BYTES + length + ENTRY_INFO_BYTES;
        debug_assert!(covered <= bytes.len());
        if sha256(bytes.get(..covered).unwrap_or_default()) != checksum {
            return Err(ContentError::corrupt("checksum mismatch in its header"));
        }
        if entry_bytes > MAX_ENTRY_BYTES {
            return Err(ContentError::corrupt("its entries exceed the maximum segment size"));
        }
        let header = parse_header(header).ok_or_else(|| ContentError::corrupt("its header is malformed"))?;
        validate_header(&header)?;
        let bytes = START_BYTES + length + END_BYTES;
        Ok(Some(Self {
            header,
            checksum: HEXLOWER.encode(&checksum),
            bytes,
            entry_bytes,
            entries_checksum,
            frame_bytes,
        }))
    }
}

/// Parses a header in either layout of format 1.
fn parse_header(json: &[u8]) -> Option<SegmentHeader> {
    serde_json::from_slice(json)
        .or_else(|_| serde_json::from_slice::<HeaderWithMarks>(json).map(Into::into))
        .ok()
}

/// Validates a header.
fn validate_header(header: &SegmentHeader) -> Result<(), ContentError> {
    if header.begin >= header.end {
        return Err(ContentError::corrupt("it does not end after its start"));
    }
    let is_in_order =
        |one: &Sample, next: &Sample| one.time_ms <= next.time_ms && one.revision <= next.revision;
    if header.samples.len() > MAX_SAMPLES || !header.samples.is_sorted_by(is_in_order) {
        return Err(ContentError::corrupt("it has too many samples, or they are out of order"));
    }
    Ok(())
}

fn compress(entries: &[u8]) -> Vec<u8> {
    let info = FrameInfo::new().block_checksums(true);
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::with_capacity(entries.len() / 2));
    encoder.write_all(entries).expect("writing to a Vec cannot fail");
    encoder.finish().expect("writing to a Vec cannot fail")
}

/// Decompresses a frame that must yield `length` bytes, without ever allocating more.
fn decompress(frame: &[u8], length: usize) -> Result<Vec<u8>, ContentError> {
    let mut entries = Vec::with_capacity(length);
    let read = FrameDecoder::new(frame).take(length as u64 + 1).read_to_end(&mut entries);
    if read.is_err() || entries.len() != length {
        return Err(ContentError::corrupt("its entries cannot be decompressed"));
    }
    Ok(entries)
}

fn sha256(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut checksum = [0; CHECKSUM_BYTES];
    checksum.copy_from_slice(digest(&SHA256, bytes).as_ref());
    checksum
}

#[cfg(test)]
mod tests;
