//! Tokens that say themselves whose they are, and what is known of those that were looked at.
//!
//! A signature takes as long to check as a request takes otherwise, and clients show the same token
//! with each of theirs. So a token that was found to be good is remembered by its SHA-256.

use std::fmt;
use std::sync::Arc;

use kvorum_jwt::{Claims, Jwt, OptionsError, SignError};
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};

/// Tokens that are remembered.
const REMEMBERED: usize = 10_000;

/// Signs tokens and knows them; clones share what they know.
#[derive(Clone)]
pub struct SignedTokens(Arc<Inner>);

struct Inner {
    jwt: Jwt,
    good: Cache<[u8; 32], Arc<Claims>>,
}

impl fmt::Debug for SignedTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.jwt.fmt(f)
    }
}

impl SignedTokens {
    /// Reads the options of etcd's `--auth-token`; `None` if they are for simple tokens.
    ///
    /// # Errors
    /// In etcd's words.
    pub fn of_options(options: &str) -> Result<Option<Self>, OptionsError> {
        let jwt = Jwt::of_options(options)?;
        Ok(jwt.map(|jwt| Self(Arc::new(Inner { jwt, good: Cache::new(REMEMBERED) }))))
    }

    /// A token for the user `name`, as of this revision of the rules.
    ///
    /// # Errors
    /// When this node has only the public key.
    pub(in crate::service) fn sign(&self, name: &str, revision: u64) -> Result<String, SignError> {
        self.0.jwt.sign(name, revision)
    }

    /// The same, where a test plays another node that has the key.
    #[cfg(test)]
    pub(crate) fn sign_for_tests(&self, name: &str, revision: u64) -> String {
        self.sign(name, revision).unwrap()
    }

    /// The claims of a token; `None` if it is not valid, or not any more.
    pub(in crate::service) fn read(&self, token: &str) -> Option<Arc<Claims>> {
        let tag: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let claims = if let Some(known) = self.0.good.get(&tag) {
            known
        } else {
            let claims = Arc::new(self.0.jwt.verify(token)?);
            self.0.good.insert(tag, Arc::clone(&claims));
            claims
        };
        (!claims.has_ended()).then_some(claims)
    }
}
