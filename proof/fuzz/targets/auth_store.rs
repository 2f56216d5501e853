//! Users and roles as they are stored, changes of them, and what they allow.
//!
//! The rights of a user are held to a slow and simple form of themselves.

#![no_main]

use std::convert::Infallible;

use bytes::Bytes;
use kvorum_fuzz::auth::{AccessChange, Author, ROOT, Request, Rules, User};
use kvorum_fuzz::codec::Reader;
use kvorum_fuzz::keyspace::KeyRange;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let [cut, data @ ..] = data else { return };
    let (stored, changes) = data.split_at(data.len() * usize::from(*cut) / 256);
    let read = Rules::decode(Bytes::copy_from_slice(stored)).ok();
    // Stored rules may be any; those that began with nobody never lock everybody out.
    let began_empty = read.is_none();
    let mut rules = read.unwrap_or_default();
    check(&rules);

    let mut changes = Reader::new(Bytes::copy_from_slice(changes));
    while let Ok(change) = AccessChange::decode_from(&mut changes) {
        let before = rules.revision();
        if let Ok(Some(changed)) = rules.changed(&change) {
            assert!(changed.revision() - before <= 1, "{change:?}");
            rules = changed;
            check(&rules);
        }
        let has_root = || rules.user(ROOT).is_ok_and(|root| root.roles.contains(ROOT));
        assert!(!began_empty || !rules.is_enabled() || has_root(), "{change:?}");
    }
});

fn check(rules: &Rules) {
    let stored = rules.encode().expect("an input is smaller than rules may be");
    let again = Rules::decode(stored.clone().into()).expect("what was written can be read");
    assert_eq!(again.encode().as_ref(), Ok(&stored));
    assert_eq!(again.hash(), rules.hash());

    let asked: Vec<_> = rules.roles().flat_map(|(_, role)| &role.grants).map(|grant| &grant.keys).collect();
    for (name, user) in rules.users().filter(|_| rules.is_enabled()) {
        let author = Author::User { name: name.clone(), at: rules.revision() };
        if !rules.recognizes(name, rules.revision()) {
            continue;
        }
        for keys in &asked {
            let no_lease = &mut |_, _: &Bytes| Ok::<_, Infallible>(None);
            let may = rules.judge(&author, Request::Read(keys), no_lease) == Ok(None);
            assert_eq!(may, user.roles.contains(ROOT) || may_read(rules, user, keys), "{name:?}, {keys:?}");
        }
    }
}

/// Whether some role lets the user read each place at which the right to a range could end.
fn may_read(rules: &Rules, user: &User, keys: &KeyRange) -> bool {
    let roles = user.roles.iter().filter_map(|name| rules.role(name).ok());
    let granted: Vec<_> =
        roles.flat_map(|role| &role.grants).filter(|grant| grant.permission.reads()).map(|it| &it.keys).collect();
    let first = if keys.start().is_empty() { Bytes::from_static(b"\0") } else { keys.start().clone() };
    let is_in = |key: &Bytes, keys: &KeyRange| key >= keys.start() && keys.end().is_none_or(|end| *key < end);
    let ends = granted.iter().filter_map(|keys| keys.end()).filter(|end| *end >= first && is_in(end, keys));
    let places: Vec<_> = [first.clone()].into_iter().chain(ends).collect();
    places.iter().all(|place| granted.iter().any(|keys| is_in(place, keys)))
}
