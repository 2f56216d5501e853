//! Conversion between the auth store and the users and roles in an etcd snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::auth::{
    AuthStore, FIRST_REVISION, MONITORING, Permission, PermissionType, ROOT, Role, User, is_valid_range,
};
use kvorum_core::codec::DecodeError;
use kvorum_core::keyspace::KeyRange;
use kvorum_etcd_snapshot as etcd;

/// Converts to etcd's format. etcd looks up every role of a user, so the built-in role is included,
/// without permissions, if any user has it.
pub(crate) fn to_etcd(store: &AuthStore) -> etcd::Auth {
    let users: Vec<_> = store
        .users()
        .map(|(name, user)| etcd::User {
            name: name.clone().into(),
            password: user.hash.clone().into(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(etcd::UserOptions { no_password: user.no_password }),
        })
        .collect();

    let mut roles: Vec<_> = store
        .roles()
        .map(|(name, role)| etcd::Role {
            name: name.clone().into(),
            permissions: role.permissions.iter().map(permission).collect(),
        })
        .collect();
    if store.users().any(|(_, user)| user.roles.contains(MONITORING)) {
        let name = Bytes::from_static(MONITORING.as_bytes());
        roles.push(etcd::Role { name, permissions: Vec::new() });
    }

    if users.is_empty() && roles.is_empty() && store.was_never_enabled() {
        return etcd::Auth::default();
    }
    let was_disabled = !store.is_enabled() && !store.was_never_enabled();
    etcd::Auth { enabled: store.is_enabled(), was_disabled, revision: store.revision(), users, roles }
}

/// Converts etcd's users and roles for a new cluster with the given `peer_key`. Also returns the number
/// of permissions skipped because they are invalid, duplicated, or belong to the built-in role.
///
/// The auth revision is preserved, so that JWTs issued at an older revision stay invalid.
///
/// # Errors
/// [`DecodeError::NotUtf8`] if a name or password hash is not UTF-8.
pub(crate) fn from_etcd(auth: etcd::Auth, peer_key: String) -> Result<(AuthStore, usize), DecodeError> {
    let has_any = auth.enabled || !auth.users.is_empty() || !auth.roles.is_empty();
    // The first revision is reserved for a store that has never changed.
    let revision = auth.revision.max(FIRST_REVISION + u64::from(has_any));
    if revision == FIRST_REVISION {
        return Ok((AuthStore::default(), 0));
    }

    let mut skipped = 0;
    let mut roles = BTreeMap::new();
    for etcd::Role { name, permissions } in auth.roles {
        let name = text("role name", &name)?;
        if name == MONITORING {
            skipped += permissions.len();
            continue;
        }

        // Keep the first valid permission on each range.
        let all = permissions.len();
        let mut known = BTreeSet::new();
        let grants = permissions.into_iter().filter_map(grant);
        let mut grants: Vec<_> = grants.filter(|grant| known.insert(grant.keys.clone())).collect();
        skipped += all - grants.len();
        grants.sort_by(|one, other| one.keys.start().cmp(other.keys.start()));
        roles.insert(name, Arc::new(Role { permissions: grants }));
    }

    let mut users = BTreeMap::new();
    for user in auth.users {
        // Drop unknown roles, or the user would silently gain one that is created later.
        let is_role = |role: &String| role == ROOT || role == MONITORING || roles.contains_key(role);
        let known = User::new(
            text("password hash", &user.password)?,
            user.options.is_some_and(|options| options.no_password),
            user.roles.into_iter().filter(is_role).collect(),
            revision,
        );
        users.insert(text("user name", &user.name)?, Arc::new(known));
    }

    Ok((AuthStore::imported(auth.enabled, auth.was_disabled, revision, peer_key, users, roles), skipped))
}

fn text(field: &'static str, bytes: &[u8]) -> Result<String, DecodeError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| DecodeError::NotUtf8 { field })
}

fn permission(grant: &Permission) -> etcd::Permission {
    let range_end = match &grant.keys {
        KeyRange::One(_) => Bytes::new(),
        KeyRange::From(_) => Bytes::from_static(b"\0"),
        KeyRange::Between { start: _, end } => end.clone(),
    };
    let kind = match grant.permission {
        PermissionType::Read => etcd::Permission::READ,
        PermissionType::Write => etcd::Permission::WRITE,
        PermissionType::ReadWrite => etcd::Permission::READ_WRITE,
    };
    etcd::Permission { kind, key: grant.keys.start().clone(), range_end }
}

/// Converts an etcd permission; `None` if its type or range is invalid.
fn grant(permission: etcd::Permission) -> Option<Permission> {
    let etcd::Permission { kind, key, range_end } = permission;
    let right = match kind {
        etcd::Permission::READ => PermissionType::Read,
        etcd::Permission::WRITE => PermissionType::Write,
        etcd::Permission::READ_WRITE => PermissionType::ReadWrite,
        _ => return None,
    };
    let keys = KeyRange::from_etcd(key, range_end);
    is_valid_range(&keys).then_some(Permission { keys, permission: right })
}

#[cfg(test)]
mod tests {
    use kvorum_core::auth::AuthChange;

    use super::*;

    fn text(text: &str) -> String {
        text.to_owned()
    }

    fn rules() -> AuthStore {
        let grant = |keys, right| AuthChange::GrantKeys {
            role: text("r"),
            grant: Permission { keys, permission: right },
        };
        let grant_role = |user, role| AuthChange::GrantRole { user: text(user), role: text(role) };
        let changes = [
            AuthChange::AddUser { name: text(ROOT), hash: text("$2a$04$hash"), no_password: false },
            AuthChange::AddUser { name: text("bob"), hash: String::new(), no_password: true },
            AuthChange::AddRole { name: text("r") },
            grant(KeyRange::From("c".into()), PermissionType::ReadWrite),
            grant(KeyRange::One("a".into()), PermissionType::Read),
            grant(KeyRange::prefix("b"), PermissionType::Write),
            grant_role("bob", "r"),
            grant_role("bob", MONITORING),
            grant_role(ROOT, ROOT),
            AuthChange::Enable,
        ];
        changes.iter().fold(AuthStore::default(), |rules, change| rules.with_change(change).unwrap().unwrap())
    }

    #[test]
    fn auth_store_round_trips_through_etcd_format() {
        let before = rules();
        let (after, skipped) = from_etcd(to_etcd(&before), text("key")).unwrap();
        assert_eq!((to_etcd(&after), skipped), (to_etcd(&before), 0));
        assert_eq!((after.peer_key(), after.revision()), (Some("key"), before.revision()));
        assert_eq!(after.role("r"), before.role("r"));
        // A login at an older revision may belong to a different user of that name.
        let revision = after.revision();
        assert!(after.is_login_valid("bob", revision) && !after.is_login_valid("bob", revision - 1));
        assert_eq!(to_etcd(&AuthStore::decode(after.encode().unwrap().into()).unwrap()), to_etcd(&after));
    }

    #[test]
    fn auth_disable_survives_etcd_format() {
        let disabled = rules().with_change(&AuthChange::Disable).unwrap().unwrap();
        let never_enabled = disabled.as_never_enabled().unwrap();
        for before in [disabled, never_enabled] {
            let (after, _) = from_etcd(to_etcd(&before), text("key")).unwrap();
            assert_eq!((after.is_enabled(), after.was_never_enabled()), (false, before.was_never_enabled()));
        }
    }

    #[test]
    fn etcd_without_users_imports_as_default_store() {
        for revision in [0, 1] {
            let auth = etcd::Auth { revision, ..etcd::Auth::default() };
            let (rules, _) = from_etcd(auth, text("key")).unwrap();
            assert_eq!((rules.revision(), rules.hash(), rules.peer_key()), (1, 0, None));
        }
    }

    #[test]
    fn import_skips_invalid_permissions_and_unknown_roles() {
        let permission = |kind, key: &'static str, range_end: &'static str| etcd::Permission {
            kind,
            key: key.into(),
            range_end: range_end.into(),
        };
        let role = |name: &'static str, permissions| etcd::Role { name: name.into(), permissions };
        let valid = permission(etcd::Permission::READ, "a", "b");
        let user = etcd::User { name: "eve".into(), roles: vec![text("r"), text("s")], ..Default::default() };
        let permissions = vec![
            permission(etcd::Permission::READ, "b", "a"),
            permission(9, "a", ""),
            valid.clone(),
            permission(etcd::Permission::WRITE, "a", "b"),
        ];
        let auth = etcd::Auth {
            enabled: true,
            was_disabled: false,
            revision: 0,
            users: vec![user],
            roles: vec![role("r", permissions), role(MONITORING, vec![valid])],
        };
        let (rules, skipped) = from_etcd(auth.clone(), text("key")).unwrap();
        assert_eq!((skipped, rules.role("r").unwrap().permissions.len()), (4, 1));
        assert_eq!(rules.user("eve").unwrap().roles, [text("r")].into());
        assert!(rules.is_enabled() && rules.hash() != 0, "the store must differ from the default one");

        let non_utf8 = etcd::User { name: Bytes::from_static(&[0xff]), ..Default::default() };
        let result = from_etcd(etcd::Auth { users: vec![non_utf8], ..auth }, text("key"));
        assert_eq!(result.map(drop).unwrap_err(), DecodeError::NotUtf8 { field: "user name" });
    }
}
