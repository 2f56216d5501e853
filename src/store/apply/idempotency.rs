//! Deduplication: executes a command with an idempotency key once, and caches its outcome for a while.
//!
//! Each user has its own keys. The fingerprint cannot tell users apart, because it is not a
//! cryptographic hash. Keys expire by a replicated clock that is part of the state.
//!
//! Stamps keep a write from executing twice after its key has been evicted (I8). A stamp is a log index that
//! was applied before the write was first sent, so every attempt is applied at a higher index. A key's record
//! holds an index above every stamp that it was used with, and the *horizon* is the highest such index of any
//! evicted key. An unknown key whose stamp is at or above the horizon has therefore not been used since the
//! stamp was issued. With a lower stamp it may have been, and the write is rejected.
//!
//! So is a write whose stamp is not below its own index. A replay whose stamp is at or above the recorded index records
//! its own index and renews the key, so that it cannot push the horizon past other clients' recent stamps.
//!
//! A command with a key first advances the clock to its proposal time. The leader computes that time as the clock it
//! inherited plus elapsed monotonic time, or writes zero until it knows the former. A key is retained until the clock
//! passes its expiry. Beyond 1,048,576 keys, the one that expires first is evicted. Each command removes at most 8
//! expired keys.

use bytes::{BufMut, Bytes};
use kvorum_core::auth::Principal;
use kvorum_core::codec::{DecodeError, Reader, put_bytes, read_versioned, versioned};
use kvorum_core::command::{AlarmKind, Command, Idempotency, Outcome, OutcomeResult, Rejection};
use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::{ResponseBudget, Store, WriteSession};

use super::{AuthBatch, Context, alarm_rejection, corrupt, execute, rejected};

// These limits are part of the log's semantics; see `tests/agreement.rs`.

const FORMAT_VERSION: u8 = 1;
/// Prefix of the records, by user and idempotency key.
pub(super) const RECORD: u8 = b't';
/// Prefix of the expiry index, which sorts the oldest key first.
pub(super) const EXPIRY: u8 = b'e';
/// Key of the replicated clock and the record count.
const CLOCK: &[u8] = b"c";
/// Key of the horizon: the highest log index at which an evicted key was used with a stamp.
const HORIZON: &[u8] = b"h";
/// Maximum number of records. When full, the one that expires first is evicted.
pub(super) const MAX_RECORDS: u64 = 1 << 20;
/// Maximum number of expired records that one command clears, so that a burst of expiries never slows a
/// single write. It exceeds the one record that a command may add, so the cleanup catches up.
pub(super) const CLEARED_PER_COMMAND: usize = 8;
/// Maximum number of records that one command of the leader expires: a few milliseconds of work.
pub const EXPIRED_PER_COMMAND: u64 = 1_000;
/// Maximum encoded size of a cached outcome.
pub const MAX_CACHED_BYTES: usize = 64 << 10;
/// The same under `NOSPACE`, which does not reject deletions.
const MAX_CACHED_BYTES_WITHOUT_SPACE: usize = 1 << 10;
/// Response budget for an outcome that is only built to be cached. An item takes less than four times its
/// encoded size from the budget, so this limit only matters if many items were read and sorted to produce a
/// short response.
const CACHED_RESPONSE_BUDGET: usize = 4 * MAX_CACHED_BYTES;

/// Executes the command, or returns the cached outcome if its idempotency key is known.
pub(super) fn execute_idempotent(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    command: &Command,
    idempotency: &Idempotency,
    context: Context<'_>,
) -> Result<Outcome, StorageError> {
    // This log never issued such a stamp, so the horizon says nothing about it.
    if idempotency.stamp.is_some_and(|stamp| stamp >= context.index) {
        return Ok(rejected(session, Rejection::StaleStamp));
    }
    let mut table = IdempotencyTable::load(session)?;
    // The replicated clock is monotonic, regardless of the proposer's clock.
    table.clock = table.clock.max(idempotency.proposed_at_ms);
    table.clear_expired(session, CLEARED_PER_COMMAND)?;

    let attempt = Attempt::new(command, idempotency, context, table.clock);
    let outcome = match attempt.find_record(session, &mut table)? {
        Some(record) => attempt.repeat(session, record)?,
        None => attempt.execute(session, auth, &mut table)?,
    };
    // The clock and the count may have changed even if the command was rejected.
    table.save(session);
    Ok(outcome)
}

/// One arrival of a command with an idempotency key, which may be the first or a retry.
struct Attempt<'a> {
    command: &'a Command,
    context: Context<'a>,
    stamp: Option<u64>,
    scoped_key: Bytes,
    fingerprint: u64,
    /// When a record that is written now expires, by the replicated clock.
    expires_at: u64,
}

