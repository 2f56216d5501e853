//! Encryption round trips, and detection of corruption and tampering.

use kvorum_test_support::assert_encoding;
use proptest::prelude::*;

use super::*;

const NAME: &str = "00000000000000ab/log/7";

/// Encrypts an object in chunks of the given size.
fn encrypt(key: Option<&Key>, content: &[u8], chunk: usize) -> BytesMut {
    let mut stored = BytesMut::new();
    let mut encryptor = Encryptor::new(key, NAME, &mut stored);
    content.chunks(chunk).for_each(|chunk| encryptor.push(chunk, &mut stored));
    encryptor.finish(&mut stored);
    stored
}

/// Decrypts an object in chunks of the given size.
fn decrypt(key: Option<&Key>, name: &str, stored: &[u8], chunk: usize) -> Result<BytesMut, ContentError> {
    let mut content = BytesMut::new();
    let mut decryptor = Decryptor::new(key, name);
    for chunk in stored.chunks(chunk) {
        decryptor.push(chunk, &mut content)?;
    }
    decryptor.finish(&mut content)?;
    Ok(content)
}

fn content(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at * 7 / 3) as u8).collect()
}

/// The salt is random, so only the bytes before it and the length are fixed. The fixtures show that the rest decrypts.
#[test]
fn encrypted_object_keeps_its_encoding() {
    let stored = encrypt(Some(&Key::repeating(1)), &content(2 * CHUNK_BYTES), 1_000);
    let length = format!("{} bytes for two chunks of {CHUNK_BYTES}", stored.len());
    assert_encoding("encrypted-object", FORMAT, [&stored[..MAGIC.len() + FORMAT_BYTES], length.as_bytes()]);
}

/// Generates short lengths, and lengths near chunk boundaries.
fn lengths() -> impl Strategy<Value = usize> {
    let near_ends = (1..4_usize, 0..3_usize).prop_map(|(chunks, more)| chunks * CHUNK_BYTES + more - 1);
    prop_oneof![0..300_usize, near_ends]
}

proptest! {
    #[test]
    fn object_round_trips_with_any_chunking(
        length in lengths(),
        written in 1_000..200_000_usize,
        read in 1_000..200_000_usize,
        is_encrypted in any::<bool>(),
    ) {
        let key = is_encrypted.then(|| Key::repeating(1));
        let content = content(length);
        let stored = encrypt(key.as_ref(), &content, written);
        let decrypted = decrypt(key.as_ref(), NAME, &stored, read).unwrap();
        prop_assert_eq!(&decrypted[..], &content[..]);
        let chunks = length.div_ceil(CHUNK_BYTES).max(1);
        let added = if is_encrypted { HEADER_BYTES + chunks * TAG_BYTES } else { 0 };
        prop_assert_eq!(stored.len(), length + added);
    }
}

#[test]
fn prefix_decrypts_without_the_rest() {
    let (key, content) = (Key::repeating(1), content(3 * CHUNK_BYTES));
    let stored = encrypt(Some(&key), &content, 1 << 20);
    let mut begin = BytesMut::new();
    Decryptor::new(Some(&key), NAME).push(&stored[..72 << 10], &mut begin).unwrap();
    assert_eq!(begin, content[..CHUNK_BYTES]);
}

#[test]
fn wrong_or_missing_key_is_distinguished_from_corruption() {
    let stored = encrypt(Some(&Key::repeating(1)), b"secret", 100);
    for key in [None, Some(Key::repeating(2))] {
        assert!(matches!(decrypt(key.as_ref(), NAME, &stored, 100), Err(ContentError::WrongKey(_))));
    }
    assert_ne!(stored, encrypt(Some(&Key::repeating(1)), b"secret", 100), "each object has its own key");
}

#[test]
fn plaintext_of_any_length_is_rejected_with_a_key() {
    for stored in [&b""[..], b"K", b"KVSEALE", b"KVSEGMNT", &content(CHUNK_BYTES)] {
        assert_eq!(decrypt(Some(&Key::repeating(1)), NAME, stored, 3), Err(ContentError::Unencrypted));
    }
}

#[test]
fn tampering_is_detected() {
    let key = Key::repeating(1);
    let stored = encrypt(Some(&key), &content(3 * CHUNK_BYTES), 1 << 20);
    let (header, chunks) = stored.split_at(HEADER_BYTES);
    let chunks: Vec<_> = chunks.chunks(CHUNK_BYTES + TAG_BYTES).collect();
    let [one, two, three] = chunks[..] else { panic!("{} chunks", chunks.len()) };
    let mut changed = stored.to_vec();
    changed[HEADER_BYTES + CHUNK_BYTES + 100] ^= 1;
    let tampered = [
        ("flipped bit", changed),
        ("swapped chunks", [header, two, one, three].concat()),
        ("duplicated chunk", [header, one, one, two, three].concat()),
        ("missing chunk", [header, one, three].concat()),
        ("missing last chunk", [header, one, two].concat()),
        ("missing last byte", stored[..stored.len() - 1].to_vec()),
        ("trailing byte", [&stored[..], &[0]].concat()),
        ("header only", header.to_vec()),
        ("truncated header", header[..20].to_vec()),
    ];
    for (case, stored) in tampered {
        assert!(matches!(decrypt(Some(&key), NAME, &stored, 9_999), Err(ContentError::Corrupt(_))), "{case}");
    }
    for other in ["00000000000000ab/log/8", "00000000000000cd/log/7", "00000000000000ab-0123abcd/log/7"] {
        assert!(
            matches!(decrypt(Some(&key), other, &stored, 9_999), Err(ContentError::Corrupt(_))),
            "{other}"
        );
    }
}
