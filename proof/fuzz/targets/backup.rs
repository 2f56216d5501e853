//! Backup files: any bytes, and files whose checksums are right whatever they say.
//!
//! A restore reads them before anything else, and joins the names in them to a folder.

#![no_main]

use kvorum_backup_format::{Decoder, Fault, LARGEST_PIECE, Part};
use libfuzzer_sys::fuzz_target;
use twox_hash::XxHash3_64;

/// The bytes before a header: magic, format version, length.
const BEGIN: &[u8] = b"KVBACKUP\x01\0\0\0";
const HEADER: &[u8] =
    br#"{"cluster_id":"","node_id":1,"revision":1,"compacted":0,"state_hash":0,"created_ms":0,"release":""}"#;

fuzz_target!(|data: &[u8]| {
    let [choice, piece, data @ ..] = data else { return };
    let bytes = if choice & 1 == 0 { data.to_vec() } else { sealed(data) };
    let whole = read(bytes.chunks(bytes.len().max(1)));
    assert_eq!(whole, read(bytes.chunks(usize::from(*piece) + 1)), "pieces make no difference");

    let (parts, ended) = whole;
    let mut names: Vec<&str> = Vec::new();
    for part in &parts {
        match part {
            Part::File { name, size: _ } => names.push(name),
            Part::Data(data) => assert!(data.len() <= LARGEST_PIECE),
            Part::Header(_) | Part::End => {}
        }
    }
    assert!(names.is_sorted_by(|one, next| one < next), "each name stands for one file");
    assert!(names.iter().all(|name| !name.contains(['/', '\0']) && !["", ".", ".."].contains(name)));
    assert!(ended.is_err() || parts.last() == Some(&Part::End));
});

/// The parts that come, and how they end.
fn read<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> (Vec<Part>, Result<(), Fault>) {
    let mut decoder = Decoder::default();
    let mut parts = Vec::new();
    for mut piece in pieces {
        loop {
            match decoder.next(&mut piece) {
                Ok(Some(part)) => parts.push(part),
                Ok(None) => break,
                Err(fault) => return (parts, Err(fault)),
            }
        }
    }
    (parts, decoder.finish())
}

/// A backup whose parts are those of `data`, each after its length, with checksums that fit.
fn sealed(mut data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut sum = 0;
    let mut add = |part: &[u8]| {
        sum = XxHash3_64::oneshot_with_seed(sum, part);
        bytes.extend_from_slice(part);
        bytes.extend_from_slice(&sum.to_le_bytes());
    };
    add(&[BEGIN, &(HEADER.len() as u32).to_le_bytes(), HEADER].concat());
    while let [length, rest @ ..] = data {
        let (part, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        add(part);
        data = rest;
    }
    bytes
}
