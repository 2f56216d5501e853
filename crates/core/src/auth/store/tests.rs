//! Users and roles, the rights that they give, and how they change: etcd's answers, cell by cell.

use std::convert::Infallible;

use proptest::prelude::*;

use super::*;
use crate::command::{Command, Write};

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn between(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::Between { start: key(start), end: key(end) }
}

fn one(text: &'static str) -> KeyRange {
    KeyRange::One(key(text))
}

fn text(text: &str) -> String {
    text.to_owned()
}

fn add_user(name: &str) -> AccessChange {
    AccessChange::AddUser { name: text(name), hash: text("hash"), no_password: false }
}

fn add_role(name: &str) -> AccessChange {
    AccessChange::AddRole { name: text(name) }
}

fn grant_role(user: &str, role: &str) -> AccessChange {
    AccessChange::GrantRole { user: text(user), role: text(role) }
}

fn revoke_role(user: &str, role: &str) -> AccessChange {
    AccessChange::RevokeRole { user: text(user), role: text(role) }
}

fn grant(role: &str, right: Right, keys: KeyRange) -> AccessChange {
    AccessChange::GrantKeys { role: text(role), grant: Grant { keys, permission: right } }
}

fn delete_role(name: &str) -> AccessChange {
    AccessChange::DeleteRole { name: text(name) }
}

fn delete_user(name: &str) -> AccessChange {
    AccessChange::DeleteUser { name: text(name) }
}

/// Rules under test, changed in place.
struct Fixture(Rules);

impl Fixture {
    /// Users `root` and `bob`, who has the role `r` without rights; authentication is on.
    fn new() -> Self {
        let mut fixture = Self(Rules::default());
        for change in [
            add_user("root"),
            grant_role("root", "root"),
            add_user("bob"),
            add_role("r"),
            grant_role("bob", "r"),
            AccessChange::Enable,
        ] {
            fixture.change(&change).unwrap();
        }
        fixture
    }

    /// Makes a change, and answers by how much the revision moved.
    fn change(&mut self, change: &AccessChange) -> Result<u64, AccessRefusal> {
        let before = self.0.revision();
        if let Some(changed) = self.0.changed(change)? {
            self.0 = changed;
        }
        Ok(self.0.revision() - before)
    }

    fn author(&self, name: &str) -> Author {
        Author::User { name: text(name), at: self.0.revision() }
    }

    fn judge(&self, author: &Author, request: Request<'_>) -> Option<AccessRefusal> {
        // Keys of the lease 7.
        let attached = [key("a"), key("b"), key("x")];
        let mut attached = |lease, from: &Bytes| {
            Ok::<_, Infallible>(attached.iter().find(|key| lease == 7 && *key >= from).cloned())
        };
        self.0.judge(author, request, &mut attached).unwrap()
    }

    fn bob_reads(&self, keys: &KeyRange) -> bool {
        self.judge(&self.author("bob"), Request::Read(keys)).is_none()
    }
}

#[test]
fn while_authentication_is_off_nobody_is_asked() {
    let fixture = Fixture(Rules::default());
    for request in [Request::Operate, Request::Read(&KeyRange::all()), Request::User("x")] {
        assert_eq!(fixture.judge(&Author::Anonymous, request), None);
        assert_eq!(fixture.judge(&fixture.author("nobody"), request), None);
    }
}

