//! Users and roles as a snapshot of etcd holds them, both ways.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kvorum_etcd_snapshot as etcd;

use super::{FIRST_REVISION, Grant, MONITORING, ROOT, Right, Role, Rules, User, has_keys};
use crate::codec::DecodeError;
use crate::keyspace::KeyRange;

impl Rules {
    /// All of them as etcd keeps them. It asks for each role that a user has, so the built-in one is
    /// among them where it was granted; it has no rights to keys there either.
    pub fn to_etcd(&self) -> etcd::Auth {
        let users: Vec<_> = self
            .users()
            .map(|(name, user)| etcd::User {
                name: name.clone().into(),
                password: user.hash.clone().into(),
                roles: user.roles.iter().cloned().collect(),
                options: Some(etcd::UserOptions { no_password: user.no_password }),
            })
            .collect();
        let mut roles: Vec<_> = self
            .roles()
            .map(|(name, role)| etcd::Role {
                name: name.clone().into(),
                permissions: role.grants.iter().map(permission).collect(),
            })
            .collect();
        if self.users().any(|(_, user)| user.roles.contains(MONITORING)) {
            let name = Bytes::from_static(MONITORING.as_bytes());
            roles.push(etcd::Role { name, permissions: Vec::new() });
        }
        if users.is_empty() && roles.is_empty() && !self.is_enabled() {
            return etcd::Auth::default();
        }
        etcd::Auth { enabled: self.is_enabled(), revision: self.revision(), users, roles }
    }

    /// The rules that an etcd had, for a new cluster whose members share `members_key`; and how many
    /// rights are left out, because they are to no key, or of the built-in role.
    ///
    /// They keep their revision, so that tokens which were signed at an earlier one stay invalid.
    ///
    /// # Errors
    /// [`DecodeError::NotUtf8`] for a name or a hash that is no text.
    pub fn of_etcd(auth: etcd::Auth, members_key: String) -> Result<(Self, usize), DecodeError> {
        let has_any = auth.enabled || !auth.users.is_empty() || !auth.roles.is_empty();
        // At the first revision nobody has changed them yet.
        let revision = auth.revision.max(FIRST_REVISION + u64::from(has_any));
        if revision == FIRST_REVISION {
            return Ok((Self::default(), 0));
        }
        let mut left_out = 0;
        let mut roles = BTreeMap::new();
        for etcd::Role { name, permissions } in auth.roles {
            let name = text("the name of a role", &name)?;
            if name == MONITORING {
                left_out += permissions.len();
                continue;
            }
            let all = permissions.len();
            let mut known = BTreeSet::new();
            let grants = permissions.into_iter().filter_map(grant);
            let mut grants: Vec<_> = grants.filter(|grant| known.insert(grant.keys.clone())).collect();
            left_out += all - grants.len();
            grants.sort_by(|one, other| one.keys.start().cmp(other.keys.start()));
            roles.insert(name, Arc::new(Role { grants }));
        }
        let mut users = BTreeMap::new();
        for user in auth.users {
            // Else some would have a role already when it is made later.
            let is_role = |role: &String| role == ROOT || role == MONITORING || roles.contains_key(role);
            let known = User {
                hash: text("the hash of a password", &user.password)?,
                no_password: user.options.is_some_and(|options| options.no_password),
                roles: user.roles.into_iter().filter(is_role).collect(),
                since: revision,
                rights: OnceLock::new(),
            };
            users.insert(text("the name of a user", &user.name)?, Arc::new(known));
        }
        let enabled = auth.enabled;
        let all =
            Self { enabled, revision, logins_since: 0, members_key, users, roles, hash: OnceLock::new() };
        Ok((all, left_out))
    }
}

fn text(field: &'static str, bytes: &[u8]) -> Result<String, DecodeError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| DecodeError::NotUtf8 { field })
}

fn permission(grant: &Grant) -> etcd::Permission {
    let range_end = match &grant.keys {
        KeyRange::One(_) => Bytes::new(),
        KeyRange::From(_) => Bytes::from_static(b"\0"),
        KeyRange::Between { start: _, end } => end.clone(),
    };
    let kind = match grant.permission {
        Right::Read => etcd::Permission::READ,
        Right::Write => etcd::Permission::WRITE,
        Right::ReadWrite => etcd::Permission::READ_WRITE,
    };
    etcd::Permission { kind, key: grant.keys.start().clone(), range_end }
}

