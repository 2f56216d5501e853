//! Backups as they are made, and as disks, networks and strangers would spoil them.

use std::fs;
use std::path::{Path, PathBuf};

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

/// A folder with these files.
fn folder(files: &[(&str, &[u8])]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::write(folder.path().join(name), content).unwrap();
    }
    folder
}

/// The pieces of a backup of these files.
fn packed(files: &[(&str, &[u8])]) -> Vec<Vec<u8>> {
    let folder = folder(files);
    let mut pieces = Vec::new();
    let packed = pack(folder.path(), &header(), |piece| {
        pieces.push(piece);
        Ok(())
    });
    packed.unwrap();
    assert!(pieces.iter().all(|piece| piece.len() <= LARGEST_PIECE));
    pieces
}

/// Two files, so small that every byte can be damaged in turn.
fn small() -> Vec<u8> {
    packed(&[("1.sst", b"table"), ("OPTIONS", b"")]).concat()
}

/// All parts of a backup that comes in pieces of this size.
fn parts(bytes: &[u8], piece: usize) -> Result<Vec<Part>, Fault> {
    let mut decoder = Decoder::default();
    let mut parts = Vec::new();
    for mut piece in bytes.chunks(piece) {
        while let Some(part) = decoder.next(&mut piece)? {
            parts.push(part);
        }
        assert!(piece.is_empty(), "everything is taken");
    }
    decoder.finish()?;
    Ok(parts)
}

fn file(name: &str, size: u64) -> Part {
    Part::File { name: name.to_owned(), size }
}

/// A backup file with this content, and the folder that it is in.
fn stored(bytes: &[u8]) -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b.backup");
    fs::write(&path, bytes).unwrap();
    (folder, path)
}

/// Files of the sizes at which chunks begin and end.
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
fn what_is_packed_is_unpacked_byte_by_byte() {
    let files = large();
    let files: Vec<_> = files.iter().map(|(name, content)| (*name, content.as_slice())).collect();
    let (_folder, path) = stored(&packed(&files).concat());
    let into = tempfile::tempdir().unwrap();
    assert_eq!(unpack(&path, into.path()).unwrap().header, header());
    for (name, content) in &files {
        assert!(fs::read(into.path().join(name)).unwrap() == *content, "{name}");
    }
    assert_eq!(fs::read_dir(into.path()).unwrap().count(), files.len());
    let bytes: u64 = files.iter().map(|(_, content)| content.len() as u64).sum();
    assert_eq!(verify(&path).unwrap(), Verified { header: header(), bytes });
    assert_eq!(read_header(&path).unwrap(), header());
    assert!(is_backup(&path).unwrap());
}

/// Byte by byte, as `docs/design/storage-format.md` has it.
#[test]
fn the_layout_is_the_documented_one() {
    let mut expected = Vec::new();
    let mut before = 0;
    let json = serde_json::to_vec(&header()).unwrap();
    let begin = [&b"KVBACKUP\x01\0\0\0"[..], &(json.len() as u32).to_le_bytes(), &json].concat();
    let first = [&b"\x05\0"[..], b"1.sst", &5_u64.to_le_bytes()].concat();
    let second = [&b"\x07\0"[..], b"OPTIONS", &0_u64.to_le_bytes()].concat();
    let end = [&b"\0\0"[..], &2_u64.to_le_bytes()].concat();
    for part in [begin, first, b"table".to_vec(), second, end] {
        before = XxHash3_64::oneshot_with_seed(before, &part);
        expected.extend_from_slice(&part);
        expected.extend_from_slice(&before.to_le_bytes());
    }
    assert_eq!(small(), expected);
}

#[test]
fn the_places_where_the_bytes_are_cut_make_no_difference() {
    let bytes = small();
    let expected = [
        Part::Header(header()),
        file("1.sst", 5),
        Part::Data(b"table".to_vec()),
        file("OPTIONS", 0),
        Part::End,
    ];
    for piece in [1, 2, 7, 100, bytes.len()] {
        assert_eq!(parts(&bytes, piece).unwrap(), expected, "pieces of {piece}");
    }
}

#[test]
fn every_damaged_byte_is_found() {
    let whole = small();
    for at in 0..whole.len() {
        for change in [0x01, 0x80, 0xff] {
            let mut bytes = whole.clone();
            bytes[at] ^= change;
            let read = parts(&bytes, bytes.len());
            assert!(read.is_err(), "byte {at} is another by {change:#x}, and nobody sees it: {read:?}");
        }
    }
}

