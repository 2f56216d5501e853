//! Commands and their outcomes: everything that goes through consensus.
//!
//! The node that receives a request encodes the [`Command`] once, as a [`Proposal`]. Those bytes travel
//! unchanged to the leader, through the log and to every replica. They are decoded at apply, and also by a
//! leader that receives them from another node, which may run a newer release. Applying a command never reads
//! the local clock: where time matters, the command carries the proposer's time, so that all replicas see the
//! same value.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::auth::{AuthChange, Principal};
use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::overload_limit::RequestClass;

mod alarm;
mod entry;
mod member;
mod outcome;
mod quota;
mod token;
mod txn;

pub use alarm::{Alarm, AlarmKind};
pub use member::{AddressUpdate, MemberAttributes, MemberChange, dial_addr, member_id, url_addr};
pub use outcome::{OpOutcome, Outcome, OutcomeResult, Outcomes, Rejection, TxnOutcome};
pub use quota::QuotaChange;
pub use token::TokenUse;
pub use txn::{Compare, DeleteOp, MAX_TXN_DEPTH, Op, PutOp, Relation, Target, Txn};

/// The highest feature level that this release supports.
///
/// Every command starts with the level that it requires, and the cluster has a level that all its members
/// support (`members/changes/feature_level.rs`). A command above the cluster's level is never proposed. A node that
/// still finds an unsupported one in its log stops rather than diverge.
pub const FEATURE_LEVEL: u8 = 2;
/// Maximum target of a revision bump: half of the integer range that JSON clients represent exactly, leaving
/// the other half for writes.
pub const MAX_BUMPED_REVISION: i64 = 1 << 52;
/// The feature level of a cluster that has never raised it.
pub const FIRST_FEATURE_LEVEL: u8 = 1;
/// The feature level from which logins are replicated state, and can be withdrawn selectively.
pub const STORED_LOGINS_LEVEL: u8 = 2;
/// The feature level from which a restore or a recovery can retire leases.
pub const RETIRED_LEASES_LEVEL: u8 = 2;
/// The feature level from which a new leader extends every unmarked lease.
pub const FULL_EXTENSION_LEVEL: u8 = 2;
/// The feature level from which a tick can lengthen the grace period of leases.
pub const EXTRA_GRACE_LEVEL: u8 = 2;

/// Precedes a command's space limit, in the place of the write's tag.
const SPACE_LIMIT_TAG: u8 = 0x80;

