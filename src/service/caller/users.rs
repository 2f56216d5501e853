//! User and role administration.

use std::sync::Arc;

use kvorum_api::CanResponse;
use kvorum_core::auth::{
    AuthChange, AuthError, AuthStore, Permission, PermissionType, Principal, ROOT, Request,
};
use kvorum_core::command::{Command, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;

use super::Caller;
use crate::consensus::consistency::Consistency;

/// Memory for one name or permission of a listing, apart from its text.
const LISTED_ITEM_BYTES: usize = 96;

/// Estimates the memory for a listing of `names`: a copy of each, and its encoding.
pub fn listed_name_bytes<'a>(names: impl IntoIterator<Item = &'a String>) -> usize {
    names.into_iter().map(|name| LISTED_ITEM_BYTES + 2 * name.len()).sum()
}

/// Likewise for `permissions`, whose keys may be copied in Base64.
pub fn listed_permission_bytes<'a>(permissions: impl IntoIterator<Item = &'a Permission>) -> usize {
    let key_bytes = |keys: &KeyRange| match keys {
        KeyRange::One(key) | KeyRange::From(key) => key.len(),
        KeyRange::Between { start, end } => start.len() + end.len(),
    };
    permissions.into_iter().map(|permission| 2 * LISTED_ITEM_BYTES + 3 * key_bytes(&permission.keys)).sum()
}

/// The auth store, and how much of it a caller may see.
#[derive(Debug)]
pub struct VisibleAuthStore {
    /// The whole auth store.
    pub auth_store: Arc<AuthStore>,
    /// The only user that the caller may see, along with its roles; `None` if the caller may see all users.
    pub only_user: Option<String>,
}

impl VisibleAuthStore {
    /// Estimates the memory for a listing of the visible users with their roles, and roles with their permissions.
    pub fn listed_bytes(&self) -> usize {
        let Self { auth_store, only_user } = self;
        let own_roles =
            only_user.as_ref().and_then(|name| auth_store.user(name).ok()).map(|user| &user.roles);
        let users =
            auth_store.users().filter(|(name, _)| only_user.as_ref().is_none_or(|only| only == *name));
        let roles = auth_store.roles().filter(|(name, _)| own_roles.is_none_or(|own| own.contains(*name)));
        let user_bytes = users.map(|(name, user)| listed_name_bytes(user.roles.iter().chain([name])));
        let role_bytes =
            roles.map(|(name, role)| listed_name_bytes([name]) + listed_permission_bytes(&role.permissions));
        user_bytes.chain(role_bytes).sum()
    }
}