impl<'a> Attempt<'a> {
    fn new(command: &'a Command, idempotency: &Idempotency, context: Context<'a>, clock: u64) -> Self {
        let lifetime = idempotency.expires_at_ms.saturating_sub(idempotency.proposed_at_ms);
        Self {
            command,
            context,
            stamp: idempotency.stamp,
            scoped_key: scoped_key(&command.principal, &idempotency.key),
            fingerprint: context.proposal.fingerprint(),
            expires_at: clock.saturating_add(lifetime),
        }
    }

    /// Returns the record of an earlier attempt, unless it has expired.
    fn find_record(
        &self,
        session: &mut WriteSession<'_>,
        table: &mut IdempotencyTable,
    ) -> Result<Option<IdempotencyRecord>, StorageError> {
        let Some(stored) = session.idempotency_get(&self.record_key())? else { return Ok(None) };
        let record =
            IdempotencyRecord::decode(stored).map_err(|source| corrupt("an idempotency record", source))?;
        if record.expires_at > table.clock {
            return Ok(Some(record));
        }
        // Remove both entries of the expired record, even if no new record replaces it.
        let key = expiry_key(record.expires_at, &self.scoped_key);
        let last_use = session.idempotency_get(&key)?.unwrap_or_default();
        let idempotency_key = self.scoped_key.clone();
        table.evict(session, Expiry { key, expires_at: record.expires_at, idempotency_key, last_use })?;
        Ok(None)
    }

    /// Returns the outcome in the `record` of an earlier attempt, if that was the same command.
    fn repeat(
        &self,
        session: &mut WriteSession<'_>,
        mut record: IdempotencyRecord,
    ) -> Result<Outcome, StorageError> {
        let expiry_key = expiry_key(record.expires_at, &self.scoped_key);
        if let Some(stamp) = self.stamp
            && !is_used_after(session, &expiry_key, stamp)?
        {
            // Another attempt may still carry this newer stamp. Extend the record to a full lifetime from
            // now: if it were evicted sooner, the horizon would overtake other clients' fresh stamps.
            record.expires_at = record.expires_at.max(self.expires_at);
            session.idempotency_delete(expiry_key);
            self.put_record(session, &record);
        }
        if record.fingerprint != self.fingerprint {
            return Ok(rejected(session, Rejection::IdempotencyMismatch));
        }
        Ok(record.outcome)
    }

    /// Executes the command, whose key has no record, and caches its outcome.
    fn execute(
        &self,
        session: &mut WriteSession<'_>,
        auth: &mut AuthBatch,
        table: &mut IdempotencyTable,
    ) -> Result<Outcome, StorageError> {
        // The record of an earlier attempt may have been evicted.
        if let Some(stamp) = self.stamp
            && stamp < horizon(session)?
            && !Mutant::LateDuplicate.is_active()
        {
            return Ok(rejected(session, Rejection::StaleStamp));
        }
        // Not cached, so that the write can be retried once the alarm is disarmed.
        if let Some(rejection) = alarm_rejection(session, &self.command.write) {
            return Ok(rejected(session, rejection));
        }
        // Evict only now: a retry must not evict its own record.
        table.evict_if_full(session)?;

        // The cached outcome must not depend on whether a client is waiting. So the response is always built, and
        // the size of the budget does not affect whether it is cached.
        let max_bytes = self.context.max_response_bytes.unwrap_or(0).max(CACHED_RESPONSE_BUDGET);
        let mut budget = ResponseBudget::new(max_bytes);
        let context = Context { max_response_bytes: Some(max_bytes), ..self.context };
        let outcome = execute(session, auth, self.command, context, &mut budget)?;
        // Not cached, as with alarms, so that the write can be retried once there is space.
        if is_rejected_for_space(&outcome) {
            return Ok(outcome);
        }

        let cached = cacheable_outcome(session, &outcome, &budget);
        let record =
            IdempotencyRecord { fingerprint: self.fingerprint, expires_at: self.expires_at, outcome: cached };
        self.put_record(session, &record);
        table.count += 1;
        Ok(outcome)
    }

    /// Writes `record` and its entry in the expiry index, which holds this log index if the attempt has a stamp.
    fn put_record(&self, session: &mut WriteSession<'_>, record: &IdempotencyRecord) {
        let last_use = match self.stamp {
            Some(_) => versioned(FORMAT_VERSION, &self.context.index).into(),
            None => Bytes::new(),
        };
        session.idempotency_put(self.record_key(), record.encode().into());
        session.idempotency_put(expiry_key(record.expires_at, &self.scoped_key), last_use);
    }

    fn record_key(&self) -> Bytes {
        [&[RECORD], self.scoped_key.as_ref()].concat().into()
    }
}

