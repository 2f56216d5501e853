//! Client requests for backups and the archive status.

use kvorum_config::RequestClass;
use kvorum_core::auth::Request;
use kvorum_core::error::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use std::time::Duration;

use super::Caller;
use crate::backups::backup::Backup;
use crate::backups::etcd_export::EtcdExport;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::openraft_network::transport::Purpose;
use kvorum_api::{BackupStatus, BackupVerdict, ErrorCode};

/// Permit to take one backup.
pub struct BackupPermit {
    caller: Caller,
    permit: OwnedSemaphorePermit,
}

impl Caller {
    /// Waits for a permit for a backup of this node's state. The backup will include all writes acknowledged
    /// before this call or, with [`Consistency::Local`], whatever the node has applied.
    ///
    /// # Errors
    /// [`Error::Auth`] or [`Error::Unauthorized`] if the caller lacks permission, [`Error::Unavailable`] or
    /// [`Error::ReadTimeout`] if the node cannot catch up in time, and [`Error::Overloaded`] if no permit is
    /// available in time.
    pub async fn backup(&self, consistency: Consistency) -> Result<BackupPermit, Error> {
        if consistency == Consistency::Local {
            self.try_refresh_auth_store().await?;
        }
        self.catch_up_and_authorize(Request::Backup, consistency, self.deadline()).await?;
        let permit = self.service.backups.reserve(self.client_timeout).await?;
        Ok(BackupPermit { caller: self.clone(), permit })
    }

    /// Catches up with the leader if one responds soon, so that a lagging node does not give its whole state to
    /// a former administrator. A local backup must also work without a quorum.
    async fn try_refresh_auth_store(&self) -> Result<(), Error> {
        /// How long to wait for a leader.
        const TIMEOUT: Duration = Duration::from_secs(2);
        self.ensure_authenticated().await?;
        if self.service.auth_enabled() && !self.has_secret() {
            let _ = self.wait_for_read_index(Consistency::Linearizable, Deadline::after(TIMEOUT), None).await;
        }
        Ok(())
    }

    /// Returns the state of the archive as this node sees it, and the verdict on it.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller lacks permission, and [`Error::Overloaded`] if no permit is available.
    /// An unreachable archive is reported in the status instead.
    pub async fn backup_status(&self) -> Result<BackupStatus, Error> {
        let principal = self.authorize(Request::ClusterInfo).await?;

        // Wait only half the timeout for the archive, to respond even if the target does not.
        let service = &self.service;
        let deadline = Instant::now() + self.timeout() / 2;
        let querying = async {
            let _permit = self.admit(RequestClass::Administration, &principal)?;
            let mut statuses = service.members.peers.fetch_statuses(Purpose::Forward).await;
            // One slow response from the leader must not be reported as an outage.
            if service.compare(&mut statuses).leader.is_none() {
                statuses = service.members.peers.fetch_statuses(Purpose::Forward).await;
            }
            Ok::<_, Error>(statuses)
        };
        let ((), statuses) = tokio::join!(service.backups.refresh_listing(deadline), querying);
        let mut statuses = statuses?;

        // A new listing is this node's inspection too, so compare the members again after it.
        service.backups.reconcile_listing(&service.compare(&mut statuses).archive, deadline).await;
        let mut round = service.compare(&mut statuses);
        let mut status = service.backups.backup_status(&round.archive);

        // A healthy status always shows what can be restored.
        round.archive.has_base &= !status.windows.is_empty();
        let BackupVerdict { health, advice } = round.verdict();
        status.health = health;
        status.advice = advice;

        let fault =
            round.check.backup_errors.first().map(|it| format!("node {}: {}", it.node_id, it.message));
        status.blocking_error = status.blocking_error.or(fault);
        status.stopped = round.archive.stopped;
        status.mismatches = round.check.mismatches;
        Ok(status)
    }

    /// Waits for a permit for an etcd-format snapshot of this node's state.
    ///
    /// # Errors
    /// As for [`Self::may_export`], [`Error::Conflict`] if the node is empty or being refilled, and
    /// [`Error::Overloaded`] if no permit is available in time.
    pub async fn etcd_export(&self) -> Result<EtcdExport, Error> {
        self.try_refresh_auth_store().await?;
        self.may_export().await?;
        let permit = self.service.backups.reserve(self.client_timeout).await?;
        // A backup job that keeps only the newest snapshots would replace good ones with an empty one. The
        // error is not `Unavailable`, which `etcdctl snapshot save` retries forever.
        let no_data =
            |error: Error| Error::Conflict { code: ErrorCode::NoDataYet, message: error.to_string() };
        self.service.node.ensure_caught_up().map_err(no_data)?;
        Ok(self.service.backups.etcd_export(permit))
    }

    /// Checks that the caller may download a snapshot of this node's state. Checked again once its content
    /// is fixed, because it may contain a password hash that was set in the meantime.
    ///
    /// # Errors
    /// [`Error::Auth`] or [`Error::Unauthorized`] if the caller may not.
    pub async fn may_export(&self) -> Result<(), Error> {
        let has_hashes =
            self.service.node.state_machine.auth_store().users().any(|(_, user)| !user.hash.is_empty());
        self.authorize(if has_hashes { Request::Passwords } else { Request::ListAuth }).await.map(drop)
    }
}

impl BackupPermit {
    /// Takes the backup, whose chunks are then produced as they are read.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the disk is nearly full, [`Error::Internal`] on a storage failure, and
    /// [`Error::Auth`] if the permission has been revoked.
    ///
    /// # Cancel safety
    /// If cancelled, the temporary files are removed shortly afterwards.
    pub async fn make(self) -> Result<Backup, Error> {
        let Self { caller, permit } = self;
        let backup = caller.service.backups.create(permit).await?;
        // The backup may contain data written after the permission was revoked.
        caller.authorize(Request::Backup).await?;
        Ok(backup)
    }
}
