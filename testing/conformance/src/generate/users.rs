//! Sequences with authentication enabled.
//!
//! They start by creating users, roles and some keys, without which random calls would rarely match a
//! permission. Then all users send all kinds of requests, while users, roles and passwords change.

use std::ops::RangeInclusive;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::{delete, keys, lease, put, range, step, txn, without_crashes};
use crate::step::{Keys, Step};
use crate::users::{Call, Caller, Name, PermissionType, RoleOp, UserOp};

/// The user and the role that must exist before authentication can be enabled.
pub const ROOT: Name = "root";

/// The passwords that root may have. The harness needs one of them to disable authentication again.
pub const ROOT_PASSWORDS: [&str; 2] = ["a", "b"];

const PASSWORDS: [&str; 4] = ["a", "b", "wrong", ""];

const USERS: [Name; 3] = ["ann", "bob", ROOT];

const ROLES: [Name; 3] = ["first", "second", ROOT];

/// Generates sequences of auth setup followed by a number of calls in `lengths`.
pub(super) fn sequences(lengths: RangeInclusive<usize>) -> impl Strategy<Value = Vec<Call>> {
    (setup(), vec(call(), lengths)).prop_map(|(setup, calls)| {
        let mut sequence: Vec<Call> = setup.into_iter().flatten().map(Call::from).collect();
        sequence.extend(calls);
        without_ambiguous_grants(sequence)
    })
}

/// Removes grants that etcd would keep alongside the permission they should replace.
///
/// etcd looks up the permission to replace by its start key alone. If the role has another permission with
/// that start key, both the old and the new permission for the range remain, and access that should have been
/// withdrawn is still allowed. Kvorum replaces the old one.
fn without_ambiguous_grants(mut calls: Vec<Call>) -> Vec<Call> {
    let mut granted: Vec<(Name, Keys)> = Vec::new();
    calls.retain(|call| {
        let Step::Roles(RoleOp::Grant { role, keys, .. }) = &call.step else { return true };
        let mut same_start =
            granted.iter().filter(|(root_password, other)| root_password == role && other.key == keys.key);
        let is_kept =
            !same_start.clone().any(|(_, other)| other == keys) || same_start.all(|(_, other)| other == keys);
        granted.push((role, keys.clone()));
        is_kept
    });
    calls
}

/// Generates the setup steps. Each is occasionally omitted, and shrinking drops those that do not affect a
/// difference.
fn setup() -> Vec<BoxedStrategy<Option<Step>>> {
    let mut steps = Vec::new();
    for user in [ROOT, "ann", "bob"] {
        steps.push(Just(Step::Users(UserOp::Add { user, password: Some("a") })).boxed());
    }
    for role in ["first", "second"] {
        steps.push(Just(Step::Roles(RoleOp::Add { role })).boxed());
        steps.extend((0..3).map(|_| grant(Just(role), non_empty_keys()).boxed()));
    }
    for (user, role) in [(ROOT, ROOT), ("ann", "first"), ("ann", "second"), ("bob", "second")] {
        steps.push(Just(Step::Users(UserOp::GrantRole { user, role })).boxed());
    }
    steps.push(lease().prop_map(|id| Step::Grant { id, ttl: 600 }).boxed());
    steps.extend((0..4).map(|_| put().prop_map(Step::Put).boxed()));
    steps.push(Just(Step::Users(UserOp::Enable)).boxed());
    for user in [ROOT, "ann", "bob"] {
        steps.push(Just(Step::Users(UserOp::LogIn { user, password: "a" })).boxed());
    }
    let rarely_omitted = |step| (0..20_u8, step).prop_map(|(keep, step)| (keep > 0).then_some(step));
    steps.into_iter().map(|step| rarely_omitted(step).boxed()).collect()
}

/// The strategies are boxed, because together they would overflow the stack.
fn call() -> impl Strategy<Value = Call> {
    let log_in =
        (user(), password()).prop_map(|(user, password)| Step::Users(UserOp::LogIn { user, password }));
    prop_oneof![
        30 => calls(who(), kv_step()),
        6 => calls(who(), lease_step()),
        3 => calls(who(), keys().prop_map(Step::Watch)),
        3 => calls(who(), auth_read()),
        2 => calls(Just(Caller::Anonymous), log_in),
        8 => calls(mostly_root(), auth_change()),
        2 => calls(mostly_root(), step()),
    ]
}

fn calls(
    by: impl Strategy<Value = Caller> + 'static,
    step: impl Strategy<Value = Step> + 'static,
) -> BoxedStrategy<Call> {
    (by, step.boxed()).prop_map(|(by, step)| Call { caller: by, step }).boxed()
}

