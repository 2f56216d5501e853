//! Users and roles: looking at them, and changing them.

use std::sync::Arc;

use super::Caller;
use crate::auth::{AccessChange, Author, ROOT, Request, Right, Rules};
use crate::command::{Command, Write};
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::keyspace::KeyRange;

/// The users and roles, and how much of them a caller may see.
#[derive(Debug)]
pub struct SeenRules {
    /// All of them.
    pub rules: Arc<Rules>,
    /// The one user that the caller may see, with its roles; `None` if it may see everybody.
    pub only: Option<String>,
}

impl Caller {
    /// The rules, for a look at as much of them as the caller may see.
    ///
    /// # Errors
    /// For strangers, and when no leader confirms in time.
    pub async fn seen_rules(&self, consistency: Consistency) -> Result<SeenRules, Error> {
        self.look(Request::Look, consistency, self.deadline()).await?;
        // Before the caller is judged, which is by these or by later ones.
        let rules = self.service.node.store.rules_now();
        let only = match self.ask(Request::Look).await? {
            Author::User { name, at: _ } if !rules.user(&name)?.roles.contains(ROOT) => Some(name),
            Author::User { .. } | Author::Operator | Author::Anonymous => None,
        };
        Ok(SeenRules { rules, only })
    }

    /// The rules, which have every change that was acknowledged before the call.
    ///
    /// # Errors
    /// When `request` is not allowed, or no leader confirms in time.
    async fn rules_for(&self, request: Request<'_>) -> Result<Arc<Rules>, Error> {
        self.look(request, Consistency::Linearizable, self.deadline()).await?;
        Ok(self.service.node.store.rules_now())
    }

    /// Whether authentication is enabled, and the revision of the rules; anybody may know.
    ///
    /// # Errors
    /// For a token that is not valid, and [`Error::Unavailable`] while the node is empty or being refilled.
    pub async fn access_status(&self) -> Result<(bool, u64), Error> {
        self.ask(Request::Greet).await?;
        self.service.consensus.wait_caught_up(self.deadline()).await?;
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
    /// As [`Self::rules`], and `AccessRefusal::UserNotFound`.
    pub async fn rules_of_user(&self, name: &str) -> Result<Arc<Rules>, Error> {
        let rules = self.rules_for(Request::User(name)).await?;
        rules.user(name)?;
        Ok(rules)
    }

    /// The rules, for a look at the role `name`.
    ///
    /// # Errors
    /// As [`Self::rules`], and `AccessRefusal::RoleNotFound`.
    pub async fn rules_of_role(&self, name: &str) -> Result<Arc<Rules>, Error> {
        let rules = self.rules_for(Request::Role(name)).await?;
        rules.role(name)?;
        Ok(rules)
    }

    /// The roles by which the user `name` has `right` to `keys`, none if it does not; and whether it can
    /// log in by a password.
    ///
    /// # Errors
    /// As [`Self::rules`], and `AccessRefusal::UserNotFound`.
    pub async fn roles_behind(
        &self,
        name: &str,
        right: Right,
        keys: &KeyRange,
        consistency: Consistency,
    ) -> Result<(Vec<String>, bool), Error> {
        self.look(Request::User(name), consistency, self.deadline()).await?;
        let rules = self.service.node.store.rules_now();
        Ok((rules.roles_behind(name, right, keys)?, rules.user(name)?.has_password()))
    }

    /// Changes users or roles, and says in the node's log who did, and from where.
    ///
    /// # Errors
    /// [`Error::Access`] when it is not allowed or can't be, and as [`Self::write`].
    pub async fn change_access(&self, change: AccessChange) -> Result<(), Error> {
        let described = format!("{change:?}");
        let is_enabling = change == AccessChange::Enable;
        let command = Command::of(Write::Access(change));
        let by = match self.begin_write(&command).await? {
            Author::User { name, at: _ } => format!("user {name:?}"),
            Author::Operator => "an operator".to_owned(),
            Author::Anonymous => "anonymous".to_owned(),
        };
        let from =
            self.from.map_or_else(|| "this machine".to_owned(), |from| from.ip().to_canonical().to_string());
        // Before it too: the change is made also if its caller goes away, and then nothing is told after it.
        tracing::info!(change = described, by, from, "a change of users and roles is asked for");
        self.service.share_members_key(self.patience()).await?;
        self.write(command).await?;
        tracing::info!(change = described, by, from, "users and roles were changed through this node");
        // etcd's tools have no way to be asked first, as `kvorum auth enable` does.
        if is_enabling && !self.service.node.config.security.proves_members() {
            tracing::warn!(
                "authentication is enabled, but nodes can't tell members from strangers, who could get all \
                 data that way; start all nodes with the same --cluster-secret-file, or with \
                 --peer-trusted-ca-file, and end any change-over to them"
            );
        }
        Ok(())
    }

    /// Adds a user, who logs in by certificate alone without a password.
    ///
    /// # Errors
    /// As [`Self::change_access`].
    pub async fn add_user(&self, name: String, password: Option<String>) -> Result<(), Error> {
        // Hashing is work, and not for everybody.
        self.ask(Request::Passwords).await?;
        let no_password = password.is_none();
        let hash = self.service.logins.hash_password(password.unwrap_or_default(), self.from).await?;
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
        self.ask(Request::Passwords).await?;
        let hash = self.service.logins.hash_password(password, self.from).await?;
        self.change_access(AccessChange::SetPassword { name, hash }).await
    }
}