#[test]
fn each_kind_of_caller_may_what_etcd_allows() {
    let fixture = Fixture::new();
    let compact = Command::of(Write::Compact { revision: 1 });
    let login = Command::of(Write::Login { name: text("bob"), token: Bytes::new(), at: 9 });
    let grant_lease = Command::of(Write::LeaseGrant { id: 1, ttl: 1 });
    let (with_keys, without) =
        (Command::of(Write::LeaseRevoke { id: 7 }), Command::of(Write::LeaseRevoke { id: 8 }));
    let denied = Some(AccessRefusal::Denied);
    for (request, anyone, bob) in [
        (Request::Read(&one("k")), true, denied),
        (Request::Write(&Command::put("k", "v")), true, denied),
        (Request::Txn(&crate::command::Txn::default()), false, None),
        (Request::Write(&compact), true, denied),
        (Request::Write(&login), false, None),
        (Request::Write(&grant_lease), true, None),
        (Request::Write(&with_keys), true, denied),
        (Request::Write(&without), true, None),
        (Request::LeaseKeys(7), true, denied),
        (Request::LeaseKeys(8), true, None),
        (Request::Renew(&[8, 7]), true, denied),
        (Request::Renew(&[8]), true, None),
        (Request::Look, true, None),
        (Request::Measure, true, denied),
        (Request::Operate, true, denied),
        (Request::Passwords, true, denied),
        (Request::BackUp, true, denied),
        (Request::User("bob"), true, None),
        (Request::User("root"), true, denied),
        (Request::User("nobody"), true, denied),
        (Request::Role("r"), true, None),
        (Request::Role("other"), true, denied),
    ] {
        let refused = anyone.then_some(AccessRefusal::Anonymous);
        assert_eq!(fixture.judge(&Author::Anonymous, request), refused, "{request:?}");
        assert_eq!(fixture.judge(&fixture.author("bob"), request), bob, "{request:?}");
        assert_eq!(fixture.judge(&fixture.author("root"), request), None, "{request:?}");
        assert_eq!(fixture.judge(&Author::Operator, request), None, "{request:?}");
        let stranger = fixture.judge(&fixture.author("nobody"), request);
        assert_eq!(stranger, Some(AccessRefusal::InvalidToken), "{request:?}");
    }
}

#[test]
fn the_built_in_role_sees_the_whole_and_no_key() {
    let mut fixture = Fixture::new();
    let revision = fixture.0.revision();
    for (change, refusal) in [
        (add_role(MONITORING), AccessRefusal::RoleExists),
        (delete_role(MONITORING), AccessRefusal::BuiltIn),
        (grant(MONITORING, Right::Read, one("k")), AccessRefusal::BuiltIn),
    ] {
        assert_eq!(fixture.change(&change), Err(refusal), "{change:?}");
    }
    assert_eq!(fixture.0.revision(), revision);
    assert!(fixture.0.role(MONITORING).unwrap().grants.is_empty());
    assert_eq!(fixture.0.roles().map(|(name, _)| name).collect::<Vec<_>>(), ["r"]);

    assert_eq!(fixture.change(&grant_role("bob", MONITORING)), Ok(1));
    let bob = fixture.author("bob");
    for (request, refused) in [
        (Request::Measure, Some(AccessRefusal::Denied)),
        (Request::Look, None),
        (Request::Role(MONITORING), None),
        (Request::Read(&one("k")), Some(AccessRefusal::Denied)),
        (Request::Operate, Some(AccessRefusal::Denied)),
        (Request::Manage, Some(AccessRefusal::Denied)),
        (Request::User("root"), Some(AccessRefusal::Denied)),
    ] {
        assert_eq!(fixture.judge(&bob, request), refused, "{request:?}");
    }
    let restored = Rules::decode(fixture.0.encode().unwrap().into()).unwrap();
    assert!(restored.user("bob").unwrap().roles.contains(MONITORING));
    assert_eq!(fixture.change(&grant("r", Right::Read, KeyRange::From("\0".into()))), Ok(1));
    assert_eq!(fixture.judge(&fixture.author("bob"), Request::Measure), None);
    assert_eq!(fixture.change(&revoke_role("bob", MONITORING)), Ok(1));
    assert_eq!(fixture.judge(&fixture.author("bob"), Request::Measure), Some(AccessRefusal::Denied));
}

