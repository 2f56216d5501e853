//! Carries commands with idempotency keys out once, and remembers what came of them for a while.
//!
//! A token is the key as it is stored. Tokens grow old by a clock that is part of the state.
//!
//! Stamps keep a write from executing twice after its token is forgotten (I8). A stamp is a log index that
//! was applied before the write was first sent, so every attempt is applied at a higher index. A token
//! records an index above every stamp that it was used with, and the *horizon* is the highest index of a
//! forgotten token. An unknown token whose stamp is at or above the horizon has therefore never been used
//! since the stamp was issued. With a lower stamp it may have been, and the write is rejected.

use bytes::{BufMut, Bytes};

use super::{Access, Context, MAX_ANSWER_BYTES, carry_out, corrupt, refused, why_alarmed};
use crate::codec::{DecodeError, Reader, put_bytes, read_versioned, versioned};
use crate::command::{Command, Idempotency, Outcome, OutcomeResult, Rejection};
use crate::error::StorageError;
use crate::mutants::Mutant;
use crate::mvcc::{Room, Store, WriteSession};

// The limits here are part of what the log means: `tests/agreement.rs`.

const TOKEN_VERSION: u8 = 1;
/// Tokens by name.
pub(super) const TOKEN: u8 = b't';
/// Tokens by expiry, so that the oldest are found first.
pub(super) const EXPIRY: u8 = b'e';
/// The replicated clock and the number of tokens.
const CLOCK: &[u8] = b"c";
/// The highest log index at which a token that is now forgotten was used with a stamp.
const HORIZON: &[u8] = b"h";
/// How many tokens are remembered at most; the one that expires first makes room.
pub(super) const MAX_TOKENS: u64 = 1 << 20;
/// How many expired tokens one command clears at most, so that a burst of them
/// never makes one write slow. More than the one it may add, so that it catches up.
pub(super) const CLEARED_PER_COMMAND: usize = 8;
/// Bytes of an answer that are remembered for an idempotency token.
const MAX_REMEMBERED_BYTES: usize = 64 << 10;
/// The room for an answer that is only made to be remembered. An item takes less than
/// four times as much of it as encoded, so that it never decides alone, but where much
/// was read to be sorted for a short answer.
const REMEMBERED_ROOM: usize = 4 * MAX_REMEMBERED_BYTES;