/// Precondition of a write on its key (compare-and-set).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The key has this `mod_revision`; zero means that it does not exist.
    ModRevision(i64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

impl Condition {
    /// Returns whether the condition holds for a key with this `mod_revision`, which is zero if the key is absent.
    pub fn holds(self, mod_revision: i64) -> bool {
        match self {
            Self::ModRevision(wanted) => mod_revision == wanted,
            Self::Exists => mod_revision != 0,
            Self::Absent => mod_revision == 0,
        }
    }
}

/// One change to the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Write {
    /// Sets the key's value.
    Put {
        /// The key: at least one byte, and at most the configured limit.
        #[serde(with = "json_bytes")]
        key: Bytes,
        /// The value, possibly empty.
        #[serde(with = "json_bytes")]
        value: Bytes,
        /// The lease to attach the key to; zero for none.
        #[serde(default)]
        lease: i64,
    },
    /// Deletes the key if it exists.
    Delete {
        /// The key.
        #[serde(with = "json_bytes")]
        key: Bytes,
    },
    /// Runs a transaction.
    Txn(Txn),
    /// Makes revisions below this one unreadable, so that their disk space can be reclaimed.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
    },
    /// Creates a lease.
    LeaseGrant {
        /// Lease id; never zero.
        id: i64,
        /// TTL in seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys, up to the per-command limit. Repeating the command deletes the
    /// rest.
    LeaseRevoke {
        /// Lease id.
        id: i64,
    },
    /// Renews leases, restarting their TTL. Each is authorized on its own.
    LeaseRenew {
        /// Lease ids; some may no longer exist.
        ids: Vec<i64>,
    },
    /// Renews the leases whose renewals the leader has deferred, advances the lease clock, and expires the leases that
    /// are due.
    LeaseTick {
        /// Term of the proposing leader. The command is a no-op in a log entry of another term, so that a
        /// deposed leader's clock never takes effect.
        term: u64,
        /// The lease clock in milliseconds. It runs only while there is a leader and at least one lease.
        clock: u64,
        /// Leases that the leader considers expired. Any that were renewed in the meantime are skipped.
        expired: Vec<i64>,
        /// Leases whose renewals the leader has already authorized and acknowledged.
        renewed: Vec<i64>,
        /// Milliseconds to add to the grace period of later grants and renewals, while commits are slow.
        extra_grace: u64,
    },
    /// Extends leases at the start of a term, because an earlier leader may have acknowledged their renewals
    /// without logging them. It marks them, so that no leader extends them again before their next renewal.
    LeaseExtend {
        /// Lease ids; some may no longer exist.
        ids: Vec<i64>,
    },
    /// Raises or disarms an alarm.
    Alarm {
        /// The kind of alarm.
        kind: AlarmKind,
        /// The affected member.
        member: u64,
        /// True to raise the alarm, false to disarm it.
        raised: bool,
    },
    /// Raises the cluster's feature level, once all members support it.
    FeatureLevel {
        /// Term of the leader that polled the members. The command is a no-op in a log entry of another term,
        /// because membership may have changed.
        term: u64,
        /// The new level; a no-op if below the current one.
        level: u8,
    },
    /// Bumps the revision and compacts everything before it, for clients that remember later revisions than a
    /// restored store has.
    BumpRevision {
        /// The new revision; a no-op if it has already been reached.
        revision: i64,
    },
    /// Changes users or roles.
    Auth(AuthChange),
    /// Replicates an auth token for a user whose password was verified.
    Login {
        /// User name.
        name: String,
        /// SHA-256 of the token, so that a stolen log grants no access.
        #[serde(with = "json_bytes")]
        token: Bytes,
        /// Auth revision at which the password was verified.
        at: u64,
        /// Unix time of the login in milliseconds, by the clock of the node that served it.
        time_ms: u64,
    },
    /// Restarts the idle timers of auth tokens on all members, and removes expired tokens.
    TokenActivity {
        /// Unix time of the report in milliseconds, by the clock of the node that made it.
        time_ms: u64,
        /// The tokens that the node has seen since its last report.
        used: Vec<TokenUse>,
        /// The tokens that the leader has found expired.
        expired: Vec<TokenUse>,
    },
    /// Ends an auth token that a node has verified, and everything that was authorized with it.
    Logout {
        /// The token's user.
        name: String,
        /// SHA-256 of the token.
        #[serde(with = "json_bytes")]
        token: Bytes,
    },
    /// Changes the storage quota of a key prefix.
    Quota(QuotaChange),
    /// Changes a member's attributes or address.
    Member(MemberChange),
    /// Removes a batch of expired idempotency records. Its command has an empty idempotency key, in which the leader
    /// sets the time.
    ExpireIdempotency,
}

/// The byte that identifies a kind of [`Write`] in the log. A value is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::TryFrom)]
#[try_from(repr)]
#[repr(u8)]
enum WriteTag {
    Put = 1,
    Delete = 2,
    Txn = 3,
    Compact = 4,
    LeaseGrant = 5,
    LeaseRevoke = 6,
    LeaseRenew = 7,
    LeaseTick = 8,
    Alarm = 9,
    FeatureLevel = 10,
    BumpRevision = 11,
    Auth = 12,
    Login = 13,
    Quota = 14,
    Member = 15,
    ExpireIdempotency = 16,
    LeaseExtend = 17,
    TokenActivity = 18,
    Logout = 19,
}

impl WriteTag {
    fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        let tag = r.u8("write")?;
        Self::try_from(tag).map_err(|_| DecodeError::UnknownTag { field: "write", tag })
    }
}

impl Encode for WriteTag {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.tag(*self as u8);
    }
}

/// Properties of a kind of write. Code that applies to every kind uses these or an exhaustive `match`, so that the
/// compiler finds it when a kind is added.
#[derive(Debug, Clone, Copy)]
pub struct WriteTraits<'a> {
    /// What it targets, which determines the required permissions, the size limits and the keys to prefetch.
    pub subject: Subject<'a>,
    /// Its effect on the data, which determines whether an alarm or a full disk rejects it.
    pub effect: Effect,
    /// Its request class for admission control.
    pub class: RequestClass,
    /// The feature level that introduced everything in it. A new kind of write, operation, condition or
    /// alarm, or a new field in one, needs the next level; existing ones keep their encoding.
    pub level: u8,
}

