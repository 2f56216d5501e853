//! Round-trip tests for all peer messages, and for streams split at any point.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_core::command::Command;
use kvorum_test_support::check_decoder;
use proptest::prelude::*;

use super::*;
use crate::{Entry, Member, Membership, StoredMembership};
use openraft::EntryPayload;

fn log_ids() -> impl Strategy<Value = LogId> {
    (any::<u64>(), any::<u64>(), any::<u64>()).prop_map(|(term, node_id, index)| {
        LogId::new(openraft::impls::leader_id_adv::LeaderId { term, node_id }, index)
    })
}

fn votes() -> impl Strategy<Value = Vote> {
    (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(term, node, committed)| {
        if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
    })
}

fn memberships() -> impl Strategy<Value = Membership> {
    proptest::collection::btree_map(1_u64..9, "[a-z]{1,9}:[0-9]{1,4}", 1..6).prop_map(|nodes| {
        let nodes: BTreeMap<_, _> = nodes.into_iter().map(|(id, addr)| (id, Member { addr })).collect();
        let voters: BTreeSet<_> = nodes.keys().copied().take(3).collect();
        Membership::new(vec![voters], nodes).unwrap()
    })
}

fn entries() -> impl Strategy<Value = Entry> {
    let payload = prop_oneof![
        Just(EntryPayload::Blank),
        "[a-z]{1,9}".prop_map(|key| EntryPayload::Normal(Command::put(key, "v").encode())),
        memberships().prop_map(EntryPayload::Membership),
    ];
    (log_ids(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
}

fn round_trip<M: Message + PartialEq + std::fmt::Debug>(message: &M) {
    for encoding in [Encoding::Binary, Encoding::Json] {
        let decoded = M::decode(encoding, message.encode(encoding)).unwrap();
        assert_eq!(&decoded, message, "{encoding:?}");
    }
}

proptest! {
    #[test]
    fn votes_round_trip(vote in votes(), last in proptest::option::of(log_ids()), flag in any::<bool>()) {
        round_trip(&VoteRequest::<TypeConfig> { vote, last_log_id: last, leadership_transfer_from: flag.then_some(vote) });
        round_trip(&VoteResponse::<TypeConfig> { vote, vote_granted: flag, last_log_id: last });
        round_trip(&SnapshotResponse::<TypeConfig>::new(vote));
        round_trip(&TransferLeaderRequest::<TypeConfig>::new(vote, 7, last));
    }

    #[test]
    fn appends_round_trip(
        vote in votes(),
        prev in proptest::option::of(log_ids()),
        commit in proptest::option::of(log_ids()),
        entries in proptest::collection::vec(entries(), 0..8),
    ) {
        let request = AppendEntriesRequest::<TypeConfig> { vote, prev_log_id: prev, entries, leader_commit: commit };
        for encoding in [Encoding::Binary, Encoding::Json] {
            let decoded = AppendEntriesRequest::<TypeConfig>::decode(encoding, request.encode(encoding)).unwrap();
            prop_assert_eq!(&decoded.entries, &request.entries);
            prop_assert_eq!(decoded.vote, request.vote);
            prop_assert_eq!((decoded.prev_log_id, decoded.leader_commit), (prev, commit));
        }
    }

    #[test]
    fn append_responses_round_trip(
        vote in votes(),
        log_id in log_ids(),
        hint in proptest::option::of(proptest::collection::vec(log_ids(), 0..4)),
    ) {
        round_trip(&AppendResponse::Success);
        round_trip(&FollowerFrame::Watched(hint.is_some()));
        round_trip(&FollowerFrame::Held(250_000));
        for rejection in [AppendRejection::Conflict { log_id, hint }, AppendRejection::HigherVote(vote)] {
            round_trip(&FollowerFrame::Response(Err(rejection.clone())));
            round_trip(&AppendResponse::Rejected(rejection));
        }
    }

    #[test]
    fn frames_survive_any_stream_split(
        responses in proptest::collection::vec(proptest::option::of(log_ids()), 1..8),
        cut in 1_usize..40,
    ) {
        for encoding in [Encoding::Binary, Encoding::Json] {
            let whole: Vec<u8> = responses
                .iter()
                .flat_map(|id| encode_frame(&FollowerFrame::Response(Ok(*id)), encoding))
                .collect();
            let mut decoder = FrameDecoder::new(encoding);
            let mut seen = Vec::new();
            for chunk in whole.chunks(cut) {
                decoder.push(chunk);
                while let Some(FollowerFrame::Response(response)) = decoder.next_frame().unwrap() {
                    seen.push(response.unwrap());
                }
            }
            prop_assert_eq!(&seen, &responses);
            prop_assert!(decoder.is_empty());
        }
    }

    #[test]
    fn snapshot_frames_round_trip(vote in votes(), last in proptest::option::of(log_ids()), membership in memberships(), data in any::<Vec<u8>>(), checksum in any::<u64>()) {
        let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) };
        let files = vec![SnapshotFile { name: "000012.sst".into(), size: 77 }];
        round_trip(&SnapshotFrame::Begin { vote, meta, files });
        round_trip(&SnapshotFrame::Chunk { checksum, data: data.into() });
        round_trip(&SnapshotFrame::End { checksum });
        round_trip(&resume_frame(checksum));
    }
}

