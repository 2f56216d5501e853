//! Binary encoding of Raft's types: log ids, votes, memberships and entries.
//!
//! The encodings are self-delimiting and unversioned: peer messages and the state machine, which embed them,
//! prepend their own version. The values stored by the log store have their own version byte. A proposal's
//! bytes are opaque here.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_core::NodeId;
use kvorum_core::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned, versioned};
use kvorum_core::command::Proposal;
use openraft::vote::RaftLeaderId as _;

use crate::Member;
use crate::raft_types::checked_membership;
pub use crate::{Entry, LogId, Membership, StoredMembership, Vote};

/// The term and node id of a leader.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;
/// The payload of a log entry.
pub type Payload = openraft::EntryPayload<Proposal, Membership>;

/// Marks the implementations of [`Encode`] for Openraft's types.
#[derive(Debug)]
pub enum RaftType {}

const ENTRY_VERSION: u8 = 1;
const META_VERSION: u8 = 1;

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

impl Encode<RaftType> for LeaderId {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.term).field(&self.node_id);
    }
}

/// Reads a leader's term and node id.
pub fn read_leader_id(r: &mut Reader) -> Result<LeaderId, DecodeError> {
    Ok(LeaderId::new(r.u64("term")?, r.u64("leader's node id")?))
}

impl Encode<RaftType> for LogId {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(self.committed_leader_id()).field(&self.index);
    }
}

/// Reads a log id.
pub fn read_log_id(r: &mut Reader) -> Result<LogId, DecodeError> {
    Ok(LogId::new(read_leader_id(r)?, r.u64("log index")?))
}

impl Encode<RaftType> for openraft::Vote<LeaderId> {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.leader_id).field(&self.committed);
    }
}

/// Reads a vote.
pub fn read_vote(r: &mut Reader) -> Result<Vote, DecodeError> {
    Ok(Vote { leader_id: read_leader_id(r)?, committed: r.bool("committed vote")? })
}

impl Encode<RaftType> for Membership {
    /// Encodes the voter sets, then every node with its address.
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.length(self.get_joint_config().len());
        for voters in self.get_joint_config() {
            out.list(voters);
        }
        out.length(self.nodes().count());
        for (id, node) in self.nodes() {
            out.field(id).field(&node.addr);
        }
    }
}

/// Reads a membership.
///
/// # Errors
/// [`DecodeError`] for malformed input, including `Invalid` for an empty voter set or a voter without an
/// address.
pub fn read_membership(r: &mut Reader) -> Result<Membership, DecodeError> {
    let configs =
        r.list("voter sets", |r| Ok(r.list("voters", |r| r.u64("voter"))?.into_iter().collect()))?;
    let nodes = r.list("nodes", |r| Ok((r.u64("node id")?, Member { addr: r.string("node address")? })))?;
    checked_membership(configs, BTreeMap::from_iter(nodes))
        .map_err(|reason| DecodeError::Invalid { field: "membership", reason })
}

impl Encode<RaftType> for StoredMembership {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(self.log_id()).field(self.membership());
    }
}

/// Reads a membership with the log id that set it.
pub fn read_stored_membership(r: &mut Reader) -> Result<StoredMembership, DecodeError> {
    let log_id = r.option("membership's log id", read_log_id)?;
    Ok(StoredMembership::new(log_id, read_membership(r)?))
}

impl Encode<RaftType> for Payload {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Blank => out.tag(BLANK),
            Self::Normal(proposal) => out.tag(NORMAL).field(proposal),
            Self::Membership(membership) => out.tag(MEMBERSHIP).field(membership),
        };
    }
}

fn read_payload(r: &mut Reader) -> Result<Payload, DecodeError> {
    match r.u8("payload")? {
        BLANK => Ok(Payload::Blank),
        NORMAL => Ok(Payload::Normal(Proposal::from_bytes(r.bytes("proposal")?))),
        MEMBERSHIP => Ok(Payload::Membership(read_membership(r)?)),
        tag => Err(DecodeError::UnknownTag { field: "payload", tag }),
    }
}

