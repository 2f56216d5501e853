//! The users and roles that are a part of the state: one cell of the store.
//!
//! They are in snapshots and in the hash that nodes compare, and change no revision of the keys. Readers take
//! an immutable copy, in which the rights of each user's roles are joined once. A change is flushed before it
//! is answered, so that a node which crashes does not come back and serve by older rules.

use std::sync::Arc;

use bytes::Bytes;

use super::corrupt;
use crate::auth::{AccessChange, AccessRefusal, Rules};
use crate::error::StorageError;
use crate::mvcc::{Moment, Store, WriteSession};

/// The cell with users and roles.
const RULES: &str = "access";

/// The users and roles while a batch is applied, and what it does to them.
#[derive(Debug, Default)]
pub struct Access {
    /// The rules as of the last command.
    pub rules: Arc<Rules>,
    /// The tokens that became known.
    pub logins: Vec<Login>,
}

/// A token that became known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// The SHA-256 of the token.
    pub token: Bytes,
    /// The user.
    pub name: String,
    /// The revision of the rules at which the password was right.
    pub at: u64,
}

/// The users and roles that `store` holds.
///
/// # Errors
/// When they can't be read.
pub fn stored_rules(store: &Store) -> Result<Rules, StorageError> {
    rules_in(store.meta(RULES)?)
}

/// The rules of a moment of the store.
///
/// # Errors
/// When they can't be read.
pub fn rules_at(moment: &Moment<'_>) -> Result<Rules, StorageError> {
    rules_in(moment.meta(RULES)?)
}

fn rules_in(stored: Option<Bytes>) -> Result<Rules, StorageError> {
    let rules = stored.map(Rules::decode).transpose();
    rules.map(Option::unwrap_or_default).map_err(|source| corrupt("users and roles", source))
}

/// The hash of the keys together with that of users and roles, which take no revision: replicas that have
/// applied the same agree on it.
pub fn with_rules((revision, keys): (i64, u64), rules: u64) -> (i64, u64) {
    (revision, keys ^ rules)
}

/// Changes users or roles.
pub(super) fn change_rules(
    session: &mut WriteSession<'_>,
    access: &mut Access,
    change: &AccessChange,
) -> Result<(), AccessRefusal> {
    let Some(changed) = access.rules.changed(change)? else { return Ok(()) };
    store_rules(session, &changed)?;
    access.rules = Arc::new(changed);
    Ok(())
}

/// Puts users and roles in the place of those that the store holds.
///
/// # Errors
/// [`AccessRefusal::TooMany`].
pub fn store_rules(session: &mut WriteSession<'_>, rules: &Rules) -> Result<(), AccessRefusal> {
    session.set_meta(RULES, rules.encode()?);
    Ok(())
}
