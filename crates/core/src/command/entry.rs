//! Batching of several commands into one log entry.
//!
//! Each entry has a fixed cost on every node: replicating it, tracking it and finding its waiter. The leader
//! therefore batches small writes that are queued together into one entry, keeping each as the receiving node
//! encoded it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Command, Proposal, Txn, WriteTag, json_bytes, read_header};
use crate::codec::{DecodeError, Reader, Writer as _};

/// First byte of a batch entry; no feature level is this high.
const BATCH_MARKER: u8 = 0xff;
/// Maximum number of operations in a batch entry, counting each compare and operation of a transaction. The
/// limits of apply are per command, so this is what bounds the work of the entry.
const MAX_OPS: usize = 1_024;
/// Minimum number of operations that a transaction with an idempotency key counts as. Its response of up to 64 KiB is
/// stored, so this keeps those of one entry within 8 MiB.
const IDEMPOTENT_TXN_OPS: usize = 8;
/// Maximum bytes of commands in an entry, not counting the last one.
const MAX_BYTES: usize = 1 << 20;

/// The small writes that are being collected for one entry.
#[derive(Default)]
struct OpenBatch {
    commands: Vec<Proposal>,
    bytes: usize,
    ops: usize,
}

impl OpenBatch {
    /// Returns whether a command of `ops` operations may be added.
    fn has_room_for(&self, ops: usize) -> bool {
        self.ops + ops <= MAX_OPS && self.bytes < MAX_BYTES
    }

    fn push(&mut self, command: Proposal, ops: usize) {
        self.ops += ops;
        self.bytes += command.as_bytes().len();
        self.commands.push(command);
    }

    /// Empties the batch. Returns its entry and the number of commands, or `None` if it had none.
    fn take_entry(&mut self) -> Option<(Proposal, usize)> {
        Proposal::from_commands(std::mem::take(self).commands)
    }
}

impl Proposal {
    /// Packs commands, in order, into as few log entries as possible. Returns each entry with its number of
    /// commands.
    pub fn batch_entries(commands: Vec<Self>) -> Vec<(Self, usize)> {
        let mut entries = Vec::new();
        let mut batch = OpenBatch::default();
        for command in commands {
            // Anything but a small write gets an entry of its own, after the commands that precede it.
            let Some(ops) = command.small_write_ops() else {
                entries.extend(batch.take_entry());
                entries.push((command, 1));
                continue;
            };

            if !batch.has_room_for(ops) {
                entries.extend(batch.take_entry());
            }
            batch.push(command, ops);
        }
        entries.extend(batch.take_entry());
        entries
    }

    /// Returns one entry with all `commands`, or `None` if there are none.
    fn from_commands(mut commands: Vec<Self>) -> Option<(Self, usize)> {
        let count = commands.len();
        if count <= 1 {
            return commands.pop().map(|only| (only, 1));
        }

        let sizes = commands.iter().map(|command| size_of::<u32>() + command.as_bytes().len());
        let mut out = Vec::with_capacity(1 + size_of::<u32>() + sizes.sum::<usize>());
        out.tag(BATCH_MARKER).list(&commands);
        Some((Self::from_bytes(out.into()), count))
    }

    fn is_batch(&self) -> bool {
        self.as_bytes().first() == Some(&BATCH_MARKER)
    }

    /// Returns the commands of a log entry, in order and exactly as proposed.
    ///
    /// # Errors
    /// [`DecodeError`] if a batch is malformed. A single command is not validated.
    pub fn commands(&self) -> Result<Vec<Self>, DecodeError> {
        if !self.is_batch() {
            return Ok(vec![self.clone()]);
        }

        let mut r = Reader::new(self.as_bytes().clone());
        r.u8("mark")?;
        let commands = r.list("commands", |r| r.bytes("command").map(Self::from_bytes))?;
        r.finish()?;
        Ok(commands)
    }

    /// Returns the number of commands in a batch, or of operations in a small write; `None` for any other
    /// command.
    pub fn small_writes(&self) -> Option<usize> {
        if self.is_batch() {
            let mut r = Reader::new(self.as_bytes().clone());
            return r.u8("mark").and_then(|_| r.u32("commands")).ok().map(|count| count as usize);
        }
        self.small_write_ops()
    }

