//! The placeholder lease, which stands in for all leases of the old cluster until the cutover.
//!
//! It never expires, so it cannot shift the revisions. Once the cutover has revoked it, the history shows each key that
//! had a lease as one whose lease has expired, and an undo does not take a released lock for an ordinary key. Only
//! Kvorum gets a placeholder, because etcd has no undo.

use kvorum_api::{MIGRATION_LEASE, MIGRATION_LEASE_TTL};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::Event;
use tonic::{Code, Status};

use crate::migrate::endpoint::Side;

/// The lease that replayed keys get instead of their own.
#[derive(Default)]
pub(super) struct Placeholder {
    /// Zero if the new cluster is etcd, and `None` until the first leased key.
    id: Option<i64>,
}

impl Placeholder {
    /// Replaces the leases in `events`, which are to be replayed on `new`.
    pub(super) async fn substitute(&mut self, new: &Side, events: &mut [Event]) -> Result<(), Status> {
        for event in events {
            let Some(kv) = &mut event.kv else { continue };
            if kv.lease == 0 {
                continue;
            }
            kv.lease = match self.id {
                Some(id) => id,
                None => grant(new).await?,
            };
            self.id = Some(kv.lease);
        }
        Ok(())
    }
}

/// Grants the placeholder if `new` is Kvorum. Returns its ID, or else zero.
async fn grant(new: &Side) -> Result<i64, Status> {
    if !new.issues_stamps().await? {
        return Ok(0);
    }
    match new.lease_grant(pb::LeaseGrantRequest { id: MIGRATION_LEASE, ttl: MIGRATION_LEASE_TTL }).await {
        // Otherwise the restore or an earlier run has granted it.
        Err(status) if status.code() != Code::FailedPrecondition => Err(status),
        Ok(_) | Err(_) => Ok(MIGRATION_LEASE),
    }
}

/// Revokes the placeholder, unless that would delete a key that has not got its own lease. Idempotent.
pub(in crate::migrate) async fn revoke(new: &Side) -> Result<(), Status> {
    let found =
        new.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: MIGRATION_LEASE, keys: true }).await?;
    if found.granted_ttl <= 0 || !found.keys.is_empty() {
        return Ok(());
    }
    match new.lease_revoke(pb::LeaseRevokeRequest { id: MIGRATION_LEASE }).await {
        Err(status) if status.code() != Code::NotFound => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}
