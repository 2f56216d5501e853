//! The auth store: all users and roles, their changes, and authorization against them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    AuthChange, AuthError, Denial, MONITORING, Principal, Proof, ROOT, Request, RequiredPermission, TokenId,
};
use crate::codec::{DecodeError, Encode, Reader, Writer as _};
use crate::keyspace::{KeyRange, KeySet};

mod encoding;
mod user;

pub use user::{OldPassword, User};

/// Revision of an auth store that has never changed, as in etcd.
pub const FIRST_REVISION: u64 = 1;

/// Returns the first key at or after the given one that is attached to the lease.
type LeaseKeyLookup<'a, E> = dyn FnMut(i64, &Bytes) -> Result<Option<Bytes>, E> + 'a;

/// The kind of access that a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PermissionType {
    /// Read only.
    Read,
    /// Write only.
    Write,
    /// Read and write.
    ReadWrite,
}

impl PermissionType {
    /// Returns its name in etcdctl and the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ReadWrite => "readwrite",
        }
    }

    /// Returns whether it allows reads.
    pub fn allows_read(self) -> bool {
        self != Self::Write
    }

    /// Returns whether it allows writes.
    pub fn allows_write(self) -> bool {
        self != Self::Read
    }
}

/// A permission on a key range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The key range.
    pub keys: KeyRange,
    /// The kind of access allowed.
    pub permission: PermissionType,
}

impl Encode for Permission {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.keys).tag(match self.permission {
            PermissionType::Read => 1,
            PermissionType::Write => 2,
            PermissionType::ReadWrite => 3,
        });
    }
}

impl Permission {
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        let keys = KeyRange::decode_from(r)?;
        let right = match r.u8("permission type")? {
            1 => PermissionType::Read,
            2 => PermissionType::Write,
            3 => PermissionType::ReadWrite,
            tag => return Err(DecodeError::UnknownTag { field: "permission type", tag }),
        };
        Ok(Self { keys, permission: right })
    }
}

/// A set of permissions that can be granted to users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    /// The permissions, sorted by start key.
    pub permissions: Vec<Permission>,
}

/// Union of the permissions of a user's roles.
#[derive(Debug, Clone, Default)]
struct MergedPermissions {
    read: KeySet,
    write: KeySet,
}

impl MergedPermissions {
    fn add(&mut self, role: &Role) {
        for grant in &role.permissions {
            if grant.permission.allows_read() {
                self.read.add(&grant.keys);
            }
            if grant.permission.allows_write() {
                self.write.add(&grant.keys);
            }
        }
    }
}

/// Users, roles, and whether authentication is enabled.
///
/// It is copy-on-write: a change produces a new store, so a reader always authorizes against one consistent
/// version.
#[derive(Clone)]
pub struct AuthStore {
    enabled: bool,
    revision: u64,
    /// Auth revision at which authentication was last disabled. Tokens issued before it are invalid.
    min_login_revision: u64,
    /// The key with which members authenticate each other; empty until the first auth change.
    peer_key: String,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<Role>>,
    /// Hash of the whole store, computed on first use.
    hash: OnceLock<u64>,
}

impl Default for AuthStore {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: FIRST_REVISION,
            min_login_revision: 0,
            peer_key: String::new(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            hash: OnceLock::new(),
        }
    }
}

impl fmt::Debug for AuthStore {
    /// Prints only a summary, to keep password hashes out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthStore")
            .field("enabled", &self.enabled)
            .field("revision", &self.revision)
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish_non_exhaustive()
    }
}

impl AuthStore {
    /// Assembles the store of another cluster, at its auth `revision`. If authentication `was_disabled` there, earlier
    /// logins stay invalid.
    pub fn imported(
        enabled: bool,
        was_disabled: bool,
        revision: u64,
        peer_key: String,
        users: BTreeMap<String, Arc<User>>,
        roles: BTreeMap<String, Arc<Role>>,
    ) -> Self {
        let min_login_revision = if was_disabled { revision } else { 0 };
        Self { enabled, revision, min_login_revision, peer_key, users, roles, hash: OnceLock::new() }
    }

    /// Returns whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns whether authentication has never been enabled.
    pub fn was_never_enabled(&self) -> bool {
        !self.enabled && self.min_login_revision == 0
    }