/// What a write targets.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// One key.
    Key {
        /// The key.
        key: &'a Bytes,
        /// Maximum length of the new value; `None` if the write deletes the key.
        value_bytes: Option<usize>,
        /// The lease to attach the key to; zero for none.
        lease: i64,
        /// Whether the outcome reveals anything about the stored value, which requires read permission.
        reveals_value: bool,
    },
    /// The keys of a transaction.
    Txn(&'a Txn),
    /// Nothing that needs a permission in advance: a new lease, or renewals, which apply authorizes one by one.
    Authenticated,
    /// A lease and its attached keys.
    Lease(i64),
    /// The whole store, which requires the `root` role.
    Store,
    /// An internal write that only nodes propose: their own observations, verified logins, and
    /// authorized membership changes.
    Internal,
}

/// The effect of a write on the data, ordered by increasing demand for disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// No effect on the data, so no alarm rejects it. Auth changes count as such, since they are needed most
    /// when something is wrong. A lease tick decides for itself what to skip.
    None,
    /// Discards history, which is allowed even on a full disk.
    Compacts,
    /// Deletes keys, which use space until they are compacted. A transaction may also add keys.
    Changes,
    /// Adds data.
    Adds,
}

impl Write {
    /// Returns the properties of this kind of write.
    pub fn traits(&self) -> WriteTraits<'_> {
        use RequestClass::{Administration, Writes};
        use Subject::{Authenticated, Internal, Key, Lease, Store};
        let (subject, effect, class) = match self {
            Self::Put { key, value, lease } => {
                let subject =
                    Key { key, value_bytes: Some(value.len()), lease: *lease, reveals_value: false };
                (subject, Effect::Adds, Writes)
            }
            Self::Delete { key } => {
                let subject = Key { key, value_bytes: None, lease: 0, reveals_value: false };
                (subject, Effect::Changes, Writes)
            }
            Self::Txn(txn) => (Subject::Txn(txn), Effect::Changes, Writes),
            Self::LeaseGrant { .. } => (Authenticated, Effect::Adds, Writes),
            Self::LeaseRenew { .. } => (Authenticated, Effect::None, Administration),
            Self::LeaseRevoke { id } => (Lease(*id), Effect::Changes, Administration),
            Self::Compact { .. } | Self::BumpRevision { .. } => (Store, Effect::Compacts, Administration),
            Self::Alarm { kind: AlarmKind::NoSpace | AlarmKind::Corrupt, .. }
            | Self::Auth(_)
            | Self::Quota(
                QuotaChange::Set { .. } | QuotaChange::Remove { .. } | QuotaChange::Leases { .. },
            ) => (Store, Effect::None, Administration),
            Self::Alarm { kind: AlarmKind::LowDisk | AlarmKind::QuorumLowDisk, .. }
            | Self::LeaseTick { .. }
            | Self::LeaseExtend { .. }
            | Self::FeatureLevel { .. }
            | Self::Login { .. }
            | Self::TokenActivity { .. }
            | Self::Logout { .. }
            | Self::Quota(QuotaChange::Count { .. })
            | Self::ExpireIdempotency
            | Self::Member(_) => (Internal, Effect::None, Administration),
        };
        let level = if matches!(
            self,
            Self::TokenActivity { .. }
                | Self::Logout { .. }
                | Self::Auth(AuthChange::RotatePassword { .. } | AuthChange::DropOldPassword { .. })
        ) {
            STORED_LOGINS_LEVEL
        } else if matches!(self, Self::LeaseTick { extra_grace: 1.., .. }) {
            EXTRA_GRACE_LEVEL
        } else {
            FIRST_FEATURE_LEVEL
        };
        WriteTraits { subject, effect, class, level }
    }

    /// Returns whether the write may add data, and so needs disk space.
    pub fn may_add(&self) -> bool {
        let WriteTraits { subject, effect, .. } = self.traits();
        effect == Effect::Adds || matches!(subject, Subject::Txn(txn) if txn.may_put())
    }

    /// Returns whether the write may copy any amount of stored data into the history, however short it is itself.
    fn may_copy(&self) -> bool {
        match self {
            Self::Txn(_) | Self::LeaseRevoke { .. } => true,
            Self::LeaseTick { expired, .. } => !expired.is_empty(),
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Compact { .. }
            | Self::LeaseGrant { .. }
            | Self::LeaseRenew { .. }
            | Self::LeaseExtend { .. }
            | Self::Alarm { .. }
            | Self::FeatureLevel { .. }
            | Self::BumpRevision { .. }
            | Self::Auth(_)
            | Self::Login { .. }
            | Self::TokenActivity { .. }
            | Self::Logout { .. }
            | Self::Quota(_)
            | Self::Member(_)
            | Self::ExpireIdempotency => false,
        }
    }

    /// Estimates the encoded size, for preallocation.
    fn size_hint(&self) -> usize {
        const OVERHEAD: usize = 64;
        let Subject::Key { key, value_bytes, .. } = self.traits().subject else { return OVERHEAD };
        OVERHEAD + key.len() + value_bytes.unwrap_or(0)
    }
}