/// The largest request that a node accepts must be replicable to every other node.
#[test]
fn large_entries_fit_in_json_streams() {
    let append = |value: usize| {
        // JSON escapes each of these bytes to six.
        let command = Command::put("k", vec![1; value]).encode();
        let log_id = LogId::new(openraft::impls::leader_id_adv::LeaderId { term: 1, node_id: 1 }, 7);
        AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![Entry { log_id, payload: EntryPayload::Normal(command) }],
            leader_commit: None,
        }
    };
    let mut decoder = FrameDecoder::new(Encoding::Json);
    for value in [1, REQUEST_BYTES_CEILING, 1, FORCE_BINARY_BYTES, FORCE_BINARY_BYTES - 200, 1] {
        let frame = encode_frame(&append(value), Encoding::Json);
        assert!(frame.len() <= MAX_FRAME_BYTES, "{value}: {}", frame.len());
        for chunk in frame.chunks(1 << 20) {
            assert!(decoder.next_frame::<AppendEntriesRequest<TypeConfig>>().unwrap().is_none());
            decoder.push(chunk);
        }
        let found = decoder.next_frame::<AppendEntriesRequest<TypeConfig>>().unwrap().unwrap();
        assert!(found.entries == append(value).entries, "{value}");
    }
    assert!(decoder.is_empty());
}

#[test]
fn oversized_frame_is_rejected_before_buffering() {
    let mut decoder = FrameDecoder::new(Encoding::Binary);
    decoder.push(&u32::MAX.to_le_bytes());
    assert!(matches!(decoder.next_frame::<SnapshotFrame>(), Err(WireError::FrameTooLarge(_))));
}

#[test]
fn declared_frame_length_reserves_little_memory() {
    let mut decoder = FrameDecoder::new(Encoding::Binary);
    decoder.push(&u32::try_from(MAX_FRAME_BYTES).unwrap().to_le_bytes());
    assert!(decoder.next_frame::<SnapshotFrame>().unwrap().is_none());
    assert!(decoder.buffer.capacity() <= 2 * MAX_RESERVED_BYTES, "{}", decoder.buffer.capacity());
}

#[test]
fn keep_alives_are_skipped_wherever_the_stream_is_split() {
    for encoding in [Encoding::Binary, Encoding::Json] {
        let (keep_alive, message) = (keep_alive_frame(encoding), FollowerFrame::Response(Ok(None)));
        let frame = encode_frame(&message, encoding);
        let (mut decoder, mut messages) = (FrameDecoder::new(encoding), 0);
        for byte in [keep_alive, keep_alive, &frame, keep_alive, &frame, keep_alive].concat() {
            decoder.push(&[byte]);
            decoder.skip_keep_alives();
            messages += decoder.next_frame::<FollowerFrame>().unwrap().iter().count();
        }
        assert_eq!((messages, decoder.is_empty()), (2, true), "{encoding:?}");
    }
}

#[test]
fn append_response_in_json_names_its_variant() {
    assert_eq!(AppendResponse::Success.encode(Encoding::Json), r#""Success""#);
    let deposed = AppendResponse::Rejected(AppendRejection::HigherVote(Vote::new(2, 3)));
    assert!(deposed.encode(Encoding::Json).starts_with(br#"{"HigherVote":"#));
}

#[test]
fn conflict_hint_reaches_raft_only_if_it_is_short_and_precedes_the_conflict() {
    let at = |index| LogId::new(Vote::new(1, 1).leader_id, index);
    let conflict = |hint| AppendRejection::Conflict { log_id: at(9), hint };
    for (hint, is_kept) in [
        (vec![], true),
        (vec![at(3), at(8)], true),
        (vec![at(3), at(9)], false),
        (vec![at(3); MAX_HINT_LOG_IDS + 1], false),
    ] {
        let passed = AppendError::from(conflict(Some(hint.clone())));
        assert_eq!(AppendRejection::from(passed), conflict(is_kept.then_some(hint)));
    }
}

/// Decodes mutations of `messages` in both encodings, alone and as frames of a stream.
fn check_decoders<M: Message + std::fmt::Debug>(messages: &impl Strategy<Value = M>) {
    for encoding in [Encoding::Binary, Encoding::Json] {
        let bodies = messages.prop_map(|message| message.encode(encoding));
        check_decoder(bodies, |input| M::decode(encoding, input.into()).is_ok());
        check_decoder(messages.prop_map(|message| encode_frame(&message, encoding)), |input| {
            let mut decoder = FrameDecoder::new(encoding);
            decoder.push(&input);
            std::iter::from_fn(|| decoder.next_frame::<M>().ok()?).count() > 0
        });
    }
}

#[test]
fn decode_never_panics() {
    let appends = (votes(), proptest::option::of(log_ids()), proptest::collection::vec(entries(), 0..3));
    check_decoders(&appends.prop_map(|(vote, prev_log_id, entries)| AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id,
        entries,
        leader_commit: prev_log_id,
    }));

    let begins =
        (votes(), proptest::option::of(log_ids()), memberships()).prop_map(|(vote, last, membership)| {
            let meta =
                SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) };
            let files = vec![SnapshotFile { name: "000012.sst".into(), size: 77 }];
            SnapshotFrame::Begin { vote, meta, files }
        });
    check_decoders(&prop_oneof![
        begins,
        any::<u64>().prop_map(resume_frame),
        any::<Vec<u8>>().prop_map(|data| SnapshotFrame::Chunk { checksum: 7, data: data.into() }),
        any::<u64>().prop_map(|checksum| SnapshotFrame::End { checksum }),
    ]);
}

fn resume_frame(size: u64) -> SnapshotFrame {
    let files = vec![ReusableFile { name: "000011.sst".into(), size, checksum: 13 }];
    SnapshotFrame::Resume(ReusableFiles { origin: "1/a".into(), files })
}
