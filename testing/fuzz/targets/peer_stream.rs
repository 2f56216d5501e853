//! Fuzzes peer streams: the same frames are decoded however the bytes are chunked.

#![no_main]

use bytes::Bytes;
use kvorum_fuzz::TypeConfig;
use kvorum_fuzz::openraft_network::wire::{
    Encoding, FollowerFrame, FrameDecoder, Message, SnapshotFrame, encode_frame,
};
use libfuzzer_sys::fuzz_target;
use openraft::raft::AppendEntriesRequest;

fuzz_target!(|data: &[u8]| {
    let [choice, chunk_size, data @ ..] = data else { return };
    let encoding = if choice & 0x80 == 0 { Encoding::Binary } else { Encoding::Json };
    match choice & 3 {
        0 => frames::<AppendEntriesRequest<TypeConfig>>(encoding, data, *chunk_size),
        1 => frames::<FollowerFrame>(encoding, data, *chunk_size),
        _ => frames::<SnapshotFrame>(encoding, data, *chunk_size),
    }
});

fn frames<M: Message>(encoding: Encoding, data: &[u8], chunk_size: u8) {
    let (whole, failed) = decode_frames::<M>(encoding, [data].into_iter());
    let chunked = decode_frames::<M>(encoding, data.chunks(usize::from(chunk_size) + 1));
    assert_eq!((&whole, failed), (&chunked.0, chunked.1));

    // Re-encoding and decoding again yields the same frames.
    let again: Vec<u8> = whole.iter().flat_map(|frame| frame.1.clone()).collect();
    let (again, failed) = decode_frames::<M>(encoding, [&again[..]].into_iter());
    assert!(!failed);
    assert_eq!(again, whole);
}

/// Decodes `chunks`. Returns each message's binary encoding with its frame, and whether decoding failed.
fn decode_frames<'a, M: Message>(
    encoding: Encoding,
    chunks: impl Iterator<Item = &'a [u8]>,
) -> (Vec<(Bytes, Bytes)>, bool) {
    let mut decoder = FrameDecoder::new(encoding);
    let mut found = Vec::new();
    for chunk in chunks {
        decoder.push(chunk);
        loop {
            match decoder.next_frame::<M>() {
                Ok(Some(message)) => {
                    found.push((message.encode(Encoding::Binary), encode_frame(&message, encoding)));
                }
                Ok(None) => break,
                Err(_) => return (found, true),
            }
        }
    }
    (found, false)
}
