//! The cards of members: one entry of the store, which changes as a whole. Another one has the announced
//! move.
//!
//! They take no revision and no part in the state hash, for they are about the cluster and not about its data.
//! A new cluster that begins with this state begins without them.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::corrupt;
use crate::NodeId;
use crate::codec::{DecodeError, Reader, versioned};
use crate::command::{MemberCard, MemberChange, MemberMove, OutcomeResult};
use crate::error::StorageError;
use crate::mvcc::{Store, WriteSession};

/// The entry with all cards, beside those of idempotency keys.
const CARDS: &[u8] = b"m";
/// The entry with the announced move.
const MOVE: &[u8] = b"v";
const VERSION: u8 = 1;

/// The cards of members and of those to come, by their ids.
pub type MemberCards = BTreeMap<NodeId, MemberCard>;

/// The cards that `store` holds.
///
/// # Errors
/// When they can't be read.
pub fn stored_cards(store: &Store) -> Result<MemberCards, StorageError> {
    decode(store.dedup(CARDS)?)
}

/// The announced move that `store` holds.
///
/// # Errors
/// When it can't be read.
pub fn stored_move(store: &Store) -> Result<Option<MemberMove>, StorageError> {
    decode_move(store.dedup(MOVE)?)
}

/// Carries out a change of the cards.
pub(super) fn change(
    session: &mut WriteSession<'_>,
    change: &MemberChange,
) -> Result<OutcomeResult, StorageError> {
    let mut cards = decode(session.dedup_get(CARDS)?)?;
    match change {
        MemberChange::Write { id, attributes: card } => drop(cards.insert(*id, card.clone())),
        MemberChange::Remove { id } => drop(cards.remove(id)),
        MemberChange::UpdateAddress { expected, next } => {
            if decode_move(session.dedup_get(MOVE)?)? == *expected {
                session.dedup_put(Bytes::from_static(MOVE), versioned(VERSION, next).into());
            }
            return Ok(OutcomeResult::Nothing);
        }
    }
    session.dedup_put(Bytes::from_static(CARDS), encode(&cards).into());
    Ok(OutcomeResult::Nothing)
}

/// Removes all cards and the announced move: the state is to be another cluster's.
pub(in crate::store) fn forget_cards(session: &mut WriteSession<'_>) {
    session.dedup_delete(Bytes::from_static(CARDS));
    session.dedup_delete(Bytes::from_static(MOVE));
}

fn decode_move(stored: Option<Bytes>) -> Result<Option<MemberMove>, StorageError> {
    let Some(stored) = stored else { return Ok(None) };
    let mut r = Reader::new(stored);
    let read =
        r.version("move of a member", VERSION).and_then(|()| r.option("move", MemberMove::decode_from));
    read.map_err(|source| corrupt("the move of a member", source))
}

fn encode(cards: &MemberCards) -> Vec<u8> {
    let mut out = vec![VERSION];
    for (id, card) in cards {
        out.put_u64_le(*id);
        card.encode_to(&mut out);
    }
    out
}

fn decode(stored: Option<Bytes>) -> Result<MemberCards, StorageError> {
    let Some(stored) = stored else { return Ok(MemberCards::new()) };
    let read = || {
        let mut r = Reader::new(stored);
        r.version("cards of members", VERSION)?;
        let mut cards = MemberCards::new();
        while r.remaining() > 0 {
            cards.insert(r.u64("member")?, MemberCard::decode_from(&mut r)?);
        }
        Ok::<_, DecodeError>(cards)
    };
    read().map_err(|source| corrupt("the cards of members", source))
}