/// A client's idempotency key, which makes a write apply at most once.
///
/// The state machine remembers the outcome under `key` until a later command
/// carries a time past `expires_at_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// The idempotency key.
    #[serde(with = "json_bytes")]
    pub key: Bytes,
    /// The leader's idempotency clock when it proposed the command, in milliseconds; zero until then.
    /// Replicas read it from the log, never from their own clock.
    pub proposed_at_ms: u64,
    /// When the outcome may be forgotten, on the same clock.
    pub expires_at_ms: u64,
    /// A log index that was applied before the first attempt of the write was sent. With it, the write is
    /// rejected rather than executed twice once its idempotency key may have been forgotten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
}

/// A state machine command, as stored in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The change.
    pub write: Write,
    /// Precondition of the write; only for single-key puts and deletes.
    #[serde(default)]
    pub condition: Option<Condition>,
    /// The idempotency key under which the outcome is remembered.
    #[serde(default)]
    pub idempotency: Option<Idempotency>,
    /// The requesting principal, which every replica authorizes at apply.
    #[serde(default)]
    pub principal: Principal,
    /// The total that the store's copied bytes may reach: the estimated disk space that all commands so far have taken
    /// by deleting or rewriting keys. The leader sets it from the free space of all members, if it is present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_limit: Option<u64>,
}

impl Command {
    /// Creates an unconditional put without a lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::new(Write::Put { key: key.into(), value: value.into(), lease: 0 })
    }

    /// Creates an unconditional delete.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::new(Write::Delete { key: key.into() })
    }

    /// Creates an unconditional, anonymous command.
    pub fn new(write: Write) -> Self {
        let space_limit = write.may_copy().then_some(u64::MAX);
        Self { write, condition: None, idempotency: None, principal: Principal::Anonymous, space_limit }
    }

    /// Makes the command execute only if `condition` holds.
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Sets the command's principal.
    #[must_use]
    pub fn with_principal(mut self, principal: Principal) -> Self {
        self.principal = principal;
        self
    }

    /// Encodes the command for the log.
    pub fn encode(&self) -> Proposal {
        let mut out = Vec::with_capacity(self.write.size_hint());
        out.tag(self.write.traits().level.max(self.principal.feature_level())).field(&self.principal);
        out.field(&self.condition).field(&self.idempotency);
        if let Some(limit) = &self.space_limit {
            out.tag(SPACE_LIMIT_TAG).field(limit);
        }
        out.field(&self.write);
        Proposal(out.into())
    }
}

