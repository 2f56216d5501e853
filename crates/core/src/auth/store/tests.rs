//! Tests of the auth store: permissions and changes, compared case by case with etcd's behaviour.

use std::convert::Infallible;

use kvorum_test_support::check_decoder;
use proptest::prelude::*;

use super::encoding::MAX_BYTES;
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

fn add_user(name: &str) -> AuthChange {
    AuthChange::AddUser { name: text(name), hash: text("hash"), no_password: false }
}

fn add_role(name: &str) -> AuthChange {
    AuthChange::AddRole { name: text(name) }
}

fn grant_role(user: &str, role: &str) -> AuthChange {
    AuthChange::GrantRole { user: text(user), role: text(role) }
}

fn revoke_role(user: &str, role: &str) -> AuthChange {
    AuthChange::RevokeRole { user: text(user), role: text(role) }
}

fn grant(role: &str, permission_type: PermissionType, keys: KeyRange) -> AuthChange {
    AuthChange::GrantKeys { role: text(role), grant: Permission { keys, permission: permission_type } }
}

fn delete_role(name: &str) -> AuthChange {
    AuthChange::DeleteRole { name: text(name) }
}

fn delete_user(name: &str) -> AuthChange {
    AuthChange::DeleteUser { name: text(name) }
}

/// The auth store under test, mutated in place.
struct Fixture(AuthStore);

impl Fixture {
    /// Creates the users `root` and `bob` and enables authentication. `bob` has the role `r`, which has no
    /// permissions.
    fn new() -> Self {
        let mut fixture = Self(AuthStore::default());
        for change in [
            add_user("root"),
            grant_role("root", "root"),
            add_user("bob"),
            add_role("r"),
            grant_role("bob", "r"),
            AuthChange::Enable,
        ] {
            fixture.change(&change).unwrap();
        }
        fixture
    }

    /// Applies a change and returns the increase in the auth revision.
    fn change(&mut self, change: &AuthChange) -> Result<u64, AuthError> {
        let before = self.0.revision();
        if let Some(changed) = self.0.with_change(change)? {
            self.0 = changed;
        }
        Ok(self.0.revision() - before)
    }

    fn principal(&self, name: &str) -> Principal {
        Principal::user(name, self.0.revision())
    }

    fn authorize(&self, principal: &Principal, request: Request<'_>) -> Option<AuthError> {
        // The keys attached to lease 7.
        let attached = [key("a"), key("b"), key("x")];
        let mut attached = |lease, from: &Bytes| {
            Ok::<_, Infallible>(attached.iter().find(|key| lease == 7 && *key >= from).cloned())
        };
        self.0.authorize(principal, request, &mut attached).unwrap()
    }

    fn bob_reads(&self, keys: &KeyRange) -> bool {
        self.authorize(&self.principal("bob"), Request::Read(keys)).is_none()
    }
}

#[test]
fn auth_disabled_allows_everything() {
    let fixture = Fixture(AuthStore::default());
    for request in [Request::ListAuth, Request::Read(&KeyRange::all()), Request::User("x")] {
        assert_eq!(fixture.authorize(&Principal::Anonymous, request), None);
        assert_eq!(fixture.authorize(&fixture.principal("nobody"), request), None);
    }
}