    /// Returns the number of operations, if the command changes leases without ending any, or touches only single keys
    /// at the current revision, and contains every value that it writes. Such a command applies quickly, and cannot
    /// read a revision created within the same entry.
    fn small_write_ops(&self) -> Option<usize> {
        let mut r = Reader::new(self.as_bytes().clone());
        let min_ops = if read_header(&mut r).ok()?.idempotency.is_some() { IDEMPOTENT_TXN_OPS } else { 1 };

        match WriteTag::decode_from(&mut r).ok()? {
            WriteTag::Put | WriteTag::Delete | WriteTag::LeaseGrant => Some(1),
            WriteTag::LeaseRenew | WriteTag::LeaseExtend => count_leases(&mut r),
            WriteTag::LeaseTick => {
                r.u64("term").and_then(|_| r.u64("lease clock")).ok()?;
                let expires_nothing = r.u32("leases").ok()? == 0;
                if expires_nothing { count_leases(&mut r) } else { None }
            }
            WriteTag::Txn => {
                let txn = Txn::decode_from(&mut r).ok()?;
                let is_small = txn.has_only_point_ops() && !txn.may_keep_value();
                if is_small { Some(txn.total_ops().max(min_ops)) } else { None }
            }
            WriteTag::Compact
            | WriteTag::LeaseRevoke
            | WriteTag::Alarm
            | WriteTag::FeatureLevel
            | WriteTag::BumpRevision
            | WriteTag::Auth
            | WriteTag::Login
            | WriteTag::TokenActivity
            | WriteTag::Logout
            | WriteTag::Quota
            | WriteTag::Member
            | WriteTag::ExpireIdempotency => None,
        }
    }
}

/// Reads the length of a list of leases, each of which counts as an operation. An empty list counts as one.
fn count_leases(r: &mut Reader) -> Option<usize> {
    r.u32("leases").ok().map(|count| (count as usize).max(1))
}

/// The JSON representation of an entry.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JsonEntry {
    Several(Vec<Command>),
    One(Box<Command>),
    /// An entry that this release cannot decode, or would encode differently. All replicas must get the same bytes.
    Raw {
        #[serde(with = "json_bytes")]
        raw: Bytes,
    },
}

impl JsonEntry {
    /// Decodes the commands of a log entry.
    fn decode(entry: &Proposal) -> Result<Self, DecodeError> {
        if !entry.is_batch() {
            return Ok(Self::One(Box::new(entry.decode()?)));
        }
        let commands = entry.commands()?.iter().map(Proposal::decode).collect::<Result<_, _>>()?;
        Ok(Self::Several(commands))
    }

    /// Returns the log entry, or `None` for an empty batch.
    fn encode(&self) -> Option<Proposal> {
        match self {
            Self::Several(commands) => {
                Proposal::from_commands(commands.iter().map(Command::encode).collect())
                    .map(|(entry, _)| entry)
            }
            Self::One(command) => Some(command.encode()),
            Self::Raw { raw } => Some(Proposal::from_bytes(raw.clone())),
        }
    }
}

