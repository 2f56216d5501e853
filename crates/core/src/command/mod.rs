//! All that crosses consensus: what a client asks to be written, and what
//! applying it answered.
//!
//! A [`Command`] is encoded once, by the node that takes the request, into a
//! [`Proposal`]. Those bytes travel to the leader, through the log and to every
//! replica unchanged. They are decoded where they are applied, and once before by a leader
//! that another node has forwarded them to, which may be of a newer release. Commands carry no
//! clock of the node that applies them: where time matters, the proposer's time
//! is part of the command, so that every replica reads the same one.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::auth::{AccessChange, Author};
use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::limit::CallKind;

mod alarm;
mod entry;
mod member;
mod outcome;
mod quota;
mod txn;

pub use alarm::{Alarm, AlarmKind};
pub use member::{MemberCard, MemberChange, MemberMove, member_id, place_of};
pub use outcome::{OpOutcome, Outcome, OutcomeResult, Outcomes, Rejection, TxnOutcome};
pub use quota::QuotaChange;
pub use txn::{Compare, DeleteOp, MAX_TXN_DEPTH, Op, PutOp, Relation, Target, Txn};

/// The highest feature level that this release understands.
///
/// Every command begins with the level that it needs, and a cluster has one that all its
/// members have agreed on (`members/feature_level.rs`). What needs a higher one is not
/// proposed, and where it is met in a log all the same, the node stops rather than diverge.
pub const FEATURE_LEVEL: u8 = 1;
/// The highest revision that revisions can be moved on to: half of what programs that read JSON
/// keep exact, so that the other half is left for writes.
pub const MAX_BUMPED_REVISION: i64 = 1 << 52;
/// The level of a cluster that never agreed on another.
pub const FIRST_FEATURE_LEVEL: u8 = 1;

/// What a write demands of the key before it happens (compare-and-set).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The key's modification revision is this one; zero means that it is absent.
    ModRevision(i64),
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
}

/// One change of the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Write {
    /// Sets the key's value.
    Put {
        /// The key, 1 to the configured limit of bytes.
        #[serde(with = "json_bytes")]
        key: Bytes,
        /// The value, possibly empty.
        #[serde(with = "json_bytes")]
        value: Bytes,
        /// The lease the key is attached to; zero is none.
        #[serde(default)]
        lease: i64,
    },
    /// Removes the key, if it is there.
    Delete {
        /// The key.
        #[serde(with = "json_bytes")]
        key: Bytes,
    },
    /// Runs a transaction.
    Txn(Txn),
    /// Makes revisions below this one unreadable, so that what only they need can
    /// be given back to the disk.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
    },
    /// Creates a lease.
    LeaseGrant {
        /// Its id; never zero.
        id: i64,
        /// Its time to live in seconds.
        ttl: i64,
    },
    /// Ends a lease and removes the keys that are attached to it: as many as one
    /// command may, the rest when it is asked for again.
    LeaseRevoke {
        /// The lease.
        id: i64,
    },
    /// Starts the time to live of leases anew.
    LeaseRenew {
        /// The leases, of which any may be gone.
        ids: Vec<i64>,
    },
    /// Moves the clock of leases on, and ends leases whose time is up by it.
    LeaseTick {
        /// The term of the leader that proposes it. In a log entry of another
        /// term it does nothing, so that a deposed leader's clock never counts.
        term: u64,
        /// Milliseconds on the clock of leases, which runs only while there is a
        /// leader and a lease.
        clock: u64,
        /// Leases that the leader holds to be expired. One that was renewed
        /// meanwhile is left alone.
        expired: Vec<i64>,
    },
    /// Raises or disarms an alarm.
    Alarm {
        /// What is wrong.
        kind: AlarmKind,
        /// With which member.
        member: u64,
        /// Whether it is raised from now on.
        raised: bool,
    },
    /// Says that all members understand commands up to this feature level.
    FeatureLevel {
        /// The term of the leader that asked them. In a log entry of another term it does
        /// nothing, for members may have changed since.
        term: u64,
        /// The level; a lower one than the cluster's changes nothing.
        level: u8,
    },
    /// Lets revisions go on at this one, with all before it compacted, for programs that
    /// remember later revisions than a restored store has.
    BumpRevision {
        /// The revision; one that was reached already changes nothing.
        revision: i64,
    },
    /// Changes users or roles.
    Access(AccessChange),
    /// Makes a token known to all members, for a user whose password was right.
    Login {
        /// The user.
        name: String,
        /// The token's SHA-256: a log that is stolen lets nobody in.
        #[serde(with = "json_bytes")]
        token: Bytes,
        /// The revision of the rules at which the password was right.
        at: u64,
    },
    /// Changes how many bytes the keys with a prefix may take.
    Quota(QuotaChange),
    /// Changes the names of a member.
    Member(MemberChange),
}