/// The right that a permission gives; `None` if it is one to no key.
fn grant(permission: etcd::Permission) -> Option<Grant> {
    let etcd::Permission { kind, key, range_end } = permission;
    let right = match kind {
        etcd::Permission::READ => Right::Read,
        etcd::Permission::WRITE => Right::Write,
        etcd::Permission::READ_WRITE => Right::ReadWrite,
        _ => return None,
    };
    let keys = KeyRange::named(key, range_end);
    has_keys(&keys).then_some(Grant { keys, permission: right })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::AccessChange;

    fn text(text: &str) -> String {
        text.to_owned()
    }

    fn rules() -> Rules {
        let grant = |keys, right| AccessChange::GrantKeys {
            role: text("r"),
            grant: Grant { keys, permission: right },
        };
        let grant_role = |user, role| AccessChange::GrantRole { user: text(user), role: text(role) };
        let changes = [
            AccessChange::AddUser { name: text(ROOT), hash: text("$2a$04$hash"), no_password: false },
            AccessChange::AddUser { name: text("bob"), hash: String::new(), no_password: true },
            AccessChange::AddRole { name: text("r") },
            grant(KeyRange::From("c".into()), Right::ReadWrite),
            grant(KeyRange::One("a".into()), Right::Read),
            grant(KeyRange::prefix("b"), Right::Write),
            grant_role("bob", "r"),
            grant_role("bob", MONITORING),
            grant_role(ROOT, ROOT),
            AccessChange::Enable,
        ];
        changes.iter().fold(Rules::default(), |rules, change| rules.changed(change).unwrap().unwrap())
    }

    #[test]
    fn rules_come_back_from_etcd_as_they_went_there() {
        let before = rules();
        let (after, left_out) = Rules::of_etcd(before.to_etcd(), text("key")).unwrap();
        assert_eq!((after.to_etcd(), left_out), (before.to_etcd(), 0));
        assert_eq!((after.members_key(), after.revision()), (Some("key"), before.revision()));
        assert_eq!(after.role("r"), before.role("r"));
        // A login at an earlier revision may be that of somebody else.
        let revision = after.revision();
        assert!(after.recognizes("bob", revision) && !after.recognizes("bob", revision - 1));
        assert_eq!(Rules::decode(after.encode().unwrap().into()).unwrap().to_etcd(), after.to_etcd());
    }

    #[test]
    fn an_etcd_without_users_leaves_rules_that_nobody_has_changed() {
        for revision in [0, 1] {
            let auth = etcd::Auth { revision, ..etcd::Auth::default() };
            let (rules, _) = Rules::of_etcd(auth, text("key")).unwrap();
            assert_eq!((rules.revision(), rules.hash(), rules.members_key()), (1, 0, None));
        }
    }

    #[test]
    fn rights_to_no_key_and_roles_that_are_not_there_are_left_out() {
        let permission = |kind, key: &'static str, range_end: &'static str| etcd::Permission {
            kind,
            key: key.into(),
            range_end: range_end.into(),
        };
        let role = |name: &'static str, permissions| etcd::Role { name: name.into(), permissions };
        let sound = permission(etcd::Permission::READ, "a", "b");
        let user = etcd::User { name: "eve".into(), roles: vec![text("r"), text("s")], ..Default::default() };
        let permissions = vec![
            permission(etcd::Permission::READ, "b", "a"),
            permission(9, "a", ""),
            sound.clone(),
            permission(etcd::Permission::WRITE, "a", "b"),
        ];
        let auth = etcd::Auth {
            enabled: true,
            revision: 0,
            users: vec![user],
            roles: vec![role("r", permissions), role(MONITORING, vec![sound])],
        };
        let (rules, left_out) = Rules::of_etcd(auth.clone(), text("key")).unwrap();
        assert_eq!((left_out, rules.role("r").unwrap().grants.len()), (4, 1));
        assert_eq!(rules.user("eve").unwrap().roles, [text("r")].into());
        assert!(rules.is_enabled() && rules.hash() != 0, "they differ from those that nobody has changed");

        let nameless = etcd::User { name: Bytes::from_static(&[0xff]), ..Default::default() };
        let refused = Rules::of_etcd(etcd::Auth { users: vec![nameless], ..auth }, text("key"));
        assert_eq!(refused.map(drop).unwrap_err(), DecodeError::NotUtf8 { field: "the name of a user" });
    }
}
