//! Applies one command to the MVCC engine: the pure function of the log.
//!
//! Nothing here reads a clock, a random number, the environment or the order of
//! a hash map (I3): equal state and equal command give equal bytes on every
//! replica. Time enters only through the command itself.
//!
//! `leases.rs`, `members.rs`, `quotas.rs` and `rules.rs` have what commands do to leases, the cards of
//! members, quotas, and users and roles; `tokens.rs` sees to it that one with an idempotency key is carried
//! out once.

mod auth;
mod idempotency;
mod leases;
mod members;
mod quotas;

use bytes::Bytes;

use self::auth::change_rules;
pub use self::auth::{Access, Login, rules_at, store_rules, stored_rules, with_rules};
use self::idempotency::carry_out_once;
pub(super) use self::idempotency::{remembers, token_clock};
pub use self::leases::{KEYS_IN_PART, MAX_LEASES_ENDED, granted};
use self::leases::{grant, renew, revoke, tick};
pub(super) use self::members::forget_cards;
pub use self::members::{MemberCards, stored_cards, stored_move};
use crate::auth::{AccessRefusal, Request};
use crate::codec::DecodeError;
use crate::command::{
    Alarm, AlarmKind, Command, Condition, Effect, MAX_BUMPED_REVISION, Op, Outcome, OutcomeResult, Proposal,
    Rejection, Write,
};
use crate::error::StorageError;
use crate::mutants::Mutant;
use crate::mvcc::{Extent, ReadError, Room, TxnLimits, WriteSession};

// The limits here are part of what the log means: `tests/agreement.rs`.

/// Bytes of items that one answer holds at most: of a range read, or of all that a
/// transaction reads, replaces and removes. etcd has no such bound; here it keeps a
/// careless read from taking the memory.
pub const MAX_ANSWER_BYTES: usize = 64 << 20;
/// What one command removes at most: a batch holds all of it in memory, on every
/// replica. Not to be configured, for all replicas must refuse the same.
const MAX_REMOVAL: Extent = Extent { keys: 100_000, bytes: 64 << 20 };
/// What the compares and the reads of ranges of one command look at at most, for no other
/// command is applied meanwhile. Keys are counted and not time, since all replicas must refuse
/// the same.
const MAX_SCAN: Extent = Extent { keys: 1_000_000, bytes: 1 << 30 };
const TXN_LIMITS: TxnLimits = TxnLimits { removed: MAX_REMOVAL, scanned: MAX_SCAN };

/// What is known of a log entry besides its command.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// The command as the log has it.
    pub proposal: &'a Proposal,
    /// The term of the leader that wrote it.
    pub term: u64,
    /// The index of its log entry.
    pub index: u64,
    /// Whether somebody waits for what the command answers. Whether it does must
    /// change nothing of what is stored.
    pub wants_answer: bool,
}

/// A command as the log has it, and what it says, or why it is refused.
pub type Decoded = (Proposal, Result<Command, Rejection>);

/// Reads the commands of a log entry, each with the bytes that it is known by.
///
/// Garbage is refused by every replica alike. A command of a newer version is
/// not: newer replicas carry it out, so this one stops rather than diverge.
///
/// # Errors
/// A command that only a newer release understands; it must stop the node.
pub fn decode(entry: &Proposal) -> Result<Vec<Decoded>, StorageError> {
    let refused = |error: DecodeError| Rejection::Undecodable(error.to_string());
    let commands = match entry.commands() {
        Ok(commands) => commands,
        Err(error) => return Ok(vec![(entry.clone(), Err(refused(error)))]),
    };
    let is_shared = commands.len() > 1;
    let decoded = commands.into_iter().map(|proposal| {
        let command = match proposal.decode() {
            // No leader lets it share an entry, in which nothing is settled before the end.
            Ok(command) if is_shared && reads_the_past(&command) => {
                Err(Rejection::Undecodable("it reads the past in an entry that it shares".to_owned()))
            }
            Ok(command) => Ok(command),
            Err(source @ DecodeError::Version { found, known, .. }) if found > known => {
                return Err(StorageError::Corrupt {
                    what: "a log entry of a newer release; upgrade this node: it",
                    source,
                });
            }
            Err(error) => Err(refused(error)),
        };
        Ok((proposal, command))
    });
    decoded.collect()
}

/// Whether `command` reads revisions of the past, which needs a session that has
/// changed nothing yet.
pub fn reads_the_past(command: &Command) -> bool {
    fn any_past(ops: &[Op]) -> bool {
        ops.iter().any(|op| match op {
            Op::Range(request) => request.at.is_some(),
            Op::Txn(txn) => any_past(&txn.success) || any_past(&txn.failure),
            Op::Put(_) | Op::Delete(_) => false,
        })
    }
    matches!(&command.write, Write::Txn(txn) if any_past(&txn.success) || any_past(&txn.failure))
}