    /// Returns a copy that [was never enabled](Self::was_never_enabled), if authentication was enabled and
    /// then disabled. It is for a restored cluster, which has no earlier logins to invalidate.
    pub fn as_never_enabled(&self) -> Option<Self> {
        if self.enabled || self.was_never_enabled() {
            return None;
        }
        Some(Self { min_login_revision: 0, hash: OnceLock::new(), ..self.clone() })
    }

    /// Returns a number that grows with every change to users, roles or the authentication setting. The auth revision
    /// alone misses that authentication is enabled.
    pub fn version(&self) -> u64 {
        self.revision.saturating_mul(2).saturating_add(u64::from(self.enabled))
    }

    /// Returns the auth revision, which counts changes to the store.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the secret key with which members authenticate each other, or `None` if it is not set yet.
    pub fn peer_key(&self) -> Option<&str> {
        Some(self.peer_key.as_str()).filter(|key| !key.is_empty())
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> impl Iterator<Item = (&String, &User)> {
        self.users.iter().map(|(name, user)| (name, &**user))
    }

    /// Returns the user with this name.
    ///
    /// # Errors
    /// [`AuthError::UserNotFound`] if there is none.
    pub fn user(&self, name: &str) -> Result<&User, AuthError> {
        self.users.get(name).map(|user| &**user).ok_or(AuthError::UserNotFound)
    }

    /// Returns all roles, sorted by name.
    pub fn roles(&self) -> impl Iterator<Item = (&String, &Role)> {
        self.roles.iter().map(|(name, role)| (name, &**role))
    }

    /// Returns the role with this name.
    ///
    /// # Errors
    /// [`AuthError::RoleNotFound`] if there is none.
    pub fn role(&self, name: &str) -> Result<&Role, AuthError> {
        /// The built-in role has no key permissions.
        static BUILT_IN: Role = Role { permissions: Vec::new() };
        if name == MONITORING {
            return Ok(&BUILT_IN);
        }
        self.roles.get(name).map(|role| &**role).ok_or(AuthError::RoleNotFound)
    }

    /// Returns whether a password of user `name` that was verified at auth revision `at` is still valid.
    pub fn is_login_valid(&self, name: &str, at: u64) -> bool {
        self.accepts(name, at, Proof::Password)
    }

    /// Returns whether the `proof` that user `name` gave at auth revision `at` is still valid.
    pub fn accepts(&self, name: &str, at: u64, proof: Proof) -> bool {
        at >= self.min_login_revision && self.users.get(name).is_some_and(|user| user.accepts(at, proof))
    }

    /// Authorizes `request` for `principal`. Returns the reason for denying it, or `None` if it is allowed.
    ///
    /// # Errors
    /// Any error that `attached` returns.
    pub fn authorize<E>(
        &self,
        principal: &Principal,
        request: Request<'_>,
        attached: &mut LeaseKeyLookup<'_, E>,
    ) -> Result<Option<AuthError>, E> {
        if !self.enabled {
            return Ok(None);
        }

        let user = match principal {
            Principal::Operator => return Ok(None),
            Principal::Anonymous => None,
            Principal::User { name, at, proof } => {
                if !self.accepts(name, *at, *proof) {
                    return Ok(Some(AuthError::InvalidToken));
                }
                self.users.get(name).map(|user| (name, &**user))
            }
        };

        // An anonymous request is denied only if it requires a permission.
        let mut check = |required: RequiredPermission<'_>| match user {
            None => Err(CheckError::Denied(AuthError::Anonymous)),
            Some((name, user)) => match self.has_permission(name, user, &required, attached) {
                Ok(true) => Ok(()),
                Ok(false) => Err(CheckError::Denied(AuthError::Denied)),
                Err(error) => Err(CheckError::LookupFailed(error)),
            },
        };
        match request.required_permissions(&mut check) {
            Ok(()) => Ok(None),
            Err(CheckError::Denied(denial)) => Ok(Some(denial)),
            Err(CheckError::LookupFailed(error)) => Err(error),
        }
    }

