//! JWT auth tokens, with a cache of verified ones.
//!
//! Verifying a signature takes as long as the rest of a request, and clients send the same token with every
//! request. Verified tokens are therefore cached by their SHA-256.

use std::fmt;
use std::sync::Arc;

use kvorum_jwt::{Claims, Jwt, OptionsError, SignError};
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};

/// Maximum number of cached tokens.
const CACHE_CAPACITY: usize = 10_000;

/// Signs and verifies JWTs. Clones share the cache.
#[derive(Clone)]
pub struct JwtProvider(Arc<Inner>);

struct Inner {
    jwt: Jwt,
    verified: Cache<[u8; 32], Arc<Claims>>,
}

impl fmt::Debug for JwtProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.jwt.fmt(f)
    }
}

impl JwtProvider {
    /// Parses the options of etcd's `--auth-token`. Returns `None` if they select simple tokens.
    ///
    /// # Errors
    /// [`OptionsError`], with etcd's message.
    pub fn from_options(options: &str) -> Result<Option<Self>, OptionsError> {
        let jwt = Jwt::from_options(options)?;
        Ok(jwt.map(|jwt| Self(Arc::new(Inner { jwt, verified: Cache::new(CACHE_CAPACITY) }))))
    }

    /// Issues a token for the user `name` at the auth revision `revision`, for a password that was verified `at` that or
    /// an earlier one.
    ///
    /// # Errors
    /// [`SignError`] if this node has only the public key.
    pub(in crate::service) fn sign(&self, name: &str, revision: u64, at: u64) -> Result<String, SignError> {
        self.0.jwt.sign(name, revision, at)
    }

    /// Issues a token in tests that act as another node with the same key.
    #[cfg(test)]
    pub(crate) fn sign_for_tests(&self, name: &str, revision: u64) -> String {
        self.sign(name, revision, revision).unwrap()
    }

    /// Returns a token's claims, or `None` if it is invalid or expired.
    pub(in crate::service) fn verify(&self, token: &str) -> Option<Arc<Claims>> {
        let tag: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let claims = if let Some(cached) = self.0.verified.get(&tag) {
            cached
        } else {
            let claims = Arc::new(self.0.jwt.verify(token)?);
            self.0.verified.insert(tag, Arc::clone(&claims));
            claims
        };
        (!claims.is_expired()).then_some(claims)
    }
}
