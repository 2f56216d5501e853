//! Password login, and distribution of the peer key with which members authenticate each other once
//! authentication is enabled.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_api::ErrorCode;
use kvorum_core::auth::{AuthChange, AuthError, PEER_KEY_PREFIX, Principal};
use kvorum_core::command::{Command, Write};
use kvorum_core::error::Error;
use kvorum_jwt::SignError;

use super::credentials::fingerprint;
use super::passwords::IssuedToken;
use crate::backups::revision_times::unix_ms;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::service::Service;
use crate::service::probes::no_leader;

/// Length of a token's secret.
const TOKEN_SECRET_LEN: usize = 22;
/// Maximum login attempts if the user is modified concurrently.
const MAX_LOGIN_ATTEMPTS: usize = 3;
/// Number of simultaneous logins that get a token of their own from one password check.
const OWN_TOKENS_PER_CHECK: usize = 16;

/// Whether a login may get the same token as an identical one that is verified with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenSharing {
    /// It may, because the client never logs out, as those of etcd.
    Shared,
    /// It must not, or one client's logout would end the other's login.
    Own,
}

impl Service {
    /// Verifies a user name and password, and returns a token that is valid on all members. `from` is the
    /// client's address. The wait for the password check has no timeout: the client cancels it by
    /// disconnecting.
    ///
    /// # Errors
    /// [`Error::Auth`] if the credentials are wrong or authentication is disabled, or another [`Error`] if
    /// the cluster cannot commit the login.
    pub async fn log_in(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
        sharing: TokenSharing,
    ) -> Result<String, Error> {
        self.await_root(self.node.deadline()).await?;

        // If the user is modified while the password is verified, the login starts again.
        let mut attempts = 0;
        loop {
            // The read index makes users that were created through other nodes visible here.
            let caught_up = self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await;
            // The client is not authenticated yet, and the detailed reasons name members.
            caught_up.map_err(|error| {
                if self.auth_enabled() && !matches!(error, Error::ReadTimeout(_)) {
                    no_leader()
                } else {
                    error
                }
            })?;
            if !self.node.state_machine.auth_store().is_enabled() {
                return Err(AuthError::NotEnabled.into());
            }

            // Bypass the password cache: the cost of bcrypt also limits how fast a client can create tokens.
            let (at, tokens) = self.authenticator.verify_password(name, password, from).await?;
            let needs_own = sharing == TokenSharing::Own && self.authenticator.jwt.is_none();
            if needs_own && tokens.own.fetch_add(1, Ordering::Relaxed) >= OWN_TOKENS_PER_CHECK {
                continue;
            }
            attempts += 1;

            // A JWT is valid on all members without a log entry.
            if let Some(signed) = &self.authenticator.jwt {
                let auth_store = self.node.state_machine.auth_store_arc();
                if !auth_store.is_login_valid(name, at) {
                    if attempts < MAX_LOGIN_ATTEMPTS {
                        continue;
                    }
                    return Err(AuthError::WrongPassword.into());
                }
                return signed.sign(name, auth_store.revision(), at).map_err(|error| signing_error(&error));
            }

            // A simple token must be committed.
            // Start the deadline before waiting for an identical login, so that their timeouts do not add up
            // on failure.
            let deadline = self.node.deadline();
            let own = IssuedToken::default();
            let token = if needs_own { &own } else { &tokens.shared };
            let random = random_secret().map_err(|error| self.node.internal(error))?;
            let secret = token.secret.get_or_init(|| random);
            match token.full.get_or_try_init(|| self.replicate_login(name, secret, at, deadline)).await {
                Err(Error::Auth(AuthError::WrongPassword)) if attempts < MAX_LOGIN_ATTEMPTS => {}
                result => return result.cloned(),
            }
        }
    }

    /// Replicates a login that was verified at auth revision `at`, and returns the full token.
    async fn replicate_login(
        &self,
        name: &str,
        secret: &str,
        at: u64,
        deadline: Deadline,
    ) -> Result<String, Error> {
        let login =
            Write::Login { name: name.to_owned(), token: fingerprint(secret), at, time_ms: unix_ms() };
        self.write(&Command::new(login), deadline).await?;
        // This node has applied the login, so its log index is at most the applied index.
        let index = self.node.state_machine.applied_index().load(Ordering::Acquire);
        Ok(format!("{secret}.{index}"))
    }

    /// Generates and replicates the peer key, unless one exists. Once authentication is enabled, members must
    /// present it to each other. It is written before the first user change, so that all members have it
    /// before it is enforced.
    pub(in crate::service) async fn ensure_peer_key(&self, timeout: Duration) -> Result<(), Error> {
        if self.node.state_machine.auth_store().peer_key().is_some() {
            return Ok(());
        }
        let secret = random_secret().map_err(|error| self.node.internal(error))?;
        let key = format!("{PEER_KEY_PREFIX}{secret}");
        let command = Command::new(Write::Auth(AuthChange::SetPeerKey { key }));
        self.write(&command.with_principal(Principal::Operator), Deadline::after(timeout)).await.map(drop)
    }
}

fn signing_error(error: &SignError) -> Error {
    Error::Conflict { code: ErrorCode::NoSigningKey, message: error.to_string() }
}

fn random_secret() -> Result<String, getrandom::Error> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut random = [0_u8; TOKEN_SECRET_LEN];
    getrandom::fill(&mut random)?;
    let letter = |byte: &u8| ALPHABET.get(usize::from(byte % 64)).map_or('A', |letter| char::from(*letter));
    Ok(random.iter().map(letter).collect())
}
