//! Authorization: checks a [`Request`] against the auth store.
//!
//! A write is authorized twice: here, so that a denied write never enters the log, and again at apply time, against
//! the auth store as of that entry. A read is authorized after the read index (`Caller::begin_read`), and a watch
//! whenever the auth store changes (`watches.rs`).
//!
//! A write carries its `Principal`: the user name and the auth revision at which the user was authenticated.
//! A permission revoked since then, or a login that predates a password change, is therefore not honoured.
//! Only the check at apply time is authoritative, and it precedes the alarm and idempotency checks. The first
//! check may be stale in either direction, so a denial is confirmed after a linearizable read. A read that
//! waits, scans or streams ends when its permission is revoked (`Caller::until_revoked`).
//!
//! Peers are trusted: a forwarded command states its own principal (see `docs/how-to/security.md` for how
//! peers authenticate). A node therefore catches up before it authorizes a membership change, which the
//! leader executes without knowing the user (`authorize_membership_change`).

use std::time::Duration;

use bytes::Bytes;
use kvorum_config::RequestClass;
use kvorum_core::auth::{AuthError, AuthStore, Principal, Request};
use kvorum_core::command::{Command, Txn, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;

use crate::admission::controller::ConcurrencyPermit;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::leases::deferral::MAX_LEASE_KEY_LOOKUPS;
use crate::service::probes::no_leader;

use super::Caller;

/// Interval at which a long read checks for the reasons to end of which it is not notified.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Caller {
    /// Authenticates the caller and authorizes a request that neither reads nor writes keys.
    ///
    /// # Errors
    /// As for [`Self::check_permission`].
    pub(super) async fn authorize(&self, request: Request<'_>) -> Result<Principal, Error> {
        self.authorize_until(self.deadline(), request).await
    }

    /// Like [`Self::authorize`], with a deadline by which the caller must be authenticated.
    pub(super) async fn authorize_until(
        &self,
        deadline: Deadline,
        request: Request<'_>,
    ) -> Result<Principal, Error> {
        self.await_root(deadline).await?;
        if !matches!(request, Request::AuthStatus) {
            self.reject_stranger(deadline).await?;
        }

        loop {
            // Sample before authenticating, which is a no-op while authentication is disabled.
            let was_on = self.service.node.state_machine.auth_store().is_enabled();
            self.authenticate(deadline).await?;
            let checked = self.check_permission(request);

            // If authentication was enabled in between, a denial may only mean that the credentials are not verified
            // yet.
            let is_on = self.service.node.state_machine.auth_store().is_enabled();
            if checked.is_ok() || was_on || !is_on {
                let principal = checked?;
                // Checked last, because these errors reveal more about the node than unauthenticated clients
                // may see.
                self.check_read_only(request)?;
                self.service.maintenance.integrity.ensure_not_quarantined(request)?;
                return Ok(principal);
            }
        }
    }

    /// Authorizes `request` and returns the principal. A denial is rechecked against the latest auth store.
    pub(super) async fn authorize_latest(&self, request: Request<'_>) -> Result<Principal, Error> {
        let deadline = self.verify_pending_password(self.deadline()).await?;
        match self.authorize_until(deadline, request).await {
            // This node may not have applied the permission yet.
            Err(error) if error.is_permission_denied() => {
                self.catch_up_and_authorize(request, Consistency::Linearizable, deadline).await?;
                self.authorize_until(deadline, request).await
            }
            checked => checked,
        }
    }

    /// Runs `work` for as long as the caller may make `request`. The expiry of its token does not end it.
    ///
    /// # Errors
    /// Those of `work`, and [`Error::Auth`] once the permission has been revoked.
    pub(super) async fn until_revoked<T>(
        &self,
        request: Request<'_>,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            result = work => result,
            denial = async { Box::pin(self.revoked(request)).await } => Err(denial),
        }
    }

    async fn revoked(&self, request: Request<'_>) -> Error {
        let caller = self.for_stream();
        let mut changes = self.service.node.state_machine.watch_auth_store();
        // A change may have preceded the subscription.
        let mut is_checked = false;
        loop {
            tokio::select! {
                biased;
                // It fails only if the store is gone, which the caller keeps alive.
                _ = changes.changed() => {}
                () = tokio::time::sleep(RECHECK_INTERVAL), if !is_checked => {}
            }
            match caller.authorize_latest(request).await {
                Err(denial @ (Error::Auth(_) | Error::PermissionDenied(_))) => return denial,
                checked => is_checked = checked.is_ok(),
            }
        }
    }

    /// Authorizes a watch on `keys`, and returns the principal.
    ///
    /// # Errors
    /// As for [`Self::check_permission`].
    pub(super) async fn authorize_watch(&self, keys: &KeyRange) -> Result<Principal, Error> {
        let authorized = self.authorize_latest(Request::Read(keys)).await;
        if let Some(tracked) = &self.tracked {
            let outcome = authorized.as_ref().map_or_else(|error| error.code().label(), |_| "OK");
            let principal = authorized.as_ref().ok().cloned().or_else(|| self.known_principal());
            tracked.log_stream_request(principal.as_ref(), Request::Read(keys), outcome);
        }
        authorized
    }

    /// Catches up and authorizes like [`Self::begin_read`], for requests that reveal no keys and are
    /// therefore not blocked by alarms.
    pub(super) async fn catch_up_and_authorize(
        &self,
        request: Request<'_>,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let deadline = self.verify_pending_password(deadline).await?;
        if consistency != Consistency::Local {
            self.preauthorize(deadline, request).await?;
        }
        self.wait_for_read_index(consistency, deadline, None).await?;
        // Authorize again: before catching up, this node may have considered authentication disabled.
        self.authorize_until(deadline, request).await.map(drop)
    }

    /// Authorizes against a possibly stale auth store. Returns `None` instead of a denial, which may be
    /// outdated.
    pub(super) async fn preauthorize(
        &self,
        deadline: Deadline,
        request: Request<'_>,
    ) -> Result<Option<Principal>, Error> {
        match self.authorize_until(deadline, request).await {
            Ok(principal) => Ok(Some(principal)),
            Err(error) if error.is_permission_denied() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Authorizes an expensive administrative request, and acquires a concurrency permit for it.
    ///
    /// # Errors
    /// As for [`Self::check_permission`] and [`Self::admit`].
    pub(super) async fn authorize_admin_work(
        &self,
        request: Request<'_>,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        let principal = self.authorize(request).await?;
        self.admit(RequestClass::Administration, &principal)
    }

    /// Checks that the caller may change membership, leadership and alarms.
    ///
    /// # Errors
    /// [`Error::Auth`] or [`Error::Unauthorized`] if it may not, and [`Error::ReadOnly`] for a read-only
    /// page.
    pub async fn may_manage(&self) -> Result<(), Error> {
        self.authorize(Request::Manage).await.map(drop)
    }

    /// Checks that the caller may view the cluster's status, which reveals no keys.
    ///
    /// # Errors
    /// [`Error::Auth`] if it may not.
    pub async fn may_view_status(&self) -> Result<(), Error> {
        self.authorize(Request::ClusterInfo).await.map(drop)
    }

    /// Checks in advance that the caller may execute `txn`.
    ///
    /// # Errors
    /// [`Error::Auth`] if it may not, and [`Error::ReadOnly`] for a write from a read-only page.
    pub async fn may_write(&self, txn: &Txn) -> Result<(), Error> {
        self.authorize_latest(Request::Txn(txn)).await.map(drop)
    }

    /// Authorizes `request` against this node's current auth store, and returns the principal.
    ///
    /// **It may overlook keys of a lease**, because its time is bounded (I10). Apply checks all of them for a write or a
    /// renewal, and a read must check those that it returns.
    ///
    /// # Errors
    /// [`Error::Auth`] or [`Error::PermissionDenied`] if it is denied; elsewhere, the documentation names only the
    /// former. [`Error::Unauthorized`] if it needs the cluster secret, which is the only protection for management,
    /// backups and users while authentication is disabled.
    pub(super) fn check_permission(&self, request: Request<'_>) -> Result<Principal, Error> {
        let state_machine = &self.service.node.state_machine;
        let auth_store = state_machine.auth_store();
        let principal = self.principal(&auth_store);
        if let Some(tracked) = &self.tracked {
            tracked.record(principal.as_ref().ok(), request)?;
        }
        let principal = principal?;
        self.charge_to(&principal);

        if !auth_store.is_enabled() {
            return self.check_secret(request, &auth_store).map(|()| principal);
        }

        let attached = || {
            let mut lookups = MAX_LEASE_KEY_LOOKUPS;
            move |lease, from: &Bytes| state_machine.mvcc().nearby_lease_key(lease, from, &mut lookups)
        };
        match auth_store.authorize(&principal, request, &mut attached()) {
            Ok(None) => Ok(principal),
            Ok(Some(error)) => {
                let denial = if let (AuthError::Denied, Principal::User { name, .. }) = (error, &principal) {
                    auth_store.explain_denial(name, request, &mut attached())
                } else {
                    None
                };
                Err(denial.map_or(error.into(), |denial| Error::PermissionDenied(Box::new(denial))))
            }
            Err(error) => Err(self.service.node.internal(error)),
        }
    }

    /// Rejects a mutating request from a read-only web page.
    fn check_read_only(&self, request: Request<'_>) -> Result<(), Error> {
        if self.read_only && request.is_mutating() {
            return Err(Error::ReadOnly { node: self.node_id() });
        }
        Ok(())
    }

    /// Authorizes `request` while authentication is disabled.
    fn check_secret(&self, request: Request<'_>, auth_store: &AuthStore) -> Result<(), Error> {
        if self.has_secret() {
            return Ok(());
        }

        // The certificate is then all that protects the keys.
        if self.has_borrowed_certificate() {
            return Err(Error::Unauthorized(
                "the origin * does not let a page use the browser's client certificate: add the page's origin to \
                 allowed_origins or --cors"
                    .to_owned(),
            ));
        }

        // A cluster with an initial root password serves no other caller until it has enabled authentication.
        // Use the given auth store, not a newer one that may have been applied since.
        if self.service.node.awaits_root_at(auth_store) {
            return Err(no_leader());
        }

        let has_secret = self.service.node.secret().is_some();
        if has_secret && matches!(request, Request::Manage | Request::Backup) {
            return Err(Error::Unauthorized(
                "this request needs the cluster secret as `Authorization: Bearer SECRET`".to_owned(),
            ));
        }

        // A user created now remains valid once authentication is enabled. etcd's tools cannot send the
        // secret, so loopback clients are exempt.
        let touches_users =
            matches!(request, Request::Passwords | Request::Write(Command { write: Write::Auth(_), .. }));
        if has_secret
            && touches_users
            && self.client_addr.is_some_and(|from| !from.ip().to_canonical().is_loopback())
        {
            return Err(Error::Unauthorized(
                "this request needs the cluster secret while authentication is off, as it changes users or \
                 exposes their password hashes: send it as `Authorization: Bearer SECRET`, or connect \
                 from the node's own machine over loopback"
                    .to_owned(),
            ));
        }

        // A client that obtains the peer key now could impersonate a member even after authentication is
        // enabled.
        if auth_store.peer_key().is_some() && matches!(request, Request::Backup) {
            return Err(Error::Unauthorized(format!(
                "authentication is off, and a backup contains the peer key with which members will \
                 authenticate each other: enable authentication, or send the operator-token of node {} as \
                 `Authorization: Bearer TOKEN`",
                self.node_id()
            )));
        }
        Ok(())
    }
}
