//! All users and roles: what they are, how they change, and what they allow.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::{AccessChange, AccessRefusal, Author, MONITORING, Need, ROOT, Request};
use crate::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned};
use crate::keyspace::{KeyRange, KeySet};

mod etcd;

const RULES_VERSION: u8 = 1;
/// The revision of rules that nobody has changed yet, as etcd counts.
const FIRST_REVISION: u64 = 1;
/// Most bytes of all rules: they are in memory and are written anew with each change. Not to be
/// configured, for all replicas must refuse the same.
const MAX_BYTES: usize = 8 << 20;

/// Finds the first key from the given one on that is attached to a lease.
type Attached<'a, E> = dyn FnMut(i64, &Bytes) -> Result<Option<Bytes>, E> + 'a;

/// A right to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Right {
    /// To read them.
    Read,
    /// To write them.
    Write,
    /// Both.
    ReadWrite,
}

impl Right {
    /// Whether it is one to read.
    pub fn reads(self) -> bool {
        self != Self::Write
    }

    /// Whether it is one to write.
    pub fn writes(self) -> bool {
        self != Self::Read
    }
}

/// A right to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The keys.
    pub keys: KeyRange,
    /// The right.
    pub permission: Right,
}

impl Encode for Grant {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.keys).tag(match self.permission {
            Right::Read => 1,
            Right::Write => 2,
            Right::ReadWrite => 3,
        });
    }
}

impl Grant {
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        let keys = KeyRange::decode_from(r)?;
        let right = match r.u8("right")? {
            1 => Right::Read,
            2 => Right::Write,
            3 => Right::ReadWrite,
            tag => return Err(DecodeError::UnknownTag { field: "right", tag }),
        };
        Ok(Self { keys, permission: right })
    }
}

/// Rights under a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    /// The rights, in the order of their first keys.
    pub grants: Vec<Grant>,
}

/// Somebody with a name.
#[derive(Clone)]
pub struct User {
    /// The hash of the password; empty if nobody is to log in by one.
    pub hash: String,
    /// Whether the user is to log in by certificate alone.
    pub no_password: bool,
    /// The names of the roles.
    pub roles: BTreeSet<String>,
    /// The revision at which somebody got this name, or this password.
    pub since: u64,
    /// The rights of all roles together, once they were asked for.
    rights: OnceLock<Rights>,
}

impl User {
    fn is_root(&self) -> bool {
        self.roles.contains(ROOT)
    }

    /// Whether there is a password by which somebody can log in.
    pub fn has_password(&self) -> bool {
        !self.no_password && !self.hash.is_empty()
    }
}

/// The rights of all roles of a user together.
#[derive(Debug, Clone, Default)]
struct Rights {
    read: KeySet,
    write: KeySet,
}

impl Rights {
    fn add(&mut self, role: &Role) {
        for grant in &role.grants {
            if grant.permission.reads() {
                self.read.add(&grant.keys);
            }
            if grant.permission.writes() {
                self.write.add(&grant.keys);
            }
        }
    }
}

/// Users, roles, and whether anybody is asked for them.
///
/// A change makes new rules and leaves the old ones as they are, so that a reader judges by one
/// state of them.
#[derive(Clone)]
pub struct Rules {
    enabled: bool,
    revision: u64,
    /// Logins of an earlier revision have ended, since authentication was off between.
    logins_since: u64,
    /// The key that members show each other; empty until there was a first change.
    members_key: String,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<Role>>,
    /// The hash of all of it, once it was asked for.
    hash: OnceLock<u64>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: FIRST_REVISION,
            logins_since: 0,
            members_key: String::new(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            hash: OnceLock::new(),
        }
    }
}

impl fmt::Debug for Rules {
    /// Names and numbers only: hashes of passwords stay out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rules")
            .field("enabled", &self.enabled)
            .field("revision", &self.revision)
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish_non_exhaustive()
    }
}

impl Rules {
    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Whether authentication is off and has never been on.
    pub fn was_never_enabled(&self) -> bool {
        !self.enabled && self.logins_since == 0
    }

    /// How often the rules were changed.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The key by which members know each other, which only they have; `None` before there is one.
    pub fn members_key(&self) -> Option<&str> {
        Some(self.members_key.as_str()).filter(|key| !key.is_empty())
    }

    /// A hash over all of it, on which replicas agree; zero as long as there never was a user.
    pub fn hash(&self) -> u64 {
        let hashed = || XxHash3_64::oneshot(&self.encode().unwrap_or_default());
        if self.revision == FIRST_REVISION { 0 } else { *self.hash.get_or_init(hashed) }
    }