impl Encode<RaftType> for openraft::Entry<LeaderId, Payload> {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.log_id).field(&self.payload);
    }
}

/// Reads an entry with its log id; a proposal shares the input's memory.
pub fn read_entry(r: &mut Reader) -> Result<Entry, DecodeError> {
    Ok(Entry { log_id: read_log_id(r)?, payload: read_payload(r)? })
}

/// Returns an entry's approximate size, both in memory and on the wire.
pub fn entry_size(entry: &Entry) -> usize {
    const FIXED: usize = 64;
    FIXED
        + match &entry.payload {
            Payload::Blank => 0,
            Payload::Normal(proposal) => proposal.as_bytes().len(),
            Payload::Membership(membership) => {
                membership.nodes().map(|(_, node)| FIXED + node.addr.len()).sum::<usize>()
            }
        }
}

/// Encodes an entry for storage. The index is omitted because it is the key.
pub(in crate::store) fn put_stored_entry(out: &mut Vec<u8>, entry: &Entry) {
    out.tag(ENTRY_VERSION).field(entry.log_id.committed_leader_id()).field(&entry.payload);
}

/// Decodes the stored entry at `index`.
pub(in crate::store) fn read_stored_entry(index: u64, value: Bytes) -> Result<Entry, DecodeError> {
    read_versioned(value, "log entry", ENTRY_VERSION, |r| {
        Ok(Entry { log_id: LogId::new(read_leader_id(r)?, index), payload: read_payload(r)? })
    })
}

/// Encodes the vote, or the committed or purged log id, for storage.
pub(in crate::store) fn encode_meta<K>(value: &impl Encode<K>) -> Vec<u8> {
    versioned(META_VERSION, value)
}

/// Decodes the stored vote.
pub(in crate::store) fn read_stored_vote(value: Bytes) -> Result<Vote, DecodeError> {
    read_versioned(value, "vote", META_VERSION, read_vote)
}

