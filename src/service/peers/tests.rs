//! Checks peer messages against those that earlier releases exchange, with which a later release shares a cluster during
//! a rolling upgrade. A failure means that a format has changed: see "Changing storage and wire formats" in
//! CONTRIBUTING.md.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use kvorum_api::Status;
use kvorum_core::auth::AuthError;
use kvorum_core::command::{Command, Outcome, OutcomeResult, Proposal, Rejection, Write};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::admission::stages::CommitTimes;
use crate::members::bootstrap::join::JoinRequest;
use crate::members::peers::handshake::{HandshakeRequest, HandshakeResponse};
use crate::openraft_network::forward::{
    ForwardError, ForwardRequest, ForwardResponse, LeaderCommit, ManageRequest, ManageResponse, Renewed,
};
use crate::openraft_network::wire::{
    AppendRejection, AppendResponse, Encoding, FollowerFrame, Message, SnapshotFile, SnapshotFrame,
    encode_frame,
};
use crate::store::log::codec::LeaderId;
use crate::store::partial_snapshot::{ReusableFile, ReusableFiles};
use crate::{Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership, TypeConfig, Vote};

/// One message per line: its kind, and its bytes in hexadecimal or its JSON.
const FIXTURE: &str = include_str!("../../../tests/format_fixtures/0.1.0.peer");
/// The messages that are new in 0.2.0, or have gained fields there.
const ADDED_IN_0_2: &str = include_str!("../../../tests/format_fixtures/0.2.0.peer");

fn recorded(kind: &str) -> Vec<&'static str> {
    recorded_in(FIXTURE, kind)
}

fn recorded_in(fixture: &'static str, kind: &str) -> Vec<&'static str> {
    let messages: Vec<_> =
        fixture.lines().filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')).collect();
    assert!(!messages.is_empty(), "the fixture has no {kind}");
    messages
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn from_hex(text: &str) -> Bytes {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// The round-trip tests show that what is encoded as recorded is also decoded as it was.
#[track_caller]
fn assert_encoded(kind: &str, messages: impl IntoIterator<Item = Bytes>) {
    assert_eq!(messages.into_iter().map(|bytes| hex(&bytes)).collect::<Vec<_>>(), recorded(kind), "{kind}");
}

#[track_caller]
fn assert_messages<M: Message>(kind: &str, messages: &[M]) {
    assert_encoded(kind, messages.iter().map(|message| message.encode(Encoding::Binary)));
}

/// Returns a log ID whose fields all differ from each other, and from those for another `index`.
fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId { term: index + 100, node_id: index + 200 }, index)
}

fn joint_membership() -> Membership {
    let nodes: BTreeMap<_, _> = (1..=4).map(|id| (id, Member { addr: format!("kv{id}:21002") })).collect();
    Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])], nodes).unwrap()
}

#[test]
fn raft_messages_keep_their_encoding() {
    type C = TypeConfig;
    let (leader, candidate) = (Vote::new_committed(5, 1), Vote::new(6, 2));
    let (first, second) = (Some(log_id(7)), Some(log_id(8)));
    assert_messages(
        "vote-request",
        &[None, Some(leader)].map(|leadership_transfer_from| VoteRequest::<C> {
            vote: candidate,
            last_log_id: first,
            leadership_transfer_from,
        }),
    );
    assert_messages(
        "vote-response",
        &[VoteResponse::<C> { vote: candidate, vote_granted: true, last_log_id: None }],
    );

    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Command::put("k", "v").encode()),
        EntryPayload::Membership(joint_membership()),
    ];
    let entries =
        (9..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(index), payload }).collect();
    let append =
        AppendEntriesRequest::<C> { vote: leader, prev_log_id: second, entries, leader_commit: first };
    assert_encoded("append-frame", [encode_frame(&append, Encoding::Binary)]);
    assert_messages("append-request", &[append]);
    let conflict = |hint| AppendRejection::Conflict { log_id: log_id(8), hint };
    let higher_vote = || AppendRejection::HigherVote(candidate);
    assert_messages(
        "append-response",
        &[
            AppendResponse::Success,
            AppendResponse::Rejected(conflict(Some(vec![log_id(7)]))),
            AppendResponse::Rejected(higher_vote()),
        ],
    );
    assert_messages(
        "stream-response",
        &[Ok(first), Err(conflict(None)), Err(higher_vote())].map(FollowerFrame::Response),
    );
    assert_messages("stream-held", &[FollowerFrame::Held(5)]);
    assert_messages("stream-watched", &[FollowerFrame::Watched(true)]);

    assert_messages("transfer-request", &[TransferLeaderRequest::<C>::new(leader, 3, first)]);
    assert_messages::<TransferLeaderResponse<C>>(
        "transfer-response",
        &[
            Ok(()),
            Err(TransferLeaderError::VoteChanged { expected: leader, actual: candidate }),
            Err(TransferLeaderError::LogNotFlushed { expected: second, actual: first }),
        ],
    );

    let meta = SnapshotMeta {
        last_log_id: second,
        last_membership: StoredMembership::new(first, joint_membership()),
    };
    let files = vec![SnapshotFile { name: "000012.sst".into(), size: 4 }];
    assert_messages(
        "snapshot-frame",
        &[
            SnapshotFrame::Begin { vote: leader, meta, files },
            SnapshotFrame::Chunk { checksum: 11, data: "data".into() },
            SnapshotFrame::End { checksum: 12 },
            SnapshotFrame::Resume(ReusableFiles {
                origin: "1/a".into(),
                files: vec![ReusableFile { name: "000011.sst".into(), size: 5, checksum: 13 }],
            }),
        ],
    );
    assert_messages("snapshot-response", &[SnapshotResponse::<C>::new(leader)]);
}

