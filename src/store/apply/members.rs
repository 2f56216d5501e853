//! Member attributes, stored as a single entry that is rewritten as a whole. A second entry holds the pending
//! address update, and a third the learners that are to vote.
//!
//! They describe the cluster and not its data, so they consume no revision and are excluded from the state
//! hash. A new cluster bootstrapped from this state starts without them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use kvorum_core::NodeId;
use kvorum_core::codec::{DecodeError, Reader, Writer as _, read_versioned, versioned};
use kvorum_core::command::{
    AddressUpdate, MemberAttributes, MemberChange, OutcomeResult, Rejection, dial_addr,
};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Store, WriteSession};

use super::{Context, corrupt};
use crate::Membership;
use crate::raft_types::has_vote;

/// Key of the member attributes, in the same keyspace as idempotency keys.
const ATTRIBUTES_KEY: &[u8] = b"m";
/// Key of the pending address update.
const ADDRESS_UPDATE_KEY: &[u8] = b"v";
/// Key of the nodes that have the intent to vote.
const INTENTS_KEY: &[u8] = b"p";
const VERSION: u8 = 1;
/// Maximum number of former peer URLs of a member, which repeated updates would otherwise accumulate.
const MAX_FORMER_URLS: usize = 16;

/// Attributes of members, including unstarted ones, by id.
pub type AttributesByMember = BTreeMap<NodeId, MemberAttributes>;

/// Reads the member attributes from `store`.
///
/// # Errors
/// [`StorageError`] if they cannot be read or decoded.
pub fn stored_attributes(store: &Store) -> Result<AttributesByMember, StorageError> {
    decode(store.idempotency(ATTRIBUTES_KEY)?)
}

/// Reads the pending address update from `store`.
///
/// # Errors
/// [`StorageError`] if it cannot be read or decoded.
pub fn stored_address_update(store: &Store) -> Result<Option<AddressUpdate>, StorageError> {
    decode_address_update(store.idempotency(ADDRESS_UPDATE_KEY)?)
}

/// Reads the nodes that were added as voters and do not vote yet. After a failed addition, one may not be a member.
///
/// # Errors
/// [`StorageError`] if they cannot be read or decoded.
pub fn stored_intents(store: &Store) -> Result<BTreeSet<NodeId>, StorageError> {
    decode_intents(store.idempotency(INTENTS_KEY)?)
}

/// Returns the attributes of a member that has the `stored` ones and publishes its `own`.
pub fn published(own: &MemberAttributes, stored: &MemberAttributes) -> MemberAttributes {
    let urls = if stored.peer_urls.is_empty() { own } else { stored };
    MemberAttributes {
        peer_urls: urls.peer_urls.clone(),
        former_peer_urls: stored.former_peer_urls.clone(),
        ..own.clone()
    }
}

/// Applies `change` if its condition holds.
pub(super) fn change(
    session: &mut WriteSession<'_>,
    change: &MemberChange,
    Context { membership, term: entry_term, .. }: Context<'_>,
) -> Result<OutcomeResult, StorageError> {
    let by_member = decode(session.idempotency_get(ATTRIBUTES_KEY)?)?;
    let mut members = Members { membership, by_member };

    let result = match change {
        MemberChange::Remove { id, term: MemberChange::ANY_TERM } => members.remove_pending(*id),
        // The leader that has checked this change is deposed, so its checks may no longer hold.
        MemberChange::Remove { term, .. } | MemberChange::SetIntent { term, .. } if *term != entry_term => {
            Ok(())
        }
        MemberChange::Add { id, attributes } => members.add_pending(*id, attributes),
        MemberChange::Remove { id, .. } => members.remove_pending(*id),
        MemberChange::SetPeerUrls { id, urls } => members.set_peer_urls(*id, urls),
        // A removed member must neither leave attributes behind, nor change those of a pending member with its id.
        MemberChange::Publish { id, .. } | MemberChange::Unpublish { id } if !members.has_joined(*id) => {
            Ok(())
        }
        MemberChange::Publish { id, attributes } => {
            let stored = members.by_member.entry(*id).or_default();
            *stored = published(attributes, stored);
            Ok(())
        }
        MemberChange::Unpublish { id } => {
            members.by_member.remove(id);
            Ok(())
        }
        MemberChange::ConfirmPeerUrls { id, urls } => {
            members.confirm_peer_urls(*id, urls);
            Ok(())
        }
        // These two are stored under other keys, and leave the attributes alone.
        MemberChange::SetIntent { id, votes, .. } => return set_intent(session, membership, *id, *votes),
        MemberChange::UpdateAddress { expected, next } => {
            let stored = decode_address_update(session.idempotency_get(ADDRESS_UPDATE_KEY)?)?;
            if stored == *expected {
                let encoded = versioned(VERSION, next);
                session.idempotency_put(Bytes::from_static(ADDRESS_UPDATE_KEY), encoded.into());
            }
            return Ok(OutcomeResult::Nothing);
        }
    };
    if let Err(rejection) = result {
        return Ok(OutcomeResult::Rejected(rejection));
    }

    session.idempotency_put(Bytes::from_static(ATTRIBUTES_KEY), encode(&members.by_member).into());
    Ok(OutcomeResult::Nothing)
}

