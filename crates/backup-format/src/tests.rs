//! Backup round trips, and detection of corrupt and forged backups.

use std::fs;
use std::path::{Path, PathBuf};

use kvorum_test_support::assert_encoding;
use tempfile::TempDir;

use super::*;

fn header() -> Header {
    Header {
        cluster_id: "00000000000000ab".to_owned(),
        node_id: 7,
        revision: 42,
        compacted: 5,
        state_hash: u64::MAX,
        created_ms: 1_700_000_000_123,
        release: "0.1.0".to_owned(),
    }
}

/// Creates a directory with these files.
fn dir(files: &[(&str, &[u8])]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::write(dir.path().join(name), content).unwrap();
    }
    dir
}

/// Returns the chunks of a backup of these files.
fn packed(files: &[(&str, &[u8])]) -> Vec<Vec<u8>> {
    let dir = dir(files);
    let mut chunks = Vec::new();
    let packed = pack(dir.path(), &header(), |chunk| {
        chunks.push(chunk);
        Ok(())
    });
    packed.unwrap();
    assert!(chunks.iter().all(|chunk| chunk.len() <= MAX_CHUNK_BYTES));
    chunks
}

/// Returns a backup of two files, small enough to corrupt every byte in turn.
fn small() -> Vec<u8> {
    packed(&[("1.sst", b"table"), ("OPTIONS", b"")]).concat()
}

/// Decodes a backup that is fed in chunks of the given size.
fn parts(bytes: &[u8], chunk: usize) -> Result<Vec<Part>, FormatError> {
    let mut decoder = Decoder::default();
    let mut parts = Vec::new();
    for mut chunk in bytes.chunks(chunk) {
        while let Some(part) = decoder.next(&mut chunk)? {
            parts.push(part);
        }
        assert!(chunk.is_empty(), "all input is consumed");
    }
    decoder.finish()?;
    Ok(parts)
}

fn file(name: &str, size: u64) -> Part {
    Part::File { name: name.to_owned(), size }
}

/// Writes a backup file with this content, and returns its directory and path.
fn stored(bytes: &[u8]) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.backup");
    fs::write(&path, bytes).unwrap();
    (dir, path)
}

/// Returns files with sizes at and around chunk boundaries.
fn large() -> Vec<(&'static str, Vec<u8>)> {
    let content = |length: usize| (0..length).map(|at| (at * 7 / 3) as u8).collect();
    vec![
        ("000010.blob", content(0)),
        ("000011.sst", content(1)),
        ("000012.sst", content(CHUNK_BYTES)),
        ("OPTIONS", content(CHUNK_BYTES + 1)),
        ("MANIFEST-000005", content(2 * CHUNK_BYTES)),
    ]
}

#[test]
fn backup_keeps_its_encoding() {
    assert_encoding("backup", FORMAT, [small()]);
}

#[test]
fn pack_and_extract_round_trip() {
    let files = large();
    let files: Vec<_> = files.iter().map(|(name, content)| (*name, content.as_slice())).collect();
    let (_dir, path) = stored(&packed(&files).concat());
    let into = tempfile::tempdir().unwrap();
    assert_eq!(extract(&path, into.path()).unwrap().header, header());
    for (name, content) in &files {
        assert!(fs::read(into.path().join(name)).unwrap() == *content, "{name}");
    }
    assert_eq!(fs::read_dir(into.path()).unwrap().count(), files.len());
    let bytes: u64 = files.iter().map(|(_, content)| content.len() as u64).sum();
    assert_eq!(verify(&path).unwrap(), Verified { header: header(), bytes });
    assert_eq!(read_header(&path).unwrap(), header());
    assert!(is_backup(&path).unwrap());
}

/// Follows `docs/design/storage-format.md` byte by byte.
#[test]
fn layout_matches_documentation() {
    let mut expected = Vec::new();
    let mut previous = 0;
    let json = serde_json::to_vec(&header()).unwrap();
    let begin = [&b"KVBACKUP\x01\0\0\0"[..], &(json.len() as u32).to_le_bytes(), &json].concat();
    let first = [&b"\x05\0"[..], b"1.sst", &5_u64.to_le_bytes()].concat();
    let second = [&b"\x07\0"[..], b"OPTIONS", &0_u64.to_le_bytes()].concat();
    let end = [&b"\0\0"[..], &2_u64.to_le_bytes()].concat();
    for part in [begin, first, b"table".to_vec(), second, end] {
        previous = XxHash3_64::oneshot_with_seed(previous, &part);
        expected.extend_from_slice(&part);
        expected.extend_from_slice(&previous.to_le_bytes());
    }
    assert_eq!(small(), expected);
}

#[test]
fn decoding_is_independent_of_chunking() {
    let bytes = small();
    let expected = [
        Part::Header(header()),
        file("1.sst", 5),
        Part::Data(b"table".to_vec()),
        file("OPTIONS", 0),
        Part::End,
    ];
    for chunk in [1, 2, 7, 100, bytes.len()] {
        assert_eq!(parts(&bytes, chunk).unwrap(), expected, "chunks of {chunk}");
    }
}

