//! Password rotation, during which a user has two passwords.
//!
//! A login counts as made at the last auth revision at which its password was the current one. The logins with the old
//! password are therefore exactly those before the rotation, and one revision tells them from the others.

use std::sync::Arc;

use super::AuthStore;
use crate::auth::AuthError;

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

impl AuthStore {
    pub(super) fn rotate_password(&mut self, name: &str, hash: &str) -> Result<(), AuthError> {
        let user = self.user(name)?;
        if !user.has_password() {
            return Err(AuthError::NoPasswordToKeep);
        }
        // To replace it would end the logins of a program that has not switched yet.
        if user.old_password.is_some() {
            return Err(AuthError::OldPasswordExists);
        }

        let replaced_at = self.revision;
        self.change_user(name, |user| {
            let hash = std::mem::replace(&mut user.hash, hash.to_owned());
            user.old_password = Some(OldPassword { hash, replaced_at });
        })
    }

    pub(super) fn drop_old_password(&mut self, name: &str) -> Result<(), AuthError> {
        self.change_user(name, |user| {
            if let Some(old) = user.old_password.take() {
                user.password_since = old.replaced_at;
            }
        })
    }

    /// Moves the unfinished rotations to a new revision. Call it when all logins before the current one have become
    /// invalid, which would include the future ones with an old password.
    pub(super) fn redate_rotations(&mut self) {
        let next = self.revision.saturating_add(1);
        for user in self.users.values_mut().filter(|user| user.old_password.is_some()) {
            if let Some(old) = &mut Arc::make_mut(user).old_password {
                old.replaced_at = next;
                self.revision = next;
            }
        }
    }
}
