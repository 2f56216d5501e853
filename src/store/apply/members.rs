//! Member attributes, stored as a single entry that is rewritten as a whole. A second entry holds the pending
//! address update.
//!
//! They describe the cluster and not its data, so they consume no revision and are excluded from the state
//! hash. A new cluster bootstrapped from this state starts without them.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::corrupt;
use crate::NodeId;
use crate::codec::{DecodeError, Reader, versioned};
use crate::command::{AddressUpdate, MemberAttributes, MemberChange, OutcomeResult};
use crate::error::StorageError;
use crate::mvcc::{Store, WriteSession};

/// Key of the member attributes, in the same keyspace as idempotency keys.
const ATTRIBUTES_KEY: &[u8] = b"m";
/// Key of the pending address update.
const ADDRESS_UPDATE_KEY: &[u8] = b"v";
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

/// Returns the attributes of a member that has the `stored` ones and publishes its `own`.
pub fn published(own: &MemberAttributes, stored: &MemberAttributes) -> MemberAttributes {
    let urls = if stored.peer_urls.is_empty() { own } else { stored };
    MemberAttributes {
        peer_urls: urls.peer_urls.clone(),
        former_peer_urls: stored.former_peer_urls.clone(),
        ..own.clone()
    }
}

/// Applies a change to the member attributes or the pending address update.
pub(super) fn change(
    session: &mut WriteSession<'_>,
    change: &MemberChange,
) -> Result<OutcomeResult, StorageError> {
    let mut by_member = decode(session.idempotency_get(ATTRIBUTES_KEY)?)?;
    match change {
        MemberChange::Write { id, attributes } => {
            by_member.insert(*id, MemberAttributes::clone(attributes));
        }
        MemberChange::Remove { id } => drop(by_member.remove(id)),
        MemberChange::Publish { id, attributes } => {
            let stored = by_member.entry(*id).or_default();
            *stored = published(attributes, stored);
        }
        MemberChange::SetPeerUrls { id, urls } => {
            let stored = by_member.entry(*id).or_default();
            let replaced = std::mem::replace(&mut stored.peer_urls, urls.clone());
            stored.former_peer_urls.retain(|url| !replaced.contains(url));
            stored.former_peer_urls.extend(replaced);
            // The member is most likely still at the oldest.
            stored.former_peer_urls.truncate(MAX_FORMER_URLS);
        }
        MemberChange::ConfirmPeerUrls { id, urls } => {
            if let Some(stored) = by_member.get_mut(id).filter(|stored| stored.peer_urls == *urls) {
                stored.former_peer_urls.clear();
            }
        }
        MemberChange::UpdateAddress { expected, next } => {
            if decode_address_update(session.idempotency_get(ADDRESS_UPDATE_KEY)?)? == *expected {
                session
                    .idempotency_put(Bytes::from_static(ADDRESS_UPDATE_KEY), versioned(VERSION, next).into());
            }
            return Ok(OutcomeResult::Nothing);
        }
    }
    session.idempotency_put(Bytes::from_static(ATTRIBUTES_KEY), encode(&by_member).into());
    Ok(OutcomeResult::Nothing)
}

/// Deletes all member attributes and the pending address update, so that another cluster can use the state.
pub(in crate::store) fn clear_member_attributes(session: &mut WriteSession<'_>) {
    session.idempotency_delete(Bytes::from_static(ATTRIBUTES_KEY));
    session.idempotency_delete(Bytes::from_static(ADDRESS_UPDATE_KEY));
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
