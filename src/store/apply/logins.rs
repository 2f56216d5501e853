//! Logins in the replicated state: the SHA-256 of each simple token, with its user and the time of its last use.
//!
//! Apply only records the times that commands carry. Each node decides by its own clock whether a token has expired
//! (`store/auth_tokens.rs`), until the leader proposes its removal.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::auth::{AuthError, Proof, TokenId};
use kvorum_core::codec::{Writer as _, read_versioned};
use kvorum_core::command::{OutcomeResult, Rejection, STORED_LOGINS_LEVEL, TokenUse};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Store, WriteSession};

use super::{AuthBatch, corrupt, save_auth_store};

const TOKEN_VERSION: u8 = 1;

/// A change that a command has made to the tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenChange {
    /// The token was issued or used.
    Used {
        /// The token, and its idle time at `time_ms`.
        token: TokenUse,
        /// A Unix time in milliseconds, by another node's clock.
        time_ms: u64,
        /// Whether it is in the replicated state. Below its feature level, a token exists only in memory.
        is_stored: bool,
    },
    /// The token with this SHA-256 is gone.
    Removed(Bytes),
}

/// Records a login, if the password that was verified is still valid.
pub(super) fn log_in(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    token: TokenUse,
    time_ms: u64,
) -> OutcomeResult {
    if !auth.auth_store.is_enabled() {
        return OutcomeResult::Rejected(Rejection::Auth(AuthError::NotEnabled));
    }
    if !auth.auth_store.accepts(&token.name, token.at, Proof::Token(TokenId::of(&token.token))) {
        return OutcomeResult::Rejected(Rejection::Auth(AuthError::WrongPassword));
    }

    record_use(session, auth, token, time_ms);
    OutcomeResult::Nothing
}

/// Records that the tokens in `used` are in use as of `time_ms`, and removes those that have `expired`.
pub(super) fn record_activity(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    time_ms: u64,
    used: &[TokenUse],
    expired: &[TokenUse],
) {
    for token in used {
        // A token may have been withdrawn since the node reported it.
        if auth.auth_store.accepts(&token.name, token.at, Proof::Token(TokenId::of(&token.token))) {
            record_use(session, auth, token.clone(), time_ms);
        }
    }
    for TokenUse { token, .. } in expired {
        remove(session, auth, token);
    }
}

/// Removes the token of user `name`, and withdraws what it has authorized.
pub(super) fn log_out(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    name: &str,
    token: &Bytes,
) -> OutcomeResult {
    if let Some(changed) = auth.auth_store.with_ended_token(name, TokenId::of(token)) {
        if let Err(error) = save_auth_store(session, &changed) {
            return OutcomeResult::Rejected(Rejection::Auth(error));
        }
        auth.auth_store = Arc::new(changed);
    }

    remove(session, auth, token);
    OutcomeResult::Nothing
}

fn record_use(session: &mut WriteSession<'_>, auth: &mut AuthBatch, token: TokenUse, time_ms: u64) {
    let is_stored = session.feature_level() >= STORED_LOGINS_LEVEL;
    if is_stored {
        let mut entry = vec![TOKEN_VERSION];
        entry.field(&token.name).field(&token.at).field(&time_ms.saturating_sub(token.idle_ms));
        session.put_token(&token.token, &entry);
    }
    auth.tokens.push(TokenChange::Used { token, time_ms, is_stored });
}

fn remove(session: &mut WriteSession<'_>, auth: &mut AuthBatch, token: &Bytes) {
    session.delete_token(token);
    auth.tokens.push(TokenChange::Removed(token.clone()));
}

/// Reads all tokens from `store`, with their idle times at the Unix time `now_ms`.
///
/// # Errors
/// [`StorageError`] if they cannot be read or decoded.
pub fn load_tokens(store: &Store, now_ms: u64) -> Result<Vec<TokenUse>, StorageError> {
    let decode = |(token, entry)| {
        read_versioned(entry, "token", TOKEN_VERSION, |r| {
            let name = r.string("user")?;
            let at = r.u64("auth revision")?;
            Ok(TokenUse { token, name, at, idle_ms: now_ms.saturating_sub(r.u64("time of last use")?) })
        })
    };
    let tokens: Result<_, _> = store.tokens()?.into_iter().map(decode).collect();
    tokens.map_err(|source| corrupt("a token", source))
}
