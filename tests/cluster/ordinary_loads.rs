//! Tests that fair sharing rejects and cancels nothing in ordinary workloads, alone or beside a second user.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream;
use kvorum_config::TimeSpan;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use kvorum_etcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kvorum_etcd_proto::etcdserverpb::request_op::Request::{RequestPut, RequestRange};
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::v3lockpb::LockRequest;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use tonic::transport::{Channel, Endpoint};

use crate::support::cluster::Builder;

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() }
}

fn put_op(key: &str, bytes: usize) -> pb::RequestOp {
    pb::RequestOp { request: Some(RequestPut(put(key, bytes))) }
}

/// Creates `key`, or else reads `otherwise`.
async fn create_or_read(channel: &Channel, key: String, otherwise: pb::RangeRequest) {
    let is_absent = pb::Compare { key: key.clone().into(), ..Default::default() };
    let failure = vec![pb::RequestOp { request: Some(RequestRange(otherwise)) }];
    let txn = pb::TxnRequest { compare: vec![is_absent], success: vec![put_op(&key, 2_000)], failure };
    KvClient::new(channel.clone()).txn(txn).await.unwrap();
}

async fn transactions(channel: &Channel, round: &str) {
    let count = pb::RangeRequest {
        key: "items/".into(),
        range_end: "items0".into(),
        count_only: true,
        ..Default::default()
    };
    join_all((0..2_000).map(|n| create_or_read(channel, format!("{round}/new/{n}"), count.clone()))).await;
    // As in Kubernetes, where several clients race for each key.
    let get = |key: &String| pb::RangeRequest { key: key.clone().into(), ..Default::default() };
    let keys = (0..900).map(|n| format!("{round}/pods/{}", n / 3));
    join_all(keys.map(|key| create_or_read(channel, key.clone(), get(&key)))).await;
}

async fn locks(channel: &Channel) {
    join_all((1..=1_000).map(async |id| {
        let mut leases = LeaseClient::new(channel.clone());
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        let request = LockRequest { name: format!("lock{}", id % 250).into(), lease: id };
        LockClient::new(channel.clone()).lock(request).await.unwrap();
        leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
    }))
    .await;
}

/// Reads a burst of events on each of many streams, and starts late, as behind a busy link.
async fn watchers(channel: &Channel, slow: &Channel) {
    const EVENTS: usize = 4;
    let create = pb::WatchCreateRequest { key: "config".into(), ..Default::default() };
    let create =
        pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let streams = join_all((0..2_000).map(async |_| {
        let mut stream =
            WatchClient::new(slow.clone()).watch(stream::iter([create.clone()])).await.unwrap().into_inner();
        assert!(stream.message().await.unwrap().unwrap().created);
        stream
    }))
    .await;
    for _ in 0..EVENTS {
        KvClient::new(channel.clone()).put(put("config", 20_000)).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    join_all(streams.into_iter().map(async |mut stream| {
        let mut events = 0;
        while events < EVENTS {
            let response = stream.message().await.unwrap().unwrap();
            assert!(!response.canceled);
            events += response.events.len();
        }
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_loads_are_served_alone_and_beside_a_second_user() {
    let builder = Builder::new().options(|options| {
        (options.grpc_addr, options.request_timeout) =
            (Some("127.0.0.1:0".to_owned()), Some(TimeSpan::from_secs(60)));
    });
    let cluster = builder.bootstrap(1).await;
    let endpoint =
        Endpoint::from_shared(format!("http://{}", cluster.status(1).await.grpc_addr.unwrap())).unwrap();
    let endpoint = endpoint.initial_connection_window_size(64 << 20);
    let channel = endpoint.connect().await.unwrap();
    let slow = endpoint.clone().initial_stream_window_size(16 << 10).connect().await.unwrap();
    for batch in 0..240 {
        let success = (0..125).map(|n| put_op(&format!("items/{batch}/{n}"), 0)).collect();
        KvClient::new(channel.clone()).txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    let run = async |round| {
        let backup = async {
            let mut chunks = MaintenanceClient::new(slow.clone())
                .snapshot(pb::SnapshotRequest {})
                .await
                .unwrap()
                .into_inner();
            while chunks.message().await.unwrap().is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::join!(backup, async {
            transactions(&channel, round).await;
            locks(&channel).await;
        });
        watchers(&channel, &slow).await;
    };
    Box::pin(run("alone")).await;

    let mut second =
        KvClient::new(endpoint.local_address(Some([127, 0, 0, 2].into())).connect().await.unwrap());
    second.put(put("probe", 1)).await.unwrap();
    let mut shared = Box::pin(run("shared"));
    while tokio::time::timeout(Duration::from_secs(1), &mut shared).await.is_err() {
        second.put(put("probe", 1)).await.unwrap();
    }
}
