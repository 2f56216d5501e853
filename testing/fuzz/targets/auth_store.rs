//! Fuzzes the auth store: its encoding, changes to it, and authorization.
//!
//! A user's permissions are checked against a slow, simple reference implementation.
//!
//! The store must round-trip, and so must a logout, which leaves its hash unchanged.

#![no_main]

use std::convert::Infallible;

use bytes::Bytes;
use kvorum_core::auth::{AuthChange, AuthStore, Principal, Proof, ROOT, Request, TokenId, User};
use kvorum_core::codec::Reader;
use kvorum_core::keyspace::KeyRange;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let [cut, data @ ..] = data else { return };
    let (stored, changes) = data.split_at(data.len() * usize::from(*cut) / 256);
    let read = AuthStore::decode(Bytes::copy_from_slice(stored)).ok();
    // A decoded store can be in any state, but one that started empty can never lock out all users.
    let began_empty = read.is_none();
    let mut rules = read.unwrap_or_default();
    check(&rules);

    let mut changes = Reader::new(Bytes::copy_from_slice(changes));
    while let Ok(change) = AuthChange::decode_from(&mut changes) {
        let before = rules.revision();
        if let Ok(Some(changed)) = rules.with_change(&change) {
            assert!(changed.revision() - before <= 1, "{change:?}");
            rules = changed;
            check(&rules);
        }
        let has_root = || rules.user(ROOT).is_ok_and(|root| root.roles.contains(ROOT));
        assert!(!began_empty || !rules.is_enabled() || has_root(), "{change:?}");
    }
    check_logout(&rules, TokenId::of(data));
});

fn check_logout(rules: &AuthStore, token: TokenId) {
    let Some((name, _)) = rules.users().next() else { return };
    let Some(changed) = rules.with_ended_token(name, token) else { return };
    check(&changed);

    let stored = changed.encode().expect("a logout never fails");
    let again = AuthStore::decode(stored.into()).expect("what was written can be read");
    assert!(!again.accepts(name, u64::MAX, Proof::Token(token)), "the token stays ended");
    assert_eq!(again.hash(), rules.hash());
}

fn check(rules: &AuthStore) {
    let stored = rules.encode().expect("a fuzz input is smaller than the auth store's size limit");
    let again = AuthStore::decode(stored.clone().into()).expect("what was written can be read");
    assert_eq!(again.encode().as_ref(), Ok(&stored));
    assert_eq!(again.hash(), rules.hash());

    let ranges: Vec<_> =
        rules.roles().flat_map(|(_, role)| &role.permissions).map(|grant| &grant.keys).collect();
    for (name, user) in rules.users().filter(|_| rules.is_enabled()) {
        let author = Principal::user(name, rules.revision());
        if !rules.is_login_valid(name, rules.revision()) {
            continue;
        }
        for keys in &ranges {
            let no_lease = &mut |_, _: &Bytes| Ok::<_, Infallible>(None);
            let allowed = rules.authorize(&author, Request::Read(keys), no_lease) == Ok(None);
            assert_eq!(
                allowed,
                user.roles.contains(ROOT) || may_read(rules, user, keys),
                "{name:?}, {keys:?}"
            );
        }
    }
}

/// Returns whether the user's roles cover `keys`, by checking its start and every point in it where a granted
/// range ends.
fn may_read(rules: &AuthStore, user: &User, keys: &KeyRange) -> bool {
    let roles = user.roles.iter().filter_map(|name| rules.role(name).ok());
    let granted: Vec<_> = roles
        .flat_map(|role| &role.permissions)
        .filter(|grant| grant.permission.allows_read())
        .map(|it| &it.keys)
        .collect();
    let first = if keys.start().is_empty() { Bytes::from_static(b"\0") } else { keys.start().clone() };
    let is_in = |key: &Bytes, keys: &KeyRange| key >= keys.start() && keys.end().is_none_or(|end| *key < end);
    let ends = granted.iter().filter_map(|keys| keys.end()).filter(|end| *end >= first && is_in(end, keys));
    let points: Vec<_> = [first.clone()].into_iter().chain(ends).collect();
    points.iter().all(|point| granted.iter().any(|keys| is_in(point, keys)))
}