impl Encode for Write {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put { key, value, lease } => out.field(&WriteTag::Put).field(key).field(lease).field(value),
            Self::Delete { key } => out.field(&WriteTag::Delete).field(key),
            Self::Txn(txn) => out.field(&WriteTag::Txn).field(txn),
            Self::Compact { revision } => out.field(&WriteTag::Compact).field(revision),
            Self::LeaseGrant { id, ttl } => out.field(&WriteTag::LeaseGrant).field(id).field(ttl),
            Self::LeaseRevoke { id } => out.field(&WriteTag::LeaseRevoke).field(id),
            Self::LeaseRenew { ids } => out.field(&WriteTag::LeaseRenew).list(ids),
            Self::LeaseTick { term, clock, expired, renewed, extra_grace } => {
                let out =
                    out.field(&WriteTag::LeaseTick).field(term).field(clock).list(expired).list(renewed);
                if *extra_grace == 0 { out } else { out.field(extra_grace) }
            }
            Self::LeaseExtend { ids } => out.field(&WriteTag::LeaseExtend).list(ids),
            Self::Alarm { kind, member, raised } => {
                out.field(&WriteTag::Alarm).tag(kind.tag()).field(member).field(raised)
            }
            Self::FeatureLevel { term, level } => out.field(&WriteTag::FeatureLevel).field(term).field(level),
            Self::BumpRevision { revision } => out.field(&WriteTag::BumpRevision).field(revision),
            Self::Auth(change) => out.field(&WriteTag::Auth).field(change),
            Self::Login { name, token, at, time_ms } => {
                out.field(&WriteTag::Login).field(name).field(token).field(at).field(time_ms)
            }
            Self::TokenActivity { time_ms, used, expired } => {
                out.field(&WriteTag::TokenActivity).field(time_ms).list(used).list(expired)
            }
            Self::Logout { name, token } => out.field(&WriteTag::Logout).field(name).field(token),
            Self::Quota(change) => out.field(&WriteTag::Quota).field(change),
            Self::Member(change) => out.field(&WriteTag::Member).field(change),
            Self::ExpireIdempotency => out.field(&WriteTag::ExpireIdempotency),
        };
    }
}

impl Encode for Condition {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::ModRevision(revision) => out.tag(1).field(revision),
            Self::Exists => out.tag(2),
            Self::Absent => out.tag(3),
        };
    }
}

fn read_condition(r: &mut Reader) -> Result<Option<Condition>, DecodeError> {
    r.option("condition", |r| match r.u8("condition")? {
        1 => Ok(Condition::ModRevision(r.i64("condition revision")?)),
        2 => Ok(Condition::Exists),
        3 => Ok(Condition::Absent),
        tag => Err(DecodeError::UnknownTag { field: "condition", tag }),
    })
}

impl Encode for Idempotency {
    fn encode_to(&self, out: &mut Vec<u8>) {
        // The times come last, where `Proposal::proposed_at` overwrites them.
        out.field(&self.key).field(&self.stamp).field(&self.proposed_at_ms).field(&self.expires_at_ms);
    }
}

fn read_idempotency(r: &mut Reader) -> Result<Option<Idempotency>, DecodeError> {
    r.option("idempotency", |r| {
        Ok(Idempotency {
            key: r.bytes("idempotency key")?,
            stamp: r.option("stamp", |r| r.u64("stamp"))?,
            proposed_at_ms: r.u64("proposal time")?,
            expires_at_ms: r.u64("expiry time")?,
        })
    })
}

fn read_space_limit(r: &mut Reader) -> Result<Option<u64>, DecodeError> {
    if r.clone().u8("write") != Ok(SPACE_LIMIT_TAG) {
        return Ok(None);
    }
    r.u8("space limit").and_then(|_| r.u64("space limit")).map(Some)
}

/// The fields that precede the write.
struct CommandHeader {
    principal: Principal,
    condition: Option<Condition>,
    idempotency: Option<Idempotency>,
    space_limit: Option<u64>,
}

/// Reads the feature level and the principal.
fn read_level_and_principal(r: &mut Reader) -> Result<Principal, DecodeError> {
    r.u8("feature level")?;
    Principal::decode_from(r)
}

/// Reads everything that precedes the write.
fn read_header(r: &mut Reader) -> Result<CommandHeader, DecodeError> {
    let principal = read_level_and_principal(r)?;
    let condition = read_condition(r)?;
    Ok(CommandHeader {
        principal,
        condition,
        idempotency: read_idempotency(r)?,
        space_limit: read_space_limit(r)?,
    })
}