/// Carries the command out unless its token is known; then repeats the answer
/// that was given the first time.
pub(super) fn carry_out_once(
    session: &mut WriteSession<'_>,
    access: &mut Access,
    command: &Command,
    idempotency: &Idempotency,
    context: Context<'_>,
) -> Result<Outcome, StorageError> {
    // This log never issued such a stamp, so the horizon says nothing about it.
    if idempotency.stamp.is_some_and(|stamp| stamp >= context.index) {
        return Ok(refused(session, Rejection::StaleStamp));
    }
    let last_use = idempotency.stamp.map(|_| Bytes::from(versioned(TOKEN_VERSION, &context.index)));
    let mut book = TokenBook::load(session)?;
    // The replicated clock never goes back, whichever node's clock proposed.
    book.clock = book.clock.max(idempotency.proposed_at_ms);
    book.clear_expired(session)?;
    let lifetime = idempotency.expires_at_ms.saturating_sub(idempotency.proposed_at_ms);
    let expires_at = book.clock.saturating_add(lifetime);

    let fingerprint = context.proposal.fingerprint();
    let name = Bytes::from([&[TOKEN], idempotency.key.as_ref()].concat());
    if let Some(stored) = session.dedup_get(&name)? {
        let known =
            Token::decode(stored).map_err(|source| corrupt("a remembered idempotency key", source))?;
        let key = expiry_key(known.expires_at, &idempotency.key);
        if known.expires_at > book.clock {
            if let Some((stamp, last_use)) = idempotency.stamp.zip(last_use)
                && !is_used_after(session, &key, stamp)?
            {
                // Another attempt may still carry this newer stamp. The token lives a full lifetime from
                // now: if it were forgotten sooner, the horizon would overtake other clients' fresh stamps.
                let expires_at = expires_at.max(known.expires_at);
                session.dedup_delete(key);
                session.dedup_put(expiry_key(expires_at, &idempotency.key), last_use);
                session.dedup_put(
                    name,
                    Token { expires_at, outcome: known.outcome.clone(), ..known }.encode().into(),
                );
            }
            book.save(session);
            return Ok(if known.fingerprint == fingerprint {
                known.outcome
            } else {
                refused(session, Rejection::IdempotencyMismatch)
            });
        }
        // Whole, also if nothing is remembered in its place.
        let last_use = session.dedup_get(&key)?.unwrap_or_default();
        let (expires_at, token) = (known.expires_at, idempotency.key.clone());
        book.forget(session, Expiry { key, expires_at, token, last_use })?;
    }
    if let Some(stamp) = idempotency.stamp
        && stamp < horizon(session)?
        && !Mutant::LateDuplicate.is_awake()
    {
        book.save(session);
        return Ok(refused(session, Rejection::StaleStamp));
    }
    // Not remembered: once the alarm is disarmed, the same may be asked for again.
    if let Some(rejection) = why_alarmed(session, &command.write) {
        book.save(session);
        return Ok(refused(session, rejection));
    }
    // Only now: a token that is asked for again must not make room for itself.
    book.make_room(session)?;

    // What is remembered must be the same whoever waits. So an answer is made in any
    // case, and in how much room has no part in whether it is remembered.
    let mut room = Room::of(if context.wants_answer { MAX_ANSWER_BYTES } else { REMEMBERED_ROOM });
    let outcome = carry_out(session, access, command, Context { wants_answer: true, ..context }, &mut room)?;
    if matches!(outcome.result, OutcomeResult::Rejected(Rejection::QuotaExceeded { .. })) {
        // As under an alarm: once there is room, the same may be asked for again.
        book.save(session);
        return Ok(outcome);
    }
    let is_small = !room.used_more_than(REMEMBERED_ROOM) && outcome.encode().len() <= MAX_REMEMBERED_BYTES;
    let kept = if is_small {
        outcome.clone()
    } else {
        let rejection = Rejection::ResponseUnavailable { revision: outcome.revision };
        Outcome { revision: outcome.revision, result: OutcomeResult::Rejected(rejection) }
    };
    let token = Token { fingerprint, expires_at, outcome: kept };
    session.dedup_put(name, token.encode().into());
    session.dedup_put(expiry_key(expires_at, &idempotency.key), last_use.unwrap_or_default());
    book.count += 1;
    book.save(session);
    Ok(outcome)
}

/// Returns whether the token with the expiry entry `key` records a use after `stamp` was issued.
fn is_used_after(session: &WriteSession<'_>, key: &[u8], stamp: u64) -> Result<bool, StorageError> {
    let last_use = session.dedup_get(key)?.filter(|stored| !stored.is_empty());
    Ok(last_use.map(read_index).transpose()? > Some(stamp))
}

/// Returns the horizon; zero until a token that was used with a stamp is forgotten.
fn horizon(session: &WriteSession<'_>) -> Result<u64, StorageError> {
    session.dedup_get(HORIZON)?.map_or(Ok(0), read_index)
}

fn read_index(stored: Bytes) -> Result<u64, StorageError> {
    read_versioned(stored, "log index", TOKEN_VERSION, |r| r.u64("log index"))
        .map_err(|source| corrupt("the log index of an idempotency key", source))
}

pub(super) fn expiry_key(expires_at: u64, token: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(9 + token.len());
    key.push(EXPIRY);
    key.put_u64(expires_at);
    key.extend_from_slice(token);
    key.into()
}

pub(super) fn read_expiry_key(key: Bytes) -> Result<(u64, Bytes), DecodeError> {
    let mut r = Reader::new(key);
    r.u8("kind")?;
    // Stored big-endian so that the keys sort by time; the reader is little-endian.
    let expires_at = r.u64("expiry time")?.swap_bytes();
    Ok((expires_at, r.rest()))
}

/// What is remembered of a token.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) fingerprint: u64,
    pub(super) expires_at: u64,
    pub(super) outcome: Outcome,
}

