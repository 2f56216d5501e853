//! Sequences in which callers are asked who they are.
//!
//! They begin with users, roles and some keys, without which random calls would hardly meet a right.
//! Then everybody asks for everything, while users, roles and passwords change.

use std::ops::RangeInclusive;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::{delete, keys, lease, put, range, step, survivable, txn};
use crate::step::{Keys, Step};
use crate::users::{Call, Name, Right, Roles, Users, Who};

/// The user, and the role, without whom authentication can't be switched on.
pub const ROOT: Name = "root";

/// The passwords that this user may have: without one of them nobody could switch it off again.
pub const ROOT_PASSWORDS: [&str; 2] = ["a", "b"];

const PASSWORDS: [&str; 4] = ["a", "b", "wrong", ""];

const USERS: [Name; 3] = ["ann", "bob", ROOT];

const ROLES: [Name; 3] = ["first", "second", ROOT];

/// Sequences that begin with users, and go on with that many calls.
pub(super) fn sequences(lengths: RangeInclusive<usize>) -> impl Strategy<Value = Vec<Call>> {
    (beginning(), vec(call(), lengths)).prop_map(|(beginning, calls)| {
        let mut sequence: Vec<Call> = beginning.into_iter().flatten().map(Call::from).collect();
        sequence.extend(calls);
        without_doubles(sequence)
    })
}

/// The calls without the rights that etcd would keep beside those that replace them.
///
/// It looks for the right to replace by its first key alone. If the role has another one that starts
/// there, both the old and the new right to the same range stay, and what was taken back goes on to
/// be allowed. Kvorum replaces it.
fn without_doubles(mut calls: Vec<Call>) -> Vec<Call> {
    let mut granted: Vec<(Name, Keys)> = Vec::new();
    calls.retain(|call| {
        let Step::Roles(Roles::Grant { role, keys, .. }) = &call.step else { return true };
        let mut alike = granted.iter().filter(|(known, other)| known == role && other.key == keys.key);
        let is_kept = !alike.clone().any(|(_, other)| other == keys) || alike.all(|(_, other)| other == keys);
        granted.push((role, keys.clone()));
        is_kept
    });
    calls
}

/// Each step is missing now and then, and whenever it does not matter for a difference.
fn beginning() -> Vec<BoxedStrategy<Option<Step>>> {
    let mut steps = Vec::new();
    for user in [ROOT, "ann", "bob"] {
        steps.push(Just(Step::Users(Users::Add { user, password: Some("a") })).boxed());
    }
    for role in ["first", "second"] {
        steps.push(Just(Step::Roles(Roles::Add { role })).boxed());
        steps.extend((0..3).map(|_| grant(Just(role), some_keys()).boxed()));
    }
    for (user, role) in [(ROOT, ROOT), ("ann", "first"), ("ann", "second"), ("bob", "second")] {
        steps.push(Just(Step::Users(Users::GrantRole { user, role })).boxed());
    }
    steps.push(lease().prop_map(|id| Step::Grant { id, ttl: 600 }).boxed());
    steps.extend((0..4).map(|_| put().prop_map(Step::Put).boxed()));
    steps.push(Just(Step::Users(Users::Enable)).boxed());
    for user in [ROOT, "ann", "bob"] {
        steps.push(Just(Step::Users(Users::LogIn { user, password: "a" })).boxed());
    }
    let rarely_left_out = |step| (0..20_u8, step).prop_map(|(is_there, step)| (is_there > 0).then_some(step));
    steps.into_iter().map(|step| rarely_left_out(step).boxed()).collect()
}

/// Boxed, for all of them together would be more than a stack holds.
fn call() -> impl Strategy<Value = Call> {
    let log_in =
        (user(), password()).prop_map(|(user, password)| Step::Users(Users::LogIn { user, password }));
    prop_oneof![
        30 => calls(who(), of_keys()),
        6 => calls(who(), of_leases()),
        3 => calls(who(), keys().prop_map(Step::Watch)),
        3 => calls(who(), look()),
        2 => calls(Just(Who::Nobody), log_in),
        8 => calls(mostly_root(), change()),
        2 => calls(mostly_root(), step()),
    ]
}