/// Decodes a stored log id.
pub(in crate::store) fn read_stored_log_id(value: Bytes) -> Result<LogId, DecodeError> {
    read_versioned(value, "log id", META_VERSION, read_log_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut as _;
    use kvorum_test_support::check_decoder;
    use proptest::collection::{btree_map, btree_set, vec};
    use proptest::prelude::*;

    fn leader_ids() -> impl Strategy<Value = LeaderId> {
        (any::<u64>(), any::<u64>()).prop_map(|(term, node)| LeaderId::new(term, node))
    }

    fn log_ids() -> impl Strategy<Value = LogId> {
        (leader_ids(), any::<u64>()).prop_map(|(leader, index)| LogId::new(leader, index))
    }

    /// Generates up to two voter sets, plus learners.
    fn memberships() -> impl Strategy<Value = Membership> {
        let nodes = || btree_map(any::<u64>(), ".{0,20}", 0..4);
        (vec(btree_set(any::<u64>(), 1..5), 0..3), nodes()).prop_map(|(configs, learners)| {
            let voters = configs.iter().flatten().map(|id| (*id, format!("127.0.0.1:{id}")));
            let nodes: BTreeMap<_, _> =
                learners.into_iter().chain(voters).map(|(id, addr)| (id, Member { addr })).collect();
            Membership::new(configs, nodes).unwrap()
        })
    }

    fn entries() -> impl Strategy<Value = Entry> {
        let payload = prop_oneof![
            Just(Payload::Blank),
            vec(any::<u8>(), 0..200).prop_map(|b| Payload::Normal(Proposal::from_bytes(b.into()))),
            memberships().prop_map(Payload::Membership),
        ];
        (log_ids(), payload).prop_map(|(log_id, payload)| Entry { log_id, payload })
    }

    /// Writes `value`, reads it back, and asserts that exactly its bytes were read.
    fn assert_round_trip<K, T: Encode<K> + PartialEq + std::fmt::Debug>(
        value: &T,
        read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
    ) {
        let mut out = Vec::new();
        value.encode_to(&mut out);
        out.push(0xee);
        let mut r = Reader::new(out.into());
        assert_eq!(read(&mut r).as_ref(), Ok(value));
        assert_eq!(r.rest().as_ref(), [0xee]);
    }

    proptest! {
        #[test]
        fn raft_values_round_trip(
            id in log_ids(),
            committed in any::<bool>(),
            membership in memberships(),
            set_by in proptest::option::of(log_ids()),
            entry in entries(),
        ) {
            let vote = Vote { leader_id: *id.committed_leader_id(), committed };
            assert_round_trip(&id, read_log_id);
            assert_round_trip(&vote, read_vote);
            assert_round_trip(&membership, read_membership);
            let stored = StoredMembership::new(set_by, membership);
            assert_round_trip(&stored, read_stored_membership);
            assert_round_trip(&entry, read_entry);
            prop_assert_eq!(read_stored_vote(encode_meta(&vote).into()), Ok(vote));
            prop_assert_eq!(read_stored_log_id(encode_meta(&id).into()), Ok(id));
        }

        #[test]
        fn stored_entry_round_trips_and_truncation_is_rejected(entry in entries(), cut in 1_usize..40) {
            let mut out = Vec::new();
            put_stored_entry(&mut out, &entry);
            let value = Bytes::from(out);
            let prefix = value.slice(..value.len().saturating_sub(cut));
            prop_assert_eq!(read_stored_entry(entry.log_id.index(), value), Ok(entry));
            prop_assert!(read_stored_entry(1, prefix).is_err());
        }
    }

    #[test]
    fn decoded_proposal_is_zero_copy() {
        let proposal = Proposal::from_bytes(Bytes::from(vec![7; 100]));
        let entry = Entry { log_id: LogId::new(LeaderId::new(1, 1), 1), payload: Payload::Normal(proposal) };
        let mut out = Vec::new();
        put_stored_entry(&mut out, &entry);
        let value = Bytes::from(out);
        let Payload::Normal(read) = read_stored_entry(1, value.clone()).unwrap().payload else {
            panic!("expected a normal entry")
        };
        assert!(value.as_ptr_range().contains(&read.as_bytes().as_ptr()));
    }

    #[test]
    fn voter_without_address_is_rejected() {
        let mut out = Vec::new();
        for word in [1_u32, 1] {
            out.put_u32_le(word);
        }
        out.put_u64_le(9);
        out.put_u32_le(0);
        let read = read_membership(&mut Reader::new(out.into()));
        assert!(matches!(read, Err(DecodeError::Invalid { field: "membership", .. })), "{read:?}");
    }

    #[test]
    fn empty_voter_set_is_rejected() {
        let counts = [1_u32, 0, 0].into_iter().flat_map(u32::to_le_bytes).collect();
        let read = read_membership(&mut Reader::new(counts));
        assert!(matches!(read, Err(DecodeError::Invalid { field: "membership", .. })), "{read:?}");
    }

    #[test]
    fn decoding_never_panics() {
        let entries = entries().prop_map(|mut entry| {
            entry.log_id.index = 1;
            let mut encoded = Vec::new();
            put_stored_entry(&mut encoded, &entry);
            encoded
        });
        check_decoder(entries, |input| read_stored_entry(1, input.into()).is_ok());

        let memberships =
            (proptest::option::of(log_ids()), memberships()).prop_map(|(set_by, membership)| {
                let mut encoded = Vec::new();
                StoredMembership::new(set_by, membership).encode_to(&mut encoded);
                encoded
            });
        check_decoder(memberships, |input| read_stored_membership(&mut Reader::new(input.into())).is_ok());

        let votes = leader_ids().prop_map(|leader_id| encode_meta(&Vote { leader_id, committed: true }));
        check_decoder(votes, |input| read_stored_vote(input.into()).is_ok());
        check_decoder(log_ids().prop_map(|id| encode_meta(&id)), |input| {
            read_stored_log_id(input.into()).is_ok()
        });
    }
}