/// Records whether node `id` is to vote.
fn set_intent(
    session: &mut WriteSession<'_>,
    membership: &Membership,
    id: NodeId,
    votes: bool,
) -> Result<OutcomeResult, StorageError> {
    // No promotion would ever end the intent of a voter.
    if has_vote(membership, id) {
        return Ok(OutcomeResult::Nothing);
    }
    // Only an intent that a failed addition has left can be withdrawn.
    let has_joined = membership.get_node(&id).is_some();
    update_intents(session, |intents| {
        if votes {
            intents.insert(id);
        } else if !has_joined {
            intents.remove(&id);
        }
    })?;
    Ok(OutcomeResult::Nothing)
}

/// The members as of one log entry. A pending member has attributes, but is not in Raft's membership.
struct Members<'a> {
    membership: &'a Membership,
    by_member: AttributesByMember,
}

impl Members<'_> {
    fn has_joined(&self, id: NodeId) -> bool {
        self.membership.get_node(&id).is_some()
    }

    fn exists(&self, id: NodeId) -> bool {
        self.has_joined(id) || self.by_member.contains_key(&id)
    }

    fn add_pending(&mut self, id: NodeId, attributes: &MemberAttributes) -> Result<(), Rejection> {
        if self.exists(id) {
            return Err(Rejection::MemberExists { id });
        }
        self.require_unused(&attributes.peer_urls, id)?;
        self.by_member.insert(id, attributes.clone());
        Ok(())
    }

    fn remove_pending(&mut self, id: NodeId) -> Result<(), Rejection> {
        // It has joined since the request was checked, and now only a membership change can remove it.
        if self.has_joined(id) {
            return Err(Rejection::MemberExists { id });
        }
        match self.by_member.remove(&id) {
            Some(_) => Ok(()),
            None => Err(Rejection::MemberNotFound { id }),
        }
    }

    fn set_peer_urls(&mut self, id: NodeId, urls: &[String]) -> Result<(), Rejection> {
        if !self.exists(id) {
            return Err(Rejection::MemberNotFound { id });
        }
        self.require_unused(urls, id)?;

        let has_joined = self.has_joined(id);
        let stored = self.by_member.entry(id).or_default();
        let replaced = std::mem::replace(&mut stored.peer_urls, urls.to_vec());
        // A running member listens at its former URLs until it restarts.
        if has_joined {
            stored.former_peer_urls.retain(|url| !replaced.contains(url));
            stored.former_peer_urls.extend(replaced);
            // The member is most likely still at the oldest.
            stored.former_peer_urls.truncate(MAX_FORMER_URLS);
        }
        Ok(())
    }

    fn confirm_peer_urls(&mut self, id: NodeId, urls: &[String]) {
        let Some(stored) = self.by_member.get_mut(&id) else { return };
        // After another update, the confirmed URLs are themselves former ones.
        if stored.peer_urls == urls {
            stored.former_peer_urls.clear();
        }
    }

    /// Checks that no member other than `id` has the address of one of `urls`.
    fn require_unused(&self, urls: &[String], id: NodeId) -> Result<(), Rejection> {
        match other_member_at(urls, id, self.membership, &self.by_member) {
            Some(other) => Err(Rejection::MemberExists { id: other }),
            None => Ok(()),
        }
    }
}

/// Returns a member other than `id` that has the address of one of `urls`.
fn other_member_at(
    urls: &[String],
    id: NodeId,
    membership: &Membership,
    by_member: &AttributesByMember,
) -> Option<NodeId> {
    let wanted: Vec<_> = urls.iter().filter_map(|url| dial_addr(url)).collect();
    let listed = by_member.iter().flat_map(|(id, it)| it.peer_addrs().map(move |addr| (*id, addr)));
    let unlisted = membership.nodes().filter(|(id, _)| !by_member.contains_key(id));
    let mut all = listed.chain(unlisted.map(|(id, member)| (*id, member.addr.clone())));
    all.find(|(other, addr)| *other != id && wanted.contains(addr)).map(|(other, _)| other)
}