impl Caller {
    /// Returns the auth store and the part of it that the caller may see.
    ///
    /// # Errors
    /// [`Error::Auth`] for unauthenticated clients, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time.
    pub async fn visible_auth_store(&self, consistency: Consistency) -> Result<VisibleAuthStore, Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, consistency, self.deadline()).await?;
        // Read it first, so that the caller is authorized against this version or a later one.
        let auth_store = self.service.node.state_machine.auth_store_arc();
        let only_user = match self.authorize(Request::ClusterInfo).await? {
            Principal::User { name, .. } if !auth_store.user(&name)?.roles.contains(ROOT) => Some(name),
            Principal::User { .. } | Principal::Operator | Principal::Anonymous => None,
        };
        Ok(VisibleAuthStore { auth_store, only_user })
    }

    /// Returns the auth store, including every change acknowledged before the call.
    ///
    /// # Errors
    /// [`Error::Auth`] if `request` is denied, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time.
    async fn auth_store_for(&self, request: Request<'_>) -> Result<Arc<AuthStore>, Error> {
        self.catch_up_and_authorize(request, Consistency::Linearizable, self.deadline()).await?;
        Ok(self.service.node.state_machine.auth_store_arc())
    }

    /// Returns whether authentication is enabled, and the auth revision. Requires no permission.
    ///
    /// # Errors
    /// [`Error::Auth`] for an invalid token, [`Error::Unavailable`] while the node is empty or being
    /// refilled.
    pub async fn auth_status(&self) -> Result<(bool, u64), Error> {
        self.authorize(Request::AuthStatus).await?;
        self.service.consensus.wait_caught_up(self.deadline()).await?;
        let auth_store = self.service.node.state_machine.auth_store_arc();
        Ok((auth_store.is_enabled(), auth_store.revision()))
    }

    /// Returns all users and roles.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time.
    pub async fn auth_store(&self) -> Result<Arc<AuthStore>, Error> {
        self.auth_store_for(Request::ListAuth).await
    }

    /// Returns the auth store if the caller may view the user `name`.
    ///
    /// # Errors
    /// `AuthError::UserNotFound`, or any error of [`Self::auth_store`].
    pub async fn auth_store_for_user(&self, name: &str) -> Result<Arc<AuthStore>, Error> {
        let auth_store = self.auth_store_for(Request::User(name)).await?;
        auth_store.user(name)?;
        Ok(auth_store)
    }

    /// Returns the auth store if the caller may view the role `name`.
    ///
    /// # Errors
    /// `AuthError::RoleNotFound`, or any error of [`Self::auth_store`].
    pub async fn auth_store_for_role(&self, name: &str) -> Result<Arc<AuthStore>, Error> {
        let auth_store = self.auth_store_for(Request::Role(name)).await?;
        auth_store.role(name)?;
        Ok(auth_store)
    }

    /// Returns the roles that give the user `name` `permission` on `keys` (empty if it has none), and which
    /// passwords the user has.
    ///
    /// # Errors
    /// `AuthError::UserNotFound`, or any error of [`Self::auth_store`].
    pub async fn roles_granting(
        &self,
        name: &str,
        permission: PermissionType,
        keys: &KeyRange,
        consistency: Consistency,
    ) -> Result<CanResponse, Error> {
        self.catch_up_and_authorize(Request::User(name), consistency, self.deadline()).await?;
        let auth_store = self.service.node.state_machine.auth_store_arc();
        let roles = auth_store.roles_granting(name, permission, keys)?;
        let user = auth_store.user(name)?;
        Ok(CanResponse {
            allowed: !roles.is_empty(),
            roles,
            has_password: user.has_password(),
            has_old_password: user.old_password.is_some(),
        })
    }

    /// Changes users or roles, and logs the principal and source address for auditing.
    ///
    /// # Errors
    /// [`Error::Auth`] if the change is denied or invalid, or any error of [`Self::write`].
    pub async fn change_auth(&self, change: AuthChange) -> Result<(), Error> {
        let description = format!("{change:?}");
        let is_enabling = change == AuthChange::Enable;
        let command = Command::new(Write::Auth(change));

        let by = match self.authorize_latest(Request::Write(&command)).await? {
            Principal::User { name, .. } => format!("user {name:?}"),
            Principal::Operator => "an operator".to_owned(),
            Principal::Anonymous => "anonymous".to_owned(),
        };
        let from = self
            .client_addr
            .map_or_else(|| "this machine".to_owned(), |from| from.ip().to_canonical().to_string());

        // Log before the write too: if the caller disconnects, the change still commits but the second line
        // is never logged.
        tracing::info!(change = description, by, from, "auth change requested");
        self.service.ensure_peer_key(self.timeout()).await?;
        self.write(command).await?;
        tracing::info!(change = description, by, from, "auth change applied");

        // Unlike `kvorum auth enable`, etcd's tools cannot ask for confirmation first.
        if is_enabling && !self.service.node.config.security.authenticates_peers() {
            tracing::warn!(
                code = "peer_auth_disabled",
                "authentication is enabled but peers are not authenticated, so anyone who poses as a \
                 member can read all data; start all nodes with the same --cluster-secret-file or with \
                 --peer-trusted-ca-file, and finish any rollout of these options"
            );
        }
        Ok(())
    }

    /// Adds a user. A user without a password can only authenticate with a certificate.
    ///
    /// # Errors
    /// See [`Self::change_auth`].
    pub async fn add_user(&self, name: String, password: Option<String>) -> Result<(), Error> {
        // Hashing is expensive, so authorize first.
        self.authorize(Request::Passwords).await?;
        let no_password = password.is_none();
        let hash =
            self.service.authenticator.hash_password(password.unwrap_or_default(), self.client_addr).await?;
        self.change_auth(AuthChange::AddUser { name, hash, no_password }).await
    }

    /// Adds a user whose password was hashed by the client.
    ///
    /// # Errors
    /// See [`Self::change_auth`].
    pub async fn add_user_with_hash(&self, name: String, hash: String) -> Result<(), Error> {
        self.change_auth(AuthChange::AddUser { name, hash, no_password: false }).await
    }

    /// Sets a user's password and invalidates the logins made with the old one.
    ///
    /// # Errors
    /// See [`Self::change_auth`].
    pub async fn set_password(&self, name: String, password: String) -> Result<(), Error> {
        self.authorize(Request::Passwords).await?;
        let hash = self.service.authenticator.hash_password(password, self.client_addr).await?;
        self.change_auth(AuthChange::SetPassword { name, hash }).await
    }

    /// Sets a user's password, and keeps the current one valid until it is dropped. Repeating it changes nothing.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an empty password, or any error of [`Self::change_auth`].
    pub async fn rotate_password(&self, name: String, password: String) -> Result<(), Error> {
        self.authorize(Request::Passwords).await?;
        if password.is_empty() {
            return Err(Error::Invalid("the new password is empty".to_owned()));
        }

        let hash = self.service.authenticator.hash_password(password.clone(), self.client_addr).await?;
        match self.change_auth(AuthChange::RotatePassword { name: name.clone(), hash }).await {
            Err(Error::Auth(AuthError::OldPasswordExists))
                if self.is_new_password(&name, &password).await =>
            {
                Ok(())
            }
            rotated => rotated,
        }
    }

    /// Returns whether the user `name` is in a rotation to `password`.
    async fn is_new_password(&self, name: &str, password: &str) -> bool {
        let verified = self.service.authenticator.verify_password(name, password, self.client_addr).await;
        let auth_store = self.service.node.state_machine.auth_store();
        let old = auth_store.user(name).ok().and_then(|user| user.old_password.as_ref());
        verified.is_ok_and(|(at, _)| old.is_some_and(|old| at > old.login_revision()))
    }
}