fn is_rejected_for_space(outcome: &Outcome) -> bool {
    matches!(
        outcome.result,
        OutcomeResult::Rejected(
            Rejection::QuotaExceeded { .. }
                | Rejection::InsufficientSpace { .. }
                | Rejection::TooManyLeases { .. }
        )
    )
}

/// Returns `outcome` if it is small enough to cache. Otherwise a retry learns only the revision of the write.
fn cacheable_outcome(session: &WriteSession<'_>, outcome: &Outcome, budget: &ResponseBudget) -> Outcome {
    let is_out_of_space = session.alarm_of(AlarmKind::NoSpace).is_some();
    let max_bytes = if is_out_of_space { MAX_CACHED_BYTES_WITHOUT_SPACE } else { MAX_CACHED_BYTES };
    // Beyond that budget, a replica without a waiting client has not built the whole response (I3).
    let is_complete_everywhere = !budget.used_more_than(CACHED_RESPONSE_BUDGET);
    if is_complete_everywhere && outcome.encode().len() <= max_bytes {
        return outcome.clone();
    }
    let rejection = Rejection::ResponseUnavailable { revision: outcome.revision };
    Outcome { revision: outcome.revision, result: OutcomeResult::Rejected(rejection) }
}

/// Advances the clock to `now`, and removes up to [`EXPIRED_PER_COMMAND`] expired records.
pub(super) fn expire(session: &mut WriteSession<'_>, now: u64) -> Result<OutcomeResult, StorageError> {
    let IdempotencyTable { clock, count } = IdempotencyTable::load(session)?;
    let mut table = IdempotencyTable { clock: clock.max(now), count };
    table.clear_expired(session, EXPIRED_PER_COMMAND as usize)?;
    table.save(session);
    Ok(OutcomeResult::Deleted { count: count - table.count })
}

/// Returns the number of idempotency records, including expired ones.
///
/// # Errors
/// [`StorageError`] if it cannot be read or decoded.
pub fn idempotency_records(store: &Store) -> Result<u64, StorageError> {
    Ok(IdempotencyTable::decode(store.idempotency(CLOCK)?)?.count)
}

/// Returns the idempotency key `key` prefixed with its owner, as the table stores it.
pub(super) fn scoped_key(principal: &Principal, key: &[u8]) -> Bytes {
    // Operators and anonymous clients share their keys: an operator token is valid on one node only, so with
    // authentication disabled, one client may be either.
    let user = match principal {
        Principal::User { name, .. } => name.as_str(),
        Principal::Anonymous | Principal::Operator => "",
    };
    let mut scoped = Vec::with_capacity(size_of::<u32>() + user.len() + key.len());
    put_bytes(&mut scoped, user.as_bytes());
    scoped.extend_from_slice(key);
    scoped.into()
}

/// Makes all stamps issued before the entry at `index` stale. Enabling or disabling authentication changes
/// the principal of a retry, which would then not find its record.
pub(super) fn expire_stamps(session: &mut WriteSession<'_>, index: u64) {
    session.idempotency_put(Bytes::from_static(HORIZON), versioned(FORMAT_VERSION, &index).into());
}

/// Returns whether the record with the expiry entry `key` was used after `stamp` was issued.
fn is_used_after(session: &WriteSession<'_>, key: &[u8], stamp: u64) -> Result<bool, StorageError> {
    let last_use = session.idempotency_get(key)?.filter(|stored| !stored.is_empty());
    Ok(last_use.map(read_index).transpose()? > Some(stamp))
}

/// Returns the horizon; zero until a key that was used with a stamp is evicted.
fn horizon(session: &WriteSession<'_>) -> Result<u64, StorageError> {
    session.idempotency_get(HORIZON)?.map_or(Ok(0), read_index)
}

fn read_index(stored: Bytes) -> Result<u64, StorageError> {
    read_versioned(stored, "log index", FORMAT_VERSION, |r| r.u64("log index"))
        .map_err(|source| corrupt("the log index of an idempotency key", source))
}

pub(super) fn expiry_key(expires_at: u64, idempotency_key: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(9 + idempotency_key.len());
    key.push(EXPIRY);
    key.put_u64(expires_at);
    key.extend_from_slice(idempotency_key);
    key.into()
}

pub(super) fn read_expiry_key(key: Bytes) -> Result<(u64, Bytes), DecodeError> {
    let mut r = Reader::new(key);
    r.u8("kind")?;
    // Stored big-endian so that the keys sort by time; the reader is little-endian.
    let expires_at = r.u64("expiry time")?.swap_bytes();
    Ok((expires_at, r.rest()))
}

/// The stored record of an idempotency key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct IdempotencyRecord {
    pub(crate) fingerprint: u64,
    pub(super) expires_at: u64,
    pub(crate) outcome: Outcome,
}