#[test]
fn authorization_matches_etcd_for_each_principal() {
    let fixture = Fixture::new();
    let compact = Command::new(Write::Compact { revision: 1 });
    let login = Command::new(Write::Login { name: text("bob"), token: Bytes::new(), at: 9, time_ms: 0 });
    let grant_lease = Command::new(Write::LeaseGrant { id: 1, ttl: 1 });
    let (with_keys, without) =
        (Command::new(Write::LeaseRevoke { id: 7 }), Command::new(Write::LeaseRevoke { id: 8 }));
    let denied = Some(AuthError::Denied);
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
        (Request::ClusterInfo, true, None),
        (Request::Hash, true, denied),
        (Request::ListAuth, true, denied),
        (Request::Passwords, true, denied),
        (Request::Backup, true, denied),
        (Request::User("bob"), true, None),
        (Request::User("root"), true, denied),
        (Request::User("nobody"), true, denied),
        (Request::Role("r"), true, None),
        (Request::Role("other"), true, denied),
    ] {
        let expected = anyone.then_some(AuthError::Anonymous);
        assert_eq!(fixture.authorize(&Principal::Anonymous, request), expected, "{request:?}");
        assert_eq!(fixture.authorize(&fixture.principal("bob"), request), bob, "{request:?}");
        assert_eq!(fixture.authorize(&fixture.principal("root"), request), None, "{request:?}");
        assert_eq!(fixture.authorize(&Principal::Operator, request), None, "{request:?}");
        let unknown_user = fixture.authorize(&fixture.principal("nobody"), request);
        assert_eq!(unknown_user, Some(AuthError::InvalidToken), "{request:?}");
    }
}

#[test]
fn monitoring_role_reads_cluster_info_but_no_keys() {
    let mut fixture = Fixture::new();
    let revision = fixture.0.revision();
    for (change, error) in [
        (add_role(MONITORING), AuthError::RoleExists),
        (delete_role(MONITORING), AuthError::BuiltIn),
        (grant(MONITORING, PermissionType::Read, one("k")), AuthError::BuiltIn),
    ] {
        assert_eq!(fixture.change(&change), Err(error), "{change:?}");
    }
    assert_eq!(fixture.0.revision(), revision);
    assert!(fixture.0.role(MONITORING).unwrap().permissions.is_empty());
    assert_eq!(fixture.0.roles().map(|(name, _)| name).collect::<Vec<_>>(), ["r"]);

    assert_eq!(fixture.change(&grant_role("bob", MONITORING)), Ok(1));
    let bob = fixture.principal("bob");
    for (request, expected) in [
        (Request::Hash, Some(AuthError::Denied)),
        (Request::ClusterInfo, None),
        (Request::Role(MONITORING), None),
        (Request::Read(&one("k")), Some(AuthError::Denied)),
        (Request::ListAuth, Some(AuthError::Denied)),
        (Request::Manage, Some(AuthError::Denied)),
        (Request::User("root"), Some(AuthError::Denied)),
    ] {
        assert_eq!(fixture.authorize(&bob, request), expected, "{request:?}");
    }
    let restored = AuthStore::decode(fixture.0.encode().unwrap().into()).unwrap();
    assert!(restored.user("bob").unwrap().roles.contains(MONITORING));
    assert_eq!(fixture.change(&grant("r", PermissionType::Read, KeyRange::From("\0".into()))), Ok(1));
    assert_eq!(fixture.authorize(&fixture.principal("bob"), Request::Hash), None);
    assert_eq!(fixture.change(&revoke_role("bob", MONITORING)), Ok(1));
    assert_eq!(fixture.authorize(&fixture.principal("bob"), Request::Hash), Some(AuthError::Denied));
}

#[test]
fn permissions_of_all_roles_are_merged() {
    let mut fixture = Fixture::new();
    fixture.change(&add_role("s")).unwrap();
    fixture.change(&grant_role("bob", "s")).unwrap();
    fixture.change(&grant("r", PermissionType::Read, between("a", "c"))).unwrap();
    assert!(fixture.bob_reads(&one("b")) && !fixture.bob_reads(&between("a", "e")));
    fixture.change(&grant("s", PermissionType::ReadWrite, between("c", "e"))).unwrap();
    assert!(fixture.bob_reads(&between("a", "e")));
    let bob = fixture.principal("bob");
    assert_eq!(fixture.authorize(&bob, Request::Write(&Command::put("d", "v"))), None);
    assert_eq!(fixture.authorize(&bob, Request::Write(&Command::put("b", "v"))), Some(AuthError::Denied));
    // A prefix does not cover an open-ended range.
    fixture.change(&grant("r", PermissionType::Read, KeyRange::prefix("foo"))).unwrap();
    assert!(fixture.bob_reads(&KeyRange::prefix("foo")) && !fixture.bob_reads(&KeyRange::From(key("foo"))));
    fixture.change(&grant("r", PermissionType::Read, KeyRange::From(key("\0")))).unwrap();
    assert!(fixture.bob_reads(&KeyRange::all()));
    fixture.change(&revoke_role("bob", "r")).unwrap();
    assert!(!fixture.bob_reads(&one("b")) && fixture.bob_reads(&one("d")));
}