/// The needs of a kind of write. Everything that treats kinds differently, short of encoding and applying
/// them, goes by these.
#[derive(Debug, Clone, Copy)]
pub struct Traits<'a> {
    /// The rights that its author needs, and the sizes that it must keep.
    pub subject: Subject<'a>,
    /// Its effect on the data, by which alarms and full disks refuse it.
    pub effect: Effect,
    /// The calls among which it takes a place.
    pub calls: CallKind,
    /// The feature level at which a release first understood all that is in it. A new kind of write,
    /// operation, condition or alarm, and a new field of one, needs the next level; what was there before is
    /// written as before.
    pub level: u8,
    /// Whether it is proposed again when its fate is unknown.
    pub is_repeated: bool,
}

/// The thing that a write is about.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// One key.
    Key {
        /// The key.
        key: &'a Bytes,
        /// The length of its new value.
        value_bytes: usize,
        /// The lease that it is attached to; zero is none.
        lease: i64,
    },
    /// The keys of a transaction.
    Txn(&'a Txn),
    /// A lease that is to be, which any known user may have.
    NewLease,
    /// A lease, with the keys that are attached to it.
    Lease(i64),
    /// The store as a whole, which needs the role `root`.
    Store,
    /// The business of nodes, which alone make such a write: of what they see themselves, of many callers'
    /// renewals, who were asked one by one, of a password that was right, and of a change of the members that
    /// was allowed.
    Nodes,
}

/// The effect of a write on the data, from the least that it asks of a disk to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// It has none, so no alarm refuses it. Who may do what is no data, and is needed most when something is
    /// wrong; a tick of leases says itself what it leaves alone.
    None,
    /// It gives history up, which is done on a full disk too.
    Compacts,
    /// It removes keys, which are kept until they are compacted. A transaction may add some too.
    Changes,
    /// It stores something.
    Adds,
}

impl Write {
    /// The table of commands.
    pub fn traits(&self) -> Traits<'_> {
        use CallKind::{Administration, Writes};
        use Subject::{Key, Lease, NewLease, Nodes, Store};
        let (subject, effect, calls) = match self {
            Self::Put { key, value, lease } => {
                (Key { key, value_bytes: value.len(), lease: *lease }, Effect::Adds, Writes)
            }
            Self::Delete { key } => (Key { key, value_bytes: 0, lease: 0 }, Effect::Changes, Writes),
            Self::Txn(txn) => (Subject::Txn(txn), Effect::Changes, Writes),
            Self::LeaseGrant { .. } => (NewLease, Effect::Adds, Writes),
            Self::LeaseRevoke { id } => (Lease(*id), Effect::Changes, Administration),
            Self::Compact { .. } | Self::BumpRevision { .. } => (Store, Effect::Compacts, Administration),
            Self::Alarm { kind: AlarmKind::NoSpace | AlarmKind::Corrupt, .. }
            | Self::Access(_)
            | Self::Quota(QuotaChange::Set { .. } | QuotaChange::Remove { .. }) => {
                (Store, Effect::None, Administration)
            }
            Self::Alarm { kind: AlarmKind::LowDisk, .. }
            | Self::LeaseRenew { .. }
            | Self::LeaseTick { .. }
            | Self::FeatureLevel { .. }
            | Self::Login { .. }
            | Self::Quota(QuotaChange::Count { .. })
            | Self::Member(_) => (Nodes, Effect::None, Administration),
        };
        let level = FIRST_FEATURE_LEVEL;
        // To renew twice does no harm.
        Traits { subject, effect, calls, level, is_repeated: matches!(self, Self::LeaseRenew { .. }) }
    }

    /// Whether it may add data, for which there must be room.
    pub fn may_add(&self) -> bool {
        let Traits { subject, effect, .. } = self.traits();
        effect == Effect::Adds || matches!(subject, Subject::Txn(txn) if txn.may_put())
    }

    /// Roughly how many bytes it takes as encoded, if that is much.
    fn size_hint(&self) -> usize {
        const REST: usize = 64;
        if let Self::Put { key, value, .. } = self { REST + key.len() + value.len() } else { REST }
    }
}

/// A client's token that makes a write apply at most once.
///
/// The state machine remembers the outcome under `token` until a later command
/// carries a time past `expires_at_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// The client's token.
    #[serde(with = "json_bytes")]
    pub key: Bytes,
    /// The leader's clock of idempotency keys when it proposed the command, in
    /// milliseconds; zero before. Replicas take it from the log and never from their own
    /// clock.
    pub proposed_at_ms: u64,
    /// When the outcome may be forgotten, on the same clock.
    pub expires_at_ms: u64,
    /// A log index that was applied before the first attempt of the write was sent. With it, the write is
    /// rejected rather than executed twice once its token may have been forgotten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamp: Option<u64>,
}

