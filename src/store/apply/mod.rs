//! Applies one command to the MVCC store, as a pure function of the log.
//!
//! Nothing here depends on a clock, a random number, the environment or hash map order (I3): the same state
//! and command produce the same bytes on every replica. Time enters only through the command.
//!
//! `leases.rs`, `members.rs`, `quotas.rs`, `auth.rs` and `logins.rs` apply changes to leases, member attributes, quotas,
//! users and roles, and tokens. `idempotency.rs` ensures that a command with an idempotency key executes once.

mod auth;
mod idempotency;
mod leases;
mod logins;
mod members;
mod quotas;

use bytes::Bytes;
use kvorum_core::auth::{Principal, Request};
use kvorum_core::codec::DecodeError;
use kvorum_core::command::{
    Alarm, AlarmKind, Command, Condition, Effect, MAX_BUMPED_REVISION, Op, Outcome, OutcomeResult, Proposal,
    Rejection, TokenUse, Txn, Write,
};
use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::{Author, DeleteLimit, Extent, ReadError, ResponseBudget, TxnLimits, WriteSession};

use self::auth::apply_auth_change;
pub use self::auth::{AuthBatch, auth_store_in_dump, load_auth_store, save_auth_store, with_auth_hash};
use self::idempotency::execute_idempotent;
pub(crate) use self::idempotency::idempotency_record;
pub use self::idempotency::{EXPIRED_PER_COMMAND, MAX_CACHED_BYTES, idempotency_records};
pub(super) use self::idempotency::{has_cached_outcome, idempotency_clock};
pub use self::leases::{KEYS_PER_REVOKE_STEP, MAX_LEASES_EXPIRED, granted};
use self::leases::{extend, grant, renew, revoke, tick};
pub use self::logins::{TokenChange, load_tokens};
pub(super) use self::members::change_membership;
pub(crate) use self::members::clear_member_attributes;
pub use self::members::{
    AttributesByMember, published, stored_address_update, stored_attributes, stored_intents,
};
use crate::Membership;
use crate::store::lease_table::LeaseTime;

// These limits are part of the log's semantics; see `tests/agreement.rs`.

/// Maximum bytes of items in a response that is built in memory: everything that a transaction reads, overwrites
/// and deletes. etcd has no such limit; here it keeps a careless transaction from exhausting memory.
pub const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum that one command may delete at one revision, because it blocks apply for seconds. Not configurable: all
/// replicas must reject the same commands. The disk space comes from the command.
const MAX_REMOVAL: DeleteLimit = DeleteLimit {
    keys: 1 << 20,
    key_bytes: 256 << 20,
    value_bytes: 2 << 30,
    memory_bytes: 64 << 20,
    disk_bytes: u64::MAX,
};
/// Maximum that the deletions of one command may remove if they return the previous records.
const MAX_RETURNED: Extent = Extent { keys: 100_000, bytes: MAX_RESPONSE_BYTES as u64 };
/// Maximum that the compares and range reads of one command may scan, because they block apply. It counts
/// keys instead of time, since all replicas must reject the same commands.
const MAX_SCAN: Extent = Extent { keys: 1_000_000, bytes: 1 << 30 };
/// Maximum bytes that the puts of one command may write beyond its own, all of which are in memory up to three times.
/// It is enough to keep the largest value.
const MAX_REWRITTEN_BYTES: u64 = 33 << 20;
/// Maximum bytes of values that the puts of one command may overwrite, because a watcher may receive them in one
/// message. A flat transaction within the default limits overwrites at most 192 MiB.
const MAX_OVERWRITTEN_BYTES: u64 = 256 << 20;
const TXN_LIMITS: TxnLimits = TxnLimits {
    removed: MAX_REMOVAL,
    returned: MAX_RETURNED,
    scanned: MAX_SCAN,
    rewritten_bytes: MAX_REWRITTEN_BYTES,
    overwritten_bytes: MAX_OVERWRITTEN_BYTES,
};

/// A command's log entry metadata.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// The encoded command.
    pub proposal: &'a Proposal,
    /// The term of the leader that appended it.
    pub term: u64,
    /// The index of its log entry.
    pub index: u64,
    /// The membership as of that entry.
    pub membership: &'a Membership,
    /// The size in bytes up to which a client wants the response; `None` if none is waiting. This must not affect the
    /// stored state.
    pub max_response_bytes: Option<usize>,
}

