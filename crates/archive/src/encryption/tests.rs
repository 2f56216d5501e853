//! Sealed objects as they are written and read, and as disks and strangers would spoil them.

use proptest::prelude::*;

use super::*;

const NAME: &str = "00000000000000ab/log/7";

/// Writes an object in pieces of this size.
fn seal(key: Option<&Key>, content: &[u8], piece: usize) -> BytesMut {
    let mut stored = BytesMut::new();
    let mut sealer = Sealer::new(key, NAME, &mut stored);
    content.chunks(piece).for_each(|piece| sealer.push(piece, &mut stored));
    sealer.finish(&mut stored);
    stored
}

/// Reads an object in pieces of this size.
fn unseal(key: Option<&Key>, name: &str, stored: &[u8], piece: usize) -> Result<BytesMut, Fault> {
    let mut content = BytesMut::new();
    let mut opener = Opener::new(key, name);
    for piece in stored.chunks(piece) {
        opener.push(piece, &mut content)?;
    }
    opener.finish(&mut content)?;
    Ok(content)
}

fn content(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at * 7 / 3) as u8).collect()
}

/// Lengths near the ends of chunks, and short ones.
fn lengths() -> impl Strategy<Value = usize> {
    let near_ends = (1..4_usize, 0..3_usize).prop_map(|(chunks, more)| chunks * CHUNK_BYTES + more - 1);
    prop_oneof![0..300_usize, near_ends]
}

proptest! {
    #[test]
    fn an_object_comes_back_however_it_is_cut(
        length in lengths(),
        written in 1_000..200_000_usize,
        read in 1_000..200_000_usize,
        is_sealed in any::<bool>(),
    ) {
        let key = is_sealed.then(|| Key::of(1));
        let content = content(length);
        let stored = seal(key.as_ref(), &content, written);
        let opened = unseal(key.as_ref(), NAME, &stored, read).unwrap();
        prop_assert_eq!(&opened[..], &content[..]);
        let chunks = length.div_ceil(CHUNK_BYTES).max(1);
        let added = if is_sealed { HEAD_BYTES + chunks * TAG_BYTES } else { 0 };
        prop_assert_eq!(stored.len(), length + added);
    }
}

#[test]
fn the_first_bytes_can_be_opened_without_the_rest() {
    let (key, content) = (Key::of(1), content(3 * CHUNK_BYTES));
    let stored = seal(Some(&key), &content, 1 << 20);
    let mut begin = BytesMut::new();
    Opener::new(Some(&key), NAME).push(&stored[..72 << 10], &mut begin).unwrap();
    assert_eq!(begin, content[..CHUNK_BYTES]);
}

#[test]
fn another_key_or_none_is_told_from_damage() {
    let stored = seal(Some(&Key::of(1)), b"secret", 100);
    for key in [None, Some(Key::of(2))] {
        assert!(matches!(unseal(key.as_ref(), NAME, &stored, 100), Err(Fault::Sealed(_))));
    }
    assert_ne!(stored, seal(Some(&Key::of(1)), b"secret", 100), "each object has a key of its own");
}

#[test]
fn nothing_without_a_seal_comes_out_with_a_key_however_short_it_is() {
    for stored in [&b""[..], b"K", b"KVSEALE", b"KVSEGMNT", &content(CHUNK_BYTES)] {
        assert_eq!(unseal(Some(&Key::of(1)), NAME, stored, 3), Err(Fault::Unsealed));
    }
}

#[test]
fn whatever_is_done_to_a_sealed_object_is_found() {
    let key = Key::of(1);
    let stored = seal(Some(&key), &content(3 * CHUNK_BYTES), 1 << 20);
    let (head, chunks) = stored.split_at(HEAD_BYTES);
    let chunks: Vec<_> = chunks.chunks(CHUNK_BYTES + TAG_BYTES).collect();
    let [one, two, three] = chunks[..] else { panic!("{} chunks", chunks.len()) };
    let mut changed = stored.to_vec();
    changed[HEAD_BYTES + CHUNK_BYTES + 100] ^= 1;
    let spoiled = [
        ("a bit is turned", changed),
        ("chunks have changed places", [head, two, one, three].concat()),
        ("one is there twice", [head, one, one, two, three].concat()),
        ("one is missing", [head, one, three].concat()),
        ("the last one is missing", [head, one, two].concat()),
        ("the last byte is missing", stored[..stored.len() - 1].to_vec()),
        ("there is a byte more", [&stored[..], &[0]].concat()),
        ("only the head is there", head.to_vec()),
        ("not even that is", head[..20].to_vec()),
    ];
    for (spoil, stored) in spoiled {
        assert!(matches!(unseal(Some(&key), NAME, &stored, 9_999), Err(Fault::Damaged(_))), "{spoil}");
    }
    for other in ["00000000000000ab/log/8", "00000000000000cd/log/7", "00000000000000ab-0123abcd/log/7"] {
        assert!(matches!(unseal(Some(&key), other, &stored, 9_999), Err(Fault::Damaged(_))), "{other}");
    }
}