    /// All users by name.
    pub fn users(&self) -> impl Iterator<Item = (&String, &User)> {
        self.users.iter().map(|(name, user)| (name, &**user))
    }

    /// The user of this name.
    ///
    /// # Errors
    /// [`AccessRefusal::UserNotFound`].
    pub fn user(&self, name: &str) -> Result<&User, AccessRefusal> {
        self.users.get(name).map(|user| &**user).ok_or(AccessRefusal::UserNotFound)
    }

    /// All roles by name.
    pub fn roles(&self) -> impl Iterator<Item = (&String, &Role)> {
        self.roles.iter().map(|(name, role)| (name, &**role))
    }

    /// The role of this name.
    ///
    /// # Errors
    /// [`AccessRefusal::RoleNotFound`].
    pub fn role(&self, name: &str) -> Result<&Role, AccessRefusal> {
        /// The built-in role has no right to any key.
        static BUILT_IN: Role = Role { grants: Vec::new() };
        if name == MONITORING {
            return Ok(&BUILT_IN);
        }
        self.roles.get(name).map(|role| &**role).ok_or(AccessRefusal::RoleNotFound)
    }

    /// Whether a login of `name` at the revision `at` still counts.
    pub fn recognizes(&self, name: &str, at: u64) -> bool {
        at >= self.logins_since && self.users.get(name).is_some_and(|user| user.since <= at)
    }