#[test]
fn a_backup_that_is_cut_anywhere_or_goes_on_is_found() {
    let whole = small();
    for length in 0..whole.len() {
        let (_folder, path) = stored(&whole[..length]);
        assert!(verify(&path).is_err(), "{length} of {} bytes pass for all of them", whole.len());
    }
    let (_folder, path) = stored(&[whole.as_slice(), b"\0"].concat());
    let error = verify(&path).unwrap_err().to_string();
    assert!(error.contains(&format!("damaged at byte {}: there is more", whole.len())), "{error}");
}

#[test]
fn chunks_that_are_missing_doubled_or_swapped_are_found() {
    let content = [vec![1; CHUNK_BYTES], vec![2; CHUNK_BYTES], vec![3; CHUNK_BYTES]].concat();
    let pieces = packed(&[("a", &content)]);
    // The header, the name, three chunks, the end.
    let [header, name, one, two, three, end] = &pieces[..] else { panic!("{} pieces", pieces.len()) };
    assert!(parts(&pieces.concat(), 1 << 16).is_ok());
    for spoiled in [
        vec![header, name, one, three, end],
        vec![header, name, one, one, two, three, end],
        vec![header, name, one, one, three, end],
        vec![header, name, two, one, three, end],
        vec![header, one, two, three, end],
        vec![header, end],
    ] {
        let bytes: Vec<u8> = spoiled.into_iter().flatten().copied().collect();
        assert!(matches!(parts(&bytes, bytes.len()), Err(Fault::Damaged { .. })));
    }
}

/// A name, the size that it announces, and a chunk if that is not empty.
type Entry<'a> = (&'a [u8], u64, &'a [u8]);