impl Token {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![TOKEN_VERSION];
        out.put_u64_le(self.fingerprint);
        out.put_u64_le(self.expires_at);
        put_bytes(&mut out, &self.outcome.encode());
        out
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version("idempotency token", TOKEN_VERSION)?;
        let fingerprint = r.u64("fingerprint")?;
        let expires_at = r.u64("expiry time")?;
        let outcome = Outcome::decode(r.bytes("outcome")?)?;
        r.finish()?;
        Ok(Self { fingerprint, expires_at, outcome })
    }
}

/// The replicated clock and how many tokens there are.
pub(super) struct TokenBook {
    pub(super) clock: u64,
    pub(super) count: u64,
}

/// Whether the outcome of a write with this token is remembered.
pub(in crate::store) fn remembers(store: &Store, token: &[u8]) -> Result<bool, StorageError> {
    Ok(store.dedup(&[&[TOKEN], token].concat())?.is_some())
}

/// Where the clock of idempotency keys stands, in milliseconds.
pub(in crate::store) fn token_clock(store: &Store) -> Result<u64, StorageError> {
    Ok(TokenBook::of(store.dedup(CLOCK)?)?.clock)
}

impl TokenBook {
    pub(super) fn load(session: &mut WriteSession<'_>) -> Result<Self, StorageError> {
        Self::of(session.dedup_get(CLOCK)?)
    }

    fn of(stored: Option<Bytes>) -> Result<Self, StorageError> {
        let Some(stored) = stored else {
            return Ok(Self { clock: 0, count: 0 });
        };
        let mut r = Reader::new(stored);
        let mut read = || {
            r.version("idempotency clock", TOKEN_VERSION)?;
            Ok(Self { clock: r.u64("clock")?, count: r.u64("tokens")? })
        };
        read().map_err(|source| corrupt("the idempotency clock", source))
    }

    pub(super) fn save(&self, session: &mut WriteSession<'_>) {
        let mut out = vec![TOKEN_VERSION];
        out.put_u64_le(self.clock);
        out.put_u64_le(self.count);
        session.dedup_put(Bytes::from_static(CLOCK), out.into());
    }

    fn clear_expired(&mut self, session: &mut WriteSession<'_>) -> Result<(), StorageError> {
        for _ in 0..CLEARED_PER_COMMAND {
            match first_to_expire(session)? {
                Some(first) if first.expires_at <= self.clock => self.forget(session, first)?,
                Some(_) | None => break,
            }
        }
        Ok(())
    }

    /// Forgets the token that expires first if there are as many as there may be.
    fn make_room(&mut self, session: &mut WriteSession<'_>) -> Result<(), StorageError> {
        if self.count >= MAX_TOKENS
            && let Some(first) = first_to_expire(session)?
        {
            self.forget(session, first)?;
        }
        Ok(())
    }

    fn forget(&mut self, session: &mut WriteSession<'_>, expiry: Expiry) -> Result<(), StorageError> {
        // Tokens expire in another order than they were last used in.
        if !expiry.last_use.is_empty() && read_index(expiry.last_use.clone())? > horizon(session)? {
            session.dedup_put(Bytes::from_static(HORIZON), expiry.last_use);
        }
        session.dedup_delete(expiry.key);
        session.dedup_delete([&[TOKEN], expiry.token.as_ref()].concat().into());
        self.count = self.count.saturating_sub(1);
        Ok(())
    }
}

/// A token's entry in the order of expiry.
struct Expiry {
    key: Bytes,
    expires_at: u64,
    token: Bytes,
    /// The encoded log index at which the token was last used with a stamp; empty if it never was.
    last_use: Bytes,
}

fn first_to_expire(session: &mut WriteSession<'_>) -> Result<Option<Expiry>, StorageError> {
    let Some((key, last_use)) = session.dedup_first(&[EXPIRY])? else { return Ok(None) };
    let (expires_at, token) =
        read_expiry_key(key.clone()).map_err(|source| corrupt("an idempotency expiry", source))?;
    Ok(Some(Expiry { key, expires_at, token, last_use }))
}
