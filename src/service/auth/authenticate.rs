//! Logging in, and the key by which members know each other once callers have to.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_jwt::SignError;

use super::credentials::fingerprint;
use crate::auth::{AccessChange, AccessRefusal, Author, MEMBERS_KEY};
use crate::command::{Command, Write};
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::service::Service;

/// Letters of a token.
const TOKEN_LETTERS: usize = 22;
/// How often a login is tried again whose user was changed meanwhile.
const LOGINS: usize = 3;

impl Service {
    /// Checks name and password, and answers a token that is valid on all members. `from` is the caller's
    /// address. The wait for the check of the password has no time limit: a caller ends it by going away.
    ///
    /// # Errors
    /// [`Error::Access`] when they do not belong together or nobody has to log in, and when the
    /// cluster can't take note of it.
    pub async fn log_in(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Result<String, Error> {
        self.await_root(self.node.deadline()).await?;
        let mut tries = 0;
        loop {
            tries += 1;
            // A user who was made through another node is known here too.
            self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
            if !self.node.store.rules().is_enabled() {
                return Err(AccessRefusal::NotEnabled.into());
            }
            // Always anew: the work of a login also bounds how many tokens somebody can make.
            let (at, token) = self.logins.verify_password(name, password, from).await?;
            if let Some(signed) = &self.logins.signed_tokens {
                let rules = self.node.store.rules_now();
                if !rules.recognizes(name, at) {
                    if tries < LOGINS {
                        continue;
                    }
                    return Err(AccessRefusal::WrongPassword.into());
                }
                return signed.sign(name, rules.revision()).map_err(|error| not_signed(&error));
            }
            // Before the wait for an equal login, so that their times don't add up where they fail.
            let deadline = self.node.deadline();
            let drawn = random_letters().map_err(|error| self.node.internal(error))?;
            let letters = token.letters.get_or_init(|| drawn);
            match token.whole.get_or_try_init(|| self.announce(name, letters, at, deadline)).await {
                Err(Error::Access(AccessRefusal::WrongPassword)) if tries < LOGINS => {}
                announced => return announced.cloned(),
            }
        }
    }

    /// Tells all members of a login by the rules of the revision `at`; answers its whole token.
    async fn announce(
        &self,
        name: &str,
        letters: &str,
        at: u64,
        deadline: Deadline,
    ) -> Result<String, Error> {
        let login = Write::Login { name: name.to_owned(), token: fingerprint(letters), at };
        self.write(&Command::of(login), deadline).await?;
        // The login is applied here, so that its place in the log is no later.
        let index = self.node.store.applied_index().load(Ordering::Acquire);
        Ok(format!("{letters}.{index}"))
    }

    /// Gives the members a key by which they know each other, unless they have one: once authentication
    /// is enabled, nobody may pass for a member who has none. It comes before the
    /// first change of users, so that all members have it before it counts.
    pub(in crate::service) async fn share_members_key(&self, patience: Duration) -> Result<(), Error> {
        if self.node.store.rules().members_key().is_some() {
            return Ok(());
        }
        let letters = random_letters().map_err(|error| self.node.internal(error))?;
        let key = format!("{MEMBERS_KEY}{letters}");
        let sharing = Command::of(Write::Access(AccessChange::SetPeerKey { key }));
        self.write(&sharing.by(Author::Operator), Deadline::after(patience)).await.map(drop)
    }
}

fn not_signed(error: &SignError) -> Error {
    Error::Conflict { code: "no_signing_key", message: error.to_string() }
}

fn random_letters() -> Result<String, getrandom::Error> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut random = [0_u8; TOKEN_LETTERS];
    getrandom::fill(&mut random)?;
    let letter = |byte: &u8| LETTERS.get(usize::from(byte % 64)).map_or('A', |letter| char::from(*letter));
    Ok(random.iter().map(letter).collect())
}
