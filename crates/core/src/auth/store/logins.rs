//! Which logins are still valid, and what withdraws them.

use super::{AuthStore, User};
use crate::auth::{Proof, TokenId};

/// Number of a user's ended tokens that are remembered. A new request with an ended token fails anyway, because the token
/// is gone. Only the streams and writes that it has already authorized need the list.
const MAX_ENDED_TOKENS: usize = 256;

impl AuthStore {
    /// Returns whether a password of user `name` that was verified at auth revision `at` is still valid.
    pub fn is_login_valid(&self, name: &str, at: u64) -> bool {
        self.accepts(name, at, Proof::Password)
    }

    /// Returns whether the `proof` that user `name` gave at auth revision `at` is still valid.
    pub fn accepts(&self, name: &str, at: u64, proof: Proof) -> bool {
        at >= self.min_login_revision && self.users.get(name).is_some_and(|user| user.accepts(at, proof))
    }

    /// Returns the store after a logout, or `None` if the user does not exist or the token has already ended. The auth
    /// revision stays, so that a logout outdates no JWT.
    pub fn with_ended_token(&self, name: &str, token: TokenId) -> Option<Self> {
        if self.users.get(name)?.ended_tokens.contains(&token) {
            return None;
        }

        let mut store = self.clone();
        let end = |user: &mut User| {
            if user.ended_tokens.len() == MAX_ENDED_TOKENS {
                user.ended_tokens.remove(0);
            }
            user.ended_tokens.push(token);
        };
        store.change_user(name, end).ok()?;
        Some(store)
    }
}

impl User {
    fn accepts(&self, at: u64, proof: Proof) -> bool {
        match proof {
            Proof::Certificate => at >= self.since,
            Proof::Password => at >= self.password_since,
            Proof::Token(id) => at >= self.password_since && !self.ended_tokens.contains(&id),
        }
    }
}

#[cfg(test)]
mod tests;
