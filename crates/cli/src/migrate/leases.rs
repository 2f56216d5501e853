//! Lease migration: at cutover, grants each lease again under its original ID and attaches its keys.
//!
//! Each lease restarts with its full TTL, as after a restore. A lease can only be granted with the TTL that
//! renewals reset it to, and its remaining TTL could run out before the client finds the new cluster.
//! Attaching a key takes a put that keeps the value, so the key gets a new version and mod revision.
//!
//! The keys to attach come from ranges and watches ([`super::leased_keys`]). The result is verified against
//! `LeaseTimeToLive`, so that a source that omits leases from either cannot go unnoticed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::{Code, Status};

use super::endpoint::Side;
use super::leased_keys::LeasedKey;
use super::replay::{compare, nested, placeholder};
use crate::failure::Failure;
use crate::output::pluralize;

/// Maximum number of concurrent lease lookups or grants.
const MAX_CONCURRENT_LEASES: usize = 32;
/// Maximum number of keys attached in one transaction.
const MAX_KEYS_PER_TXN: usize = 1_000;
/// Maximum size of the keys and values that one transaction rewrites, unless it has only one key. A request
/// names each key three times, and etcd accepts 1.5 MiB by default.
const MAX_BYTES_PER_TXN: usize = 384 << 10;

/// A lease of the old cluster.
pub(super) struct Lease {
    id: i64,
    /// The keys that have it at the cutover's revision.
    pub(super) keys: Vec<LeasedKey>,
    /// What the old cluster reported about it, or `None` if it has ended.
    status: Option<LeaseStatus>,
}

impl Lease {
    pub(super) fn has_ended(&self) -> bool {
        self.status.is_none()
    }

    /// Returns its granted TTL in seconds, or `None` if it has ended.
    pub(super) fn ttl(&self) -> Option<i64> {
        self.status.map(|status| status.ttl)
    }
}

/// A response to `LeaseTimeToLive`.
#[derive(Clone, Copy)]
struct LeaseStatus {
    /// Granted TTL in seconds.
    ttl: i64,
    key_count: usize,
}

/// A lease that does not have the same number of keys in both clusters.
pub(super) struct Difference {
    id: i64,
    in_old: usize,
    /// `None` if the lease is missing.
    in_new: Option<usize>,
}

/// The result of verifying one lease.
pub(super) enum Verdict {
    Equal,
    /// It has already expired in the new cluster, with all its keys.
    Expired,
    Different(Difference),
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // This is the form that `etcdctl` accepts.
        let sign = if self.id < 0 { "-" } else { "" };
        let keys = pluralize(self.in_old as u64, "key");
        write!(f, "lease {sign}{:x} has {keys} in the old cluster", self.id.unsigned_abs())?;
        match self.in_new {
            Some(count) => write!(f, " and {count} in the new one"),
            None => write!(f, ", and is missing in the new one"),
        }
    }
}

/// Reads the leases of `keys`, and all others of the old cluster. It must be frozen.
///
/// The shortest come last, so that they are least exposed to the load of the other grants.
pub(super) async fn read(old: &Side, mut keys: BTreeMap<i64, Vec<LeasedKey>>) -> Result<Vec<Lease>, Status> {
    for listed in old.lease_leases(pb::LeaseLeasesRequest {}).await?.leases {
        keys.entry(listed.id).or_default();
    }

    let leases = stream::iter(keys).map(|(id, keys)| async move {
        let status = look_up(old, id).await?;
        Ok::<_, Status>(Lease { id, keys, status })
    });
    let mut leases: Vec<_> = leases.buffered(MAX_CONCURRENT_LEASES).try_collect().await?;
    leases.sort_by_key(|lease| Reverse(lease.status.map(|status| status.ttl)));
    Ok(leases)
}

/// Returns the ID and the TTL in seconds of each lease that is to be granted.
pub(super) fn ttls(leases: &[Lease]) -> Vec<(i64, i64)> {
    leases.iter().filter_map(|lease| Some((lease.id, lease.ttl()?))).collect()
}

/// Returns the status of a lease, or `None` if it does not exist.
async fn look_up(side: &Side, id: i64) -> Result<Option<LeaseStatus>, Status> {
    let response = side.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?;
    if response.granted_ttl <= 0 {
        return Ok(None);
    }
    Ok(Some(LeaseStatus { ttl: response.granted_ttl, key_count: response.keys.len() }))
}

/// Grants the leases in the new cluster, which is at `revision`, and attaches their keys. The keys of a lease
/// that has ended are deleted instead, because they would otherwise stay forever. Idempotent.
pub(super) async fn grant(new: &Side, leases: &[Lease], revision: i64) -> Result<(), Status> {
    let granted = stream::iter(leases).map(|lease| grant_one(new, lease, revision));
    granted.buffer_unordered(MAX_CONCURRENT_LEASES).try_collect::<()>().await?;
    placeholder::revoke(new).await
}

async fn grant_one(new: &Side, lease: &Lease, revision: i64) -> Result<(), Status> {
    if let Some(LeaseStatus { ttl, .. }) = lease.status {
        match new.lease_grant(pb::LeaseGrantRequest { id: lease.id, ttl }).await {
            Ok(_) => {}
            // Already granted by an attempt whose response was lost.
            Err(status) if status.code() == Code::FailedPrecondition => {}
            Err(status) => return Err(status),
        }
    }

    for keys in batches(&lease.keys) {
        let attach = guarded_txn(keys, revision, |key| attach_request(key, lease.id));
        match new.txn(attach).await {
            Ok(_) => {}
            // The lease had ended in the old cluster, or was too short to outlast the earlier batches.
            Err(status) if status.code() == Code::NotFound => {
                new.txn(guarded_txn(keys, revision, delete_request)).await?;
            }
            Err(status) => return Err(status),
        }
    }
    Ok(())
}

