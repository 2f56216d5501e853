//! Leases, at the end of a migration: granted anew with their ids, and tied to their keys.
//!
//! Each begins with all of its time, as after a restore: a lease can only be granted with the time to which
//! it is renewed, and what is left of that may be gone before its client has found the new cluster. To tie
//! a key to its lease takes a put that keeps the value, so that the key gets one more version.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::{Code, Status};

use super::endpoint::Side;
use super::replay::{compare, nested};
use super::verify::Leased;

/// Leases that are asked for or granted side by side.
const AT_ONCE: usize = 32;
/// Keys that are tied in one transaction.
const KEYS_AT_ONCE: usize = 1_000;

/// A lease of the old cluster.
pub(super) struct Lease {
    id: i64,
    /// Its time to live, in seconds.
    ttl: i64,
    keys: Vec<Leased>,
}

/// The leases of the old cluster, those without a key too.
pub(super) async fn read(old: &Side, mut keys: BTreeMap<i64, Vec<Leased>>) -> Result<Vec<Lease>, Status> {
    let listed = old.lease_leases(pb::LeaseLeasesRequest {}).await?.leases;
    let with_keys: Vec<_> = listed.into_iter().map(|lease| (lease.id, keys.remove(&lease.id))).collect();
    let leases = stream::iter(with_keys).map(|(id, keys)| async move {
        let known = old.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
        Ok::<_, Status>(Lease { id, ttl: known.granted_ttl, keys: keys.unwrap_or_default() })
    });
    let leases: Vec<_> = leases.buffer_unordered(AT_ONCE).try_collect().await?;
    // One that has ended meanwhile has no time to live.
    Ok(leases.into_iter().filter(|lease| lease.ttl > 0).collect())
}

/// Grants the leases in the new cluster, and ties their keys to them. It may be repeated.
pub(super) async fn grant(new: &Side, leases: Vec<Lease>) -> Result<(), Status> {
    let granted = stream::iter(leases).map(|lease| grant_one(new, lease));
    granted.buffer_unordered(AT_ONCE).try_collect().await
}

async fn grant_one(new: &Side, Lease { id, ttl, keys }: Lease) -> Result<(), Status> {
    match new.lease_grant(pb::LeaseGrantRequest { id, ttl }).await {
        Ok(_) => {}
        // An attempt whose answer was lost has done so.
        Err(status) if status.code() == Code::FailedPrecondition => {}
        Err(status) => return Err(status),
    }
    for keys in keys.chunks(KEYS_AT_ONCE) {
        let operations = keys.iter().map(|key| tied(key, id)).collect();
        new.txn(pb::TxnRequest { success: nested(operations), ..Default::default() }).await?;
    }
    Ok(())
}

/// Ties a key to a lease, unless it was changed since, deleted or tied already.
fn tied(Leased { key, mod_revision }: &Leased, lease: i64) -> pb::RequestOp {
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
    fn a_key_is_tied_only_as_it_was_compared() {
        let leased = Leased { key: "k".into(), mod_revision: 5 };
        let Some(Request::RequestTxn(txn)) = tied(&leased, 7).request else { panic!("it has a condition") };
        assert_eq!(txn.compare[0].target_union, Some(TargetUnion::ModRevision(5)));
        assert_eq!((txn.compare[0].result, &txn.compare[0].key[..]), (0, &b"k"[..]));
        let Some(Request::RequestPut(put)) = &txn.success[0].request else { panic!("{txn:?}") };
        assert_eq!((put.lease, put.ignore_value, put.value.len()), (7, true, 0));
    }
}