/// An encoded command, with its decoded form or the reason for rejecting it.
pub type Decoded = (Proposal, Result<Command, Rejection>);

/// Decodes the commands of a log entry, keeping the encoded form of each.
///
/// Every replica rejects a malformed command in the same way. A command from a newer release is different:
/// newer replicas execute it, so this one stops rather than diverge.
///
/// # Errors
/// [`StorageError::NewerRelease`] for a command from a newer release. The node must stop.
pub fn decode(entry: &Proposal) -> Result<Vec<Decoded>, StorageError> {
    let commands = match entry.commands() {
        Ok(commands) => commands,
        Err(error) => return Ok(vec![(entry.clone(), Err(undecodable(&error)))]),
    };
    let is_batch = commands.len() > 1;
    commands.into_iter().map(|proposal| decode_command(proposal, is_batch)).collect()
}

/// Decodes one command of an entry, which `is_batch` if it has several.
fn decode_command(proposal: Proposal, is_batch: bool) -> Result<Decoded, StorageError> {
    let command = match proposal.decode() {
        // The leader never batches such a command: a batched entry is only committed to the store at its end.
        Ok(command) if is_batch && reads_history(&command) => {
            Err(Rejection::Undecodable("historical read in a batched entry".to_owned()))
        }
        Ok(command) => Ok(command),
        Err(source @ DecodeError::Version { found, known, .. }) if found > known => {
            return Err(StorageError::NewerRelease(source));
        }
        Err(error) => Err(undecodable(&error)),
    };
    Ok((proposal, command))
}

fn undecodable(error: &DecodeError) -> Rejection {
    Rejection::Undecodable(error.to_string())
}

/// Returns whether `command` reads old revisions, which requires a session with no pending changes.
pub fn reads_history(command: &Command) -> bool {
    fn any_historical(ops: &[Op]) -> bool {
        ops.iter().any(|op| match op {
            Op::Range(request) => request.at.is_some(),
            Op::Txn(txn) => any_historical(&txn.success) || any_historical(&txn.failure),
            Op::Put(_) | Op::Delete(_) => false,
        })
    }
    matches!(&command.write, Write::Txn(txn) if any_historical(&txn.success) || any_historical(&txn.failure))
}

/// Applies `command` in `session` and returns its outcome.
///
/// # Errors
/// [`StorageError`] if local storage fails. The caller must stop applying.
pub fn apply(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    command: &Command,
    context: Context<'_>,
) -> Result<Outcome, StorageError> {
    // Authorize first, so that neither an alarm nor a cached outcome bypasses the check.
    if let Some(rejection) = auth_rejection(session, auth, command)? {
        return Ok(rejected(session, rejection));
    }
    session.set_author(author(command));

    // A command with an idempotency key executes at most once. `ExpireIdempotency` uses the field only for its time.
    if let Some(idempotency) = &command.idempotency
        && command.write != Write::ExpireIdempotency
    {
        return execute_idempotent(session, auth, command, idempotency, context);
    }

    if let Some(rejection) = alarm_rejection(session, &command.write) {
        return Ok(rejected(session, rejection));
    }
    let mut budget = ResponseBudget::new(context.max_response_bytes.unwrap_or(0));
    execute(session, auth, command, context, &mut budget)
}

/// Returns the rejection if the principal of `command` may not execute it.
fn auth_rejection(
    session: &mut WriteSession<'_>,
    auth: &AuthBatch,
    command: &Command,
) -> Result<Option<Rejection>, StorageError> {
    let mut attached = |lease, from: &Bytes| session.first_lease_key(lease, from);
    let denial = auth.auth_store.authorize(&command.principal, Request::Write(command), &mut attached)?;
    Ok(denial.map(Rejection::Auth))
}