fn who() -> impl Strategy<Value = Caller> {
    prop_oneof![
        1 => Just(Caller::Anonymous),
        6 => Just(Caller::User("ann")),
        4 => Just(Caller::User("bob")),
        3 => Just(Caller::User(ROOT)),
        1 => user().prop_map(Caller::PreviousLogin),
        1 => Just(Caller::UnknownToken),
    ]
}

fn mostly_root() -> impl Strategy<Value = Caller> {
    prop_oneof![8 => Just(Caller::User(ROOT)), 1 => who()]
}

fn user() -> impl Strategy<Value = Name> {
    select(&USERS[..])
}

fn role() -> impl Strategy<Value = Name> {
    select(&ROLES[..])
}

fn password() -> impl Strategy<Value = &'static str> {
    prop_oneof![6 => Just("a"), 3 => select(&PASSWORDS[..])]
}

fn kv_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => put().prop_map(Step::Put),
        4 => range().prop_map(Step::Range),
        2 => delete().prop_map(Step::Delete),
        3 => txn(1).prop_map(|txn| Step::Txn(without_crashes(txn))),
    ]
}

fn lease_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        lease().prop_map(|id| Step::Revoke { id }),
        lease().prop_map(|id| Step::KeepAlive { id }),
        (lease(), any::<bool>()).prop_map(|(id, keys)| Step::TimeToLive { id, keys }),
        Just(Step::Leases),
    ]
}

fn auth_read() -> impl Strategy<Value = Step> {
    prop_oneof![
        user().prop_map(|user| Step::Users(UserOp::Get { user })),
        role().prop_map(|role| Step::Roles(RoleOp::Get { role })),
        Just(Step::Users(UserOp::List)),
        Just(Step::Roles(RoleOp::List)),
        Just(Step::Users(UserOp::Status)),
    ]
}

/// Generates a non-empty key range.
fn non_empty_keys() -> impl Strategy<Value = Keys> {
    keys().prop_map(|Keys { key, end }| {
        let (key, end) =
            if end.is_empty() || &end[..] == b"\0" || end > key { (key, end) } else { (end, key) };
        let key = if key.is_empty() { Bytes::from_static(b"a") } else { key };
        let end = if end == key { Bytes::new() } else { end };
        Keys { key, end }
    })
}

fn grant(
    role: impl Strategy<Value = Name>,
    keys: impl Strategy<Value = Keys>,
) -> impl Strategy<Value = Step> {
    let permission = select(&[PermissionType::Read, PermissionType::Write, PermissionType::ReadWrite][..]);
    (role, permission, keys)
        .prop_map(|(role, permission, keys)| Step::Roles(RoleOp::Grant { role, permission, keys }))
}

fn auth_change() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => grant(role(), prop_oneof![12 => non_empty_keys(), 1 => keys()]),
        2 => (role(), keys()).prop_map(|(role, keys)| Step::Roles(RoleOp::Revoke { role, keys })),
        1 => role().prop_map(|role| Step::Roles(RoleOp::Add { role })),
        1 => role().prop_map(|role| Step::Roles(RoleOp::Delete { role })),
        3 => (user(), role()).prop_map(|(user, role)| Step::Users(UserOp::GrantRole { user, role })),
        2 => (user(), role()).prop_map(|(user, role)| Step::Users(UserOp::RevokeRole { user, role })),
        2 => (user(), proptest::option::of(password())).prop_map(|(user, password)| {
            let password = if user == ROOT { Some(root_password(password)) } else { password };
            Step::Users(UserOp::Add { user, password })
        }),
        1 => user().prop_map(|user| Step::Users(UserOp::Delete { user })),
        2 => (user(), password()).prop_map(|(user, password)| {
            let password = if user == ROOT { root_password(Some(password)) } else { password };
            Step::Users(UserOp::SetPassword { user, password })
        }),
        1 => select(&[UserOp::Enable, UserOp::Disable][..]).prop_map(Step::Users),
    ]
}

/// Returns `password` if it is one of [`ROOT_PASSWORDS`], and otherwise the first of those.
fn root_password(password: Option<&'static str>) -> &'static str {
    let [first, _] = ROOT_PASSWORDS;
    password.filter(|password| ROOT_PASSWORDS.contains(password)).unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regrant_is_dropped_if_another_range_shares_start_key() {
        let grant = |role, key: &'static str, end: &'static str| {
            let keys = Keys { key: key.into(), end: end.into() };
            Call::from(Step::Roles(RoleOp::Grant { role, permission: PermissionType::Read, keys }))
        };
        let unambiguous =
            vec![grant("r", "a", ""), grant("r", "a", ""), grant("s", "a", "b"), grant("r", "b", "c")];
        assert_eq!(without_ambiguous_grants(unambiguous.clone()), unambiguous);
        let same_start = vec![grant("r", "a", ""), grant("r", "a", "b"), grant("r", "a", "")];
        assert_eq!(without_ambiguous_grants(same_start.clone()), same_start[..2]);
    }
}