/// What the log holds for the state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The change.
    pub write: Write,
    /// What must hold for the change to happen; for puts and deletes of one key
    /// only.
    #[serde(default)]
    pub condition: Option<Condition>,
    /// The token under which the outcome is remembered.
    #[serde(default)]
    pub idempotency: Option<Idempotency>,
    /// Who asked for it, which all replicas judge by their rules.
    #[serde(default)]
    pub principal: Author,
}

impl Command {
    /// Sets `key` to `value`, unconditionally and without a lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::of(Write::Put { key: key.into(), value: value.into(), lease: 0 })
    }

    /// Removes `key`, unconditionally.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::of(Write::Delete { key: key.into() })
    }

    /// Makes `write` happen, unconditionally.
    pub fn of(write: Write) -> Self {
        Self { write, condition: None, idempotency: None, principal: Author::Anonymous }
    }

    /// The same command, carried out only if `condition` holds.
    #[must_use]
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// The same command, asked for by `author`.
    #[must_use]
    pub fn by(mut self, author: Author) -> Self {
        self.principal = author;
        self
    }

    /// The bytes that go into the log.
    pub fn encode(&self) -> Proposal {
        let mut out = Vec::with_capacity(self.write.size_hint());
        out.tag(self.write.traits().level).field(&self.principal);
        out.field(&self.condition).field(&self.idempotency).field(&self.write);
        Proposal(out.into())
    }
}

impl Encode for Write {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put { key, value, lease } => out.tag(1).field(key).field(lease).field(value),
            Self::Delete { key } => out.tag(2).field(key),
            Self::Txn(txn) => out.tag(3).field(txn),
            Self::Compact { revision } => out.tag(4).field(revision),
            Self::LeaseGrant { id, ttl } => out.tag(5).field(id).field(ttl),
            Self::LeaseRevoke { id } => out.tag(6).field(id),
            Self::LeaseRenew { ids } => out.tag(7).list(ids),
            Self::LeaseTick { term, clock, expired } => out.tag(8).field(term).field(clock).list(expired),
            Self::Alarm { kind, member, raised } => out.tag(9).tag(kind.tag()).field(member).field(raised),
            Self::FeatureLevel { term, level } => out.tag(10).field(term).field(level),
            Self::BumpRevision { revision } => out.tag(11).field(revision),
            Self::Access(change) => out.tag(12).field(change),
            Self::Login { name, token, at } => out.tag(13).field(name).field(token).field(at),
            Self::Quota(change) => out.tag(14).field(change),
            Self::Member(change) => out.tag(15).field(change),
        };
    }
}

impl Encode for Author {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Anonymous => out.tag(0),
            Self::Operator => out.tag(1),
            // The revision first, so that it can be left out where only the name counts.
            Self::User { name, at } => out.tag(2).field(at).field(name),
        };
    }
}

fn read_author(r: &mut Reader) -> Result<Author, DecodeError> {
    match r.u8("author")? {
        0 => Ok(Author::Anonymous),
        1 => Ok(Author::Operator),
        2 => {
            let at = r.u64("revision of the rules")?;
            Ok(Author::User { name: r.string("user")?, at })
        }
        tag => Err(DecodeError::UnknownTag { field: "author", tag }),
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
            key: r.bytes("idempotency token")?,
            stamp: r.option("stamp", |r| r.u64("stamp"))?,
            proposed_at_ms: r.u64("proposal time")?,
            expires_at_ms: r.u64("expiry time")?,
        })
    })
}

/// The fields before the write.
struct Head {
    author: Author,
    condition: Option<Condition>,
    idempotency: Option<Idempotency>,
}

/// Reads the level and who asked.
fn read_origin(r: &mut Reader) -> Result<Author, DecodeError> {
    r.u8("feature level")?;
    read_author(r)
}

/// Reads all that stands before the write.
fn read_head(r: &mut Reader) -> Result<Head, DecodeError> {
    let (author, condition) = (read_origin(r)?, read_condition(r)?);
    Ok(Head { author, condition, idempotency: read_idempotency(r)? })
}

/// An encoded [`Command`], or several that share a log entry (`command/entry.rs`): what Openraft
/// carries as application data. It shows its size only: keys and values are the user's and stay out of logs.
#[derive(Clone, PartialEq, Eq, derive_more::Display)]
#[display("command of {} bytes", _0.len())]
pub struct Proposal(Bytes);

impl Proposal {
    /// Takes bytes from the log or the network without looking at them; whether
    /// they decode is found out by [`Self::decode`].
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// The encoded bytes.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// The feature level that the command needs.
    pub fn feature_level(&self) -> u8 {
        self.0.first().copied().unwrap_or_default()
    }