#[test]
fn lease_attach_requires_write_permission_on_all_its_keys() {
    let mut fixture = Fixture::new();
    fixture.change(&grant("r", PermissionType::Write, between("a", "c"))).unwrap();
    let put = |lease| Command::new(Write::Put { key: key("a"), value: Bytes::new(), lease });
    let bob =
        |fixture: &Fixture, lease| fixture.authorize(&fixture.principal("bob"), Request::Write(&put(lease)));
    assert_eq!((bob(&fixture, 0), bob(&fixture, 8)), (None, None));
    assert_eq!(bob(&fixture, 7), Some(AuthError::Denied), "x is attached to it");
    fixture.change(&grant("r", PermissionType::Write, one("x"))).unwrap();
    assert_eq!(bob(&fixture, 7), None);
}

#[test]
fn roles_granting_returns_minimal_set() {
    let mut fixture = Fixture::new();
    for change in [
        add_role("s"),
        grant_role("bob", "s"),
        grant("r", PermissionType::Read, between("a", "c")),
        grant("s", PermissionType::ReadWrite, between("b", "e")),
    ] {
        fixture.change(&change).unwrap();
    }
    let granting =
        |permission_type, keys: &KeyRange| fixture.0.roles_granting("bob", permission_type, keys).unwrap();
    assert_eq!(granting(PermissionType::Read, &one("a")), ["r"]);
    assert_eq!(granting(PermissionType::Read, &between("a", "e")), ["r", "s"]);
    assert_eq!(granting(PermissionType::ReadWrite, &one("d")), ["s"]);
    assert_eq!(granting(PermissionType::Write, &one("a")), [""; 0]);
    assert_eq!(fixture.0.roles_granting("root", PermissionType::Write, &KeyRange::all()).unwrap(), ["root"]);
    assert_eq!(fixture.0.roles_granting("x", PermissionType::Read, &one("a")), Err(AuthError::UserNotFound));
}

#[test]
fn change_results_match_etcd() {
    let mut fixture = Fixture::new();
    let revoke = |keys| AuthChange::RevokeKeys { role: text("r"), keys };
    let password = |name: &str| AuthChange::SetPassword { name: text(name), hash: text("other") };
    let delete_role = |name: &str| AuthChange::DeleteRole { name: text(name) };
    for (change, expected) in [
        (add_user(""), Err(AuthError::EmptyUserName)),
        (add_user("bob"), Err(AuthError::UserExists)),
        (add_user("eve"), Ok(1)),
        (delete_user("x"), Err(AuthError::UserNotFound)),
        (password("x"), Err(AuthError::UserNotFound)),
        (password("eve"), Ok(1)),
        (grant_role("x", "r"), Err(AuthError::UserNotFound)),
        (grant_role("eve", "x"), Err(AuthError::RoleNotFound)),
        (grant_role("eve", "root"), Ok(1)),
        (grant_role("eve", "root"), Ok(0)),
        (revoke_role("eve", "r"), Err(AuthError::RoleNotGranted)),
        (revoke_role("eve", "root"), Ok(1)),
        (add_role(""), Err(AuthError::EmptyRoleName)),
        (add_role("r"), Err(AuthError::RoleExists)),
        (grant("x", PermissionType::Read, one("a")), Err(AuthError::RoleNotFound)),
        (grant("r", PermissionType::Read, one("")), Err(AuthError::NoKeys)),
        (grant("r", PermissionType::Read, between("b", "b")), Err(AuthError::NoKeys)),
        (grant("r", PermissionType::Read, between("a", "b")), Ok(1)),
        (grant("r", PermissionType::Write, between("a", "b")), Ok(1)),
        (grant("r", PermissionType::Write, between("a", "b")), Ok(1)),
        (revoke(between("a", "c")), Err(AuthError::PermissionNotGranted)),
        (revoke(one("a")), Err(AuthError::PermissionNotGranted)),
        (revoke(between("a", "b")), Ok(1)),
        (delete_role("x"), Err(AuthError::RoleNotFound)),
        // Root is protected while authentication is enabled.
        (delete_user("root"), Err(AuthError::RootRequired)),
        (delete_role("root"), Err(AuthError::RootRequired)),
        (revoke_role("root", "root"), Err(AuthError::RootRequired)),
        (AuthChange::Enable, Ok(0)),
        (AuthChange::Disable, Ok(1)),
        (AuthChange::Disable, Ok(0)),
        (revoke_role("root", "root"), Ok(1)),
        (AuthChange::Enable, Err(AuthError::NoRootRole)),
        (delete_user("root"), Ok(1)),
        (AuthChange::Enable, Err(AuthError::NoRootUser)),
        (delete_role("r"), Ok(1)),
    ] {
        assert_eq!(fixture.change(&change), expected, "{change:?}");
    }
    assert!(fixture.0.user("bob").unwrap().roles.is_empty(), "a deleted role is revoked from its users");
    assert_eq!(AuthStore::default().revision(), 1);
}

