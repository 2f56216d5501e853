//! Lease migration: at cutover, grants each lease again under its original ID and attaches its keys.
//!
//! Each lease restarts with its full TTL, as after a restore. A lease can only be granted with the TTL that
//! renewals reset it to, and its remaining TTL could run out before the client finds the new cluster.
//! Attaching a key takes a put that keeps the value, so the key's version increases by one.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::{Code, Status};

use super::endpoint::Side;
use super::replay::{compare, nested};
use super::verify::Leased;

/// Maximum number of concurrent lease lookups or grants.
const MAX_CONCURRENT_LEASES: usize = 32;
/// Maximum number of keys attached in one transaction.
const MAX_KEYS_PER_TXN: usize = 1_000;

/// A lease of the old cluster.
pub(super) struct Lease {
    id: i64,
    /// Granted TTL in seconds.
    ttl: i64,
    keys: Vec<Leased>,
}

/// Reads all leases of the old cluster, including those without keys.
pub(super) async fn read(old: &Side, mut keys: BTreeMap<i64, Vec<Leased>>) -> Result<Vec<Lease>, Status> {
    let listed = old.lease_leases(pb::LeaseLeasesRequest {}).await?.leases;
    let with_keys: Vec<_> = listed.into_iter().map(|lease| (lease.id, keys.remove(&lease.id))).collect();
    let leases = stream::iter(with_keys).map(|(id, keys)| async move {
        let response = old.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
        Ok::<_, Status>(Lease { id, ttl: response.granted_ttl, keys: keys.unwrap_or_default() })
    });
    let leases: Vec<_> = leases.buffer_unordered(MAX_CONCURRENT_LEASES).try_collect().await?;
    // A lease that expired after it was listed has no TTL.
    Ok(leases.into_iter().filter(|lease| lease.ttl > 0).collect())
}

/// Grants the leases in the new cluster and attaches their keys. Idempotent.
pub(super) async fn grant(new: &Side, leases: Vec<Lease>) -> Result<(), Status> {
    let granted = stream::iter(leases).map(|lease| grant_one(new, lease));
    granted.buffer_unordered(MAX_CONCURRENT_LEASES).try_collect().await
}

async fn grant_one(new: &Side, Lease { id, ttl, keys }: Lease) -> Result<(), Status> {
    match new.lease_grant(pb::LeaseGrantRequest { id, ttl }).await {
        Ok(_) => {}
        // Already granted by an attempt whose response was lost.
        Err(status) if status.code() == Code::FailedPrecondition => {}
        Err(status) => return Err(status),
    }
    for keys in keys.chunks(MAX_KEYS_PER_TXN) {
        let operations = keys.iter().map(|key| attach_op(key, id)).collect();
        new.txn(pb::TxnRequest { success: nested(operations), ..Default::default() }).await?;
    }
    Ok(())
}

/// Returns an operation that attaches a key to `lease`, unless the key has since been modified, deleted or
/// attached.
fn attach_op(Leased { key, mod_revision }: &Leased, lease: i64) -> pb::RequestOp {
    let operand = TargetUnion::ModRevision(*mod_revision);
    let put = pb::PutRequest { key: key.clone(), lease, ignore_value: true, ..Default::default() };
    let put = pb::RequestOp { request: Some(Request::RequestPut(put)) };
    let txn = pb::TxnRequest {
        compare: vec![compare(key.clone(), CompareResult::Equal, CompareTarget::Mod, operand)],
        success: vec![put],
        failure: Vec::new(),
    };
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_attach_is_guarded_by_mod_revision() {
        let leased = Leased { key: "k".into(), mod_revision: 5 };
        let Some(Request::RequestTxn(txn)) = attach_op(&leased, 7).request else {
            panic!("expected a guarded txn")
        };
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::ModRevision(5)));
        assert_eq!((txn.compare[0].result, &txn.compare[0].key[..]), (0, &b"k"[..]));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert_eq!((put.lease, put.ignore_value, put.value.len()), (7, true, 0));
    }
}