#[test]
fn rights_of_all_roles_count_together() {
    let mut fixture = Fixture::new();
    fixture.change(&add_role("s")).unwrap();
    fixture.change(&grant_role("bob", "s")).unwrap();
    fixture.change(&grant("r", Right::Read, between("a", "c"))).unwrap();
    assert!(fixture.bob_reads(&one("b")) && !fixture.bob_reads(&between("a", "e")));
    fixture.change(&grant("s", Right::ReadWrite, between("c", "e"))).unwrap();
    assert!(fixture.bob_reads(&between("a", "e")));
    let bob = fixture.author("bob");
    assert_eq!(fixture.judge(&bob, Request::Write(&Command::put("d", "v"))), None);
    assert_eq!(fixture.judge(&bob, Request::Write(&Command::put("b", "v"))), Some(AccessRefusal::Denied));
    // A prefix is no open end.
    fixture.change(&grant("r", Right::Read, KeyRange::prefix("foo"))).unwrap();
    assert!(fixture.bob_reads(&KeyRange::prefix("foo")) && !fixture.bob_reads(&KeyRange::From(key("foo"))));
    fixture.change(&grant("r", Right::Read, KeyRange::From(key("\0")))).unwrap();
    assert!(fixture.bob_reads(&KeyRange::all()));
    fixture.change(&revoke_role("bob", "r")).unwrap();
    assert!(!fixture.bob_reads(&one("b")) && fixture.bob_reads(&one("d")));
}

#[test]
fn a_key_joins_a_lease_only_by_who_may_write_all_of_its_keys() {
    let mut fixture = Fixture::new();
    fixture.change(&grant("r", Right::Write, between("a", "c"))).unwrap();
    let put = |lease| Command::of(Write::Put { key: key("a"), value: Bytes::new(), lease });
    let bob = |fixture: &Fixture, lease| fixture.judge(&fixture.author("bob"), Request::Write(&put(lease)));
    assert_eq!((bob(&fixture, 0), bob(&fixture, 8)), (None, None));
    assert_eq!(bob(&fixture, 7), Some(AccessRefusal::Denied), "x is attached to it");
    fixture.change(&grant("r", Right::Write, one("x"))).unwrap();
    assert_eq!(bob(&fixture, 7), None);
}

#[test]
fn the_roles_behind_a_right_are_named() {
    let mut fixture = Fixture::new();
    for change in [
        add_role("s"),
        grant_role("bob", "s"),
        grant("r", Right::Read, between("a", "c")),
        grant("s", Right::ReadWrite, between("b", "e")),
    ] {
        fixture.change(&change).unwrap();
    }
    let behind = |right, keys: &KeyRange| fixture.0.roles_behind("bob", right, keys).unwrap();
    assert_eq!(behind(Right::Read, &one("a")), ["r"]);
    assert_eq!(behind(Right::Read, &between("a", "e")), ["r", "s"]);
    assert_eq!(behind(Right::ReadWrite, &one("d")), ["s"]);
    assert_eq!(behind(Right::Write, &one("a")), [""; 0]);
    assert_eq!(fixture.0.roles_behind("root", Right::Write, &KeyRange::all()).unwrap(), ["root"]);
    assert_eq!(fixture.0.roles_behind("x", Right::Read, &one("a")), Err(AccessRefusal::UserNotFound));
}

