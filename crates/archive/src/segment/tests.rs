//! Segment round trips, and rejection of corrupt segments.

use kvorum_test_support::assert_encoding;

use super::*;
use crate::position::{Link, StoredObject};

fn segment() -> Segment {
    let at = |index, revision, time_ms| Position { index, revision, time_ms };
    let sample = |time_ms, revision| Sample { time_ms, revision, auth_version: 2, current_ms: time_ms };
    let header = SegmentHeader {
        node_id: 3,
        release: "0.1.0".to_owned(),
        begin: at(7, 5, 1_700_000_000_000),
        end: at(9, 7, 1_700_000_005_000),
        state_hash: u64::MAX,
        samples: vec![sample(1_700_000_001_000, 6), sample(1_700_000_005_000, 7)],
        previous: String::new(),
    };
    Segment { header, entries: Bytes::from_static(b"two entries") }
}

#[test]
fn segment_round_trips_with_same_checksum() {
    let long: Vec<u8> = (0..3_000_000_u32).map(|at| (at / 1_000 * 7) as u8).collect();
    for entries in [Bytes::new(), Bytes::from_static(b"one"), long.into()] {
        let segment = Segment { entries, ..segment() };
        let (stored, checksum) = segment.encode().unwrap();
        assert!(stored.len() < 500_000, "entries are compressed");
        assert_eq!(segment.checksum(), checksum);
        assert_eq!(Preamble::read(&stored).unwrap().unwrap().checksum, checksum);
        assert_eq!(Segment::decode(&stored).unwrap(), (segment, checksum));
    }
}

/// Archives outlive releases, and each segment records the checksum of the previous one.
#[test]
fn segment_checksum_is_stable() {
    let checksum = "c2c787ee500da33ee81a281197c1221cf2d3079c064195a6a9c6a72ac7ad5787";
    assert_eq!(segment().checksum(), checksum);
}

#[test]
fn segment_keeps_its_encoding() {
    let mut segment = segment();
    segment.header.previous = "ab".repeat(CHECKSUM_BYTES);
    let (stored, checksum) = segment.encode().unwrap();
    let SegmentHeader { begin, end, previous, .. } = &segment.header;
    let link = Some(Link::new(end, previous, &checksum));
    let names = [link, None].map(|link| StoredObject { begin: *begin, bytes: 0, link }.name());

    // The compressor may choose other bytes for the same entries, so its frame and that frame's length are left out.
    let preamble = &stored[..segment.preamble().len() + CHECKSUM_BYTES];
    assert_encoding("segment", FORMAT, [preamble]);
    assert_encoding("archive-object-name", FORMAT, names);
}

#[test]
fn marks_of_earlier_layout_become_samples_that_cover_a_quiet_end() {
    let samples = |marks: &str| {
        let json = format!(
            r#"{{"node_id":1,"release":"0.1.0","begin":{{"index":2,"revision":5,"time_ms":1000}},
                "end":{{"index":9,"revision":7,"time_ms":9000}},"state_hash":3,"marks":[{marks}],"previous":""}}"#
        );
        parse_header(json.as_bytes()).unwrap().samples
    };
    let sample = |time_ms, revision| Sample { time_ms, revision, auth_version: 0, current_ms: time_ms };
    assert_eq!(samples(r#"{"time_ms":2000,"revision":7}"#), [sample(2_000, 7), sample(9_000, 7)]);
    assert_eq!(samples(r#"{"time_ms":2000,"revision":6}"#), [sample(2_000, 6)]);
    assert_eq!(samples(r#"{"time_ms":9500,"revision":7}"#), [sample(9_500, 7)]);
    assert_eq!(samples(""), []);
}

#[test]
fn every_corrupt_or_missing_byte_is_detected() {
    let (stored, _) = segment().encode().unwrap();
    for at in 0..stored.len() {
        let mut corrupt = stored.clone();
        corrupt[at] ^= 1;
        assert!(Segment::decode(&corrupt).is_err(), "byte {at} of {}", stored.len());
        assert!(Segment::decode(&stored[..at]).is_err(), "the first {at} of {}", stored.len());
    }
    assert!(Segment::decode(&[&stored[..], b"\0"].concat()).is_err());
}

#[test]
fn preamble_parses_once_complete() {
    let (stored, _) = segment().encode().unwrap();
    let preamble = Preamble::read(&stored).unwrap().unwrap();
    assert_eq!(preamble.header, segment().header);
    assert!(Preamble::read(&stored[..preamble.bytes]).unwrap().is_some());
    assert!((0..preamble.bytes).all(|length| Preamble::read(&stored[..length]).unwrap().is_none()));
}

#[test]
fn declared_lengths_are_not_trusted() {
    // A segment that declares oversized entries, with valid checksums.
    let mut preamble = segment().preamble();
    let at = preamble.len() - ENTRY_INFO_BYTES;
    preamble[at..at + 8].copy_from_slice(&(MAX_ENTRY_BYTES as u64 + 1).to_le_bytes());
    let checksum = sha256(&preamble);
    let stored = [&preamble[..], &checksum, &[0; 8]].concat();
    assert_eq!(
        Segment::decode(&stored),
        Err(ContentError::corrupt("its entries exceed the maximum segment size"))
    );
    // A decompression bomb.
    let frame = compress(&vec![0_u8; 10 << 20]);
    assert!(frame.len() < 100_000);
    assert!(decompress(&frame, 10).is_err());
    assert_eq!(decompress(&frame, 10 << 20).unwrap().len(), 10 << 20);
}

#[test]
fn newer_format_is_rejected_with_its_version() {
    let (mut stored, _) = segment().encode().unwrap();
    stored[MAGIC.len()] = 2;
    let Err(ContentError::Corrupt(reason)) = Segment::decode(&stored) else { panic!("decoding succeeded") };
    assert!(reason.contains("version is 2"), "{reason}");
}

#[test]
fn invalid_segment_is_not_encoded() {
    let changes: [fn(&mut Segment); 4] = [
        |segment| segment.header.end = segment.header.begin,
        |segment| segment.header.samples.reverse(),
        |segment| segment.header.samples = vec![segment.header.samples[0]; MAX_SAMPLES + 1],
        |segment| segment.header.release = "x".repeat(MAX_HEADER_BYTES),
    ];
    for change in changes {
        let mut segment = segment();
        change(&mut segment);
        assert!(segment.encode().is_err(), "{:?}", segment.header.end);
    }
}

#[test]
fn header_has_room_for_the_most_and_longest_samples() {
    let time_ms = 9_999_999_999_999;
    let mut segment = segment();
    segment.header.samples =
        vec![
            Sample { time_ms, revision: i64::MAX, auth_version: u64::MAX, current_ms: time_ms };
            MAX_SAMPLES
        ];
    segment.encode().unwrap();
}