#[test]
fn every_corrupt_byte_is_detected() {
    let whole = small();
    for at in 0..whole.len() {
        for mask in [0x01, 0x80, 0xff] {
            let mut bytes = whole.clone();
            bytes[at] ^= mask;
            let read = parts(&bytes, bytes.len());
            assert!(read.is_err(), "flipping byte {at} by {mask:#x} went undetected: {read:?}");
        }
    }
}

#[test]
fn truncation_and_trailing_data_are_detected() {
    let whole = small();
    for length in 0..whole.len() {
        let (_dir, path) = stored(&whole[..length]);
        assert!(verify(&path).is_err(), "truncation to {length} of {} bytes went undetected", whole.len());
    }
    let (_dir, path) = stored(&[whole.as_slice(), b"\0"].concat());
    let error = verify(&path).unwrap_err().to_string();
    assert!(error.contains(&format!("corrupt at byte {}: there is trailing data", whole.len())), "{error}");
}

#[test]
fn missing_duplicated_or_swapped_chunks_are_detected() {
    let content = [vec![1; CHUNK_BYTES], vec![2; CHUNK_BYTES], vec![3; CHUNK_BYTES]].concat();
    let chunks = packed(&[("a", &content)]);
    // The header, the file entry, three chunks, and the end marker.
    let [header, name, one, two, three, end] = &chunks[..] else { panic!("{} chunks", chunks.len()) };
    assert!(parts(&chunks.concat(), 1 << 16).is_ok());
    for corrupt in [
        vec![header, name, one, three, end],
        vec![header, name, one, one, two, three, end],
        vec![header, name, one, one, three, end],
        vec![header, name, two, one, three, end],
        vec![header, one, two, three, end],
        vec![header, end],
    ] {
        let bytes: Vec<u8> = corrupt.into_iter().flatten().copied().collect();
        assert!(matches!(parts(&bytes, bytes.len()), Err(FormatError::Corrupt { .. })));
    }
}

/// A file name, its declared size, and a data chunk unless that is empty.
type Entry<'a> = (&'a [u8], u64, &'a [u8]);