#[test]
fn changes_answer_as_in_etcd() {
    let mut fixture = Fixture::new();
    let revoke = |keys| AccessChange::RevokeKeys { role: text("r"), keys };
    let password = |name: &str| AccessChange::SetPassword { name: text(name), hash: text("other") };
    let delete_role = |name: &str| AccessChange::DeleteRole { name: text(name) };
    for (change, expected) in [
        (add_user(""), Err(AccessRefusal::EmptyUserName)),
        (add_user("bob"), Err(AccessRefusal::UserExists)),
        (add_user("eve"), Ok(1)),
        (delete_user("x"), Err(AccessRefusal::UserNotFound)),
        (password("x"), Err(AccessRefusal::UserNotFound)),
        (password("eve"), Ok(1)),
        (grant_role("x", "r"), Err(AccessRefusal::UserNotFound)),
        (grant_role("eve", "x"), Err(AccessRefusal::RoleNotFound)),
        (grant_role("eve", "root"), Ok(1)),
        (grant_role("eve", "root"), Ok(0)),
        (revoke_role("eve", "r"), Err(AccessRefusal::RoleNotGranted)),
        (revoke_role("eve", "root"), Ok(1)),
        (add_role(""), Err(AccessRefusal::EmptyRoleName)),
        (add_role("r"), Err(AccessRefusal::RoleExists)),
        (grant("x", Right::Read, one("a")), Err(AccessRefusal::RoleNotFound)),
        (grant("r", Right::Read, one("")), Err(AccessRefusal::NoKeys)),
        (grant("r", Right::Read, between("b", "b")), Err(AccessRefusal::NoKeys)),
        (grant("r", Right::Read, between("a", "b")), Ok(1)),
        (grant("r", Right::Write, between("a", "b")), Ok(1)),
        (grant("r", Right::Write, between("a", "b")), Ok(1)),
        (revoke(between("a", "c")), Err(AccessRefusal::PermissionNotGranted)),
        (revoke(one("a")), Err(AccessRefusal::PermissionNotGranted)),
        (revoke(between("a", "b")), Ok(1)),
        (delete_role("x"), Err(AccessRefusal::RoleNotFound)),
        // While authentication is on, root stays.
        (delete_user("root"), Err(AccessRefusal::RootRequired)),
        (delete_role("root"), Err(AccessRefusal::RootRequired)),
        (revoke_role("root", "root"), Err(AccessRefusal::RootRequired)),
        (AccessChange::Enable, Ok(0)),
        (AccessChange::Disable, Ok(1)),
        (AccessChange::Disable, Ok(0)),
        (revoke_role("root", "root"), Ok(1)),
        (AccessChange::Enable, Err(AccessRefusal::NoRootRole)),
        (delete_user("root"), Ok(1)),
        (AccessChange::Enable, Err(AccessRefusal::NoRootUser)),
        (delete_role("r"), Ok(1)),
    ] {
        assert_eq!(fixture.change(&change), expected, "{change:?}");
    }
    assert!(fixture.0.user("bob").unwrap().roles.is_empty(), "a role that is gone leaves its users");
    assert_eq!(Rules::default().revision(), 1);
}

#[test]
fn one_entry_stands_for_a_range_whatever_the_right() {
    let mut fixture = Fixture::new();
    fixture.change(&grant("r", Right::Read, between("b", "d"))).unwrap();
    fixture.change(&grant("r", Right::Read, one("b"))).unwrap();
    fixture.change(&grant("r", Right::Read, between("a", "b"))).unwrap();
    fixture.change(&grant("r", Right::ReadWrite, between("b", "d"))).unwrap();
    let grants = &fixture.0.role("r").unwrap().grants;
    // Those that start alike stay in the order in which they came.
    let expected =
        [(between("a", "b"), Right::Read), (between("b", "d"), Right::ReadWrite), (one("b"), Right::Read)];
    assert_eq!(*grants, expected.map(|(keys, right)| Grant { keys, permission: right }));
}

#[test]
fn a_login_ends_with_its_user_password_or_with_authentication() {
    let login = |fixture: &Fixture| fixture.0.revision();
    let mut fixture = Fixture::new();
    let at = login(&fixture);
    fixture.change(&grant("r", Right::Read, one("b"))).unwrap();
    assert!(fixture.0.recognizes("bob", at), "new rights count at once");
    fixture.change(&AccessChange::SetPassword { name: text("bob"), hash: text("other") }).unwrap();
    assert!(!fixture.0.recognizes("bob", at));
    let at = login(&fixture);
    fixture.change(&delete_user("bob")).unwrap();
    assert!(!fixture.0.recognizes("bob", at));
    fixture.change(&add_user("bob")).unwrap();
    assert!(!fixture.0.recognizes("bob", at), "it is somebody else");
    let at = login(&fixture);
    fixture.change(&AccessChange::Disable).unwrap();
    fixture.change(&AccessChange::Enable).unwrap();
    assert!(!fixture.0.recognizes("bob", at) && fixture.0.recognizes("bob", login(&fixture)));
}