impl Serialize for Proposal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Use the readable form only if it encodes to the same bytes again.
        if let Ok(readable) = JsonEntry::decode(self)
            && readable.encode().as_ref() == Some(self)
        {
            return readable.serialize(serializer);
        }
        JsonEntry::Raw { raw: self.as_bytes().clone() }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        JsonEntry::deserialize(deserializer)?.encode().ok_or_else(|| serde::de::Error::custom("no command"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{DeleteOp, Idempotency, Op, PutOp, Write};
    use crate::keyspace::{KeyRange, RangeRequest};

    fn put(key: &str) -> Proposal {
        Command::put(key.to_owned(), "v").encode()
    }

    fn txn(op: Op) -> Proposal {
        Command::new(Write::Txn(Txn::from_op(op))).encode()
    }

    #[test]
    fn small_writes_are_batched_in_order() {
        let one = KeyRange::One("k".into());
        let read = Op::Range(RangeRequest::new(one.clone()));
        let past = Op::Range(RangeRequest { at: Some(2), ..RangeRequest::new(one) });
        let range = KeyRange::From(Bytes::new());
        let delete = Op::Delete(DeleteOp { keys: range, want_previous: false });
        let all = [
            put("a"),
            txn(read),
            Command::delete("b").encode(),
            txn(past),
            put("c"),
            txn(delete),
            Command::new(Write::LeaseRevoke { id: 1 }).encode(),
            Command::new(Write::LeaseGrant { id: 1, ttl: 2 }).encode(),
            Command::new(Write::LeaseRenew { ids: vec![1, 2] }).encode(),
        ];
        let entries = Proposal::batch_entries(all.to_vec());
        assert_eq!(entries.iter().map(|(_, count)| *count).collect::<Vec<_>>(), [3, 1, 1, 1, 1, 2]);
        let commands = entries.iter().flat_map(|(entry, count)| {
            let commands = entry.commands().unwrap();
            assert_eq!(commands.len(), *count);
            commands
        });
        assert_eq!(commands.collect::<Vec<_>>(), all);
        assert_eq!(entries[0].0.small_writes(), Some(3));
        assert_eq!((put("a").small_writes(), entries[1].0.small_writes()), (Some(1), None));
    }

    #[test]
    fn lease_tick_is_small_unless_it_expires_a_lease() {
        let tick = |expired, renewed| {
            Command::new(Write::LeaseTick { term: 1, clock: 2, expired, renewed, extra_grace: 0 }).encode()
        };
        assert_eq!(tick(vec![], vec![]).small_writes(), Some(1));
        assert_eq!(tick(vec![], vec![7, 8, 9]).small_writes(), Some(3));
        assert_eq!(tick(vec![7], vec![]).small_writes(), None);
    }

    #[test]
    fn batch_does_not_multiply_work_of_txns() {
        let counts = |command: Proposal| {
            Proposal::batch_entries(vec![command; 5]).into_iter().map(|(_, count)| count).collect::<Vec<_>>()
        };
        let reads = |count| {
            let success = vec![Op::Range(RangeRequest::new(KeyRange::One("k".into()))); count];
            Command::new(Write::Txn(Txn { success, ..Txn::default() })).encode()
        };
        assert_eq!(counts(reads(MAX_OPS / 2)), [2, 2, 1]);
        assert_eq!(counts(reads(MAX_OPS + 1)), [1; 5]);
        let idempotency =
            Some(Idempotency { key: "t".into(), proposed_at_ms: 0, expires_at_ms: 1, stamp: None });
        let cached = Command { idempotency, ..reads(1).decode().unwrap() }.encode();
        assert_eq!(Proposal::batch_entries(vec![cached; 129])[0].1, 128);
        let keep = PutOp { key: "k".into(), value: None, lease: Some(0), want_previous: false };
        assert_eq!(counts(txn(Op::Put(keep))), [1; 5]);
    }

    #[test]
    fn batch_respects_count_and_size_limits() {
        let many = vec![put("k"); 2 * MAX_OPS + 1];
        let counts = |commands| Proposal::batch_entries(commands).into_iter().map(|(_, count)| count);
        assert_eq!(counts(many).collect::<Vec<_>>(), [MAX_OPS, MAX_OPS, 1]);
        let large = Command::put("k", vec![0; MAX_BYTES / 2]).encode();
        assert_eq!(counts(vec![large; 5]).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(counts(Vec::new()).count(), 0);
    }

    #[test]
    fn json_preserves_entries_that_this_release_would_not_write() {
        let batch = |commands: &[Proposal]| {
            let mut out = Vec::new();
            out.tag(BATCH_MARKER).list(commands);
            Proposal::from_bytes(out.into())
        };
        let unknown = Proposal::from_bytes(Bytes::from_static(b"\xfenewer"));
        for entry in [unknown.clone(), batch(&[put("a"), unknown]), batch(&[put("a")]), batch(&[])] {
            let json = serde_json::to_string(&entry).unwrap();
            assert_eq!(serde_json::from_str::<Proposal>(&json).unwrap(), entry, "{json}");
        }
    }

    #[test]
    fn entry_round_trips_through_json_and_rejects_garbage() {
        for entry in [put("a"), Proposal::batch_entries(vec![put("a"), put("b")]).remove(0).0] {
            let json = serde_json::to_string(&entry).unwrap();
            assert_eq!(serde_json::from_str::<Proposal>(&json).unwrap(), entry, "{json}");
            assert!(json.contains(r#""key":"a""#), "{json}");
            let bytes = entry.as_bytes();
            if entry.is_batch() {
                let longer = [bytes, &b"x"[..]].concat();
                for garbage in [bytes.slice(..bytes.len() - 1), longer.into()] {
                    assert!(Proposal::from_bytes(garbage).commands().is_err());
                }
            }
        }
        assert!(serde_json::from_str::<Proposal>("[]").is_err());
    }
}