/// Returns a backup with valid checksums and arbitrary entries.
fn forged(entries: &[Entry<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut previous = 0;
    let mut add = |part: &[u8]| {
        previous = checksum(previous, part);
        bytes.extend_from_slice(part);
        bytes.extend_from_slice(&previous.to_le_bytes());
    };
    let json = serde_json::to_vec(&header()).unwrap();
    add(&[&MAGIC[..], &FORMAT.to_le_bytes(), &(json.len() as u32).to_le_bytes(), &json].concat());
    for (name, size, content) in entries {
        add(&[&(name.len() as u16).to_le_bytes()[..], name, &size.to_le_bytes()].concat());
        if !content.is_empty() {
            add(content);
        }
    }
    bytes
}

#[test]
fn path_traversal_names_are_rejected() {
    let names: [&[u8]; 10] =
        [b"..", b".", b"/etc/passwd", b"../x", b"a/b", b"a/", b"./a", b"a\0", b"\xff", b"a/../b"];
    for name in names {
        let read = parts(&forged(&[(name, 0, b""), (b"", 1, b"")]), 1 << 16);
        assert!(matches!(read, Err(FormatError::Corrupt { .. })), "{name:?}: {read:?}");
    }
    assert!(parts(&forged(&[(b"a", 0, b""), (b"", 1, b"")]), 1 << 16).is_ok());
}

#[test]
fn files_must_be_sorted_unique_and_counted() {
    let cases: [[Entry<'_>; 3]; 4] = [
        [(b"a", 0, b""), (b"a", 0, b""), (b"", 2, b"")],
        [(b"b", 0, b""), (b"a", 0, b""), (b"", 2, b"")],
        [(b"a", 0, b""), (b"b", 0, b""), (b"", 3, b"")],
        [(b"a", 0, b""), (b"", 1, b""), (b"b", 0, b"")],
    ];
    for entries in cases {
        let read = parts(&forged(&entries), 1 << 16);
        assert!(matches!(read, Err(FormatError::Corrupt { .. })), "{entries:?}: {read:?}");
    }
}

#[test]
fn declared_lengths_never_allocate_more_than_a_chunk() {
    let mut decoder = Decoder::default();
    let bytes = forged(&[(b"a", u64::MAX, b"")]);
    let mut rest = bytes.as_slice();
    while decoder.next(&mut rest).unwrap().is_some() {}
    assert!(decoder.next(&mut &b"x"[..]).unwrap().is_none());
    assert!(decoder.buffer_capacity() <= MAX_CHUNK_BYTES, "{} bytes", decoder.buffer_capacity());

    let long_header = [&MAGIC[..], &FORMAT.to_le_bytes(), &u32::MAX.to_le_bytes()].concat();
    assert!(matches!(parts(&long_header, 16), Err(FormatError::Corrupt { .. })));
}

#[test]
fn newer_format_is_rejected_and_unknown_fields_are_ignored() {
    let mut newer = small();
    newer[8] = 2;
    let (_dir, path) = stored(&newer);
    let error = read_header(&path).unwrap_err();
    assert!(matches!(&error, ReadError::Unusable { reason: FormatError::Newer { found: 2 }, .. }), "{error}");
    let message = error.to_string();
    assert!(
        ["b.backup", "version is 2", "a newer one"].iter().all(|word| message.contains(word)),
        "{message}"
    );

    let mut json = serde_json::to_value(header()).unwrap();
    json["colour"] = "blue".into();
    assert_eq!(serde_json::from_value::<Header>(json).unwrap(), header());
}

#[test]
fn other_files_are_not_backups() {
    let others: [&[u8]; 3] = [b"", b"KVB", &[0; 4_096]];
    for content in others {
        let (_dir, path) = stored(content);
        assert!(!is_backup(&path).unwrap());
        let error = verify(&path).unwrap_err().to_string();
        assert!(error.contains("b.backup: not a Kvorum backup"), "{error}");
    }
    let nowhere = Path::new("/nowhere/at/all");
    assert!(is_backup(nowhere).is_err());
    assert!(verify(nowhere).unwrap_err().to_string().contains("/nowhere/at/all"));
}

#[test]
fn extracting_corrupt_backup_fails() {
    let mut bytes = small();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    let (_dir, path) = stored(&bytes);
    let into = tempfile::tempdir().unwrap();
    assert!(matches!(extract(&path, into.path()), Err(ReadError::Unusable { .. })));
}

#[test]
fn extract_does_not_overwrite_files() {
    let (_dir, path) = stored(&small());
    let into = dir(&[("OPTIONS", b"precious")]);
    let error = extract(&path, into.path()).unwrap_err().to_string();
    assert!(error.starts_with("creating") && error.contains("OPTIONS"), "{error}");
    assert_eq!(fs::read(into.path().join("OPTIONS")).unwrap(), b"precious");
}

#[test]
fn pack_stops_when_send_fails() {
    let dir = dir(&[("a", b"1")]);
    let mut sent = 0;
    let result = pack(dir.path(), &header(), |_| {
        sent += 1;
        if sent == 2 { Err(std::io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    });
    assert_eq!((result.unwrap_err().kind(), sent), (std::io::ErrorKind::BrokenPipe, 2));
}

/// Returns an SST file, and a MANIFEST that records `checksum` for it.
fn database(table: &[u8], checksum: u32) -> [(&'static str, Vec<u8>); 3] {
    // A version edit that adds a level 0 file: its number, size, two keys and two sequence numbers.
    let mut edit = vec![103, 0, 9, 5, 1, b'a', 1, b'z', 1, 1];
    edit.extend([&[7, 4][..], &checksum.to_be_bytes(), &[8, 18], b"FileChecksumCrc32c", &[1]].concat());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&[1]), &edit);
    let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    let record_header = [&masked.to_le_bytes()[..], &(edit.len() as u16).to_le_bytes(), &[1]].concat();
    let manifest = [record_header, edit].concat();
    [
        ("000009.sst", table.to_vec()),
        ("CURRENT", b"MANIFEST-000004\n".to_vec()),
        ("MANIFEST-000004", manifest),
    ]
}

/// Returns a backup of these files, created without verifying them.
fn unverified(files: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let entries = files.iter().map(|(name, content)| (name.as_bytes(), content.len() as u64, &content[..]));
    forged(&entries.chain([(&b""[..], files.len() as u64, &b""[..])]).collect::<Vec<_>>())
}

#[test]
fn preexisting_corruption_is_detected_by_writer_and_reader() {
    let intact = database(b"table", crc32c::crc32c(b"table"));
    let corrupt = database(b"tablf", crc32c::crc32c(b"table"));
    for (files, is_intact) in [(&intact, true), (&corrupt, false)] {
        let borrowed: Vec<_> = files.iter().map(|(name, content)| (*name, &content[..])).collect();
        let packed_result = pack(dir(&borrowed).path(), &header(), |_| Ok(()));
        let (_dir, path) = stored(&unverified(files));
        let into = tempfile::tempdir().unwrap();
        let read = [verify(&path).map(drop), extract(&path, into.path()).map(drop)];
        if is_intact {
            packed_result.unwrap();
            for outcome in read {
                outcome.unwrap();
            }
            continue;
        }
        let error = packed_result.unwrap_err();
        let fault =
            error.get_ref().and_then(|inner| inner.downcast_ref::<kvorum_rocksdb_manifest::ManifestError>());
        assert!(fault.is_some(), "{error}");
        for message in read.map(|read| read.unwrap_err().to_string()).into_iter().chain([error.to_string()]) {
            assert!(message.contains("000009.sst is corrupt"), "{message}");
        }
    }
    let [_, current, manifest] = intact;
    let (_dir, path) = stored(&unverified(&[current, manifest]));
    assert!(verify(&path).unwrap_err().to_string().contains("000009.sst is corrupt: it is missing"));
}
