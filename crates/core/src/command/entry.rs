//! Log entries that several commands share.
//!
//! An entry costs every node some work besides its commands: to send it, to keep track of it, to find
//! who waits for it. So the leader puts small writes that wait together into one, each as the node that
//! took it has encoded it.

use serde::{Deserialize, Serialize};

use super::{Command, Proposal, Txn, read_head};
use crate::codec::{DecodeError, Reader, Writer as _};

/// The first byte of an entry with several commands; no feature level is as high.
const SHARED: u8 = 0xff;
/// Most commands in an entry.
const MAX_COMMANDS: usize = 1_024;
/// Most bytes of commands in an entry, apart from the last one.
const MAX_BYTES: usize = 1 << 20;

impl Proposal {
    /// Puts commands into as few log entries as may be, in their order; answers with each entry how
    /// many it has.
    pub fn sharing_entries(commands: Vec<Self>) -> Vec<(Self, usize)> {
        let mut entries = Vec::new();
        let (mut gathered, mut bytes) = (Vec::new(), 0);
        for command in commands {
            let is_small = command.is_small_write();
            if !is_small || gathered.len() >= MAX_COMMANDS || bytes >= MAX_BYTES {
                entries.extend(Self::of_all(std::mem::take(&mut gathered)));
                bytes = 0;
            }
            if is_small {
                bytes += command.as_bytes().len();
                gathered.push(command);
            } else {
                entries.push((command, 1));
            }
        }
        entries.extend(Self::of_all(gathered));
        entries
    }

    /// One entry with all `commands`, if there are any.
    fn of_all(mut commands: Vec<Self>) -> Option<(Self, usize)> {
        let count = commands.len();
        if count <= 1 {
            return commands.pop().map(|only| (only, 1));
        }
        let sizes = commands.iter().map(|command| size_of::<u32>() + command.as_bytes().len());
        let mut out = Vec::with_capacity(1 + size_of::<u32>() + sizes.sum::<usize>());
        out.tag(SHARED).list(&commands);
        Some((Self::from_bytes(out.into()), count))
    }

    fn is_shared(&self) -> bool {
        self.as_bytes().first() == Some(&SHARED)
    }

    /// The commands of a log entry, in their order, each as it was proposed.
    ///
    /// # Errors
    /// For bytes that no leader has put together. A single command is not looked at.
    pub fn commands(&self) -> Result<Vec<Self>, DecodeError> {
        if !self.is_shared() {
            return Ok(vec![self.clone()]);
        }
        let mut r = Reader::new(self.as_bytes().clone());
        r.u8("mark")?;
        let commands = r.list("commands", |r| r.bytes("command").map(Self::from_bytes))?;
        r.finish()?;
        Ok(commands)
    }

    /// How many small writes it has; `None` for any other command.
    pub fn small_writes(&self) -> Option<usize> {
        if self.is_shared() {
            let mut r = Reader::new(self.as_bytes().clone());
            return r.u8("mark").and_then(|_| r.u32("commands")).ok().map(|count| count as usize);
        }
        self.is_small_write().then_some(1)
    }

    /// Whether it grants a lease or looks at single keys alone, as they are now. So it is applied in no time, and does not
    /// ask for the state of a revision that may be in the same entry.
    fn is_small_write(&self) -> bool {
        let mut r = Reader::new(self.as_bytes().clone());
        if read_head(&mut r).is_err() {
            return false;
        }
        // The tags are those of `decode`.
        match r.u8("write") {
            Ok(1 | 2 | 5) => true,
            Ok(3) => Txn::decode_from(&mut r).is_ok_and(|txn| txn.is_of_single_keys()),
            Ok(_) | Err(_) => false,
        }
    }
}

/// The readable form of an entry.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Readable {
    Several(Vec<Command>),
    One(Box<Command>),
}

impl Serialize for Proposal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let readable = if self.is_shared() {
            self.commands()
                .and_then(|commands| commands.iter().map(Self::decode).collect())
                .map(Readable::Several)
        } else {
            self.decode().map(Box::new).map(Readable::One)
        };
        readable.map_err(serde::ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Proposal {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Readable::deserialize(deserializer)? {
            Readable::One(command) => Ok(command.encode()),
            Readable::Several(commands) => {
                let entry = Self::of_all(commands.iter().map(Command::encode).collect());
                entry.map(|(entry, _)| entry).ok_or_else(|| serde::de::Error::custom("no command"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::command::{DeleteOp, Op, Write};
    use crate::keyspace::{KeyRange, RangeRequest};

    fn put(key: &str) -> Proposal {
        Command::put(key.to_owned(), "v").encode()
    }

    fn txn(op: Op) -> Proposal {
        Command::of(Write::Txn(Txn::of(op))).encode()
    }

    #[test]
    fn small_writes_share_an_entry_and_others_keep_their_place_among_them() {
        let one = KeyRange::One("k".into());
        let read = Op::Range(RangeRequest::of(one.clone()));
        let past = Op::Range(RangeRequest { at: Some(2), ..RangeRequest::of(one) });
        let range = KeyRange::From(Bytes::new());
        let delete = Op::Delete(DeleteOp { keys: range, want_previous: false });
        let all = [
            put("a"),
            txn(read),
            Command::delete("b").encode(),
            txn(past),
            put("c"),
            txn(delete),
            Command::of(Write::LeaseRevoke { id: 1 }).encode(),
            Command::of(Write::LeaseGrant { id: 1, ttl: 2 }).encode(),
            put("e"),
        ];
        let entries = Proposal::sharing_entries(all.to_vec());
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
    fn an_entry_keeps_its_bounds() {
        let many = vec![put("k"); 2 * MAX_COMMANDS + 1];
        let counts = |commands| Proposal::sharing_entries(commands).into_iter().map(|(_, count)| count);
        assert_eq!(counts(many).collect::<Vec<_>>(), [MAX_COMMANDS, MAX_COMMANDS, 1]);
        let large = Command::put("k", vec![0; MAX_BYTES / 2]).encode();
        assert_eq!(counts(vec![large; 5]).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(counts(Vec::new()).count(), 0);
    }

    #[test]
    fn the_readable_form_says_the_same_and_garbage_is_refused() {
        for entry in [put("a"), Proposal::sharing_entries(vec![put("a"), put("b")]).remove(0).0] {
            let json = serde_json::to_string(&entry).unwrap();
            assert_eq!(serde_json::from_str::<Proposal>(&json).unwrap(), entry, "{json}");
            let bytes = entry.as_bytes();
            if entry.is_shared() {
                let longer = [bytes, &b"x"[..]].concat();
                for garbage in [bytes.slice(..bytes.len() - 1), longer.into()] {
                    assert!(Proposal::from_bytes(garbage).commands().is_err());
                }
            }
        }
        assert!(serde_json::from_str::<Proposal>("[]").is_err());
    }
}
