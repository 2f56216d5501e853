//! Fuzzes the backup decoder with arbitrary bytes, and with arbitrary content under valid checksums.
//!
//! A restore parses these files before anything else, and joins the file names in them to a directory path.
//!
//! File names must be unique and stay in one directory, and results must not depend on chunk boundaries.

#![no_main]

use kvorum_backup_format::{Decoder, FormatError, MAX_CHUNK_BYTES, Part};
use libfuzzer_sys::fuzz_target;
use twox_hash::XxHash3_64;

/// The magic and format version that precede the header's length.
const PREAMBLE: &[u8] = b"KVBACKUP\x01\0\0\0";
const HEADER: &[u8] =
    br#"{"cluster_id":"","node_id":1,"revision":1,"compacted":0,"state_hash":0,"created_ms":0,"release":""}"#;

fuzz_target!(|data: &[u8]| {
    let [choice, chunk_size, data @ ..] = data else { return };
    let bytes = if choice & 1 == 0 { data.to_vec() } else { with_valid_checksums(data) };
    let whole = read(bytes.chunks(bytes.len().max(1)));
    assert_eq!(whole, read(bytes.chunks(usize::from(*chunk_size) + 1)), "chunking makes no difference");

    let (parts, result) = whole;
    let mut names: Vec<&str> = Vec::new();
    for part in &parts {
        match part {
            Part::File { name, size: _ } => names.push(name),
            Part::Data(data) => assert!(data.len() <= MAX_CHUNK_BYTES),
            Part::Header(_) | Part::End => {}
        }
    }
    assert!(names.is_sorted_by(|one, next| one < next), "file names are sorted and unique");
    assert!(names.iter().all(|name| !name.contains(['/', '\0']) && !["", ".", ".."].contains(name)));
    assert!(result.is_err() || parts.last() == Some(&Part::End));
});

/// Decodes `chunks`, and returns the parts and the final result.
fn read<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> (Vec<Part>, Result<(), FormatError>) {
    let mut decoder = Decoder::default();
    let mut parts = Vec::new();
    for mut chunk in chunks {
        loop {
            match decoder.next(&mut chunk) {
                Ok(Some(part)) => parts.push(part),
                Ok(None) => break,
                Err(error) => return (parts, Err(error)),
            }
        }
    }
    (parts, decoder.finish())
}

/// Builds a backup with valid checksums from the length-prefixed parts in `data`.
fn with_valid_checksums(mut data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut sum = 0;
    let mut add = |part: &[u8]| {
        sum = XxHash3_64::oneshot_with_seed(sum, part);
        bytes.extend_from_slice(part);
        bytes.extend_from_slice(&sum.to_le_bytes());
    };
    add(&[PREAMBLE, &(HEADER.len() as u32).to_le_bytes(), HEADER].concat());
    while let [length, rest @ ..] = data {
        let (part, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        add(part);
        data = rest;
    }
    bytes
}