    /// Identifies what the command asks for and who did, apart from its token, times and stamp. By the
    /// bytes in the log: they are the same for all replicas, whatever each release would write.
    pub fn fingerprint(&self) -> u64 {
        let bytes = &self.0;
        let mut r = Reader::new(bytes.clone());
        let read = |r: &Reader| bytes.len() - r.remaining();
        let origin = read_origin(&mut r);
        let begun = read(&r);
        let condition = origin.and_then(|author| Ok((author, read_condition(&mut r)?)));
        let condition_end = read(&r);
        let token = condition.and_then(|(author, _)| Ok((author, read_idempotency(&mut r)?)));
        // What does not decode is never carried out.
        let (author, behind) = match token {
            Ok((author, _)) => (author, bytes.slice(read(&r)..)),
            Err(_) => (Author::Anonymous, Bytes::new()),
        };
        let mut before = vec![self.feature_level()];
        // The auth revision may change between two attempts of the same write.
        before.field(&author.at_no_revision());
        before.extend_from_slice(&bytes.slice(begun..condition_end));
        XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(&before), &behind)
    }

    /// Says that a command with a token is proposed at `now`: the token lives as long as
    /// before, from then on. Others are left as they are, and so is what does not decode.
    #[must_use]
    pub fn proposed_at(self, now: u64) -> Self {
        let mut r = Reader::new(self.0.clone());
        let Ok(Head { idempotency: Some(idempotency), .. }) = read_head(&mut r) else { return self };
        let lifetime = idempotency.expires_at_ms.saturating_sub(idempotency.proposed_at_ms);
        let behind = self.0.len() - r.remaining();
        let mut bytes = self.0.to_vec();
        let times = [now, now.saturating_add(lifetime)].map(u64::to_le_bytes);
        if let Some(place) = bytes.get_mut(behind - size_of_val(&times)..behind) {
            place.copy_from_slice(times.as_flattened());
        }
        Self(bytes.into())
    }

    /// Reads the command; keys and values share the proposal's memory.
    pub fn decode(&self) -> Result<Command, DecodeError> {
        let mut r = Reader::new(self.0.clone());
        let level = r.clone().u8("feature level")?;
        if !(FIRST_FEATURE_LEVEL..=FEATURE_LEVEL).contains(&level) {
            return Err(DecodeError::Version { what: "command", found: level, known: FEATURE_LEVEL });
        }
        let Head { author, condition, idempotency } = read_head(&mut r)?;
        let write = match r.u8("write")? {
            1 => Write::Put { key: r.bytes("key")?, lease: r.i64("lease")?, value: r.bytes("value")? },
            2 => Write::Delete { key: r.bytes("key")? },
            3 => Write::Txn(Txn::decode_from(&mut r)?),
            4 => Write::Compact { revision: r.i64("revision")? },
            5 => Write::LeaseGrant { id: r.i64("lease")?, ttl: r.i64("time to live")? },
            6 => Write::LeaseRevoke { id: r.i64("lease")? },
            7 => Write::LeaseRenew { ids: r.list("leases", |r| r.i64("lease"))? },
            8 => Write::LeaseTick {
                term: r.u64("term")?,
                clock: r.u64("lease clock")?,
                expired: r.list("leases", |r| r.i64("lease"))?,
            },
            9 => Write::Alarm {
                kind: AlarmKind::from_tag(r.u8("alarm kind")?)?,
                member: r.u64("member")?,
                raised: r.bool("raised")?,
            },
            10 => Write::FeatureLevel { term: r.u64("term")?, level: r.u8("level")? },
            11 => Write::BumpRevision { revision: r.i64("revision")? },
            12 => Write::Access(AccessChange::decode_from(&mut r)?),
            13 => Write::Login {
                name: r.string("user")?,
                token: r.bytes("token")?,
                at: r.u64("revision of the rules")?,
            },
            14 => Write::Quota(QuotaChange::decode_from(&mut r)?),
            15 => Write::Member(MemberChange::decode_from(&mut r)?),
            tag => return Err(DecodeError::UnknownTag { field: "write", tag }),
        };
        r.finish()?;
        Ok(Command { write, condition, idempotency, principal: author })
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

/// JSON form of byte strings: a string when they are UTF-8, else `{"base64": "…"}`.
pub mod json_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Form {
        Text(String),
        Binary { base64: String },
    }

    /// Serializes a byte string.
    pub fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(bytes) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => Form::Binary { base64: STANDARD.encode(bytes) }.serialize(serializer),
        }
    }

    /// Deserializes a byte string from either form.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        match Form::deserialize(deserializer)? {
            Form::Text(text) => Ok(text.into()),
            Form::Binary { base64 } => {
                STANDARD.decode(base64).map(Bytes::from).map_err(serde::de::Error::custom)
            }
        }
    }

    /// The same where the bytes may be missing.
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