/// A backup whose sums are right, whatever it says.
fn forged(entries: &[Entry<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut before = 0;
    let mut add = |part: &[u8]| {
        before = checksum(before, part);
        bytes.extend_from_slice(part);
        bytes.extend_from_slice(&before.to_le_bytes());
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
fn names_that_lead_elsewhere_are_refused() {
    let names: [&[u8]; 10] =
        [b"..", b".", b"/etc/passwd", b"../x", b"a/b", b"a/", b"./a", b"a\0", b"\xff", b"a/../b"];
    for name in names {
        let read = parts(&forged(&[(name, 0, b""), (b"", 1, b"")]), 1 << 16);
        assert!(matches!(read, Err(Fault::Damaged { .. })), "{name:?}: {read:?}");
    }
    assert!(parts(&forged(&[(b"a", 0, b""), (b"", 1, b"")]), 1 << 16).is_ok());
}

#[test]
fn files_have_an_order_a_number_and_one_name_each() {
    let cases: [[Entry<'_>; 3]; 4] = [
        [(b"a", 0, b""), (b"a", 0, b""), (b"", 2, b"")],
        [(b"b", 0, b""), (b"a", 0, b""), (b"", 2, b"")],
        [(b"a", 0, b""), (b"b", 0, b""), (b"", 3, b"")],
        [(b"a", 0, b""), (b"", 1, b""), (b"b", 0, b"")],
    ];
    for entries in cases {
        let read = parts(&forged(&entries), 1 << 16);
        assert!(matches!(read, Err(Fault::Damaged { .. })), "{entries:?}: {read:?}");
    }
}

#[test]
fn no_length_takes_more_memory_than_a_chunk() {
    let mut decoder = Decoder::default();
    let bytes = forged(&[(b"a", u64::MAX, b"")]);
    let mut rest = bytes.as_slice();
    while decoder.next(&mut rest).unwrap().is_some() {}
    assert!(decoder.next(&mut &b"x"[..]).unwrap().is_none());
    assert!(decoder.held() <= LARGEST_PIECE, "{} bytes", decoder.held());

    let long_header = [&MAGIC[..], &FORMAT.to_le_bytes(), &u32::MAX.to_le_bytes()].concat();
    assert!(matches!(parts(&long_header, 16), Err(Fault::Damaged { .. })));
}

#[test]
fn a_newer_backup_is_refused_by_its_number_and_more_fields_are_none_of_our_business() {
    let mut newer = small();
    newer[8] = 2;
    let (_folder, path) = stored(&newer);
    let error = read_header(&path).unwrap_err();
    assert!(matches!(&error, ReadError::Unusable { fault: Fault::Newer { found: 2 }, .. }), "{error}");
    let said = error.to_string();
    assert!(["b.backup", "version is 2", "a newer one"].iter().all(|word| said.contains(word)), "{said}");

    let mut json = serde_json::to_value(header()).unwrap();
    json["colour"] = "blue".into();
    assert_eq!(serde_json::from_value::<Header>(json).unwrap(), header());
}

#[test]
fn other_files_are_told_from_backups() {
    let others: [&[u8]; 3] = [b"", b"KVB", &[0; 4_096]];
    for content in others {
        let (_folder, path) = stored(content);
        assert!(!is_backup(&path).unwrap());
        let error = verify(&path).unwrap_err().to_string();
        assert!(error.contains("b.backup: this is no backup"), "{error}");
    }
    let nowhere = Path::new("/nowhere/at/all");
    assert!(is_backup(nowhere).is_err());
    assert!(verify(nowhere).unwrap_err().to_string().contains("/nowhere/at/all"));
}

#[test]
fn a_damaged_backup_is_never_unpacked_to_its_end() {
    let mut bytes = small();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    let (_folder, path) = stored(&bytes);
    let into = tempfile::tempdir().unwrap();
    assert!(matches!(unpack(&path, into.path()), Err(ReadError::Unusable { .. })));
}

#[test]
fn a_file_that_is_there_is_not_written_over() {
    let (_folder, path) = stored(&small());
    let into = folder(&[("OPTIONS", b"precious")]);
    let error = unpack(&path, into.path()).unwrap_err().to_string();
    assert!(error.starts_with("creating") && error.contains("OPTIONS"), "{error}");
    assert_eq!(fs::read(into.path().join("OPTIONS")).unwrap(), b"precious");
}

#[test]
fn packing_ends_when_nobody_takes_more_pieces() {
    let folder = folder(&[("a", b"1")]);
    let mut taken = 0;
    let ended = pack(folder.path(), &header(), |_| {
        taken += 1;
        if taken == 2 { Err(std::io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    });
    assert_eq!((ended.unwrap_err().kind(), taken), (std::io::ErrorKind::BrokenPipe, 2));
}

/// A table, and a list of files that has this checksum of it.
fn database(table: &[u8], checksum: u32) -> [(&'static str, Vec<u8>); 3] {
    // A table of level 0 with its number, its size, two keys and two sequence numbers.
    let mut change = vec![103, 0, 9, 5, 1, b'a', 1, b'z', 1, 1];
    change.extend([&[7, 4][..], &checksum.to_be_bytes(), &[8, 18], b"FileChecksumCrc32c", &[1]].concat());
    let sum = crc32c::crc32c_append(crc32c::crc32c(&[1]), &change);
    let masked = sum.rotate_right(15).wrapping_add(0xa282_ead8);
    let head = [&masked.to_le_bytes()[..], &(change.len() as u16).to_le_bytes(), &[1]].concat();
    let list = [head, change].concat();
    [("000009.sst", table.to_vec()), ("CURRENT", b"MANIFEST-000004\n".to_vec()), ("MANIFEST-000004", list)]
}

/// A backup of these files that nobody has looked at.
fn unread(files: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let entries = files.iter().map(|(name, content)| (name.as_bytes(), content.len() as u64, &content[..]));
    forged(&entries.chain([(&b""[..], files.len() as u64, &b""[..])]).collect::<Vec<_>>())
}

#[test]
fn a_file_that_was_damaged_before_is_found_by_who_makes_the_backup_and_by_who_reads_it() {
    let sound = database(b"table", crc32c::crc32c(b"table"));
    let rotten = database(b"tablf", crc32c::crc32c(b"table"));
    for (files, is_sound) in [(&sound, true), (&rotten, false)] {
        let borrowed: Vec<_> = files.iter().map(|(name, content)| (*name, &content[..])).collect();
        let made = pack(folder(&borrowed).path(), &header(), |_| Ok(()));
        let (_folder, path) = stored(&unread(files));
        let into = tempfile::tempdir().unwrap();
        let read = [verify(&path).map(drop), unpack(&path, into.path()).map(drop)];
        if is_sound {
            made.unwrap();
            for outcome in read {
                outcome.unwrap();
            }
            continue;
        }
        let error = made.unwrap_err();
        let fault = error.get_ref().and_then(|inner| inner.downcast_ref::<kvorum_rocksdb_manifest::Fault>());
        assert!(fault.is_some(), "{error}");
        for told in read.map(|read| read.unwrap_err().to_string()).into_iter().chain([error.to_string()]) {
            assert!(told.contains("000009.sst is damaged"), "{told}");
        }
    }
    let [_, current, list] = sound;
    let (_folder, path) = stored(&unread(&[current, list]));
    assert!(verify(&path).unwrap_err().to_string().contains("000009.sst is damaged: it is missing"));
}