fn calls(
    by: impl Strategy<Value = Who> + 'static,
    step: impl Strategy<Value = Step> + 'static,
) -> BoxedStrategy<Call> {
    (by, step.boxed()).prop_map(|(by, step)| Call { by, step }).boxed()
}

fn who() -> impl Strategy<Value = Who> {
    prop_oneof![
        1 => Just(Who::Nobody),
        6 => Just(Who::User("ann")),
        4 => Just(Who::User("bob")),
        3 => Just(Who::User(ROOT)),
        1 => user().prop_map(Who::Formerly),
        1 => Just(Who::Stranger),
    ]
}

fn mostly_root() -> impl Strategy<Value = Who> {
    prop_oneof![8 => Just(Who::User(ROOT)), 1 => who()]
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

fn of_keys() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => put().prop_map(Step::Put),
        4 => range().prop_map(Step::Range),
        2 => delete().prop_map(Step::Delete),
        3 => txn(1).prop_map(|txn| Step::Txn(survivable(txn))),
    ]
}

fn of_leases() -> impl Strategy<Value = Step> {
    prop_oneof![
        lease().prop_map(|id| Step::Revoke { id }),
        lease().prop_map(|id| Step::KeepAlive { id }),
        (lease(), any::<bool>()).prop_map(|(id, keys)| Step::TimeToLive { id, keys }),
        Just(Step::Leases),
    ]
}

fn look() -> impl Strategy<Value = Step> {
    prop_oneof![
        user().prop_map(|user| Step::Users(Users::Get { user })),
        role().prop_map(|role| Step::Roles(Roles::Get { role })),
        Just(Step::Users(Users::List)),
        Just(Step::Roles(Roles::List)),
        Just(Step::Users(Users::Status)),
    ]
}

/// Keys of which there is at least one.
fn some_keys() -> impl Strategy<Value = Keys> {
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
    let right = select(&[Right::Read, Right::Write, Right::ReadWrite][..]);
    (role, right, keys).prop_map(|(role, right, keys)| Step::Roles(Roles::Grant { role, right, keys }))
}

fn change() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => grant(role(), prop_oneof![12 => some_keys(), 1 => keys()]),
        2 => (role(), keys()).prop_map(|(role, keys)| Step::Roles(Roles::Revoke { role, keys })),
        1 => role().prop_map(|role| Step::Roles(Roles::Add { role })),
        1 => role().prop_map(|role| Step::Roles(Roles::Delete { role })),
        3 => (user(), role()).prop_map(|(user, role)| Step::Users(Users::GrantRole { user, role })),
        2 => (user(), role()).prop_map(|(user, role)| Step::Users(Users::RevokeRole { user, role })),
        2 => (user(), proptest::option::of(password())).prop_map(|(user, password)| {
            let password = if user == ROOT { Some(known(password)) } else { password };
            Step::Users(Users::Add { user, password })
        }),
        1 => user().prop_map(|user| Step::Users(Users::Delete { user })),
        2 => (user(), password()).prop_map(|(user, password)| {
            let password = if user == ROOT { known(Some(password)) } else { password };
            Step::Users(Users::SetPassword { user, password })
        }),
        1 => select(&[Users::Enable, Users::Disable][..]).prop_map(Step::Users),
    ]
}

/// The password, or another if the user `root` could not log in with it any more.
fn known(password: Option<&'static str>) -> &'static str {
    let [first, _] = ROOT_PASSWORDS;
    password.filter(|password| ROOT_PASSWORDS.contains(password)).unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_is_replaced_only_where_nothing_else_starts_alike() {
        let grant = |role, key: &'static str, end: &'static str| {
            let keys = Keys { key: key.into(), end: end.into() };
            Call::from(Step::Roles(Roles::Grant { role, right: Right::Read, keys }))
        };
        let alone =
            vec![grant("r", "a", ""), grant("r", "a", ""), grant("s", "a", "b"), grant("r", "b", "c")];
        assert_eq!(without_doubles(alone.clone()), alone);
        let alike = vec![grant("r", "a", ""), grant("r", "a", "b"), grant("r", "a", "")];
        assert_eq!(without_doubles(alike.clone()), alike[..2]);
    }
}