    /// Explains why [`Self::authorize`] has denied `request` to the user `name`. Returns `None` if it no longer
    /// would, or if `attached` fails.
    pub fn explain_denial<E>(
        &self,
        name: &str,
        request: Request<'_>,
        attached: &mut LeaseKeyLookup<'_, E>,
    ) -> Option<Denial> {
        let user = self.users.get(name)?;
        let mut check =
            |required: RequiredPermission<'_>| match self.has_permission(name, user, &required, attached) {
                Ok(true) => Ok(()),
                Ok(false) => Err(Some(Denial::new(name, &required))),
                Err(_) => Err(None),
            };
        request.required_permissions(&mut check).err()?
    }

    /// Authorizes a read of `keys`. Returns the reason for denying it, or `None` if it is allowed.
    pub fn authorize_read(&self, principal: &Principal, keys: &KeyRange) -> Option<AuthError> {
        // Reads never look up lease keys.
        let mut none = |_, _: &Bytes| Ok::<_, Infallible>(None);
        let Ok(denial) = self.authorize(principal, Request::Read(keys), &mut none);
        denial
    }

    /// Returns whether the user has the required permission.
    fn has_permission<E>(
        &self,
        name: &str,
        user: &User,
        required: &RequiredPermission<'_>,
        attached: &mut LeaseKeyLookup<'_, E>,
    ) -> Result<bool, E> {
        if user.is_root() {
            return Ok(true);
        }
        let merged = user.merged.get_or_init(|| self.merge_permissions(&user.roles));
        match required {
            RequiredPermission::Authenticated => Ok(true),
            RequiredPermission::Read(keys) => Ok(merged.read.covers(keys)),
            RequiredPermission::Write(keys) => Ok(merged.write.covers(keys)),
            RequiredPermission::ReadLeaseKeys(lease) => {
                covers_lease_keys(&merged.read, |from| attached(*lease, from))
            }
            RequiredPermission::WriteLeaseKeys(lease) => {
                covers_lease_keys(&merged.write, |from| attached(*lease, from))
            }
            RequiredPermission::IsUser(other) => Ok(name == *other),
            RequiredPermission::HasRole(role) => Ok(user.roles.contains(*role)),
            RequiredPermission::Monitoring => Ok(user.roles.contains(MONITORING)),
            RequiredPermission::Root => Ok(false),
        }
    }

    fn merge_permissions(&self, roles: &BTreeSet<String>) -> MergedPermissions {
        let mut merged = MergedPermissions::default();
        for role in roles.iter().filter_map(|name| self.roles.get(name)) {
            merged.add(role);
        }
        merged
    }

    /// Returns a minimal set of the user's roles that together grant `permission_type` on `keys`, or none if
    /// the user lacks that permission.
    ///
    /// # Errors
    /// [`AuthError::UserNotFound`] if there is no such user.
    pub fn roles_granting(
        &self,
        name: &str,
        permission_type: PermissionType,
        keys: &KeyRange,
    ) -> Result<Vec<String>, AuthError> {
        let user = self.user(name)?;
        if user.is_root() {
            return Ok(vec![ROOT.to_owned()]);
        }

        let covers = |merged: &MergedPermissions| {
            (!permission_type.allows_read() || merged.read.covers(keys))
                && (!permission_type.allows_write() || merged.write.covers(keys))
        };
        if !covers(&self.merge_permissions(&user.roles)) {
            return Ok(Vec::new());
        }

        let mut granting = user.roles.clone();
        // Drop every role that the others make redundant.
        for role in &user.roles {
            let mut others = granting.clone();
            others.remove(role);
            if covers(&self.merge_permissions(&others)) {
                granting = others;
            }
        }
        Ok(granting.into_iter().collect())
    }

    /// Returns the store with `change` applied, or `None` if the change is a no-op.
    ///
    /// # Errors
    /// The [`AuthError`] that says why the change is invalid.
    pub fn with_change(&self, change: &AuthChange) -> Result<Option<Self>, AuthError> {
        // Change a copy, which is discarded if the change turns out to be invalid.
        let revision = self.revision.saturating_add(1);
        let mut store = Self { revision, hash: OnceLock::new(), ..self.clone() };

        match change {
            // These two keep the auth revision.
            AuthChange::Enable => return self.with_auth_enabled(),
            AuthChange::SetPeerKey { key } => return Ok(self.with_first_peer_key(key)),

            AuthChange::Disable if !self.enabled => return Ok(None),
            AuthChange::Disable => store.disable(),
            AuthChange::AddUser { name, hash, no_password } => store.add_user(name, hash, *no_password)?,
            AuthChange::DeleteUser { name } => store.delete_user(name)?,
            AuthChange::SetPassword { name, hash } => store.set_password(name, hash)?,
            AuthChange::RotatePassword { name, hash } => {
                store.change_user(name, |user| user.rotate_password(hash, revision))??;
            }
            AuthChange::DropOldPassword { name } if self.user(name)?.old_password.is_none() => {
                return Ok(None);
            }
            AuthChange::DropOldPassword { name } => store.change_user(name, User::drop_old_password)?,
            AuthChange::GrantRole { user, role } => {
                let is_new = store.grant_role(user, role)?;
                if !is_new {
                    return Ok(None);
                }
            }
            AuthChange::RevokeRole { user, role } => store.revoke_role(user, role)?,
            AuthChange::AddRole { name } => store.add_role(name)?,
            AuthChange::DeleteRole { name } => store.delete_role(name)?,
            AuthChange::GrantKeys { role, grant } => store.grant_keys(role, grant)?,
            AuthChange::RevokeKeys { role, keys } => store.revoke_keys(role, keys)?,
        }
        Ok(Some(store))
    }

    /// Returns the store after a logout, or `None` if the user does not exist or the token has already ended. The auth
    /// revision stays, so that a logout outdates no JWT.
    pub fn with_ended_token(&self, name: &str, token: TokenId) -> Option<Self> {
        if self.users.get(name)?.ended_tokens.contains(&token) {
            return None;
        }
        let mut store = self.clone();
        store.change_user(name, |user| user.end_token(token)).ok()?;
        Some(store)
    }

    fn with_auth_enabled(&self) -> Result<Option<Self>, AuthError> {
        if self.enabled {
            return Ok(None);
        }
        let root = self.users.get(ROOT).ok_or(AuthError::NoRootUser)?;
        if !root.is_root() {
            return Err(AuthError::NoRootRole);
        }
        Ok(Some(Self { enabled: true, hash: OnceLock::new(), ..self.clone() }))
    }

    /// Returns the store with the peer key set, or `None` if it already has one or `key` is empty.
    fn with_first_peer_key(&self, key: &str) -> Option<Self> {
        if !self.peer_key.is_empty() || key.is_empty() {
            return None;
        }
        // The revision stays the same, since no permission changes.
        Some(Self { peer_key: key.to_owned(), hash: OnceLock::new(), ..self.clone() })
    }

    /// Disables authentication, and invalidates all earlier logins.
    fn disable(&mut self) {
        self.enabled = false;
        self.min_login_revision = self.revision;

        // A login with an old password counts as made just before its rotation, which must therefore be later.
        let next = self.revision.saturating_add(1);
        for user in self.users.values_mut().filter(|user| user.old_password.is_some()) {
            if let Some(old) = &mut Arc::make_mut(user).old_password {
                old.replaced_at = next;
                self.revision = next;
            }
        }
    }

    fn add_user(&mut self, name: &str, hash: &str, no_password: bool) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::EmptyUserName);
        }
        if self.users.contains_key(name) {
            return Err(AuthError::UserExists);
        }

        let user = User::new(hash.to_owned(), no_password, BTreeSet::new(), self.revision);
        self.users.insert(name.to_owned(), Arc::new(user));
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), AuthError> {
        self.protect_root(name == ROOT)?;
        self.users.remove(name).ok_or(AuthError::UserNotFound)?;
        Ok(())
    }

    /// Sets the password hash of a user, and invalidates the user's old password and earlier logins.
    fn set_password(&mut self, name: &str, hash: &str) -> Result<(), AuthError> {
        let revision = self.revision;
        self.change_user(name, |user| {
            *user = User::new(hash.to_owned(), user.no_password, std::mem::take(&mut user.roles), revision);
        })
    }

    /// Grants `role` to `user`. Returns `false` if the user already has it.
    fn grant_role(&mut self, user: &str, role: &str) -> Result<bool, AuthError> {
        let existing = self.user(user)?;
        // The root role can be granted without having been added.
        if role != ROOT {
            self.role(role)?;
        }
        if existing.roles.contains(role) {
            return Ok(false);
        }

        self.change_user(user, |user| _ = user.roles.insert(role.to_owned()))?;
        Ok(true)
    }

    fn revoke_role(&mut self, user: &str, role: &str) -> Result<(), AuthError> {
        self.protect_root(user == ROOT && role == ROOT)?;
        if !self.user(user)?.roles.contains(role) {
            return Err(AuthError::RoleNotGranted);
        }
        self.change_user(user, |user| _ = user.roles.remove(role))
    }

    fn add_role(&mut self, name: &str) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::EmptyRoleName);
        }
        if name == MONITORING || self.roles.contains_key(name) {
            return Err(AuthError::RoleExists);
        }
        self.roles.insert(name.to_owned(), Arc::default());
        Ok(())
    }

    /// Deletes a role, and revokes it from all users.
    fn delete_role(&mut self, name: &str) -> Result<(), AuthError> {
        self.protect_root(name == ROOT)?;
        protect_built_in(name)?;
        self.roles.remove(name).ok_or(AuthError::RoleNotFound)?;
        self.change_users_with_role(name, |user| _ = user.roles.remove(name));
        Ok(())
    }

    /// Adds a permission to `role`, replacing any on exactly the same keys.
    fn grant_keys(&mut self, role: &str, grant: &Permission) -> Result<(), AuthError> {
        protect_built_in(role)?;
        if !is_valid_range(&grant.keys) {
            return Err(AuthError::NoKeys);
        }

        self.change_role(role, |role| {
            // Match etcd's order: permissions with the same start key stay in insertion order.
            if let Some(existing) = role.permissions.iter_mut().find(|old| old.keys == grant.keys) {
                existing.permission = grant.permission;
            } else {
                role.permissions.push(grant.clone());
                role.permissions.sort_by(|one, other| one.keys.start().cmp(other.keys.start()));
            }
            Ok(())
        })
    }

    /// Removes the permission on exactly `keys` from `role`.
    fn revoke_keys(&mut self, role: &str, keys: &KeyRange) -> Result<(), AuthError> {
        self.change_role(role, |role| {
            let before = role.permissions.len();
            role.permissions.retain(|existing| existing.keys != *keys);
            if role.permissions.len() == before {
                return Err(AuthError::PermissionNotGranted);
            }
            Ok(())
        })
    }

    /// Rejects a change that would lock out the `root` user.
    fn protect_root(&self, is_root: bool) -> Result<(), AuthError> {
        if self.enabled && is_root { Err(AuthError::RootRequired) } else { Ok(()) }
    }

    fn change_user<T>(&mut self, name: &str, change: impl FnOnce(&mut User) -> T) -> Result<T, AuthError> {
        let user = self.users.get_mut(name).ok_or(AuthError::UserNotFound)?;
        let user = Arc::make_mut(user);
        user.merged = OnceLock::new();
        Ok(change(user))
    }

    fn change_role(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Role) -> Result<(), AuthError>,
    ) -> Result<(), AuthError> {
        let role = self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)?;
        change(Arc::make_mut(role))?;
        self.change_users_with_role(name, |_| {});
        Ok(())
    }

    /// Applies `change` to every user who has the role `name`, and clears their cached permissions.
    fn change_users_with_role(&mut self, name: &str, change: impl Fn(&mut User)) {
        for user in self.users.values_mut().filter(|user| user.roles.contains(name)) {
            let user = Arc::make_mut(user);
            change(user);
            user.merged = OnceLock::new();
        }
    }
}

/// Why the permission checks of a request stopped early.
enum CheckError<E> {
    Denied(AuthError),
    /// The check depends on a lease's keys, which could not be read.
    LookupFailed(E),
}

/// Rejects a change to the built-in role.
fn protect_built_in(role: &str) -> Result<(), AuthError> {
    if role == MONITORING { Err(AuthError::BuiltIn) } else { Ok(()) }
}

/// Returns whether the range is non-empty and its start key is not empty.
pub fn is_valid_range(keys: &KeyRange) -> bool {
    !keys.start().is_empty() && keys.end().is_none_or(|end| end > *keys.start())
}

/// Returns whether `permitted` contains every key of a lease. Does about one lookup per range in `permitted`,
/// however many keys the lease has.
fn covers_lease_keys<E>(
    permitted: &KeySet,
    mut attached: impl FnMut(&Bytes) -> Result<Option<Bytes>, E>,
) -> Result<bool, E> {
    if permitted.covers(&KeyRange::all()) {
        return Ok(true);
    }
    let mut from = Bytes::new();
    while let Some(outside) = permitted.first_outside(&from) {
        match attached(&outside)? {
            Some(key) if !permitted.contains(&key) => return Ok(false),
            Some(key) => from = key,
            None => return Ok(true),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests;
