//! Fuzzes an archive's log segments and a node's revision times, each in both of its layouts: with arbitrary bytes, and
//! with arbitrary content under valid checksums.
//!
//! Whatever is read must be in order, and must round-trip through the current layout. A truncated segment must be
//! rejected.

#![no_main]

use std::io::Write as _;

use libfuzzer_sys::fuzz_target;
use lz4_flex::frame::FrameEncoder;
use sha2::{Digest as _, Sha256};

use crate::archive::position::{Mark, Sample};
use crate::archive::segment::{Preamble, Segment};
use crate::archive::{encryption, key, position};

#[path = "../../../crates/archive/src"]
#[expect(dead_code, reason = "the archive uses more of these files than the target does")]
mod archive {
    pub(crate) mod encryption;
    pub(crate) mod key;
    pub(crate) mod position;
    pub(crate) mod segment;
}

#[path = "../../../src/backups/revision_times/encoding.rs"]
mod revision_times;

/// The magic and format version that precede the length of a segment's header.
const SEGMENT_START: &[u8] = b"KVSEGMNT\x01\0\0\0";
const ENTRIES: &[u8] = b"entries entries entries entries";
/// The sizes of a record of revision times without its checksum, in the earlier and the current layout.
const MARK_BYTES: usize = 16;
const SAMPLE_BYTES: usize = 32;

fuzz_target!(|data: &[u8]| {
    let Some((choice, input)) = data.split_first() else { return };
    match choice % 6 {
        0 => check_segment(input),
        1 => check_segment(&build_segment(input, &compress(ENTRIES))),
        2 => {
            // The header is followed by a newline and the compressed entries.
            let (header, rest) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(0));
            check_segment(&build_segment(header, rest.get(1..).unwrap_or_default()));
        }
        3 => check_times(input),
        4 => check_times(&build_times(input, MARK_BYTES)),
        _ => check_times(&build_times(input, SAMPLE_BYTES)),
    }
});

fn check_segment(bytes: &[u8]) {
    let Ok((segment, checksum)) = Segment::decode(bytes) else { return };
    assert!(segment.header.begin < segment.header.end);
    assert!(segment.header.samples.is_sorted_by_key(|sample| sample.time_ms));
    assert!(segment.header.samples.is_sorted_by_key(|sample| sample.revision));

    // A reader of only the first bytes gets the same header, or asks for more.
    for length in [bytes.len() / 2, bytes.len() - 1] {
        let (start, _) = bytes.split_at(length);
        assert!(Segment::decode(start).is_err());
        if let Some(preamble) = Preamble::read(start).expect("it is the start of a valid segment") {
            assert_eq!((&preamble.header, &preamble.checksum), (&segment.header, &checksum));
        }
    }

    let (encoded, new_checksum) = segment.encode().expect("what was read can be written");
    assert_eq!(Segment::decode(&encoded), Ok((segment, new_checksum)));
}

/// Builds a segment with valid checksums, which says that `frame` holds [`ENTRIES`].
fn build_segment(header: &[u8], frame: &[u8]) -> Vec<u8> {
    let mut bytes = SEGMENT_START.to_vec();
    bytes.extend((header.len() as u32).to_le_bytes());
    bytes.extend_from_slice(header);
    bytes.extend((ENTRIES.len() as u64).to_le_bytes());
    bytes.extend_from_slice(&Sha256::digest(ENTRIES));

    let checksum = Sha256::digest(&bytes);
    bytes.extend_from_slice(&checksum);
    bytes.extend((frame.len() as u64).to_le_bytes());
    bytes.extend_from_slice(frame);
    bytes
}

fn compress(entries: &[u8]) -> Vec<u8> {
    let mut encoder = FrameEncoder::new(Vec::new());
    encoder.write_all(entries).expect("writing to a Vec cannot fail");
    encoder.finish().expect("writing to a Vec cannot fail")
}

fn check_times(file: &[u8]) {
    let Some(read) = revision_times::read(file) else { return };
    assert!(read.entries.iter().map(revision_times::state_of).is_sorted_by(|one, next| one < next));

    let mut rewritten = [revision_times::MAGIC, read.cluster.to_le_bytes()].concat();
    for sample in &read.entries {
        revision_times::encode(&mut rewritten, sample);
    }
    assert_eq!(revision_times::read(&rewritten).expect("it has a header").entries, read.entries);

    // A sample that is appended to an intact file is found there.
    if let Some(count) = read.in_file {
        let latest = Sample { auth_version: u64::MAX, ..Mark { time_ms: 1, revision: i64::MAX }.into() };
        let mut extended = file.to_vec();
        revision_times::encode(&mut extended, &latest);
        let again = revision_times::read(&extended).expect("it has a header");
        assert_eq!((again.entries.back(), again.in_file), (Some(&latest), Some(count + 1)));
    }
}

/// Builds a file of revision times whose records have valid checksums. The last one may be short.
fn build_times(input: &[u8], record_bytes: usize) -> Vec<u8> {
    let mut file = [revision_times::MAGIC, [7; 8]].concat();
    for record in input.chunks(record_bytes) {
        file.extend_from_slice(record);
        file.extend(crc32c::crc32c(record).to_le_bytes());
    }
    file
}