/// Returns the author of the revisions that `command` makes.
fn author(command: &Command) -> Option<Author<&str>> {
    /// Each record holds a copy of the name, and user names have no limit of their own.
    const MAX_AUTHOR_BYTES: usize = 255;
    match &command.principal {
        _ if matches!(command.write, Write::LeaseTick { .. }) => Some(Author::LeaseExpiry),
        Principal::User { name, .. } => {
            let end = (0..=MAX_AUTHOR_BYTES).rev().find(|end| name.is_char_boundary(*end));
            Some(Author::User(&name[..end.unwrap_or_default()]))
        }
        Principal::Operator => Some(Author::Operator),
        Principal::Anonymous => None,
    }
}

/// Returns the rejection if an active alarm forbids `write`. `NOSPACE` forbids writes that add data, and
/// `CORRUPT` forbids all changes to the data.
fn alarm_rejection(session: &WriteSession<'_>, write: &Write) -> Option<Rejection> {
    let changes = write.traits().effect != Effect::None;
    if changes && let Some(Alarm { member, .. }) = session.alarm_of(AlarmKind::Corrupt) {
        return Some(Rejection::Corrupt { member });
    }
    // Inspect the write only if the alarm is raised.
    if let Some(Alarm { member, .. }) = session.alarm_of(AlarmKind::NoSpace)
        && write.may_add()
    {
        return Some(Rejection::NoSpace { member });
    }
    None
}

fn rejected(session: &WriteSession<'_>, rejection: Rejection) -> Outcome {
    Outcome { revision: session.revision(), result: OutcomeResult::Rejected(rejection) }
}

/// Executes the write of `command`, which is authorized and not forbidden by an alarm.
fn execute(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    command: &Command,
    context: Context<'_>,
    budget: &mut ResponseBudget,
) -> Result<Outcome, StorageError> {
    let removed = delete_limit(session, command);
    let result = match &command.write {
        Write::Put { key, value, lease } => put_key(session, command.condition, key, value, *lease)?,
        Write::Delete { key } => delete_key(session, command.condition, key)?,
        Write::Txn(txn) => run_txn(session, txn, context, budget, removed)?,
        Write::Compact { revision } => compact(session, *revision)?,
        Write::LeaseGrant { id, ttl } => grant(session, *id, *ttl, &auth.auth_store, &command.principal)?,
        Write::LeaseRevoke { id } => revoke(session, *id, removed)?,
        Write::LeaseRenew { ids } => renew(session, ids, &auth.auth_store, &command.principal)?,
        Write::LeaseExtend { ids } => {
            extend(session, ids)?;
            OutcomeResult::Nothing
        }
        Write::LeaseTick { term, clock, expired, renewed, extra_grace } => {
            // A deposed leader's clock must never take effect.
            let is_deposed = *term != context.term;
            if !is_deposed || Mutant::DeposedLessor.is_active() {
                let time = LeaseTime { clock: *clock, extra_grace: *extra_grace };
                tick(session, renewed, time, expired, removed, is_deposed)?;
            }
            OutcomeResult::Nothing
        }
        Write::Alarm { kind, member, raised } => {
            let was_raised = session.set_alarm(Alarm { kind: *kind, member: *member }, *raised);
            OutcomeResult::Alarm { was_raised }
        }
        Write::FeatureLevel { term, level } => {
            if *term == context.term {
                session.raise_feature_level(*level);
            }
            OutcomeResult::Nothing
        }
        Write::BumpRevision { revision } => bump(session, *revision)?,
        Write::Auth(change) => match apply_auth_change(session, auth, change, context.index) {
            Ok(()) => OutcomeResult::Nothing,
            Err(denial) => OutcomeResult::Rejected(Rejection::Auth(denial)),
        },
        Write::Login { name, token, at, time_ms } => {
            let token = TokenUse { token: token.clone(), name: name.clone(), at: *at, idle_ms: 0 };
            logins::log_in(session, auth, token, *time_ms)
        }
        Write::TokenActivity { time_ms, used, expired } => {
            logins::record_activity(session, auth, *time_ms, used, expired)?
        }
        Write::Logout { name, token } => logins::log_out(session, auth, name, token),
        Write::ExpireIdempotency => {
            let now_ms = command.idempotency.as_ref().map_or(0, |it| it.proposed_at_ms);
            idempotency::expire(session, now_ms)?
        }
        Write::Quota(change) => quotas::change(session, change)?,
        Write::Member(change) => members::change(session, change, context)?,
    };
    Ok(Outcome { revision: session.revision(), result })
}

