//! Users and roles: logging in, looking at them, and changing them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_jwt::SignError;

use super::caller::Caller;
use super::consistency::Consistency;
use super::credentials::fingerprint;
use super::handle::Service;
use crate::access::{AccessChange, AccessRefusal, Author, MEMBERS_KEY, Request, Right, Rules};
use crate::command::{Command, Write};
use crate::deadline::Deadline;
use crate::error::Error;
use crate::keyspace::KeyRange;

/// Letters of a token.
const TOKEN_LETTERS: usize = 22;
/// How often a login is tried again whose user was changed meanwhile.
const LOGINS: usize = 3;

impl Service {
    /// Checks name and password, and answers a token that is valid on all members.
    ///
    /// # Errors
    /// [`Error::Access`] when they do not belong together or nobody has to log in, and when the
    /// cluster can't take note of it.
    pub async fn log_in(&self, name: &str, password: &str) -> Result<String, Error> {
        let mut tries = 0;
        loop {
            tries += 1;
            // A user who was made through another node is known here too.
            let deadline = self.node.deadline();
            self.consensus.wait_for(Consistency::Linearizable, deadline).await?;
            if !self.node.store.rules().is_enabled() {
                return Err(AccessRefusal::NotEnabled.into());
            }
            // Always anew: the work of a login also bounds how many tokens somebody can make.
            let at = self.verify_password(name, password, deadline).await?;
            if let Some(signed) = &self.signed_tokens {
                let rules = self.node.store.rules_now();
                if !rules.recognizes(name, at) {
                    if tries < LOGINS {
                        continue;
                    }
                    return Err(AccessRefusal::WrongPassword.into());
                }
                return signed.sign(name, rules.revision()).map_err(|error| not_signed(&error));
            }
            let letters = random_letters().map_err(|error| self.node.internal(error))?;
            let login = Write::Login { name: name.to_owned(), token: fingerprint(&letters), at };
            match self.write(Command::of(login), self.node.deadline()).await {
                Ok(_) => {
                    // The login is applied here, so that its place in the log is no later.
                    let index = self.node.store.applied_index().load(Ordering::Acquire);
                    return Ok(format!("{letters}.{index}"));
                }
                Err(Error::Access(AccessRefusal::WrongPassword)) if tries < LOGINS => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn not_signed(error: &SignError) -> Error {
    Error::Conflict { code: "no_signing_key", message: error.to_string() }
}

impl Service {
    /// Gives the members a key by which they know each other, unless they have one: once callers
    /// are asked who they are, nobody may pass for a member who has none. It comes before the
    /// first change of users, so that all members have it before it counts.
    async fn share_members_key(&self, patience: Duration) -> Result<(), Error> {
        if self.node.store.rules().members_key().is_some() {
            return Ok(());
        }
        let letters = random_letters().map_err(|error| self.node.internal(error))?;
        let key = format!("{MEMBERS_KEY}{letters}");
        let sharing = Command::of(Write::Access(AccessChange::ShareKey { key }));
        self.write(sharing.by(Author::Operator), Deadline::after(patience)).await.map(drop)
    }
}

fn random_letters() -> Result<String, getrandom::Error> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut random = [0_u8; TOKEN_LETTERS];
    getrandom::fill(&mut random)?;
    let letter = |byte: &u8| LETTERS.get(usize::from(byte % 64)).map_or('A', |letter| char::from(*letter));
    Ok(random.iter().map(letter).collect())
}

impl Caller {
    /// The rules, which have every change that was acknowledged before the call.
    ///
    /// # Errors
    /// When `request` is not allowed, or no leader confirms in time.
    async fn rules_for(&self, request: Request<'_>) -> Result<Arc<Rules>, Error> {
        self.look(request, Consistency::Linearizable, self.deadline()).await?;
        Ok(self.service.node.store.rules_now())
    }

    /// Whether callers are asked who they are, and the revision of the rules; anybody may know.
    ///
    /// # Errors
    /// For a token that is not valid.
    pub async fn access_status(&self) -> Result<(bool, u64), Error> {
        self.ask(Request::Greet).await?;
        let rules = self.service.node.store.rules_now();
        Ok((rules.is_enabled(), rules.revision()))
    }

    /// All users and roles.
    ///
    /// # Errors
    /// When that is not allowed, or no leader confirms in time.
    pub async fn rules(&self) -> Result<Arc<Rules>, Error> {
        self.rules_for(Request::Operate).await
    }

    /// The rules, for a look at the user `name`.
    ///
    /// # Errors
    /// As [`Self::rules`], and [`AccessRefusal::UserNotFound`].
    pub async fn rules_of_user(&self, name: &str) -> Result<Arc<Rules>, Error> {
        let rules = self.rules_for(Request::User(name)).await?;
        rules.user(name)?;
        Ok(rules)
    }

    /// The rules, for a look at the role `name`.
    ///
    /// # Errors
    /// As [`Self::rules`], and [`AccessRefusal::RoleNotFound`].
    pub async fn rules_of_role(&self, name: &str) -> Result<Arc<Rules>, Error> {
        let rules = self.rules_for(Request::Role(name)).await?;
        rules.role(name)?;
        Ok(rules)
    }

    /// The roles by which the user `name` has `right` to `keys`, none if it does not; and whether it can
    /// log in by a password.
    ///
    /// # Errors
    /// As [`Self::rules`], and [`AccessRefusal::UserNotFound`].
    pub async fn roles_behind(
        &self,
        name: &str,
        right: Right,
        keys: &KeyRange,
    ) -> Result<(Vec<String>, bool), Error> {
        let rules = self.rules_for(Request::User(name)).await?;
        Ok((rules.roles_behind(name, right, keys)?, rules.user(name)?.has_password()))
    }

    /// Changes users or roles.
    ///
    /// # Errors
    /// [`Error::Access`] when it is not allowed or can't be, and as [`Self::write`].
    pub async fn change_access(&self, change: AccessChange) -> Result<(), Error> {
        let described = format!("{change:?}");
        let command = Command::of(Write::Access(change));
        self.begin_write(&command).await?;
        self.service.share_members_key(self.patience()).await?;
        self.write(command).await?;
        tracing::info!(change = described, "users and roles were changed through this node");
        Ok(())
    }

    /// Adds a user, who logs in by certificate alone without a password.
    ///
    /// # Errors
    /// As [`Self::change_access`].
    pub async fn add_user(&self, name: String, password: Option<String>) -> Result<(), Error> {
        // Hashing is work, and not for everybody.
        self.ask(Request::Operate).await?;
        let no_password = password.is_none();
        let hash = self.service.hash_password(password.unwrap_or_default()).await?;
        self.change_access(AccessChange::AddUser { name, hash, no_password }).await
    }

    /// Adds a user with a password that was hashed by the client.
    ///
    /// # Errors
    /// As [`Self::change_access`].
    pub async fn add_user_with_hash(&self, name: String, hash: String) -> Result<(), Error> {
        self.change_access(AccessChange::AddUser { name, hash, no_password: false }).await
    }

    /// Sets the password of a user; logins with the old one end.
    ///
    /// # Errors
    /// As [`Self::change_access`].
    pub async fn set_password(&self, name: String, password: String) -> Result<(), Error> {
        self.ask(Request::Operate).await?;
        let hash = self.service.hash_password(password).await?;
        self.change_access(AccessChange::SetPassword { name, hash }).await
    }
}