#[test]
fn grant_replaces_permission_on_same_range() {
    let mut fixture = Fixture::new();
    fixture.change(&grant("r", PermissionType::Read, between("b", "d"))).unwrap();
    fixture.change(&grant("r", PermissionType::Read, one("b"))).unwrap();
    fixture.change(&grant("r", PermissionType::Read, between("a", "b"))).unwrap();
    fixture.change(&grant("r", PermissionType::ReadWrite, between("b", "d"))).unwrap();
    let grants = &fixture.0.role("r").unwrap().permissions;
    // Permissions with the same start key stay in insertion order.
    let expected = [
        (between("a", "b"), PermissionType::Read),
        (between("b", "d"), PermissionType::ReadWrite),
        (one("b"), PermissionType::Read),
    ];
    assert_eq!(
        *grants,
        expected.map(|(keys, permission_type)| Permission { keys, permission: permission_type })
    );
}

#[test]
fn login_invalidated_by_user_deletion_password_change_or_auth_disable() {
    let login = |fixture: &Fixture| fixture.0.revision();
    let mut fixture = Fixture::new();
    let at = login(&fixture);
    fixture.change(&grant("r", PermissionType::Read, one("b"))).unwrap();
    assert!(fixture.0.is_login_valid("bob", at), "a permission change keeps the login valid");
    fixture.change(&AuthChange::SetPassword { name: text("bob"), hash: text("other") }).unwrap();
    assert!(!fixture.0.is_login_valid("bob", at));
    let at = login(&fixture);
    fixture.change(&delete_user("bob")).unwrap();
    assert!(!fixture.0.is_login_valid("bob", at));
    fixture.change(&add_user("bob")).unwrap();
    assert!(!fixture.0.is_login_valid("bob", at), "a recreated user is a different principal");
    let at = login(&fixture);
    fixture.change(&AuthChange::Disable).unwrap();
    fixture.change(&AuthChange::Enable).unwrap();
    assert!(!fixture.0.is_login_valid("bob", at) && fixture.0.is_login_valid("bob", login(&fixture)));
}

#[test]
fn hash_changes_with_contents() {
    let mut fixture = Fixture::new();
    let (first, other) = (fixture.0.hash(), Fixture::new().0.hash());
    assert!(first == other && first != 0 && AuthStore::default().hash() == 0);
    fixture.change(&grant("r", PermissionType::Read, one("b"))).unwrap();
    assert_ne!(fixture.0.hash(), first);
}