/// Applies `command` inside `session` and answers what happened.
///
/// # Errors
/// Trouble with this node's storage, which must stop the node.
pub fn apply(
    session: &mut WriteSession<'_>,
    access: &mut Access,
    command: &Command,
    context: Context<'_>,
) -> Result<Outcome, StorageError> {
    // First of all, so that no alarm and no remembered answer leads past it.
    let mut attached = |lease, from: &Bytes| session.first_lease_key(lease, from);
    if let Some(refusal) = access.rules.judge(&command.principal, Request::Write(command), &mut attached)? {
        return Ok(refused(session, Rejection::Access(refusal)));
    }
    match &command.idempotency {
        None => match why_alarmed(session, &command.write) {
            Some(rejection) => Ok(refused(session, rejection)),
            None => carry_out(session, access, command, context, &mut Room::of(MAX_ANSWER_BYTES)),
        },
        Some(idempotency) => carry_out_once(session, access, command, idempotency, context),
    }
}

/// Why a raised alarm forbids `write`, if one does: without room for more, what
/// stores something; with data that may be damaged, every change of it.
fn why_alarmed(session: &WriteSession<'_>, write: &Write) -> Option<Rejection> {
    let changes = write.traits().effect != Effect::None;
    if changes && let Some(Alarm { member, .. }) = session.alarm_of(AlarmKind::Corrupt) {
        return Some(Rejection::Corrupt { member });
    }
    // The write is looked at only if it matters.
    let alarm = session.alarm_of(AlarmKind::NoSpace).filter(|_| write.may_add())?;
    Some(Rejection::NoSpace { member: alarm.member })
}

fn refused(session: &WriteSession<'_>, rejection: Rejection) -> Outcome {
    Outcome { revision: session.revision(), result: OutcomeResult::Rejected(rejection) }
}

fn carry_out(
    session: &mut WriteSession<'_>,
    access: &mut Access,
    command: &Command,
    context: Context<'_>,
    room: &mut Room,
) -> Result<Outcome, StorageError> {
    let result = match &command.write {
        Write::Put { key, value, lease } => {
            let mut refusal = why_not(session, command.condition, key, *lease)?;
            if refusal.is_none() {
                refusal = session.why_beyond_quota(key, value.len())?;
            }
            if let Some(rejection) = refusal {
                OutcomeResult::Rejected(rejection)
            } else {
                let done = session.put(key.clone(), value.clone(), *lease)?;
                OutcomeResult::Put { created: done.created, version: done.version }
            }
        }
        Write::Delete { key } => {
            if let Some(rejection) = why_not(session, command.condition, key, 0)? {
                OutcomeResult::Rejected(rejection)
            } else {
                let deleted = session.delete(key.clone())?;
                OutcomeResult::Deleted { count: u64::from(deleted.is_some()) }
            }
        }
        Write::Txn(txn) => match session.run(txn, context.wants_answer, room, TXN_LIMITS)? {
            Ok(done) => OutcomeResult::Txn(done),
            Err(rejection) => OutcomeResult::Rejected(rejection),
        },
        Write::Compact { revision } => compact(session, *revision)?,
        Write::LeaseGrant { id, ttl } => grant(session, *id, *ttl)?,
        Write::LeaseRevoke { id } => revoke(session, *id)?,
        Write::LeaseRenew { ids } => renew(session, ids)?,
        Write::LeaseTick { term, clock, expired } => {
            let is_deposed = *term != context.term;
            if !is_deposed || Mutant::DeposedLessor.is_awake() {
                tick(session, *clock, expired, is_deposed)?;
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
        Write::Access(change) => match change_rules(session, access, change) {
            Ok(()) => OutcomeResult::Nothing,
            Err(refusal) => OutcomeResult::Rejected(Rejection::Access(refusal)),
        },
        Write::Login { name, token, at } => {
            if !access.rules.is_enabled() {
                OutcomeResult::Rejected(Rejection::Access(AccessRefusal::NotEnabled))
            } else if access.rules.recognizes(name, *at) {
                access.logins.push(Login { token: token.clone(), name: name.clone(), at: *at });
                OutcomeResult::Nothing
            } else {
                OutcomeResult::Rejected(Rejection::Access(AccessRefusal::WrongPassword))
            }
        }
        Write::Quota(change) => quotas::change(session, change)?,
        Write::Member(change) => members::change(session, change)?,
    };
    Ok(Outcome { revision: session.revision(), result })
}

/// Why a change of one key can't be made, if so.
fn why_not(
    session: &mut WriteSession<'_>,
    condition: Option<Condition>,
    key: &[u8],
    lease: i64,
) -> Result<Option<Rejection>, StorageError> {
    if let Some(condition) = condition {
        let mod_revision = session.mod_revision(key)?;
        let holds = match condition {
            Condition::ModRevision(wanted) => mod_revision == wanted,
            Condition::Exists => mod_revision != 0,
            Condition::Absent => mod_revision == 0,
        };
        if !holds {
            return Ok(Some(Rejection::ConditionFailed { mod_revision }));
        }
    }
    session.why_not_attach(lease)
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
        Err(error @ (ReadError::Stopped | ReadError::Storage(_))) => Err(error.into_trouble()),
    }
}

fn bump(session: &mut WriteSession<'_>, revision: i64) -> Result<OutcomeResult, StorageError> {
    if revision > MAX_BUMPED_REVISION {
        // No service proposes it. There is no way back from a revision.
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