/// Reads the write, which follows the header.
fn read_write(r: &mut Reader) -> Result<Write, DecodeError> {
    Ok(match WriteTag::decode_from(r)? {
        WriteTag::Put => {
            Write::Put { key: r.bytes("key")?, lease: r.i64("lease")?, value: r.bytes("value")? }
        }
        WriteTag::Delete => Write::Delete { key: r.bytes("key")? },
        WriteTag::Txn => Write::Txn(Txn::decode_from(r)?),
        WriteTag::Compact => Write::Compact { revision: r.i64("revision")? },
        WriteTag::LeaseGrant => Write::LeaseGrant { id: r.i64("lease")?, ttl: r.i64("time to live")? },
        WriteTag::LeaseRevoke => Write::LeaseRevoke { id: r.i64("lease")? },
        WriteTag::LeaseRenew => Write::LeaseRenew { ids: r.list("leases", |r| r.i64("lease"))? },
        WriteTag::LeaseTick => Write::LeaseTick {
            term: r.u64("term")?,
            clock: r.u64("lease clock")?,
            expired: r.list("leases", |r| r.i64("lease"))?,
            // In the earlier layout of format 1, a tick ends here.
            renewed: if r.remaining() == 0 { Vec::new() } else { r.list("leases", |r| r.i64("lease"))? },
            extra_grace: if r.remaining() == 0 { 0 } else { r.u64("extra grace")? },
        },
        WriteTag::LeaseExtend => Write::LeaseExtend { ids: r.list("leases", |r| r.i64("lease"))? },
        WriteTag::Alarm => Write::Alarm {
            kind: AlarmKind::from_tag(r.u8("alarm kind")?)?,
            member: r.u64("member")?,
            raised: r.bool("raised")?,
        },
        WriteTag::FeatureLevel => Write::FeatureLevel { term: r.u64("term")?, level: r.u8("level")? },
        WriteTag::BumpRevision => Write::BumpRevision { revision: r.i64("revision")? },
        WriteTag::Auth => Write::Auth(AuthChange::decode_from(r)?),
        WriteTag::Login => Write::Login {
            name: r.string("user")?,
            token: r.bytes("token")?,
            at: r.u64("auth revision")?,
            time_ms: r.u64("login time")?,
        },
        WriteTag::TokenActivity => Write::TokenActivity {
            time_ms: r.u64("report time")?,
            used: r.list("tokens", TokenUse::decode_from)?,
            expired: r.list("tokens", TokenUse::decode_from)?,
        },
        WriteTag::Logout => Write::Logout { name: r.string("user")?, token: r.bytes("token")? },
        WriteTag::Quota => Write::Quota(QuotaChange::decode_from(r)?),
        WriteTag::Member => Write::Member(MemberChange::decode_from(r)?),
        WriteTag::ExpireIdempotency => Write::ExpireIdempotency,
    })
}

/// The parts of a command that its fingerprint covers. The condition and the write are still encoded.
struct RequestParts {
    principal: Principal,
    condition: Bytes,
    write: Bytes,
}

/// An encoded [`Command`], or a batch of them in one log entry (`command/entry.rs`): Openraft's application
/// data. It displays only its size, to keep user keys and values out of logs.
#[derive(Clone, PartialEq, Eq, derive_more::Display)]
#[display("command of {} bytes", _0.len())]
pub struct Proposal(Bytes);

impl Proposal {
    /// Wraps bytes from the log or the network without validating them; [`Self::decode`] does that.
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the encoded bytes.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the feature level that the command requires.
    pub fn feature_level(&self) -> u8 {
        self.0.first().copied().unwrap_or_default()
    }