/// Applies the entry that replaces the `old` membership with the `new` one.
///
/// A member's attributes go with the entry that removes it, so a member that is added next starts afresh. Its
/// intent to vote ends with its promotion, its removal or a switchover, after which it is in the standby's region.
pub(in crate::store) fn change_membership(
    session: &mut WriteSession<'_>,
    old: &Membership,
    new: &Membership,
) -> Result<(), StorageError> {
    let stored = decode(session.idempotency_get(ATTRIBUTES_KEY)?)?;
    let mut by_member = stored.clone();
    let is_switchover = new.non_write_voter_ids().any(|id| old.voter_ids().any(|voter| voter == id));
    let is_removed = |id: &NodeId| old.get_node(id).is_some() && new.get_node(id).is_none();
    update_intents(session, |intents| {
        intents.retain(|id| !(is_switchover || is_removed(id) || has_vote(new, *id)));
    })?;
    let is_added_at = |addr| new.nodes().any(|(id, it)| it.addr == addr && old.get_node(id).is_none());
    by_member.retain(|id, attributes| {
        attributes.will_vote = attributes.will_vote.map(|votes| votes && !is_switchover);
        // A node that does not derive its ID from its URLs takes the place of the pending member.
        let is_pending = old.get_node(id).is_none() && !attributes.peer_addrs().any(is_added_at);
        is_pending || new.get_node(id).is_some()
    });
    if by_member != stored {
        session.idempotency_put(Bytes::from_static(ATTRIBUTES_KEY), encode(&by_member).into());
    }
    Ok(())
}

fn update_intents(
    session: &mut WriteSession<'_>,
    update: impl FnOnce(&mut BTreeSet<NodeId>),
) -> Result<(), StorageError> {
    let stored = decode_intents(session.idempotency_get(INTENTS_KEY)?)?;
    let mut intents = stored.clone();
    update(&mut intents);
    if intents != stored {
        let mut out = vec![VERSION];
        out.list(&intents);
        session.idempotency_put(Bytes::from_static(INTENTS_KEY), out.into());
    }
    Ok(())
}

fn decode_intents(stored: Option<Bytes>) -> Result<BTreeSet<NodeId>, StorageError> {
    let Some(stored) = stored else { return Ok(BTreeSet::new()) };
    let read = read_versioned(stored, "intents", VERSION, |r| r.list("members", |r| r.u64("member")));
    read.map(BTreeSet::from_iter).map_err(|source| corrupt("the intents to vote", source))
}

/// Deletes all three entries, so that another cluster can use the state.
pub(crate) fn clear_member_attributes(session: &mut WriteSession<'_>) {
    session.idempotency_delete(Bytes::from_static(ATTRIBUTES_KEY));
    session.idempotency_delete(Bytes::from_static(ADDRESS_UPDATE_KEY));
    session.idempotency_delete(Bytes::from_static(INTENTS_KEY));
}

fn decode_address_update(stored: Option<Bytes>) -> Result<Option<AddressUpdate>, StorageError> {
    let Some(stored) = stored else { return Ok(None) };
    let mut r = Reader::new(stored);
    let read = r
        .version("member address update", VERSION)
        .and_then(|()| r.option("move", AddressUpdate::decode_from));
    read.map_err(|source| corrupt("the member address update", source))
}

fn encode(by_member: &AttributesByMember) -> Vec<u8> {
    let mut out = vec![VERSION];
    for (id, attributes) in by_member {
        out.put_u64_le(*id);
        attributes.encode_to(&mut out);
    }
    out
}

fn decode(stored: Option<Bytes>) -> Result<AttributesByMember, StorageError> {
    let Some(stored) = stored else { return Ok(AttributesByMember::new()) };
    let read = || {
        let mut r = Reader::new(stored);
        r.version("member attributes", VERSION)?;
        let mut by_member = AttributesByMember::new();
        while r.remaining() > 0 {
            by_member.insert(r.u64("member")?, MemberAttributes::decode_from(&mut r)?);
        }
        Ok::<_, DecodeError>(by_member)
    };
    read().map_err(|source| corrupt("the member attributes entry", source))
}
