//! Backups and the archive, as callers may ask for them.

use tokio::sync::OwnedSemaphorePermit;

use super::Caller;
use crate::auth::Request;
use crate::backups::backup::Backup;
use crate::backups::etcd_export::EtcdExport;
use crate::backups::status::BackupStatus;
use crate::config::CallKind;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::service::config_monitor::Round;

/// A place for a backup that is to be made.
pub struct BackupPlace {
    caller: Caller,
    place: OwnedSemaphorePermit,
}

impl Caller {
    /// Takes a place for a backup of the state of the node that is asked. It will hold all that was
    /// acknowledged before the call, or with [`Consistency::Local`] what the node has.
    ///
    /// # Errors
    /// When that is not allowed, the node does not catch up in time, or there is no place.
    pub async fn backup(&self, consistency: Consistency) -> Result<BackupPlace, Error> {
        self.look(Request::BackUp, consistency, self.deadline()).await?;
        let place = self.service.backups.reserve()?;
        Ok(BackupPlace { caller: self.clone(), place })
    }

    /// Returns the state of the archive as this node sees it, and whether the cluster is archiving.
    ///
    /// # Errors
    /// When that is not allowed. A target that can't be reached is part of the answer.
    pub async fn backup_status(&self) -> Result<BackupStatus, Error> {
        let author = self.ask(Request::Look).await?;
        let service = &self.service;
        let checking = async {
            let _place = self.enter(CallKind::Administration, &author)?;
            let round = service.check_config().await;
            // One slow response from the leader must not be reported as an outage.
            Ok::<_, Error>(if round.leader.is_some() { round } else { service.check_config().await })
        };
        let (mut status, round) = tokio::join!(service.backups.backup_status(self.patience()), checking);
        let Round { check, leader, .. } = round?;
        // Also on a node without `archive_url`: it cannot know what the unreachable members have.
        let no_leader = leader.is_none().then(|| {
            let id = service.node.id();
            let doubt =
                if status.target.is_none() { " or learn whether other nodes have archive_url" } else { "" };
            format!("only the leader archives, and node {id} cannot reach one{doubt}; see `kvorum status`")
        });
        let fault = check.backup_errors.first().map(|it| format!("node {}: {}", it.node_id, it.message));
        status.blocking_error = status.blocking_error.or(fault);
        (status.stopped, status.mismatches) = (check.backup_stopped.or(no_leader), check.mismatches);
        Ok(status)
    }

    /// Takes a place for a snapshot of that node's state.
    ///
    /// # Errors
    /// As [`Self::may_export`], [`Error::Conflict`] when the node is empty or being refilled, and
    /// [`Error::Overloaded`] when there is no place.
    pub async fn etcd_export(&self) -> Result<EtcdExport, Error> {
        self.may_export().await?;
        // A job that keeps the newest snapshots would drop good ones for an empty one.
        // It is no `Unavailable`, which `etcdctl snapshot save` tries again for ever.
        let is_empty = |error: Error| Error::Conflict { code: "no_data_yet", message: error.to_string() };
        self.service.node.ensure_caught_up().map_err(is_empty)?;
        self.service.backups.etcd_export()
    }

    /// Whether a snapshot of that node's state may be handed out. It is asked again once that is made, for it
    /// may hold a password that was set meanwhile.
    ///
    /// # Errors
    /// When not.
    pub async fn may_export(&self) -> Result<(), Error> {
        let has_hashes = self.service.node.store.rules().users().any(|(_, user)| !user.hash.is_empty());
        self.ask(if has_hashes { Request::Passwords } else { Request::Operate }).await.map(drop)
    }
}

impl BackupPlace {
    /// Makes the copy, whose pieces then come as they are taken.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the disk is nearly full, [`Error::Internal`] when it fails; and when
    /// it is not allowed any more.
    ///
    /// # Cancel safety
    /// When dropped, nothing is left of it soon.
    pub async fn make(self) -> Result<Backup, Error> {
        let Self { caller, place } = self;
        let backup = caller.service.backups.make(place).await?;
        // The copy may hold what was written after the right was taken away.
        caller.ask(Request::BackUp).await?;
        Ok(backup)
    }
}