#[test]
fn forwarded_messages_keep_their_encoding() {
    let write = ForwardRequest::Write(vec![Command::put("k", "v").encode(), Command::delete("k").encode()]);
    assert_encoded(
        "forward-request",
        [
            write,
            ForwardRequest::ReadLogId(None),
            ForwardRequest::Committed(crate::store::SpaceReport {
                applied: 1,
                limit: 3,
                background_limit: 2,
                free: 5,
                reserve: 4,
            }),
            ForwardRequest::Renew(
                Some(Vote::new_committed(3, 1)),
                vec![Command::new(Write::LeaseRenew { ids: vec![7] }).encode()],
            ),
            ForwardRequest::TimeToLive(None, vec![7]),
        ]
        .map(|it| it.encode()),
    );
    let results = vec![
        Ok(Outcome { revision: 9, result: OutcomeResult::Nothing }),
        Err(ForwardError::NotLeader { leader: Some((2, "kv2:21002".to_owned())) }),
        Err(ForwardError::Unavailable("not executed".to_owned())),
        Err(ForwardError::Unknown("possibly executed".to_owned())),
        Err(ForwardError::NotMember),
    ];
    let [fsync, replication, flow_control, apply] = [1, 2, 4, 3].map(Duration::from_micros);
    let write = ForwardResponse::Write {
        results,
        applied_index: 7,
        commit: Some(LeaderCommit { vote: Vote::new_committed(3, 1), committed: log_id(7) }),
        times: CommitTimes { fsync, replication, flow_control, apply },
    };
    let responses = [
        write,
        ForwardResponse::ReadLogId(Ok(log_id(7))),
        ForwardResponse::Committed(Ok(8)),
        ForwardResponse::Renewed(Ok(vec![Some(Renewed { revision: 9, ttls: vec![10] }), None])),
        ForwardResponse::TimeToLive(Ok(vec![10])),
    ];
    assert_encoded("forward-response", responses.map(|it| it.encode()));
}

/// The fixture has every variant of both at feature level 1. The commands of level 2 are in `src/store/tests/encodings.rs`.
#[test]
fn commands_and_outcomes_keep_their_encoding() {
    let command = |text| Proposal::from_bytes(from_hex(text)).decode().unwrap().encode().as_bytes().clone();
    assert_encoded("command", recorded("command").into_iter().map(command));
    let outcome = |text| Bytes::from(Outcome::decode(from_hex(text)).unwrap().encode());
    assert_encoded("outcome", recorded("outcome").into_iter().map(outcome));
}

#[test]
fn rotation_errors_keep_their_encoding() {
    let outcomes = [AuthError::OldPasswordExists, AuthError::NoPasswordToKeep].map(|error| {
        let outcome = Outcome { revision: 9, result: OutcomeResult::Rejected(Rejection::Auth(error)) };
        hex(&outcome.encode())
    });
    assert_eq!(outcomes.to_vec(), recorded_in(ADDED_IN_0_2, "outcome"));
}

/// Logs and archives keep the commands of the earlier layout of format 1, and states its outcomes.
#[test]
fn commands_and_outcomes_of_earlier_layout_are_decoded() {
    let fixture = include_str!("../../../tests/format_fixtures/64d276aa.peer");
    for text in recorded_in(fixture, "command") {
        Proposal::from_bytes(from_hex(text)).decode().expect(text);
    }
    for text in recorded_in(fixture, "outcome") {
        Outcome::decode(from_hex(text)).expect(text);
    }
}

/// Returns whether `sent` has all of `recorded`. JSON messages may gain fields.
fn extends(sent: &Value, recorded: &Value) -> bool {
    match (sent, recorded) {
        (Value::Object(sent), Value::Object(recorded)) => {
            recorded.iter().all(|(name, value)| sent.get(name).is_some_and(|sent| extends(sent, value)))
        }
        (Value::Array(sent), Value::Array(recorded)) => {
            sent.len() == recorded.len()
                && sent.iter().zip(recorded).all(|(sent, value)| extends(sent, value))
        }
        _ => sent == recorded,
    }
}

#[track_caller]
fn assert_json<M: Serialize + DeserializeOwned>(fixture: &'static str, kind: &str) {
    for text in recorded_in(fixture, kind) {
        let sent = serde_json::to_value(serde_json::from_str::<M>(text).expect(text)).unwrap();
        assert!(extends(&sent, &serde_json::from_str(text).unwrap()), "{text} became {sent}");
    }
}

#[test]
fn json_messages_keep_their_fields() {
    assert_json::<HandshakeRequest>(FIXTURE, "handshake-request");
    assert_json::<HandshakeResponse>(FIXTURE, "handshake-response");
    assert_json::<JoinRequest>(FIXTURE, "join-request");
    assert_json::<ManageRequest>(FIXTURE, "manage-request");
    assert_json::<ManageResponse>(FIXTURE, "manage-response");
    assert_json::<Status>(FIXTURE, "status");

    assert_json::<HandshakeResponse>(ADDED_IN_0_2, "handshake-response");
    assert_json::<Status>(ADDED_IN_0_2, "status");
}