impl IdempotencyRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT_VERSION];
        out.put_u64_le(self.fingerprint);
        out.put_u64_le(self.expires_at);
        put_bytes(&mut out, &self.outcome.encode());
        out
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version("idempotency record", FORMAT_VERSION)?;
        let fingerprint = r.u64("fingerprint")?;
        let expires_at = r.u64("expiry time")?;
        let outcome = Outcome::decode(r.bytes("outcome")?)?;
        r.finish()?;
        Ok(Self { fingerprint, expires_at, outcome })
    }
}

/// The replicated clock and the number of records.
pub(super) struct IdempotencyTable {
    pub(super) clock: u64,
    pub(super) count: u64,
}

/// Returns whether an outcome is cached for the idempotency key of `command`.
pub(in crate::store) fn has_cached_outcome(store: &Store, command: &Command) -> Result<bool, StorageError> {
    Ok(idempotency_record(store, command)?.is_some())
}

/// Returns the record for the idempotency key of `command`, which may be that of another command, or have expired.
pub(crate) fn idempotency_record(
    store: &Store,
    command: &Command,
) -> Result<Option<IdempotencyRecord>, StorageError> {
    let Some(Idempotency { key, .. }) = &command.idempotency else { return Ok(None) };
    let stored = store.idempotency(&[&[RECORD], scoped_key(&command.principal, key).as_ref()].concat())?;
    stored
        .map(IdempotencyRecord::decode)
        .transpose()
        .map_err(|source| corrupt("an idempotency record", source))
}

/// Returns the idempotency clock, in milliseconds.
pub(in crate::store) fn idempotency_clock(store: &Store) -> Result<u64, StorageError> {
    Ok(IdempotencyTable::decode(store.idempotency(CLOCK)?)?.clock)
}

impl IdempotencyTable {
    pub(super) fn load(session: &mut WriteSession<'_>) -> Result<Self, StorageError> {
        Self::decode(session.idempotency_get(CLOCK)?)
    }

    fn decode(stored: Option<Bytes>) -> Result<Self, StorageError> {
        let Some(stored) = stored else {
            return Ok(Self { clock: 0, count: 0 });
        };
        let mut r = Reader::new(stored);
        let mut read = || {
            r.version("idempotency clock", FORMAT_VERSION)?;
            Ok(Self { clock: r.u64("clock")?, count: r.u64("tokens")? })
        };
        read().map_err(|source| corrupt("the idempotency clock", source))
    }

    pub(super) fn save(&self, session: &mut WriteSession<'_>) {
        let mut out = vec![FORMAT_VERSION];
        out.put_u64_le(self.clock);
        out.put_u64_le(self.count);
        session.idempotency_put(Bytes::from_static(CLOCK), out.into());
    }

    fn clear_expired(&mut self, session: &mut WriteSession<'_>, max: usize) -> Result<(), StorageError> {
        for _ in 0..max {
            match first_to_expire(session)? {
                Some(first) if first.expires_at <= self.clock => self.evict(session, first)?,
                Some(_) | None => break,
            }
        }
        Ok(())
    }

    /// Evicts the record that expires first if the table is full.
    fn evict_if_full(&mut self, session: &mut WriteSession<'_>) -> Result<(), StorageError> {
        if self.count >= MAX_RECORDS
            && let Some(first) = first_to_expire(session)?
        {
            self.evict(session, first)?;
        }
        Ok(())
    }

    fn evict(&mut self, session: &mut WriteSession<'_>, expiry: Expiry) -> Result<(), StorageError> {
        // Records do not expire in order of last use, so only ever raise the horizon.
        if !expiry.last_use.is_empty() && read_index(expiry.last_use.clone())? > horizon(session)? {
            session.idempotency_put(Bytes::from_static(HORIZON), expiry.last_use);
        }
        session.idempotency_delete(expiry.key);
        session.idempotency_delete([&[RECORD], expiry.idempotency_key.as_ref()].concat().into());
        self.count = self.count.saturating_sub(1);
        Ok(())
    }
}

/// An entry in the expiry index.
struct Expiry {
    key: Bytes,
    expires_at: u64,
    idempotency_key: Bytes,
    /// The encoded log index at which the key was last used with a stamp; empty if it never was.
    last_use: Bytes,
}

fn first_to_expire(session: &mut WriteSession<'_>) -> Result<Option<Expiry>, StorageError> {
    let Some((key, last_use)) = session.idempotency_first(&[EXPIRY])? else { return Ok(None) };
    let (expires_at, idempotency_key) =
        read_expiry_key(key.clone()).map_err(|source| corrupt("an idempotency expiry", source))?;
    Ok(Some(Expiry { key, expires_at, idempotency_key, last_use }))
}
