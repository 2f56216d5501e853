//! The rights that each request needs, for all requests there are.
//!
//! `Request::ask` is one exhaustive `match`, so that a new kind of request does not compile without an
//! answer. Keys are named by the engine's own `KeyRange`, so that no second reading of a range exists.

use bytes::Bytes;

use crate::command::{Command, Op, Subject, Txn, Write};
use crate::keyspace::KeyRange;
use crate::mutants::Mutant;

/// Everything that a client can ask for. A call that has no place here can't be made.
#[derive(Debug, Clone, Copy)]
pub enum Request<'a> {
    /// A change of the replicated state.
    Write(&'a Command),
    /// One key is read.
    ReadKey(&'a [u8]),
    /// Keys are read, listed, counted or watched.
    Read(&'a KeyRange),
    /// A transaction: one that only reads, or one that is looked at before it is a command.
    Txn(&'a Txn),
    /// The keys of a lease are listed.
    LeaseKeys(i64),
    /// The lives of these leases begin anew, and with them those of their keys.
    Renew(&'a [i64]),
    /// It is asked whether authentication is enabled.
    Greet,
    /// The cluster, its members, its alarms or the time of a lease are looked at, which tells of no key.
    Look,
    /// A user is looked at.
    User(&'a str),
    /// A role is looked at.
    Role(&'a str),
    /// The hash of the state is asked for, at any revision. Guesses of any key and value can be tried against
    /// it.
    Measure,
    /// The whole is looked at: all users and roles.
    Operate,
    /// The hash of a password is made, or a snapshot for etcd is handed out with all of them.
    Passwords,
    /// All that a member has is handed out, with the key by which members know each other. Without
    /// authentication the cluster's secret protects it too.
    BackUp,
    /// Members, leadership or alarms are changed. Without authentication, the cluster's secret
    /// protects it.
    Manage,
}

/// One thing that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need<'a> {
    /// A caller who is known, whoever it is.
    Known,
    /// The right to read these keys.
    Read(KeyRange),
    /// The right to write these keys.
    Write(KeyRange),
    /// The right to read every key that is attached to a lease.
    ReadOfLease(i64),
    /// The right to write every key that is attached to a lease.
    WriteOfLease(i64),
    /// To be this user, or to have the role `root`.
    Oneself(&'a str),
    /// To have this role, or the role `root`.
    Holder(&'a str),
    /// The role that may look at the whole, or the role `root`.
    Monitoring,
    /// The role `root`.
    Root,
}

impl<'a> Request<'a> {
    /// The bytes of the keys and values that it sets.
    pub fn bytes(self) -> usize {
        let Self::Write(command) = self else { return 0 };
        if let Write::Put { key, value, lease: _ } = &command.write {
            key.len() + value.len()
        } else if let Write::Txn(txn) = &command.write {
            bytes_of(txn)
        } else {
            0
        }
    }

    /// Whether anything may be another one after it, for callers who only read.
    pub fn may_change(self) -> bool {
        match self {
            Self::Write(_) | Self::Renew(_) | Self::Manage => true,
            Self::Txn(txn) => !txn.is_read_only(),
            Self::ReadKey(_)
            | Self::Read(_)
            | Self::LeaseKeys(_)
            | Self::Greet
            | Self::Look
            | Self::User(_)
            | Self::Role(_)
            | Self::Measure
            | Self::Operate
            | Self::Passwords
            | Self::BackUp => false,
        }
    }

    /// Asks `may` for one thing after the other, until one is refused.
    ///
    /// # Errors
    /// The first refusal.
    pub fn ask<E>(self, may: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
        match self {
            Self::Write(command) => of_command(command, may),
            Self::ReadKey(key) => may(Need::Read(KeyRange::One(Bytes::copy_from_slice(key)))),
            Self::Read(keys) => may(Need::Read(keys.clone())),
            Self::Txn(txn) => of_txn(txn, may),
            Self::LeaseKeys(lease) => {
                may(Need::Known)?;
                may(Need::ReadOfLease(lease))
            }
            Self::Renew(leases) => {
                may(Need::Known)?;
                leases.iter().try_for_each(|lease| may(Need::WriteOfLease(*lease)))
            }
            Self::Greet => Ok(()),
            Self::Look => may(Need::Known),
            Self::User(name) => may(Need::Oneself(name)),
            Self::Role(name) => may(Need::Holder(name)),
            Self::Measure => {
                may(Need::Monitoring)?;
                may(Need::Read(KeyRange::all()))
            }
            Self::Operate | Self::Passwords | Self::BackUp | Self::Manage => may(Need::Root),
        }
    }
}

fn of_command<'a, E>(command: &Command, may: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    match command.write.traits().subject {
        Subject::Key { key, value_bytes: _, lease } => {
            let key = KeyRange::One(key.clone());
            // Its refusal tells of the key.
            if command.condition.is_some() {
                may(Need::Read(key.clone()))?;
            }
            may(Need::Write(key))?;
            of_lease(lease, may)
        }
        Subject::Txn(txn) => of_txn(txn, may),
        Subject::NewLease => may(Need::Known),
        Subject::Lease(id) => {
            may(Need::Known)?;
            may(Need::WriteOfLease(id))
        }
        Subject::Store => may(Need::Root),
        Subject::Nodes => Ok(()),
    }
}

fn bytes_of(txn: &Txn) -> usize {
    let ops = txn.success.iter().chain(&txn.failure);
    let bytes = ops.map(|op| match op {
        Op::Put(put) => put.key.len() + put.value.as_ref().map_or(0, Bytes::len),
        Op::Txn(nested) => bytes_of(nested),
        Op::Delete(_) | Op::Range(_) => 0,
    });
    bytes.sum()
}

/// The keys that a lease has already are kept or lost with the one that is attached to it.
fn of_lease<'a, E>(lease: i64, may: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    if lease == 0 { Ok(()) } else { may(Need::WriteOfLease(lease)) }
}

/// Both branches count, whichever the compares choose: who may not do one must not learn which.
fn of_txn<'a, E>(txn: &Txn, may: &mut dyn FnMut(Need<'a>) -> Result<(), E>) -> Result<(), E> {
    if Mutant::UncheckedTxn.is_awake() {
        return Ok(());
    }
    for compare in &txn.compares {
        may(Need::Read(compare.keys.clone()))?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => {
                let key = KeyRange::One(put.key.clone());
                if put.want_previous {
                    may(Need::Read(key.clone()))?;
                }
                may(Need::Write(key))?;
                of_lease(put.lease.unwrap_or_default(), may)?;
            }
            Op::Delete(delete) => {
                if delete.want_previous {
                    may(Need::Read(delete.keys.clone()))?;
                }
                may(Need::Write(delete.keys.clone()))?;
            }
            Op::Range(request) => may(Need::Read(request.keys.clone()))?,
            Op::Txn(nested) => of_txn(nested, may)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Compare, Condition, DeleteOp, PutOp, Relation, Target};
    use crate::keyspace::RangeRequest;

    fn needs(request: Request<'_>) -> Vec<Need<'_>> {
        let mut needs = Vec::new();
        let mut note = |need| {
            needs.push(need);
            Ok::<_, ()>(())
        };
        request.ask(&mut note).unwrap();
        needs
    }

    fn one(key: &'static str) -> KeyRange {
        KeyRange::One(key.into())
    }

    #[test]
    fn every_operation_of_a_transaction_is_asked_for_at_every_depth() {
        let compare = |key| Compare { keys: one(key), target: Target::Version(0), relation: Relation::Equal };
        let put = |key: &'static str, lease, want_previous| {
            Op::Put(PutOp { key: key.into(), value: None, lease, want_previous })
        };
        let delete = Op::Delete(DeleteOp { keys: KeyRange::prefix("d"), want_previous: true });
        let innermost =
            Txn { compares: vec![compare("i")], success: vec![put("p", Some(7), true)], failure: vec![] };
        let nested = Txn { compares: vec![], success: vec![], failure: vec![Op::Txn(innermost)] };
        let txn = Txn {
            compares: vec![compare("c")],
            success: vec![Op::Txn(nested)],
            failure: vec![delete, Op::Range(RangeRequest::of(one("r"))), put("q", None, false)],
        };
        let expected = [
            Need::Read(one("c")),
            Need::Read(one("i")),
            Need::Read(one("p")),
            Need::Write(one("p")),
            Need::WriteOfLease(7),
            Need::Read(KeyRange::prefix("d")),
            Need::Write(KeyRange::prefix("d")),
            Need::Read(one("r")),
            Need::Write(one("q")),
        ];
        assert_eq!(needs(Request::Txn(&txn)), expected);
        assert_eq!(needs(Request::Write(&Command::of(Write::Txn(txn)))), expected);
        assert_eq!(needs(Request::Txn(&Txn::default())), [], "an empty one tells nothing");
    }

    #[test]
    fn a_condition_tells_of_its_key() {
        for command in [Command::put("k", "v"), Command::delete("k")] {
            assert_eq!(needs(Request::Write(&command)), [Need::Write(one("k"))]);
            let guarded = command.only_if(Condition::Absent);
            assert_eq!(needs(Request::Write(&guarded)), [Need::Read(one("k")), Need::Write(one("k"))]);
        }
    }
}