/// Splits `keys` into batches that each fit one transaction.
fn batches(keys: &[LeasedKey]) -> impl Iterator<Item = &[LeasedKey]> {
    let size = |leased: &LeasedKey| leased.key.len() + leased.value_bytes;
    let mut batch_keys = 0;
    let mut batch_bytes = 0;
    keys.chunk_by(move |last, next| {
        batch_keys += 1;
        batch_bytes += size(last);
        let fits = batch_keys < MAX_KEYS_PER_TXN && batch_bytes + size(next) <= MAX_BYTES_PER_TXN;
        if !fits {
            batch_keys = 0;
            batch_bytes = 0;
        }
        fits
    })
}

fn attach_request(leased: &LeasedKey, lease: i64) -> Request {
    let put = pb::PutRequest { key: leased.key.clone(), lease, ignore_value: true, ..Default::default() };
    Request::RequestPut(put)
}

fn delete_request(leased: &LeasedKey) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest { key: leased.key.clone(), ..Default::default() })
}

/// Returns a transaction that executes `request` for each key that has not been modified or deleted since
/// `revision`. A late duplicate of it therefore changes nothing.
fn guarded_txn(keys: &[LeasedKey], revision: i64, request: impl Fn(&LeasedKey) -> Request) -> pb::TxnRequest {
    let guarded = |leased: &LeasedKey| {
        let mod_revision = |result, operand| {
            compare(leased.key.clone(), result, CompareTarget::Mod, TargetUnion::ModRevision(operand))
        };
        let exists = mod_revision(CompareResult::Greater, 0);
        let is_unchanged = mod_revision(CompareResult::Less, revision + 1);
        let txn = pb::TxnRequest {
            compare: vec![exists, is_unchanged],
            success: vec![pb::RequestOp { request: Some(request(leased)) }],
            failure: Vec::new(),
        };
        pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
    };
    pb::TxnRequest { success: nested(keys.iter().map(guarded).collect()), ..Default::default() }
}

/// Compares each lease's number of keys in the new cluster with what the old one reported. `grant_began` is
/// when [`grant`] was called.
///
/// # Errors
/// A [`Failure`] if a cluster cannot be read.
pub(super) async fn verify(
    old: &Side,
    new: &Side,
    leases: &[Lease],
    grant_began: Instant,
) -> Result<Vec<Verdict>, Failure> {
    let verified = stream::iter(leases).map(|lease| verify_one(old, new, lease, grant_began));
    verified.buffered(MAX_CONCURRENT_LEASES).try_collect().await
}

async fn verify_one(old: &Side, new: &Side, lease: &Lease, grant_began: Instant) -> Result<Verdict, Failure> {
    let Some(expected) = lease.status else { return Ok(Verdict::Equal) };
    let key_count = async |side: &Side| match look_up(side, lease.id).await {
        Ok(status) => Ok(status.map(|status| status.key_count)),
        Err(status) => Err(side.failure(&status)),
    };
    if key_count(new).await? == Some(expected.key_count) {
        return Ok(Verdict::Equal);
    }

    // Without the alarms, the lease may have been expiring in the old cluster while its keys were counted.
    if key_count(old).await?.is_none() {
        return Ok(Verdict::Equal);
    }

    // The same goes for the new cluster, so ask again.
    let in_new = key_count(new).await?;
    let ttl = Duration::from_secs(expected.ttl.unsigned_abs());
    let has_expired = in_new.is_none() && grant_began.elapsed() >= ttl;
    // An expiry has deleted only the keys that were attached.
    if has_expired && lease.keys.len() == expected.key_count {
        return Ok(Verdict::Expired);
    }
    Ok(Verdict::Different(Difference { id: lease.id, in_old: expected.key_count, in_new }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leased(value_bytes: usize) -> LeasedKey {
        LeasedKey { key: "k".into(), value_bytes }
    }

    #[test]
    fn lease_attach_is_guarded_by_mod_revision() {
        let outer = guarded_txn(&[leased(1)], 5, |key| attach_request(key, 7));
        let Some(Request::RequestTxn(txn)) = &outer.success[0].request else { panic!("{outer:?}") };
        let guard = |result, operand| {
            compare("k".into(), result, CompareTarget::Mod, TargetUnion::ModRevision(operand))
        };
        assert_eq!(txn.compare, [guard(CompareResult::Greater, 0), guard(CompareResult::Less, 6)]);
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert_eq!((put.lease, put.ignore_value, put.value.len()), (7, true, 0));
    }

    #[test]
    fn lease_attach_batches_are_limited_by_count_and_size() {
        let third = MAX_BYTES_PER_TXN / 3 - 1;
        for (sizes, expected) in [
            (vec![], &[][..]),
            (vec![0; 2_001], &[1_000, 1_000, 1]),
            (vec![third; 7], &[3, 3, 1]),
            (vec![1, 1 << 20, 1 << 20, 1, 1], &[1, 1, 1, 2]),
        ] {
            let keys: Vec<_> = sizes.into_iter().map(leased).collect();
            assert_eq!(batches(&keys).map(<[_]>::len).collect::<Vec<_>>(), expected);
        }
    }
}
