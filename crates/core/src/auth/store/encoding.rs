//! The stored form of the auth store, and its hash.
//!
//! Version 2 appends what feature level 2 has added. A store without any of that is written as version 1, so that a
//! member can be rolled back until the upgrade is finalized.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::{AuthStore, FIRST_REVISION, OldPassword, Permission, Role, User};
use crate::auth::{AuthError, TokenId};
use crate::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned};

const FIRST_VERSION: u8 = 1;
const LATEST_VERSION: u8 = 2;
/// Maximum encoded size of the auth store, which is held in memory and rewritten on every change. Not
/// configurable, because all replicas must reject the same changes.
pub(super) const MAX_BYTES: usize = 8 << 20;

impl AuthStore {
    /// Encodes the store for storage.
    ///
    /// # Errors
    /// [`AuthError::TooMany`] if the encoding exceeds the size limit. Ended tokens do not count, so a logout never fails.
    pub fn encode(&self) -> Result<Vec<u8>, AuthError> {
        let policy = self.encode_policy();
        if policy.len() > MAX_BYTES {
            return Err(AuthError::TooMany);
        }

        let logged_out: Vec<_> = self.users().filter(|(_, user)| !user.ended_tokens.is_empty()).collect();
        Ok(if logged_out.is_empty() { policy } else { self.encode_with(&logged_out) })
    }

    /// Returns a hash of the store, equal on all replicas; zero if the store has never changed. Like the auth
    /// revision, it is not affected by logouts.
    pub fn hash(&self) -> u64 {
        let hashed = || XxHash3_64::oneshot(&self.encode_policy());
        if self.revision == FIRST_REVISION { 0 } else { *self.hash.get_or_init(hashed) }
    }

    /// Encodes the store without its ended tokens.
    fn encode_policy(&self) -> Vec<u8> {
        self.encode_with(&[])
    }

    /// Encodes the store with the ended tokens of the users in `logged_out`.
    fn encode_with(&self, logged_out: &[(&String, &User)]) -> Vec<u8> {
        let has_rotated = |user: &User| user.old_password.is_some() || user.password_since != user.since;
        let rotated: Vec<_> = self.users().filter(|(_, user)| has_rotated(user)).collect();
        let version =
            if rotated.is_empty() && logged_out.is_empty() { FIRST_VERSION } else { LATEST_VERSION };

        let mut out = vec![version];
        out.field(&self.enabled).field(&self.revision).field(&self.min_login_revision).field(&self.peer_key);
        out.length(self.users.len());
        for (name, user) in &self.users {
            out.field(name).field(&user.hash).field(&user.no_password).field(&user.since).list(&user.roles);
        }
        out.length(self.roles.len());
        for (name, role) in &self.roles {
            out.field(name).list(&role.permissions);
        }
        if version == FIRST_VERSION {
            return out;
        }

        out.length(rotated.len());
        for (name, user) in rotated {
            out.field(name).field(&user.password_since).field(&user.old_password);
        }
        out.length(logged_out.len());
        for (name, user) in logged_out {
            out.field(*name).list(&user.ended_tokens);
        }
        out
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed or has an unknown version.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let version = if bytes.first() == Some(&FIRST_VERSION) { FIRST_VERSION } else { LATEST_VERSION };
        read_versioned(bytes, "users and roles", version, |r| {
            let enabled = r.bool("auth enabled flag")?;
            let revision = r.u64("auth revision")?;
            let min_login_revision = r.u64("minimum login revision")?;
            let peer_key = r.string("peer key")?;
            let mut users = read_users(r)?;
            let roles = read_roles(r)?;
            if version == LATEST_VERSION {
                read_rotations(r, &mut users)?;
                read_ended_tokens(r, &mut users)?;
            }

            let users = users.into_iter().map(|(name, user)| (name, Arc::new(user))).collect();
            Ok(Self { enabled, revision, min_login_revision, peer_key, users, roles, hash: OnceLock::new() })
        })
    }
}

impl Encode for OldPassword {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.hash).field(&self.replaced_at);
    }
}

fn read_users(r: &mut Reader) -> Result<BTreeMap<String, User>, DecodeError> {
    let mut users = BTreeMap::new();
    for _ in 0..r.u32("users")? {
        let name = r.string("user")?;
        let hash = r.string("password hash")?;
        let no_password = r.bool("no password")?;
        let since = r.u64("user revision")?;
        let roles = r.list("roles", |r| r.string("role"))?.into_iter().collect();
        users.insert(name, User::new(hash, no_password, roles, since));
    }
    Ok(users)
}

fn read_roles(r: &mut Reader) -> Result<BTreeMap<String, Arc<Role>>, DecodeError> {
    let mut roles = BTreeMap::new();
    for _ in 0..r.u32("roles")? {
        let name = r.string("role")?;
        roles.insert(name, Arc::new(Role { permissions: r.list("permissions", Permission::decode_from)? }));
    }
    Ok(roles)
}

fn read_rotations(r: &mut Reader, users: &mut BTreeMap<String, User>) -> Result<(), DecodeError> {
    for _ in 0..r.u32("users with a rotation")? {
        let name = r.string("user")?;
        let since = r.u64("password revision")?;
        let old = r.option("old password", |r| {
            Ok(OldPassword { hash: r.string("password hash")?, replaced_at: r.u64("rotation revision")? })
        })?;
        users.entry(name).and_modify(|user| (user.password_since, user.old_password) = (since, old));
    }
    Ok(())
}

fn read_ended_tokens(r: &mut Reader, users: &mut BTreeMap<String, User>) -> Result<(), DecodeError> {
    for _ in 0..r.u32("users with ended tokens")? {
        let name = r.string("user")?;
        let ended_tokens = r.list("ended tokens", TokenId::decode_from)?;
        users.entry(name).and_modify(|user| user.ended_tokens = ended_tokens);
    }
    Ok(())
}
