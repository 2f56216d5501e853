//! Sessions: leases that are renewed for as long as their owner runs.
//!
//! Keys attached to a session are deleted with it, at most one TTL after the owner stops renewing. The
//! session uses this process's clock and counts from before each renewal was sent, so it considers the lease
//! lost no later than the cluster does. A process can be paused, though: to avoid acting on a lock that was
//! lost in the meantime, use the lock's revision as a fencing token.

use std::time::{Duration, Instant};

use kvorum_api::ErrorCode;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::keep_alive::{KeepAlive, RENEWALS_PER_TTL, time_to_live};
use crate::{Client, Error, Loss, LossCause};

/// A lease that renews itself. Dropping it stops the renewals, and the lease expires after its TTL;
/// [`Session::end`] revokes it immediately.
#[derive(Debug)]
pub struct Session {
    client: Client,
    lease: i64,
    ttl: Duration,
    expires_at: watch::Receiver<Instant>,
    lost: watch::Receiver<Option<Loss>>,
    renewal_task: JoinHandle<()>,
}

impl Client {
    /// Grants a lease of `ttl`, rounded up to whole seconds, and keeps it alive. Requires a Tokio runtime.
    ///
    /// # Errors
    /// Same as [`Client::lease_grant`]; also `LeaseLost` if the grant took so long that the lease may have
    /// expired, and the renewal then failed.
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        // Count from before the request: the lease cannot have been granted earlier.
        let sent_at = Instant::now();
        let granted = self.lease_grant(ttl).await?;
        let lease = granted.id;
        let mut keep_alive = KeepAlive::granted(self, &granted, sent_at);

        // Retries of the grant may have taken longer than the TTL.
        if keep_alive.is_due() {
            keep_alive.next().await.map_err(|error| lost(lease, error))?;
        }

        let (sender, receiver) = watch::channel(None);
        let (expiry_sender, expires_at) = watch::channel(keep_alive.expires_at());
        let renewal_task = tokio::spawn(async move {
            let error = loop {
                if let Err(error) = keep_alive.next().await {
                    break error;
                }
                expiry_sender.send_replace(keep_alive.expires_at());
            };
            let cause = if error.code() == ErrorCode::LeaseNotFound {
                LossCause::LeaseEnded
            } else if keep_alive.is_denied() {
                LossCause::Denied
            } else {
                LossCause::NotRenewed
            };
            // If there is no receiver, nothing depends on the lease any more.
            let _ = sender.send(Some(Loss { cause, message: lost(lease, error).to_string() }));
        });

        Ok(Session {
            client: self.without_unreachable_timeout(),
            lease,
            ttl: time_to_live(&granted),
            expires_at,
            lost: receiver,
            renewal_task,
        })
    }
}

/// Converts `lease_not_found` into `LeaseLost`.
fn lost(lease: i64, error: Error) -> Error {
    if error.code() == ErrorCode::LeaseNotFound {
        return Error::LeaseLost { message: format!("lease {lease} has expired or was revoked") };
    }
    error
}

impl Session {
    /// Returns the lease ID.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Returns the lease's TTL.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the earliest time at which the lease may expire. Each renewal postpones it.
    pub fn expires_at(&self) -> Instant {
        *self.expires_at.borrow()
    }

    /// Returns how often a session with this TTL renews its lease.
    pub fn renewal_interval(ttl: Duration) -> Duration {
        ttl / RENEWALS_PER_TTL
    }

    /// Waits until the lease is lost, and returns the reason. The holder of a lock needs
    /// [`Self::ownership_lost`] instead, which also notices when its key is deleted.
    ///
    /// # Cancel safety
    /// The future may be dropped and the method called again.
    pub async fn lost(&self) -> Error {
        self.lease_lost().await.into()
    }

    /// Like [`Self::lost`], with the cause.
    pub(crate) async fn lease_lost(&self) -> Loss {
        let mut receiver = self.lost.clone();
        let loss = match receiver.wait_for(Option::is_some).await {
            Ok(loss) => loss.clone(),
            Err(_) => None,
        };
        loss.unwrap_or_else(|| Loss {
            cause: LossCause::NotRenewed,
            message: "the lease is no longer being renewed".to_owned(),
        })
    }

    /// Revokes the lease, which deletes its keys and releases its locks.
    ///
    /// # Errors
    /// Any request error. The lease then expires after its TTL.
    pub async fn end(self) -> Result<(), Error> {
        self.renewal_task.abort();
        match self.client.lease_revoke(self.lease).await {
            Err(error) if error.code() != ErrorCode::LeaseNotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the session's client. Its endpoints are known to be valid, so it keeps retrying while they are
    /// unreachable.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Converts `lease_not_found`, from a request that attaches a key to the lease, into `LeaseLost`.
    pub(crate) fn map_lease_error(&self, error: Error) -> Error {
        lost(self.lease, error)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

#[cfg(test)]
mod tests;