/// Returns the most that `command` may delete. Deleted data is copied into the history, which takes disk space.
fn delete_limit(session: &WriteSession<'_>, command: &Command) -> DeleteLimit {
    let disk_bytes = command.space_limit.unwrap_or(u64::MAX).saturating_sub(session.copied_bytes());
    DeleteLimit { disk_bytes, ..MAX_REMOVAL }
}

/// Sets `key` to `value`, unless a precondition fails or a quota would be exceeded.
fn put_key(
    session: &mut WriteSession<'_>,
    condition: Option<Condition>,
    key: &Bytes,
    value: &Bytes,
    lease: i64,
) -> Result<OutcomeResult, StorageError> {
    if let Some(rejection) = check_preconditions(session, condition, key, lease)? {
        return Ok(OutcomeResult::Rejected(rejection));
    }
    if let Some(rejection) = session.quota_rejection(key, value.len())? {
        return Ok(OutcomeResult::Rejected(rejection));
    }

    let applied = session.put(key.clone(), value.clone(), lease)?;
    Ok(OutcomeResult::Put { created: applied.created, version: applied.version })
}

/// Deletes `key`, unless `condition` fails.
fn delete_key(
    session: &mut WriteSession<'_>,
    condition: Option<Condition>,
    key: &Bytes,
) -> Result<OutcomeResult, StorageError> {
    if let Some(rejection) = check_preconditions(session, condition, key, 0)? {
        return Ok(OutcomeResult::Rejected(rejection));
    }

    let deleted = session.delete(key.clone())?;
    Ok(OutcomeResult::Deleted { count: u64::from(deleted.is_some()) })
}

/// Runs `txn`, whose deletions may remove at most `removed`.
fn run_txn(
    session: &mut WriteSession<'_>,
    txn: &Txn,
    context: Context<'_>,
    budget: &mut ResponseBudget,
    removed: DeleteLimit,
) -> Result<OutcomeResult, StorageError> {
    let wants_responses = context.max_response_bytes.is_some();
    let limits = TxnLimits { removed, ..TXN_LIMITS };
    Ok(match session.run(txn, wants_responses, budget, limits)? {
        Ok(applied) => OutcomeResult::Txn(applied),
        Err(rejection) => OutcomeResult::Rejected(rejection),
    })
}

/// Returns the rejection if a single-key write's condition fails or its lease does not exist.
fn check_preconditions(
    session: &mut WriteSession<'_>,
    condition: Option<Condition>,
    key: &[u8],
    lease: i64,
) -> Result<Option<Rejection>, StorageError> {
    if let Some(condition) = condition {
        let mod_revision = session.mod_revision(key)?;
        if !condition.holds(mod_revision) {
            return Ok(Some(Rejection::ConditionFailed { mod_revision }));
        }
    }
    session.attach_rejection(lease)
}

fn compact(session: &mut WriteSession<'_>, revision: i64) -> Result<OutcomeResult, StorageError> {
    match session.compact(revision) {
        Ok(()) => Ok(OutcomeResult::Compacted),
        Err(ReadError::Compacted { requested, oldest }) => {
            Ok(OutcomeResult::Rejected(Rejection::Compacted { requested, oldest }))
        }
        Err(ReadError::FutureRevision { requested, current }) => {
            Ok(OutcomeResult::Rejected(Rejection::FutureRevision { requested, current }))
        }
        Err(error @ (ReadError::Stopped | ReadError::Storage(_))) => Err(error.into_storage_error()),
    }
}

fn bump(session: &mut WriteSession<'_>, revision: i64) -> Result<OutcomeResult, StorageError> {
    if revision > MAX_BUMPED_REVISION {
        // The service never proposes this, but a bump cannot be undone, so check again.
        let current = session.revision();
        return Ok(OutcomeResult::Rejected(Rejection::FutureRevision { requested: revision, current }));
    }
    Ok(if session.bump_revision(revision)? { OutcomeResult::Compacted } else { OutcomeResult::Nothing })
}

fn corrupt(what: &'static str, source: DecodeError) -> StorageError {
    StorageError::Corrupt { what, source }
}

#[cfg(test)]
mod tests;