    /// Returns a hash of the request and its principal, excluding what the leader sets and the idempotency key. It
    /// hashes the bytes in the log, which are the same on all replicas regardless of how each release would
    /// encode them.
    pub fn fingerprint(&self) -> u64 {
        let RequestParts { principal, condition, write } = self.request_parts();

        // The login may change between two attempts of the same write, and with it the feature level.
        let mut header = vec![FIRST_FEATURE_LEVEL];
        header.field(&principal.without_login());
        header.extend_from_slice(&condition);
        XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(&header), &write)
    }

    /// Returns the parts that the fingerprint covers. They are incomplete if the header does not decode, but such a
    /// command is never executed.
    fn request_parts(&self) -> RequestParts {
        let mut parts =
            RequestParts { principal: Principal::Anonymous, condition: Bytes::new(), write: Bytes::new() };
        let mut r = Reader::new(self.0.clone());
        let Ok(principal) = read_level_and_principal(&mut r) else { return parts };

        let condition_start = self.offset_of(&r);
        let is_condition_valid = read_condition(&mut r).is_ok();
        parts.condition = self.0.slice(condition_start..self.offset_of(&r));

        // The write follows the idempotency key and the space limit, which are skipped.
        if is_condition_valid && read_idempotency(&mut r).is_ok() && read_space_limit(&mut r).is_ok() {
            parts.principal = principal;
            parts.write = self.0.slice(self.offset_of(&r)..);
        }
        parts
    }

    /// Returns how many of the proposal's bytes `r` has read.
    fn offset_of(&self, r: &Reader) -> usize {
        self.0.len() - r.remaining()
    }

    /// Sets the proposal time of a command with an idempotency key to `now`, keeping the key's lifetime.
    /// Other commands and undecodable bytes are returned unchanged.
    #[must_use]
    pub fn proposed_at(self, now: u64) -> Self {
        let mut r = Reader::new(self.0.clone());
        let before = read_level_and_principal(&mut r).and_then(|_| read_condition(&mut r));
        let Ok(Some(idempotency)) = before.and_then(|_| read_idempotency(&mut r)) else { return self };
        let lifetime = idempotency.expires_at_ms.saturating_sub(idempotency.proposed_at_ms);
        self.overwrite_last_read(&r, [now, now.saturating_add(lifetime)].map(u64::to_le_bytes).as_flattened())
    }

    /// Sets the [space limit](Command::space_limit) of a command that has one. Other commands and undecodable bytes are
    /// returned unchanged.
    #[must_use]
    pub fn with_space_limit(self, limit: impl FnOnce(&Self) -> u64) -> Self {
        let mut r = Reader::new(self.0.clone());
        let Ok(CommandHeader { space_limit: Some(_), .. }) = read_header(&mut r) else { return self };
        self.overwrite_last_read(&r, &limit(&self).to_le_bytes())
    }

    /// Returns a copy in which `field` replaces the bytes that `r` has read last.
    fn overwrite_last_read(&self, r: &Reader, field: &[u8]) -> Self {
        let end = self.offset_of(r);
        let mut bytes = self.0.to_vec();
        if let Some(slot) = bytes.get_mut(end - field.len()..end) {
            slot.copy_from_slice(field);
        }
        Self(bytes.into())
    }

    /// Decodes the command; keys and values share the proposal's memory.
    pub fn decode(&self) -> Result<Command, DecodeError> {
        let mut r = Reader::new(self.0.clone());

        // Check the feature level first, because a newer command may have another layout.
        let level = r.clone().u8("feature level")?;
        if !(FIRST_FEATURE_LEVEL..=FEATURE_LEVEL).contains(&level) {
            return Err(DecodeError::Version { what: "command", found: level, known: FEATURE_LEVEL });
        }

        let CommandHeader { principal, condition, idempotency, space_limit } = read_header(&mut r)?;
        let write = read_write(&mut r)?;
        r.finish()?;
        Ok(Command { write, condition, idempotency, principal, space_limit })
    }
}

impl Encode for Proposal {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.0);
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// JSON encoding of byte strings: a string if they are UTF-8, else `{"base64": "…"}`.
pub mod json_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum JsonBytes {
        Text(String),
        Binary { base64: String },
    }

    /// Serializes a byte string.
    pub fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(bytes) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => JsonBytes::Binary { base64: STANDARD.encode(bytes) }.serialize(serializer),
        }
    }

    /// Deserializes a byte string from either form.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        match JsonBytes::deserialize(deserializer)? {
            JsonBytes::Text(text) => Ok(text.into()),
            JsonBytes::Binary { base64 } => {
                STANDARD.decode(base64).map(Bytes::from).map_err(serde::de::Error::custom)
            }
        }
    }

    /// JSON encoding of optional byte strings.
    pub mod option {
        use bytes::Bytes;
        use serde::{Deserialize, Deserializer, Serialize, Serializer};

        #[derive(Serialize, Deserialize)]
        struct Present(#[serde(with = "super")] Bytes);

        /// Serializes an optional byte string.
        pub fn serialize<S: Serializer>(bytes: &Option<Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
            bytes.clone().map(Present).serialize(serializer)
        }

        /// Deserializes an optional byte string.
        pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
            Ok(Option::<Present>::deserialize(deserializer)?.map(|Present(bytes)| bytes))
        }
    }
}

#[cfg(test)]
mod tests;
