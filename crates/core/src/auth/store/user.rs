//! A user's credentials, and which of the logins made with them are still valid.
//!
//! During a rotation, a user has two passwords. A login counts as made at the last auth revision at which its password was
//! the current one. The logins with the old password are therefore exactly those before the rotation.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use super::MergedPermissions;
use crate::auth::{AuthError, Proof, ROOT, TokenId};

/// Number of a user's ended tokens that are remembered. A new request with an ended token fails anyway, because the token
/// is gone. Only the streams and writes that it has already authorized need the list.
const MAX_ENDED_TOKENS: usize = 256;

/// A user account.
#[derive(Clone)]
pub struct User {
    /// The password hash; empty if password login is impossible.
    pub hash: String,
    /// Whether the user authenticates by client certificate only.
    pub no_password: bool,
    /// Names of the user's roles.
    pub roles: BTreeSet<String>,
    /// Auth revision at which the user was created or the password was last set, other than by a rotation.
    pub since: u64,
    /// The password that is still valid during a rotation.
    pub old_password: Option<OldPassword>,
    /// Auth revision from which the password is the oldest that is still valid.
    pub(super) password_since: u64,
    /// The tokens that the latest logouts have ended, oldest first.
    pub(super) ended_tokens: Vec<TokenId>,
    /// Union of the permissions of all the user's roles, computed on first use.
    pub(super) merged: OnceLock<MergedPermissions>,
}

impl User {
    /// Creates a user who has existed since the auth revision `since`.
    pub fn new(hash: String, no_password: bool, roles: BTreeSet<String>, since: u64) -> Self {
        Self {
            hash,
            no_password,
            roles,
            since,
            old_password: None,
            password_since: since,
            ended_tokens: Vec::new(),
            merged: OnceLock::new(),
        }
    }

    /// Returns whether the user has the `root` role.
    pub fn is_root(&self) -> bool {
        self.roles.contains(ROOT)
    }

    /// Returns whether the user can log in with a password.
    pub fn has_password(&self) -> bool {
        !self.no_password && !self.hash.is_empty()
    }

    /// Returns whether the `proof` that the user gave at the auth revision `at` is still valid.
    pub(super) fn accepts(&self, at: u64, proof: Proof) -> bool {
        match proof {
            Proof::Certificate => at >= self.since,
            Proof::Password => at >= self.password_since,
            Proof::Token(id) => at >= self.password_since && !self.ended_tokens.contains(&id),
        }
    }

    pub(super) fn end_token(&mut self, token: TokenId) {
        if self.ended_tokens.len() == MAX_ENDED_TOKENS {
            self.ended_tokens.remove(0);
        }
        self.ended_tokens.push(token);
    }

    /// Makes `hash` the password from the auth `revision` on, and keeps the current one as the old password.
    pub(super) fn rotate_password(&mut self, hash: &str, revision: u64) -> Result<(), AuthError> {
        if !self.has_password() {
            return Err(AuthError::NoPasswordToKeep);
        }
        // To replace it would end the logins of a program that has not switched yet.
        if self.old_password.is_some() {
            return Err(AuthError::OldPasswordExists);
        }

        let hash = std::mem::replace(&mut self.hash, hash.to_owned());
        self.old_password = Some(OldPassword { hash, replaced_at: revision });
        Ok(())
    }

    pub(super) fn drop_old_password(&mut self) {
        if let Some(old) = self.old_password.take() {
            self.password_since = old.replaced_at;
        }
    }
}

/// A password that a rotation has replaced, and that is valid until it is dropped.
#[derive(Clone)]
pub struct OldPassword {
    /// Its bcrypt hash.
    pub hash: String,
    /// The auth revision from which the new password is the current one.
    pub(super) replaced_at: u64,
}

impl OldPassword {
    /// Returns the auth revision at which a login with this password counts as made.
    pub fn login_revision(&self) -> u64 {
        self.replaced_at.saturating_sub(1)
    }
}

#[cfg(test)]
mod tests;
