//! JSON Web Tokens for authentication, compatible with etcd's.
//!
//! A token is signed, and carries its user name and the auth revision at login. Any node that has the key can
//! therefore verify it without knowing about the login. [`Jwt`] is configured by the options of etcd's
//! `--auth-token`, and reports invalid options with etcd's error messages. Tokens are encoded and decoded by
//! `jsonwebtoken`, using the `ring` cryptography that TLS already depends on.

mod keys;
mod options;
mod provider;

use std::fmt;
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

pub use options::OptionsError;

/// The claims of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Expiry time, in seconds since the Unix epoch.
    exp: u64,
    /// The auth revision at login.
    pub revision: u64,
    /// The user name.
    pub username: String,
    /// The auth revision at which the login counts as made, if that is an earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    verified_at: Option<u64>,
}

impl Claims {
    /// Returns the expiry time, in seconds since the Unix epoch.
    pub fn expires_at(&self) -> u64 {
        self.exp
    }

    /// Returns the auth revision at which the login counts as made.
    pub fn verified_at(&self) -> u64 {
        self.verified_at.unwrap_or(self.revision)
    }

    /// Returns whether the token has expired.
    pub fn is_expired(&self) -> bool {
        self.exp < jsonwebtoken::get_current_timestamp()
    }
}

/// Signs and verifies tokens.
pub struct Jwt {
    algorithm: Algorithm,
    /// `None` if only the public key is configured.
    signer: Option<EncodingKey>,
    verifier: DecodingKey,
    validation: Validation,
    ttl: Duration,
}

impl fmt::Debug for Jwt {
    /// Omits the keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jwt")
            .field("algorithm", &self.algorithm)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

/// Error signing a token.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SignError {
    /// Only the public key is configured.
    #[error("auth: token signing attempted with verify-only key; log in at a node that has priv-key")]
    VerifyOnly,
    /// Signing with the private key failed.
    #[error("failed to sign token: {0}")]
    Failed(String),
}

impl Jwt {
    /// Parses the options of etcd's `--auth-token` and loads the keys they name. Returns `None` for simple
    /// tokens, which need no keys.
    ///
    /// # Errors
    /// [`OptionsError`], with etcd's message followed by the reason.
    pub fn from_options(text: &str) -> Result<Option<Self>, OptionsError> {
        options::read(text)
    }

    fn new(algorithm: Algorithm, keys: keys::Keys, ttl: Duration) -> Self {
        provider::install();
        let mut validation = Validation::new(algorithm);
        // Like etcd, allow no leeway on expiry and ignore the audience.
        validation.leeway = 0;
        validation.validate_aud = false;
        Self { algorithm, signer: keys.signer, verifier: keys.verifier, validation, ttl }
    }

    /// Signs a token for `username` at the auth `revision`, for a login that counts as made at `verified_at`.
    ///
    /// # Errors
    /// [`SignError::VerifyOnly`] if only the public key is configured; [`SignError::Failed`] if signing
    /// fails.
    pub fn sign(&self, username: &str, revision: u64, verified_at: u64) -> Result<String, SignError> {
        let signer = self.signer.as_ref().ok_or(SignError::VerifyOnly)?;
        let exp = jsonwebtoken::get_current_timestamp().saturating_add(self.ttl.as_secs());
        let verified_at = (verified_at != revision).then_some(verified_at);
        let claims = Claims { exp, revision, username: username.to_owned(), verified_at };
        jsonwebtoken::encode(&Header::new(self.algorithm), &claims, signer)
            .map_err(|error| SignError::Failed(error.to_string()))
    }

    /// Returns the token's claims, or `None` if it was not signed with this key or has expired.
    pub fn verify(&self, token: &str) -> Option<Claims> {
        jsonwebtoken::decode(token, &self.verifier, &self.validation).ok().map(|token| token.claims)
    }
}

/// Returns whether `token` has the three dot-separated parts of a JWT.
pub fn looks_like_jwt(token: &str) -> bool {
    token.split('.').count() == 3
}

#[cfg(test)]
mod tests;
