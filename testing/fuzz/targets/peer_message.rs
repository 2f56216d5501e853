//! Fuzzes single peer messages in both encodings, and their validation before they reach Raft.
//!
//! Both encodings must round-trip, and validation must terminate. A response must fit only its append, and its conflict
//! hint must be bounded.

#![no_main]

use bytes::Bytes;
use kvorum_core::codec::{Encode, Reader};
use kvorum_fuzz::openraft_network::forward::{
    ForwardRequest, ForwardResponse, ManageRequest, ManageResponse,
};
use kvorum_fuzz::openraft_network::wire::{
    AppendRejection, AppendResponse, Encoding, FollowerFrame, Message, SnapshotFrame, StreamResponse,
};
use kvorum_fuzz::openraft_network::{
    check_append, check_append_response, check_snapshot, check_term, check_transfer, check_vote,
    check_vote_response, limit_commit,
};
use kvorum_fuzz::store::log::codec::{read_entry, read_membership, read_stored_membership};
use kvorum_fuzz::{LogId, TypeConfig};
use libfuzzer_sys::fuzz_target;
use openraft::raft::{
    AppendEntriesRequest, AppendError, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};

fuzz_target!(|data: &[u8]| {
    let Some((choice, data)) = data.split_first() else { return };
    let encoding = if choice & 0x80 == 0 { Encoding::Binary } else { Encoding::Json };
    let input = Bytes::copy_from_slice(data);
    match choice & 0x7f {
        0 => {
            let _ = message::<VoteRequest<TypeConfig>>(encoding, input).map(|request| check_vote(&request));
        }
        1 => _ = message::<VoteResponse<TypeConfig>>(encoding, input).map(|it| check_vote_response(&it)),
        2 => {
            if let Some(request) = message::<AppendEntriesRequest<TypeConfig>>(encoding, input) {
                let (was_valid, commit) = (check_append(&request), request.leader_commit);
                let limited = limit_commit(request);
                assert!(limited.leader_commit <= commit && (check_append(&limited) || !was_valid));
            }
        }
        3 => {
            if let Some(AppendResponse::Rejected(it)) = message(encoding, input) {
                append_response(Err(it));
            }
        }
        4 => {
            if let Some(FollowerFrame::Response(it)) = message(encoding, input) {
                append_response(it);
            }
        }
        5 => {
            let transfer = message::<TransferLeaderRequest<TypeConfig>>(encoding, input);
            let _ = transfer.map(|request| check_transfer(&request));
        }
        6 => drop(message::<TransferLeaderResponse<TypeConfig>>(encoding, input)),
        7 => _ = message::<SnapshotResponse<TypeConfig>>(encoding, input).map(|it| check_term(&it.vote)),
        8 => {
            if let Some(SnapshotFrame::Begin { vote, meta, .. }) = message(encoding, input) {
                let committed: Option<LogId> = meta.last_membership.log_id().as_ref().copied();
                check_snapshot(&vote, &meta, committed);
            }
        }
        9 => {
            if let Ok(request) = ForwardRequest::decode(input) {
                assert_eq!(ForwardRequest::decode(request.encode()).as_ref(), Ok(&request));
            }
        }
        10 => {
            if let Ok(response) = ForwardResponse::decode(input) {
                assert_eq!(ForwardResponse::decode(response.encode()).as_ref(), Ok(&response));
            }
        }
        11 => {
            let _ = serde_json::from_slice::<ManageRequest>(data);
            if let Ok(ManageResponse::Failed(error)) = serde_json::from_slice(data) {
                let _ = error.into_error().to_string();
            }
        }
        12 => stored(input, read_entry),
        13 => stored(input, read_membership),
        14 => stored(input, read_stored_membership),
        _ => {}
    }
});

/// Asserts that a response fits only the append that it names, and that Openraft gets no hint beyond the conflict.
fn append_response(response: StreamResponse) {
    let named = match &response {
        Ok(matched) => *matched,
        Err(AppendRejection::Conflict { log_id, .. }) => Some(*log_id),
        Err(AppendRejection::HigherVote(_)) => None,
    };
    let accepted = [named, None].map(|id| check_append_response(&response, (id, id)));
    assert!(named.is_none() || accepted == [true, false]);
    if let Err(AppendError::Conflict { log_id, hint: Some(hint) }) =
        response.map_err(AppendError::<TypeConfig>::from)
    {
        assert!(hint.log_ids.len() <= 256 && hint.log_ids.iter().all(|it| it.index < log_id.index));
    }
}

/// Decodes a message, and asserts that it round-trips through both encodings.
fn message<M: Message>(encoding: Encoding, input: Bytes) -> Option<M> {
    let message = M::decode(encoding, input).ok()?;
    let binary = message.encode(Encoding::Binary);
    for encoding in [Encoding::Binary, Encoding::Json] {
        let again = M::decode(encoding, message.encode(encoding)).expect("what was encoded decodes");
        assert_eq!(again.encode(Encoding::Binary), binary, "round trip through {encoding:?}");
    }
    Some(message)
}

/// Decodes a stored or embedded value, and asserts that it round-trips.
fn stored<K, T: Encode<K>, E: std::fmt::Debug>(input: Bytes, read: impl Fn(&mut Reader) -> Result<T, E>) {
    let Ok(value) = read(&mut Reader::new(input)) else { return };
    let mut out = Vec::new();
    value.encode_to(&mut out);
    let mut reader = Reader::new(out.clone().into());
    let again = read(&mut reader).expect("what was encoded decodes");
    reader.finish().expect("all of it was read");
    let mut twice = Vec::new();
    again.encode_to(&mut twice);
    assert_eq!(twice, out);
}