#[test]
fn auth_store_size_is_limited() {
    let mut rules = AuthStore::default();
    let long = AuthChange::AddUser { name: "n".repeat(MAX_BYTES), hash: String::new(), no_password: true };
    assert_eq!(rules.with_change(&long).unwrap().unwrap().encode(), Err(AuthError::TooMany));
    rules = rules.with_change(&add_user("root")).unwrap().unwrap();
    rules.encode().unwrap();
}

#[test]
fn debug_output_omits_password_hashes() {
    let change = AuthChange::AddUser { name: text("bob"), hash: text("secret"), no_password: false };
    let rules = AuthStore::default().with_change(&change).unwrap().unwrap();
    assert!(!format!("{change:?} {rules:?}").contains("secret"));
}

fn names() -> impl Strategy<Value = String> {
    prop_oneof![Just(text("root")), "[a-c]"]
}

fn changes() -> impl Strategy<Value = AuthChange> {
    let keys = || {
        let key = || "[a-c]".prop_map(Bytes::from);
        prop_oneof![
            key().prop_map(KeyRange::One),
            key().prop_map(KeyRange::From),
            (key(), key()).prop_map(|(start, end)| KeyRange::Between { start, end }),
        ]
    };
    let permission_type =
        prop_oneof![Just(PermissionType::Read), Just(PermissionType::Write), Just(PermissionType::ReadWrite)];
    prop_oneof![
        Just(AuthChange::Enable),
        Just(AuthChange::Disable),
        (names(), ".{0,3}", any::<bool>()).prop_map(|(name, hash, no_password)| AuthChange::AddUser {
            name,
            hash,
            no_password
        }),
        names().prop_map(|name| AuthChange::DeleteUser { name }),
        (names(), ".{0,3}").prop_map(|(name, hash)| AuthChange::SetPassword { name, hash }),
        (names(), names()).prop_map(|(user, role)| AuthChange::GrantRole { user, role }),
        (names(), names()).prop_map(|(user, role)| AuthChange::RevokeRole { user, role }),
        names().prop_map(|name| AuthChange::AddRole { name }),
        names().prop_map(|name| AuthChange::DeleteRole { name }),
        (names(), keys(), permission_type).prop_map(|(role, keys, permission_type)| AuthChange::GrantKeys {
            role,
            grant: Permission { keys, permission: permission_type }
        }),
        (names(), keys()).prop_map(|(role, keys)| AuthChange::RevokeKeys { role, keys }),
    ]
}

proptest! {
    #[test]
    fn store_and_changes_round_trip_and_root_keeps_access(
        changes in proptest::collection::vec(changes(), 0..24),
    ) {
        let mut rules = AuthStore::default();
        for change in changes {
            let mut stored = Vec::new();
            change.encode_to(&mut stored);
            let mut r = Reader::new(stored.into());
            prop_assert_eq!(&AuthChange::decode_from(&mut r).unwrap(), &change);
            r.finish().unwrap();
            if let Ok(Some(changed)) = rules.with_change(&change) {
                rules = changed;
            }
            let stored = rules.encode().unwrap();
            let read = AuthStore::decode(stored.clone().into()).unwrap();
            prop_assert_eq!(read.encode().unwrap(), stored);
            if rules.is_enabled() {
                let root = Principal::user("root", rules.revision());
                let mut none = |_, _: &Bytes| Ok::<_, Infallible>(None);
                prop_assert_eq!(rules.authorize(&root, Request::ListAuth, &mut none), Ok(None));
            }
        }
    }
}

#[test]
fn decoding_never_panics() {
    let stores = proptest::collection::vec(changes(), 0..24).prop_map(|changes| {
        let apply = |store: AuthStore, change| store.with_change(change).ok().flatten().unwrap_or(store);
        changes.iter().fold(AuthStore::default(), apply).encode().unwrap()
    });
    check_decoder(stores, |input| AuthStore::decode(input.into()).is_ok());

    let changes = changes().prop_map(|change| {
        let mut encoded = Vec::new();
        change.encode_to(&mut encoded);
        encoded
    });
    check_decoder(changes, |input| AuthChange::decode_from(&mut Reader::new(input.into())).is_ok());
}