    /// Why `author` may not make `request`; `None` if that is allowed.
    ///
    /// # Errors
    /// Those of `attached`.
    pub fn judge<E>(
        &self,
        author: &Author,
        request: Request<'_>,
        attached: &mut Attached<'_, E>,
    ) -> Result<Option<AccessRefusal>, E> {
        if !self.enabled {
            return Ok(None);
        }
        let user = match author {
            Author::Operator => return Ok(None),
            Author::Anonymous => None,
            Author::User { name, at } => {
                if !self.recognizes(name, *at) {
                    return Ok(Some(AccessRefusal::InvalidToken));
                }
                self.users.get(name).map(|user| (name, &**user))
            }
        };
        let mut may = |need: Need<'_>| match user {
            None => Err(Verdict::Refused(AccessRefusal::Anonymous)),
            Some((name, user)) => match self.has(name, user, &need, attached) {
                Ok(true) => Ok(()),
                Ok(false) => Err(Verdict::Refused(AccessRefusal::Denied)),
                Err(error) => Err(Verdict::Unknown(error)),
            },
        };
        match request.ask(&mut may) {
            Ok(()) => Ok(None),
            Err(Verdict::Refused(refusal)) => Ok(Some(refusal)),
            Err(Verdict::Unknown(error)) => Err(error),
        }
    }

    /// Why `author` may not read `keys`; `None` if that is allowed.
    pub fn judge_reading(&self, author: &Author, keys: &KeyRange) -> Option<AccessRefusal> {
        // Reading asks for no lease.
        let mut none = |_, _: &Bytes| Ok::<_, Infallible>(None);
        let Ok(refusal) = self.judge(author, Request::Read(keys), &mut none);
        refusal
    }

    /// Whether a user has what is needed.
    fn has<E>(
        &self,
        name: &str,
        user: &User,
        need: &Need<'_>,
        attached: &mut Attached<'_, E>,
    ) -> Result<bool, E> {
        if user.is_root() {
            return Ok(true);
        }
        let rights = user.rights.get_or_init(|| self.rights_of(&user.roles));
        match need {
            Need::Known => Ok(true),
            Need::Read(keys) => Ok(rights.read.covers(keys)),
            Need::Write(keys) => Ok(rights.write.covers(keys)),
            Need::ReadOfLease(lease) => has_all(&rights.read, |from| attached(*lease, from)),
            Need::WriteOfLease(lease) => has_all(&rights.write, |from| attached(*lease, from)),
            Need::Oneself(other) => Ok(name == *other),
            Need::Holder(role) => Ok(user.roles.contains(*role)),
            Need::Monitoring => Ok(user.roles.contains(MONITORING)),
            Need::Root => Ok(false),
        }
    }

    fn rights_of(&self, roles: &BTreeSet<String>) -> Rights {
        let mut rights = Rights::default();
        roles.iter().filter_map(|name| self.roles.get(name)).for_each(|role| rights.add(role));
        rights
    }

    /// The roles by which the user `name` has `right` to `keys`: one that is enough alone, or all
    /// that have a part in it; none if the user does not have it.
    ///
    /// # Errors
    /// [`AccessRefusal::UserNotFound`].
    pub fn roles_behind(
        &self,
        name: &str,
        right: Right,
        keys: &KeyRange,
    ) -> Result<Vec<String>, AccessRefusal> {
        let user = self.user(name)?;
        if user.is_root() {
            return Ok(vec![ROOT.to_owned()]);
        }
        let covers = |rights: &Rights| {
            (!right.reads() || rights.read.covers(keys)) && (!right.writes() || rights.write.covers(keys))
        };
        if !covers(&self.rights_of(&user.roles)) {
            return Ok(Vec::new());
        }
        let mut behind = user.roles.clone();
        // Each one that is not missed is left out.
        for role in &user.roles {
            let mut others = behind.clone();
            others.remove(role);
            if covers(&self.rights_of(&others)) {
                behind = others;
            }
        }
        Ok(behind.into_iter().collect())
    }

    /// The rules after `change`; `None` if it changes nothing.
    ///
    /// # Errors
    /// Why it can't be.
    pub fn changed(&self, change: &AccessChange) -> Result<Option<Self>, AccessRefusal> {
        let mut rules = Self { hash: OnceLock::new(), ..self.clone() };
        let revision = self.revision.saturating_add(1);
        match change {
            AccessChange::Enable => return self.switched_on(),
            AccessChange::SetPeerKey { key } => {
                let is_first = self.members_key.is_empty() && !key.is_empty();
                // No revision of its own: nobody may do more or less for it.
                return Ok(is_first.then(|| Self { members_key: key.clone(), ..rules }));
            }
            AccessChange::Disable => {
                if !self.enabled {
                    return Ok(None);
                }
                rules.enabled = false;
                rules.logins_since = revision;
            }
            AccessChange::AddUser { name, hash, no_password } => {
                if name.is_empty() {
                    return Err(AccessRefusal::EmptyUserName);
                }
                if self.users.contains_key(name) {
                    return Err(AccessRefusal::UserExists);
                }
                let user = User {
                    hash: hash.clone(),
                    no_password: *no_password,
                    roles: BTreeSet::new(),
                    since: revision,
                    rights: OnceLock::new(),
                };
                rules.users.insert(name.clone(), Arc::new(user));
            }
            AccessChange::DeleteUser { name } => {
                self.keep_root(name == ROOT)?;
                rules.users.remove(name).ok_or(AccessRefusal::UserNotFound)?;
            }
            AccessChange::SetPassword { name, hash } => {
                rules.change_user(name, |user| {
                    user.hash.clone_from(hash);
                    user.since = revision;
                })?;
            }
            AccessChange::GrantRole { user, role } => {
                let known = self.user(user)?;
                if role != ROOT {
                    self.role(role)?;
                }
                if known.roles.contains(role) {
                    return Ok(None);
                }
                rules.change_user(user, |user| _ = user.roles.insert(role.clone()))?;
            }
            AccessChange::RevokeRole { user, role } => {
                self.keep_root(user == ROOT && role == ROOT)?;
                if !self.user(user)?.roles.contains(role) {
                    return Err(AccessRefusal::RoleNotGranted);
                }
                rules.change_user(user, |user| _ = user.roles.remove(role))?;
            }
            AccessChange::AddRole { name } => {
                if name.is_empty() {
                    return Err(AccessRefusal::EmptyRoleName);
                }
                if name == MONITORING || self.roles.contains_key(name) {
                    return Err(AccessRefusal::RoleExists);
                }
                rules.roles.insert(name.clone(), Arc::default());
            }
            AccessChange::DeleteRole { name } => {
                self.keep_root(name == ROOT)?;
                keep_built_in(name)?;
                rules.roles.remove(name).ok_or(AccessRefusal::RoleNotFound)?;
                rules.change_holders(name, |user| _ = user.roles.remove(name));
            }
            AccessChange::GrantKeys { role, grant } => {
                keep_built_in(role)?;
                if !has_keys(&grant.keys) {
                    return Err(AccessRefusal::NoKeys);
                }
                rules.change_role(role, |role| {
                    // As etcd lists them: those that start alike stay in the order in which they came.
                    if let Some(known) = role.grants.iter_mut().find(|known| known.keys == grant.keys) {
                        known.permission = grant.permission;
                    } else {
                        role.grants.push(grant.clone());
                        role.grants.sort_by(|one, other| one.keys.start().cmp(other.keys.start()));
                    }
                    Ok(())
                })?;
            }
            AccessChange::RevokeKeys { role, keys } => {
                rules.change_role(role, |role| {
                    let before = role.grants.len();
                    role.grants.retain(|known| known.keys != *keys);
                    if role.grants.len() < before { Ok(()) } else { Err(AccessRefusal::PermissionNotGranted) }
                })?;
            }
        }
        rules.revision = revision;
        Ok(Some(rules))
    }

    fn switched_on(&self) -> Result<Option<Self>, AccessRefusal> {
        if self.enabled {
            return Ok(None);
        }
        let root = self.users.get(ROOT).ok_or(AccessRefusal::NoRootUser)?;
        if !root.is_root() {
            return Err(AccessRefusal::NoRootRole);
        }
        Ok(Some(Self { enabled: true, hash: OnceLock::new(), ..self.clone() }))
    }

    /// Refuses what would leave nobody to change anything.
    fn keep_root(&self, is_root: bool) -> Result<(), AccessRefusal> {
        if self.enabled && is_root { Err(AccessRefusal::RootRequired) } else { Ok(()) }
    }

    fn change_user(&mut self, name: &str, change: impl FnOnce(&mut User)) -> Result<(), AccessRefusal> {
        let user = self.users.get_mut(name).ok_or(AccessRefusal::UserNotFound)?;
        let user = Arc::make_mut(user);
        change(user);
        user.rights = OnceLock::new();
        Ok(())
    }

    fn change_role(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Role) -> Result<(), AccessRefusal>,
    ) -> Result<(), AccessRefusal> {
        let role = self.roles.get_mut(name).ok_or(AccessRefusal::RoleNotFound)?;
        change(Arc::make_mut(role))?;
        self.change_holders(name, |_| {});
        Ok(())
    }

    /// Changes all users who have the role `name`.
    fn change_holders(&mut self, name: &str, change: impl Fn(&mut User)) {
        for user in self.users.values_mut().filter(|user| user.roles.contains(name)) {
            let user = Arc::make_mut(user);
            change(user);
            user.rights = OnceLock::new();
        }
    }

    /// The stored form.
    ///
    /// # Errors
    /// [`AccessRefusal::TooMany`] if it would be larger than rules may be.
    pub fn encode(&self) -> Result<Vec<u8>, AccessRefusal> {
        let mut out = vec![RULES_VERSION];
        out.field(&self.enabled).field(&self.revision).field(&self.logins_since).field(&self.members_key);
        out.length(self.users.len());
        for (name, user) in &self.users {
            out.field(name).field(&user.hash).field(&user.no_password).field(&user.since).list(&user.roles);
        }
        out.length(self.roles.len());
        for (name, role) in &self.roles {
            out.field(name).list(&role.grants);
        }
        if out.len() > MAX_BYTES { Err(AccessRefusal::TooMany) } else { Ok(out) }
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are no rules.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        read_versioned(bytes, "users and roles", RULES_VERSION, |r| {
            let enabled = r.bool("whether authentication is enabled")?;
            let (revision, logins_since) =
                (r.u64("revision of the rules")?, r.u64("first revision of logins")?);
            let members_key = r.string("key of the members")?;
            let mut users = BTreeMap::new();
            for _ in 0..r.u32("users")? {
                let name = r.string("user")?;
                let (hash, no_password) = (r.string("password hash")?, r.bool("no password")?);
                let since = r.u64("revision of the user")?;
                let roles = r.list("roles", |r| r.string("role"))?.into_iter().collect();
                let user = User { hash, no_password, roles, since, rights: OnceLock::new() };
                users.insert(name, Arc::new(user));
            }
            let mut roles = BTreeMap::new();
            for _ in 0..r.u32("roles")? {
                roles.insert(
                    r.string("role")?,
                    Arc::new(Role { grants: r.list("rights", Grant::decode_from)? }),
                );
            }
            Ok(Self { enabled, revision, logins_since, members_key, users, roles, hash: OnceLock::new() })
        })
    }
}

/// The end of questions about one request.
enum Verdict<E> {
    Refused(AccessRefusal),
    /// The keys of a lease, on which it depends, can't be read.
    Unknown(E),
}

/// Refuses to change what every cluster has alike.
fn keep_built_in(role: &str) -> Result<(), AccessRefusal> {
    if role == MONITORING { Err(AccessRefusal::BuiltIn) } else { Ok(()) }
}

/// Whether a range has any key, and names none that can't be.
fn has_keys(keys: &KeyRange) -> bool {
    !keys.start().is_empty() && keys.end().is_none_or(|end| end > *keys.start())
}

/// Whether all keys of a lease are in `rights`. Looks at no more of them than `rights` has ranges.
fn has_all<E>(
    rights: &KeySet,
    mut attached: impl FnMut(&Bytes) -> Result<Option<Bytes>, E>,
) -> Result<bool, E> {
    if rights.covers(&KeyRange::all()) {
        return Ok(true);
    }
    let mut from = Bytes::new();
    while let Some(outside) = rights.first_outside(&from) {
        match attached(&outside)? {
            Some(key) if !rights.contains(&key) => return Ok(false),
            Some(key) => from = key,
            None => return Ok(true),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests;
