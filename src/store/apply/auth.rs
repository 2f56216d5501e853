//! The replicated auth store (users and roles), kept under one metadata key.
//!
//! It is included in snapshots and in the state hash, and consumes no key revision. Readers get an immutable
//! copy in which each user's role permissions are already merged. A change is flushed before it is
//! acknowledged, so a node that crashes does not restart with an older policy.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::auth::{AuthChange, AuthError, AuthStore};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Dump, Store, WriteSession};

use super::corrupt;
use super::idempotency::expire_stamps;
use super::logins::TokenChange;

/// Metadata key of the auth store.
const AUTH_STORE_KEY: &str = "access";

/// Auth state while a batch is applied.
#[derive(Debug, Default)]
pub struct AuthBatch {
    /// The auth store after the last command.
    pub auth_store: Arc<AuthStore>,
    /// The changes to tokens in this batch, in order.
    pub tokens: Vec<TokenChange>,
}

/// Reads the auth store from `store`.
///
/// # Errors
/// [`StorageError`] if it cannot be read or decoded.
pub fn load_auth_store(store: &Store) -> Result<AuthStore, StorageError> {
    decode_auth_store(store.meta(AUTH_STORE_KEY)?)
}

/// Reads the auth store from a dump.
///
/// # Errors
/// [`StorageError`] if it cannot be read or decoded.
pub fn auth_store_in_dump(dump: &Dump<'_>) -> Result<AuthStore, StorageError> {
    decode_auth_store(dump.meta(AUTH_STORE_KEY)?)
}

fn decode_auth_store(stored: Option<Bytes>) -> Result<AuthStore, StorageError> {
    let Some(stored) = stored else { return Ok(AuthStore::default()) };
    AuthStore::decode(stored).map_err(|source| corrupt("users and roles", source))
}

/// Combines the hash of the keys with that of the auth store, which has no key revision. Replicas at the same
/// applied index agree on the result.
pub fn with_auth_hash((revision, keys): (i64, u64), auth_hash: u64) -> (i64, u64) {
    (revision, keys ^ auth_hash)
}

/// Applies a change to users or roles, from the log entry at `index`.
pub(super) fn apply_auth_change(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    change: &AuthChange,
    index: u64,
) -> Result<(), AuthError> {
    let Some(changed) = auth.auth_store.with_change(change)? else { return Ok(()) };
    save_auth_store(session, &changed)?;
    if changed.is_enabled() != auth.auth_store.is_enabled() {
        expire_stamps(session, index);
    }
    auth.auth_store = Arc::new(changed);
    Ok(())
}

/// Replaces the stored auth store.
///
/// # Errors
/// [`AuthError::TooMany`] if it is too large.
pub fn save_auth_store(session: &mut WriteSession<'_>, auth_store: &AuthStore) -> Result<(), AuthError> {
    session.set_meta(AUTH_STORE_KEY, auth_store.encode()?);
    Ok(())
}
