//! The permissions that each kind of request requires.
//!
//! `Request::required_permissions` is one exhaustive `match`, so a new kind of request does not compile until
//! its permissions are defined. Keys are given as the storage engine's own `KeyRange`, so authorization and
//! execution cannot interpret a range differently.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::command::{Command, Condition, Op, Subject, Txn};
use crate::keyspace::KeyRange;
use crate::mutants::Mutant;

/// A client request, as authorization sees it. Every API call must map to one of these.
#[derive(Debug, Clone, Copy)]
pub enum Request<'a> {
    /// Changes the replicated state.
    Write(&'a Command),
    /// Reads one key.
    ReadKey(&'a [u8]),
    /// Reads, lists, counts or watches a range.
    Read(&'a KeyRange),
    /// A transaction that is read-only, or is checked before it becomes a command.
    Txn(&'a Txn),
    /// Lists the keys attached to a lease.
    LeaseKeys(i64),
    /// Renews these leases, which also keeps their keys alive.
    Renew(&'a [i64]),
    /// Asks whether authentication is enabled.
    AuthStatus,
    /// Reads cluster status, members, alarms or a lease's TTL, none of which reveals a key.
    ClusterInfo,
    /// Reads a user.
    User(&'a str),
    /// Reads a role.
    Role(&'a str),
    /// Requests the state hash at any revision. The hash can be used to test guesses of any key and value.
    Hash,
    /// Lists the slow requests or the heaviest clients, which name any user, client and key.
    SlowRequests,
    /// Reads administrative data: all users and roles.
    ListAuth,
    /// Hashes a password, or exports a snapshot for etcd, which contains all password hashes.
    Passwords,
    /// Exports a member's entire state, including the peer key. With authentication disabled, the cluster
    /// secret still protects it.
    Backup,
    /// Changes membership, leadership or alarms. With authentication disabled, the cluster secret still
    /// protects it.
    Manage,
}

/// One permission that a request requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequiredPermission<'a> {
    /// Any authenticated caller.
    Authenticated,
    /// Read permission on these keys.
    Read(KeyRange),
    /// Write permission on these keys.
    Write(KeyRange),
    /// Read permission on every key attached to the lease.
    ReadLeaseKeys(i64),
    /// Write permission on every key attached to the lease.
    WriteLeaseKeys(i64),
    /// The caller must be this user or have the `root` role.
    IsUser(&'a str),
    /// The caller must have this role or the `root` role.
    HasRole(&'a str),
    /// The monitoring role or the `root` role.
    Monitoring,
    /// The `root` role.
    Root,
}

impl<'a> Request<'a> {
    /// Returns the total size in bytes of the keys and values that the request puts.
    pub fn bytes(self) -> usize {
        let Self::Write(command) = self else { return 0 };
        match command.write.traits().subject {
            Subject::Key { key, value_bytes, .. } => value_bytes.map_or(0, |bytes| key.len() + bytes),
            Subject::Txn(txn) => put_bytes(txn),
            Subject::Authenticated | Subject::Lease(_) | Subject::Store | Subject::Internal => 0,
        }
    }

    /// Returns whether the request can change anything that a reader could observe.
    pub fn is_mutating(self) -> bool {
        match self {
            Self::Write(_) | Self::Renew(_) | Self::Manage => true,
            Self::Txn(txn) => !txn.is_read_only(),
            Self::ReadKey(_)
            | Self::Read(_)
            | Self::LeaseKeys(_)
            | Self::AuthStatus
            | Self::ClusterInfo
            | Self::User(_)
            | Self::Role(_)
            | Self::Hash
            | Self::SlowRequests
            | Self::ListAuth
            | Self::Passwords
            | Self::Backup => false,
        }
    }

    /// Calls `check` with each required permission, stopping at the first error.
    ///
    /// # Errors
    /// The first error that `check` returns.
    pub fn required_permissions<E>(
        self,
        check: &mut dyn FnMut(RequiredPermission<'a>) -> Result<(), E>,
    ) -> Result<(), E> {
        match self {
            Self::Write(command) => check_write(command.write.traits().subject, command.condition, check),
            Self::ReadKey(key) => check(RequiredPermission::Read(KeyRange::One(Bytes::copy_from_slice(key)))),
            Self::Read(keys) => check(RequiredPermission::Read(keys.clone())),
            Self::Txn(txn) => check_txn(txn, &mut BTreeSet::new(), check),
            Self::LeaseKeys(lease) => {
                check(RequiredPermission::Authenticated)?;
                check(RequiredPermission::ReadLeaseKeys(lease))
            }
            Self::Renew(leases) => {
                check(RequiredPermission::Authenticated)?;
                for lease in leases {
                    check(RequiredPermission::WriteLeaseKeys(*lease))?;
                }
                Ok(())
            }
            Self::AuthStatus => Ok(()),
            Self::ClusterInfo => check(RequiredPermission::Authenticated),
            Self::User(name) => check(RequiredPermission::IsUser(name)),
            Self::Role(name) => check(RequiredPermission::HasRole(name)),
            Self::Hash | Self::SlowRequests => {
                check(RequiredPermission::Monitoring)?;
                check(RequiredPermission::Read(KeyRange::all()))
            }
            Self::ListAuth | Self::Passwords | Self::Backup | Self::Manage => check(RequiredPermission::Root),
        }
    }
}

fn check_write<'a, E>(
    subject: Subject<'_>,
    condition: Option<Condition>,
    check: &mut dyn FnMut(RequiredPermission<'a>) -> Result<(), E>,
) -> Result<(), E> {
    match subject {
        Subject::Key { key, value_bytes: _, lease, reveals_value } => {
            let key = KeyRange::One(key.clone());
            // A failed condition reveals the key's state, so it counts as a read.
            if reveals_value || condition.is_some() {
                check(RequiredPermission::Read(key.clone()))?;
            }
            check(RequiredPermission::Write(key))?;
            check_lease(lease, check)
        }
        Subject::Txn(txn) => check_txn(txn, &mut BTreeSet::new(), check),
        Subject::Authenticated => check(RequiredPermission::Authenticated),
        Subject::Lease(id) => {
            check(RequiredPermission::Authenticated)?;
            check(RequiredPermission::WriteLeaseKeys(id))
        }
        Subject::Store => check(RequiredPermission::Root),
        Subject::Internal => Ok(()),
    }
}

fn put_bytes(txn: &Txn) -> usize {
    let ops = txn.success.iter().chain(&txn.failure);
    let bytes = ops.map(|op| match op {
        Op::Put(put) => put.key.len() + put.value.as_ref().map_or(0, Bytes::len),
        Op::Txn(nested) => put_bytes(nested),
        Op::Delete(_) | Op::Range(_) => 0,
    });
    bytes.sum()
}

/// Attaching a key to a lease ties it to the lease's other keys, so it requires write permission on them.
fn check_lease<'a, E>(
    lease: i64,
    check: &mut dyn FnMut(RequiredPermission<'a>) -> Result<(), E>,
) -> Result<(), E> {
    if lease == 0 { Ok(()) } else { check(RequiredPermission::WriteLeaseKeys(lease)) }
}

/// Checks both branches, regardless of the compares: otherwise a denial would reveal which branch was taken.
/// `leases` holds those that are already checked, because each check scans the lease's keys.
fn check_txn<'a, E>(
    txn: &Txn,
    leases: &mut BTreeSet<i64>,
    check: &mut dyn FnMut(RequiredPermission<'a>) -> Result<(), E>,
) -> Result<(), E> {
    if Mutant::UncheckedTxn.is_active() {
        return Ok(());
    }

    for compare in &txn.compares {
        check(RequiredPermission::Read(compare.keys.clone()))?;
    }

    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => {
                let key = KeyRange::One(put.key.clone());
                if put.want_previous {
                    check(RequiredPermission::Read(key.clone()))?;
                }
                check(RequiredPermission::Write(key))?;
                if let Some(lease) = put.lease
                    && lease != 0
                    && leases.insert(lease)
                {
                    check(RequiredPermission::WriteLeaseKeys(lease))?;
                }
            }
            Op::Delete(delete) => {
                if delete.want_previous {
                    check(RequiredPermission::Read(delete.keys.clone()))?;
                }
                check(RequiredPermission::Write(delete.keys.clone()))?;
            }
            Op::Range(request) => check(RequiredPermission::Read(request.keys.clone()))?,
            Op::Txn(nested) => check_txn(nested, leases, check)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Compare, DeleteOp, PutOp, Relation, Target, Write};
    use crate::keyspace::RangeRequest;

    fn required(request: Request<'_>) -> Vec<RequiredPermission<'_>> {
        let mut required = Vec::new();
        let mut record = |permission| {
            required.push(permission);
            Ok::<_, ()>(())
        };
        request.required_permissions(&mut record).unwrap();
        required
    }

    fn one(key: &'static str) -> KeyRange {
        KeyRange::One(key.into())
    }

    #[test]
    fn txn_requires_permissions_of_all_nested_ops() {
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
            failure: vec![delete, Op::Range(RangeRequest::new(one("r"))), put("q", None, false)],
        };
        let expected = [
            RequiredPermission::Read(one("c")),
            RequiredPermission::Read(one("i")),
            RequiredPermission::Read(one("p")),
            RequiredPermission::Write(one("p")),
            RequiredPermission::WriteLeaseKeys(7),
            RequiredPermission::Read(KeyRange::prefix("d")),
            RequiredPermission::Write(KeyRange::prefix("d")),
            RequiredPermission::Read(one("r")),
            RequiredPermission::Write(one("q")),
        ];
        assert_eq!(required(Request::Txn(&txn)), expected);
        assert_eq!(required(Request::Write(&Command::new(Write::Txn(txn)))), expected);
        assert_eq!(required(Request::Txn(&Txn::default())), [], "an empty transaction reveals nothing");
    }

    #[test]
    fn write_that_reveals_the_value_requires_read_permission() {
        let key = Bytes::from("k");
        let subject = Subject::Key { key: &key, value_bytes: Some(8), lease: 0, reveals_value: true };
        let mut required = Vec::new();
        let mut record = |permission| {
            required.push(permission);
            Ok::<_, ()>(())
        };
        check_write(subject, None, &mut record).unwrap();
        assert_eq!(required, [RequiredPermission::Read(one("k")), RequiredPermission::Write(one("k"))]);
    }

    #[test]
    fn conditional_write_requires_read_permission() {
        for command in [Command::put("k", "v"), Command::delete("k")] {
            assert_eq!(required(Request::Write(&command)), [RequiredPermission::Write(one("k"))]);
            let guarded = command.only_if(Condition::Absent);
            assert_eq!(
                required(Request::Write(&guarded)),
                [RequiredPermission::Read(one("k")), RequiredPermission::Write(one("k"))]
            );
        }
    }
}