#[test]
fn the_hash_tells_rules_apart() {
    let mut fixture = Fixture::new();
    let (first, other) = (fixture.0.hash(), Fixture::new().0.hash());
    assert!(first == other && first != 0 && Rules::default().hash() == 0);
    fixture.change(&grant("r", Right::Read, one("b"))).unwrap();
    assert_ne!(fixture.0.hash(), first);
}

#[test]
fn rules_are_limited() {
    let mut rules = Rules::default();
    let long = AccessChange::AddUser { name: "n".repeat(MAX_BYTES), hash: String::new(), no_password: true };
    assert_eq!(rules.changed(&long).unwrap().unwrap().encode(), Err(AccessRefusal::TooMany));
    rules = rules.changed(&add_user("root")).unwrap().unwrap();
    rules.encode().unwrap();
}

#[test]
fn neither_rules_nor_changes_show_hashes() {
    let change = AccessChange::AddUser { name: text("bob"), hash: text("secret"), no_password: false };
    let rules = Rules::default().changed(&change).unwrap().unwrap();
    assert!(!format!("{change:?} {rules:?}").contains("secret"));
}

fn names() -> impl Strategy<Value = String> {
    prop_oneof![Just(text("root")), "[a-c]"]
}

fn changes() -> impl Strategy<Value = AccessChange> {
    let keys = || {
        let key = || "[a-c]".prop_map(Bytes::from);
        prop_oneof![
            key().prop_map(KeyRange::One),
            key().prop_map(KeyRange::From),
            (key(), key()).prop_map(|(start, end)| KeyRange::Between { start, end }),
        ]
    };
    let right = prop_oneof![Just(Right::Read), Just(Right::Write), Just(Right::ReadWrite)];
    prop_oneof![
        Just(AccessChange::Enable),
        Just(AccessChange::Disable),
        (names(), ".{0,3}", any::<bool>()).prop_map(|(name, hash, no_password)| AccessChange::AddUser {
            name,
            hash,
            no_password
        }),
        names().prop_map(|name| AccessChange::DeleteUser { name }),
        (names(), ".{0,3}").prop_map(|(name, hash)| AccessChange::SetPassword { name, hash }),
        (names(), names()).prop_map(|(user, role)| AccessChange::GrantRole { user, role }),
        (names(), names()).prop_map(|(user, role)| AccessChange::RevokeRole { user, role }),
        names().prop_map(|name| AccessChange::AddRole { name }),
        names().prop_map(|name| AccessChange::DeleteRole { name }),
        (names(), keys(), right).prop_map(|(role, keys, right)| AccessChange::GrantKeys {
            role,
            grant: Grant { keys, permission: right }
        }),
        (names(), keys()).prop_map(|(role, keys)| AccessChange::RevokeKeys { role, keys }),
    ]
}

proptest! {
    #[test]
    fn rules_and_changes_round_trip_and_nobody_is_locked_out(
        changes in proptest::collection::vec(changes(), 0..24),
    ) {
        let mut rules = Rules::default();
        for change in changes {
            let mut stored = Vec::new();
            change.encode_to(&mut stored);
            let mut r = Reader::new(stored.into());
            prop_assert_eq!(&AccessChange::decode_from(&mut r).unwrap(), &change);
            r.finish().unwrap();
            if let Ok(Some(changed)) = rules.changed(&change) {
                rules = changed;
            }
            let stored = rules.encode().unwrap();
            let read = Rules::decode(stored.clone().into()).unwrap();
            prop_assert_eq!(read.encode().unwrap(), stored);
            if rules.is_enabled() {
                let root = Author::User { name: text("root"), at: rules.revision() };
                let mut none = |_, _: &Bytes| Ok::<_, Infallible>(None);
                prop_assert_eq!(rules.judge(&root, Request::Operate, &mut none), Ok(None));
            }
        }
    }

    #[test]
    fn any_bytes_are_rules_or_refused(input in any::<Vec<u8>>()) {
        let _ = Rules::decode(input.clone().into());
        let _ = AccessChange::decode_from(&mut Reader::new(input.into()));
    }
}
