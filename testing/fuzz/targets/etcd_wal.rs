//! Fuzzes the reader of etcd's WAL: with raw files, and with arbitrary records in frames whose checksums are valid.
//!
//! A truncated record must count as a change, and preallocated zeros must not.

#![no_main]

use kvorum_etcd_snapshot::Wal;
use libfuzzer_sys::fuzz_target;
use prost::encoding::{bytes, uint32};

/// The type of the record that begins a file.
const CHECKSUM: u8 = 4;

/// Builds a file from `input`, in which each record is a type, a length and that many bytes.
fn framed(mut input: &[u8]) -> Vec<u8> {
    let (mut file, mut checksum) = (Vec::new(), 0);
    let mut append = |kind: u8, data: &[u8]| {
        checksum = crc32c::crc32c_append(checksum, data);
        let mut record = Vec::new();
        uint32::encode(1, &kind.into(), &mut record);
        uint32::encode(2, &checksum, &mut record);
        bytes::encode(3, &data.to_vec(), &mut record);
        file.extend((record.len() as u64).to_le_bytes());
        file.extend(record);
        file.resize(file.len().next_multiple_of(8), 0);
    };
    append(CHECKSUM, &[]);
    while let [kind, length, rest @ ..] = input {
        let (data, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        append(*kind, data);
        input = rest;
    }
    file
}

fn last_change(file: &[u8]) -> Option<u64> {
    let mut wal = Wal::default();
    wal.read_file(file).ok().map(|()| wal.last_change())
}

fuzz_target!(|input: &[u8]| {
    last_change(input);
    let file = framed(input);
    let Some(intact) = last_change(&file) else { return };
    assert_eq!(last_change(&[&file[..], &[0; 100]].concat()), Some(intact), "preallocation changes nothing");
    assert_eq!(last_change(&file[..file.len() - 1]), Some(u64::MAX), "a truncated record can be any change");
});
