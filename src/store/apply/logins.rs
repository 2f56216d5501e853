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

    record_use(session, auth, token, time_ms, 0);
    OutcomeResult::Nothing
}

/// Records that the tokens in `used` are in use as of `time_ms`, and removes those that have `expired`.
pub(super) fn record_activity(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    time_ms: u64,
    used: &[TokenUse],
    expired: &[TokenUse],
) -> Result<OutcomeResult, StorageError> {
    for token in used {
        // The node that reports may be behind, or have stalled since. It must not bring back a token that is gone.
        let Some(entry) = session.token(&token.token)? else { continue };
        if auth.auth_store.is_login_valid(&token.name, token.at) {
            let (_, _, known_use_ms) = decode_entry(entry)?;
            record_use(session, auth, token.clone(), time_ms, known_use_ms);
        }
    }
    for TokenUse { token, .. } in expired {
        remove(session, auth, token);
    }
    Ok(OutcomeResult::Nothing)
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

/// Records a use that was reported at `time_ms`. A node whose clock is behind does not move the stored time back from
/// `known_use_ms`.
fn record_use(
    session: &mut WriteSession<'_>,
    auth: &mut AuthBatch,
    token: TokenUse,
    time_ms: u64,
    known_use_ms: u64,
) {
    let is_stored = session.feature_level() >= STORED_LOGINS_LEVEL;
    if is_stored {
        let used_ms = time_ms.saturating_sub(token.idle_ms).max(known_use_ms);
        let mut entry = vec![TOKEN_VERSION];
        entry.field(&token.name).field(&token.at).field(&used_ms);
        session.put_token(token.token.clone(), entry.into());
    }
    auth.tokens.push(TokenChange::Used { token, time_ms, is_stored });
}

fn remove(session: &mut WriteSession<'_>, auth: &mut AuthBatch, token: &Bytes) {
    session.delete_token(token.clone());
    auth.tokens.push(TokenChange::Removed(token.clone()));
}

/// Reads all tokens from `store`, with their idle times at the Unix time `now_ms`.
///
/// # Errors
/// [`StorageError`] if they cannot be read or decoded.
pub fn load_tokens(store: &Store, now_ms: u64) -> Result<Vec<TokenUse>, StorageError> {
    let decode = |(token, entry)| {
        let (name, at, used_ms) = decode_entry(entry)?;
        Ok(TokenUse { token, name, at, idle_ms: now_ms.saturating_sub(used_ms) })
    };
    store.tokens()?.into_iter().map(decode).collect()
}

/// Returns a stored token's user, the auth revision of its login, and the Unix time of its last use.
fn decode_entry(entry: Bytes) -> Result<(String, u64, u64), StorageError> {
    let fields = read_versioned(entry, "token", TOKEN_VERSION, |r| {
        Ok((r.string("user")?, r.u64("auth revision")?, r.u64("time of last use")?))
    });
    fields.map_err(|source| corrupt("a token", source))
}
