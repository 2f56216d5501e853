//! Tests etcd's cluster and maintenance services: membership, leadership, hashes, alarms and snapshots.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use kvorum_config::{ByteSize, Options};
use kvorum_core::NodeId;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use kvorum_etcd_proto::etcdserverpb::auth_client::AuthClient;
use kvorum_etcd_proto::etcdserverpb::cluster_client::ClusterClient;
use kvorum_etcd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kvorum_etcd_proto::etcdserverpb::request_op;
use kvorum_etcd_snapshot::{Event, Reader};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

use super::support::cluster::{Builder, TestCluster};
use super::support::eventually;

const UNKNOWN_ID: u64 = 0x1234_5678_90ab_cdef;

fn with_grpc() -> Builder {
    Builder::new().options(|options| options.grpc_addr = Some("127.0.0.1:0".to_owned()))
}

async fn channel(cluster: &TestCluster, id: NodeId) -> Channel {
    let addr = cluster.status(id).await.grpc_addr.unwrap();
    Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap()
}

/// Opens a channel with a 64 KiB stream flow-control window.
async fn small_window_channel(cluster: &TestCluster, id: NodeId) -> Channel {
    let addr = cluster.status(id).await.grpc_addr.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    endpoint.initial_stream_window_size(64 << 10).connect().await.unwrap()
}

async fn cluster_client(cluster: &TestCluster, id: NodeId) -> ClusterClient<Channel> {
    ClusterClient::new(channel(cluster, id).await)
}

async fn maintenance_client(cluster: &TestCluster, id: NodeId) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(channel(cluster, id).await)
}

/// Returns the members listed by node `id`: ID, client URLs, and whether each is a learner.
async fn members(cluster: &TestCluster, id: NodeId) -> Vec<(u64, Vec<String>, bool)> {
    let request = pb::MemberListRequest { linearizable: true };
    let listed = cluster_client(cluster, id).await.member_list(request).await.unwrap().into_inner();
    let header = listed.header.unwrap();
    assert_eq!((header.revision, header.member_id), (0, id));
    let rows = listed.members.into_iter().map(|member| {
        assert_eq!(member.name, format!("node-{}", member.id));
        assert_eq!(member.peer_ur_ls, [format!("http://{}", cluster.nodes[&member.id].advertised)]);
        (member.id, member.client_ur_ls, member.is_learner)
    });
    rows.collect()
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(response: Result<T, Status>, code: Code, message: &str) {
    let status = response.expect_err(message);
    assert_eq!((status.code(), status.message()), (code, message));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_list_includes_down_member_on_every_node() {
    let mut cluster = with_grpc().bootstrap(3).await;
    let mut expected = Vec::new();
    for id in 1..=3 {
        let addr = cluster.status(id).await.grpc_addr.unwrap();
        expected.push((id, vec![format!("http://{addr}")], false));
    }
    for id in 1..=3 {
        assert_eq!(members(&cluster, id).await, expected);
    }
    cluster.node(3).kill();
    cluster.leader().await;
    for id in 1..=2 {
        assert_eq!(members(&cluster, id).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "judged by the wall clock; `./test.sh random` runs it"]
async fn member_list_does_not_wait_for_down_member() {
    let mut cluster = with_grpc().bootstrap(3).await;
    cluster.node(3).kill();
    cluster.leader().await;
    let started = std::time::Instant::now();
    for id in 1..=2 {
        assert_eq!(members(&cluster, id).await.len(), 3);
    }
    assert!(started.elapsed() < std::time::Duration::from_secs(5), "{:?}", started.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_is_live_but_unhealthy() {
    let mut cluster = with_grpc().bootstrap(3).await;
    let leader = cluster.leader().await;
    let addr = cluster.status(leader).await.grpc_addr.unwrap();
    for path in ["/health", "/livez", "/readyz"] {
        assert_eq!(cluster.http.get(&addr, path).await.status, 200, "{path}");
    }
    for other in (1..=3).filter(|id| *id != leader) {
        cluster.node(other).kill();
    }
    // Check once while it still believes that it is the leader, and again later.
    for _ in 0..2 {
        let response = cluster.http.get(&addr, "/health").await;
        assert_eq!(
            (response.status, &response.json()["health"]),
            (503, &json!("false")),
            "{}",
            response.text()
        );
        let response = cluster.http.get(&addr, "/readyz").await;
        assert!(
            response.status == 503 && response.text().contains("[-]linearizable_read failed: "),
            "{}",
            response.text()
        );
        for path in ["/livez", "/health?serializable=true", "/readyz?exclude=linearizable_read"] {
            assert_eq!(cluster.http.get(&addr, path).await.status, 200, "{path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_agree_on_leader_and_hashes() {
    let cluster = with_grpc().bootstrap(3).await;
    for number in 0..20 {
        cluster.put(1, &format!("key-{number}"), "value").await.ok();
    }
    let leader = cluster.leader().await;
    let revision = cluster.converge().await.revision;
    let mut seen = Vec::new();
    for id in 1..=3 {
        let mut client = maintenance_client(&cluster, id).await;
        let status = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
        assert_eq!((status.leader, status.version.as_str(), status.errors.len()), (leader, "3.7.0", 0));
        assert!(status.db_size > 0 && status.raft_index > 0 && status.raft_applied_index > 0);
        assert!(!status.is_learner);
        assert_eq!(status.header.unwrap().revision, revision);
        let hash = client.hash(pb::HashRequest {}).await.unwrap().into_inner();
        let now = client.hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        let past = client.hash_kv(pb::HashKvRequest { revision: 5 }).await.unwrap().into_inner();
        assert_eq!((now.hash, now.hash_revision, now.compact_revision), (hash.hash, revision, -1));
        assert_eq!((past.hash_revision, past.header.unwrap().revision), (5, revision));
        assert_ne!(past.hash, now.hash);
        seen.push((now.hash, past.hash));
        assert_rejected(
            client.hash_kv(pb::HashKvRequest { revision: revision + 1 }).await,
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        );
    }
    seen.dedup();
    assert_eq!(seen.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn move_leader_requires_leader_and_voter_target() {
    let cluster = with_grpc().bootstrap(3).await;
    let leader = cluster.leader().await;
    let other = cluster.other_than(leader);
    let to = |target_id| pb::MoveLeaderRequest { target_id };
    let mut client = maintenance_client(&cluster, other).await;
    assert_rejected(client.move_leader(to(other)).await, Code::FailedPrecondition, "etcdserver: not leader");
    let mut client = maintenance_client(&cluster, leader).await;
    for target in [0, UNKNOWN_ID] {
        assert_rejected(
            client.move_leader(to(target)).await,
            Code::FailedPrecondition,
            "etcdserver: bad leader transferee",
        );
    }
    let stayed = client.move_leader(to(leader)).await.unwrap().into_inner();
    assert_eq!(stayed.header, None);
    assert_eq!(cluster.leader().await, leader);
    client.move_leader(to(other)).await.unwrap();
    assert_eq!(cluster.leader().await, other);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_add_promote_update_and_remove_match_etcd() {
    let mut cluster = with_grpc().bootstrap(1).await;
    cluster.add_node(2).await;
    cluster.add_node(3).await;
    let mut client = cluster_client(&cluster, 1).await;
    let add = |urls: &[String], is_learner| pb::MemberAddRequest { peer_ur_ls: urls.to_vec(), is_learner };
    let url = |cluster: &TestCluster, id: NodeId| format!("http://{}", cluster.nodes[&id].advertised);

    // A member that has not started is pending, and is harmless if it never starts.
    let nowhere = "http://127.0.0.1:9".to_owned();
    let pending = client.member_add(add(std::slice::from_ref(&nowhere), true)).await.unwrap().into_inner();
    let listed = pending.members.iter().map(|member| (member.name.as_str(), member.is_learner));
    assert_eq!(listed.collect::<std::collections::BTreeSet<_>>(), [("", true), ("node-1", false)].into());
    let pending = pending.member.unwrap();
    assert_eq!((pending.peer_ur_ls, pending.client_ur_ls), (vec![nowhere.clone()], Vec::<String>::new()));
    assert_rejected(
        client.member_add(add(&[nowhere], true)).await,
        Code::FailedPrecondition,
        "etcdserver: Peer URLs already exists",
    );
    assert_rejected(
        client.member_promote(pb::MemberPromoteRequest { id: pending.id }).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    let canceled = client.member_remove(pb::MemberRemoveRequest { id: pending.id }).await.unwrap();
    assert_eq!(canceled.into_inner().members.len(), 1);
    assert_rejected(
        client.member_add(add(&[], true)).await,
        Code::InvalidArgument,
        "etcdserver: given member URLs are invalid",
    );
    assert_rejected(
        client.member_add(add(&[url(&cluster, 1)], true)).await,
        Code::FailedPrecondition,
        "etcdserver: Peer URLs already exists",
    );

    let added = client.member_add(add(&[url(&cluster, 2)], true)).await.unwrap().into_inner();
    let member = added.member.unwrap();
    assert_eq!((member.id, member.is_learner, added.members.len()), (2, true, 2));
    let status = maintenance_client(&cluster, 2).await.status(pb::StatusRequest {}).await.unwrap();
    assert!(status.into_inner().is_learner);
    let promote = |id| pb::MemberPromoteRequest { id };
    let promoted = client.member_promote(promote(2)).await.unwrap().into_inner();
    assert!(promoted.members.iter().all(|member| !member.is_learner));
    assert_rejected(
        client.member_promote(promote(2)).await,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member",
    );
    assert_rejected(
        client.member_promote(promote(UNKNOWN_ID)).await,
        Code::NotFound,
        "etcdserver: member not found",
    );

    // Add through a follower, directly as a voter.
    let mut follower = cluster_client(&cluster, 2).await;
    let added = follower.member_add(add(&[url(&cluster, 3)], false)).await.unwrap().into_inner();
    assert_eq!((added.member.unwrap().is_learner, added.members.len()), (false, 3));
    assert_eq!(cluster.voters(1).await, [1, 2, 3]);

    let update = |id, url: &str| pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.to_owned()] };
    assert_rejected(
        client.member_update(update(UNKNOWN_ID, "http://127.0.0.1:9")).await,
        Code::NotFound,
        "etcdserver: member not found",
    );
    assert_rejected(
        client.member_update(update(3, &url(&cluster, 2))).await,
        Code::FailedPrecondition,
        "etcdserver: Peer URLs already exists",
    );
    client.member_update(update(3, &url(&cluster, 3))).await.unwrap();

    let remove = |id| pb::MemberRemoveRequest { id };
    assert_rejected(
        client.member_remove(remove(UNKNOWN_ID)).await,
        Code::NotFound,
        "etcdserver: member not found",
    );
    let removed = client.member_remove(remove(3)).await.unwrap().into_inner();
    assert_eq!(removed.members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2]);
    cluster.node(2).kill();
    // Neither of the two has a quorum alone, so the removal cannot commit.
    let last = client.member_remove(remove(1)).await.unwrap_err();
    assert!([Code::FailedPrecondition, Code::Unavailable].contains(&last.code()), "{last:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_removing_itself_returns_remaining_members() {
    let cluster = with_grpc().bootstrap(3).await;
    let leader = cluster.leader().await;
    let removed_id = (1..=3).find(|id| *id != leader).unwrap();
    let mut client = cluster_client(&cluster, removed_id).await;
    let removed =
        client.member_remove(pb::MemberRemoveRequest { id: removed_id }).await.unwrap().into_inner();
    let remaining: Vec<_> = removed.members.iter().map(|member| member.id).collect();
    assert_eq!(remaining, (1..=3).filter(|id| *id != removed_id).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn last_voter_cannot_be_removed() {
    let cluster = with_grpc().bootstrap(1).await;
    let removed = cluster_client(&cluster, 1).await.member_remove(pb::MemberRemoveRequest { id: 1 }).await;
    assert_rejected(
        removed,
        Code::FailedPrecondition,
        "etcdserver: re-configuration failed due to not enough started members",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_rpcs_require_cluster_secret() {
    let cluster = with_grpc().secret("open-sesame-for-the-cluster").bootstrap(1).await;
    let mut client = maintenance_client(&cluster, 1).await;
    let move_leader_request = |headers: &[(&'static str, &str)]| {
        let mut request = Request::new(pb::MoveLeaderRequest { target_id: 1 });
        for (name, value) in headers {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        request
    };
    let invalid: [&[(&str, &str)]; 3] = [&[], &[("token", "open")], &[("authorization", "Bearer no")]];
    for headers in invalid {
        let rejected = client.move_leader(move_leader_request(headers)).await.unwrap_err();
        assert_eq!(rejected.code(), Code::PermissionDenied, "{headers:?}");
    }
    // Like etcd's gateway, accept tokens with or without the scheme.
    let valid = [
        ("token", "open-sesame-for-the-cluster"),
        ("authorization", "Bearer open-sesame-for-the-cluster"),
        ("authorization", "open-sesame-for-the-cluster"),
    ];
    for headers in valid {
        client.move_leader(move_leader_request(&[headers])).await.unwrap();
    }
    let rejected = cluster_client(&cluster, 1).await.member_remove(pb::MemberRemoveRequest { id: 1 }).await;
    assert_eq!(rejected.unwrap_err().code(), Code::PermissionDenied);
    let alarm = |action: AlarmAction| pb::AlarmRequest {
        action: action.into(),
        member_id: 0,
        alarm: pb::AlarmType::Nospace.into(),
    };
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        let rejected = client.alarm(alarm(action)).await.unwrap_err();
        assert_eq!(rejected.code(), Code::PermissionDenied);
    }
    assert_eq!(client.alarm(alarm(AlarmAction::Get)).await.unwrap().into_inner().alarms, []);
    assert_eq!(members(&cluster, 1).await.len(), 1, "reads need no secret");
}

/// Receives a complete snapshot and checks each chunk's `remaining_bytes`.
async fn receive_snapshot(client: &mut MaintenanceClient<Channel>) -> Reader {
    let mut stream = client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut file = tempfile::tempfile().unwrap();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await.unwrap() {
        assert_eq!(chunk.version, "3.5.0");
        file.write_all(&chunk.blob).unwrap();
        chunks.push((chunk.blob.len() as u64, chunk.remaining_bytes));
    }
    assert_eq!(chunks.pop(), Some((32, 0)), "the checksum comes last");
    let database: u64 = chunks.iter().map(|(size, _)| size).sum();
    let mut sent = 0;
    for (size, remaining) in chunks {
        sent += size;
        assert_eq!(remaining, database - sent);
    }
    Reader::open(file).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_contains_all_keys_and_releases_its_slot() {
    let cluster = with_grpc().bootstrap(1).await;
    // More than the connection can buffer when the client does not read.
    let value = "v".repeat(40_000);
    for number in 0..200 {
        cluster.put(1, &format!("key-{number:03}"), &value).await.ok();
    }
    let mut client = maintenance_client(&cluster, 1).await;
    let reader = receive_snapshot(&mut client).await;
    assert_eq!(reader.revision().unwrap(), cluster.status(1).await.revision);
    assert!(reader.has_checksum());
    let keys = reader.keys().map(|event| match event.unwrap().1 {
        Event::Put(put) => (String::from_utf8(put.key.to_vec()).unwrap(), put.value.len()),
        Event::Delete { .. } => panic!("nothing was deleted"),
    });
    let expected = (0..200).map(|number| (format!("key-{number:03}"), 40_000));
    assert_eq!(keys.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    let member_ids: Vec<_> = reader.members().map(Result::unwrap).map(|member| member.id).collect();
    assert_eq!(member_ids, [1]);

    // Two snapshots may run concurrently, and canceling one frees its slot.
    let first = client.snapshot(pb::SnapshotRequest {}).await.unwrap();
    let _second = client.snapshot(pb::SnapshotRequest {}).await.unwrap();
    let mut third = std::pin::pin!(client.snapshot(pb::SnapshotRequest {}));
    let early = tokio::time::timeout(std::time::Duration::from_millis(300), &mut third).await;
    assert!(early.is_err(), "the third did not wait for its turn: {early:?}");
    drop(first);
    third.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn alarms_are_raised_listed_and_disarmed_through_any_node() {
    use AlarmAction::{Activate, Deactivate, Get};
    use pb::AlarmType::{Corrupt, None as Any, Nospace};
    let cluster = with_grpc().bootstrap(3).await;
    let (one, two) = (maintenance_client(&cluster, 1).await, maintenance_client(&cluster, 2).await);
    assert_eq!(alarms(&one, Get, 0, Any).await, []);
    assert_eq!(alarms(&one, Activate, 0, Any).await, []);
    assert_eq!(alarms(&one, Deactivate, 0, Nospace).await, []);
    assert_eq!(alarms(&one, Activate, 2, Nospace).await, [(2, Nospace)]);
    assert_eq!(alarms(&two, Activate, 2, Nospace).await, [(2, Nospace)], "raising an alarm is idempotent");
    assert_eq!(alarms(&two, Activate, 0, Nospace).await, [(0, Nospace)]);
    assert_eq!(alarms(&one, Activate, 1, Corrupt).await, [(1, Corrupt)]);
    for client in [&one, &two] {
        assert_eq!(alarms(client, Get, 7, Any).await, [(0, Nospace), (2, Nospace), (1, Corrupt)]);
        assert_eq!(alarms(client, Get, 0, Corrupt).await, [(1, Corrupt)]);
        let status = client.clone().status(pb::StatusRequest {}).await.unwrap().into_inner();
        let expected = ["alarm:NOSPACE", "memberID:2 alarm:NOSPACE", "memberID:1 alarm:CORRUPT"];
        assert_eq!(status.errors, expected);
    }
    for id in [1, 2] {
        let raised = cluster.http.get(cluster.addr(id), "/v1/status").await.ok().json()["alarms"].take();
        let alarm = |member, alarm| json!({"member_id": member, "alarm": alarm});
        assert_eq!(raised, json!([alarm(0, "NOSPACE"), alarm(2, "NOSPACE"), alarm(1, "CORRUPT")]));
    }
    assert_eq!(alarms(&two, Deactivate, 0, Any).await, []);
    for (member, kind) in [(0, Nospace), (1, Corrupt), (2, Nospace)] {
        assert_eq!(alarms(&two, Deactivate, member, kind).await, [(member, kind)]);
        assert_eq!(alarms(&two, Deactivate, member, kind).await, []);
    }
    assert_eq!(alarms(&one, Get, 0, Any).await, []);
    assert_eq!(cluster.status(1).await.alarms, []);
    let unknown = pb::AlarmRequest { action: Get.into(), member_id: 0, alarm: 3 };
    assert_eq!(one.clone().alarm(unknown).await.unwrap_err().code(), Code::InvalidArgument);
}

/// Sends an alarm request and returns the alarms in the response.
async fn alarms(
    client: &MaintenanceClient<Channel>,
    action: AlarmAction,
    member_id: u64,
    alarm: pb::AlarmType,
) -> Vec<(u64, pb::AlarmType)> {
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
    let response = client.clone().alarm(request).await.unwrap().into_inner();
    assert!(response.header.is_some_and(|header| header.revision > 0));
    response.alarms.into_iter().map(|found| (found.member_id, found.alarm())).collect()
}

/// Merges the chunks of a streamed range. Only the last one may have a header.
async fn merge_chunks(mut chunks: Streaming<pb::RangeStreamResponse>) -> Result<pb::RangeResponse, Status> {
    let mut combined = pb::RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.unwrap();
        assert_eq!(combined.header, None, "received a chunk after the final one");
        let before = std::mem::take(&mut combined.kvs);
        combined = pb::RangeResponse { kvs: [before, chunk.kvs].concat(), ..chunk };
    }
    assert!(combined.header.is_some());
    Ok(combined)
}

#[tokio::test(flavor = "multi_thread")]
async fn range_stream_merges_to_same_result_as_range() {
    let cluster = with_grpc().bootstrap(1).await;
    let mut keys = KvClient::new(channel(&cluster, 1).await);
    for number in 0..40 {
        let puts = (0..25).map(|part| {
            let key = format!("k{:04}", number * 25 + part).into();
            let value = vec![b'a' + u8::try_from((number + part) % 26).unwrap(); 4 << 10].into();
            let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
            pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        });
        let txn = pb::TxnRequest { success: puts.collect(), ..pb::TxnRequest::default() };
        keys.txn(txn).await.unwrap();
    }
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let by_value = pb::range_request::SortTarget::Value.into();
    let descending = pb::range_request::SortOrder::Descend.into();
    for request in [
        all.clone(),
        pb::RangeRequest { limit: 700, ..all.clone() },
        pb::RangeRequest { limit: 1_000, ..all.clone() },
        pb::RangeRequest { limit: 1, ..all.clone() },
        pb::RangeRequest { revision: 20, ..all.clone() },
        pb::RangeRequest { revision: 20, limit: 300, keys_only: true, ..all.clone() },
        pb::RangeRequest { keys_only: true, ..all.clone() },
        pb::RangeRequest { count_only: true, ..all.clone() },
        pb::RangeRequest { sort_order: descending, sort_target: by_value, limit: 500, ..all.clone() },
        pb::RangeRequest { sort_order: descending, ..all.clone() },
        pb::RangeRequest { min_mod_revision: 20, serializable: true, ..all.clone() },
        pb::RangeRequest { key: "k0007".into(), range_end: "".into(), ..all.clone() },
        pb::RangeRequest { key: "none".into(), range_end: "".into(), ..all.clone() },
        pb::RangeRequest { key: "k0990".into(), range_end: "\0".into(), ..all.clone() },
    ] {
        let ranged = keys.range(request.clone()).await.unwrap().into_inner();
        let streamed = keys.range_stream(request.clone()).await.unwrap().into_inner();
        assert_eq!(merge_chunks(streamed).await.unwrap(), ranged, "{request:?}");
    }
    let future = pb::RangeRequest { revision: 1_000, ..all.clone() };
    let rejected = keys.range_stream(future).await.map(drop);
    assert_rejected(rejected, Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");

    // A stream whose revision is compacted midway still completes.
    let mut narrow = KvClient::new(small_window_channel(&cluster, 1).await);
    let mut overtaken =
        narrow.range_stream(pb::RangeRequest { revision: 30, ..all }).await.unwrap().into_inner();
    let first = overtaken.message().await.unwrap().unwrap().range_response.unwrap();
    keys.compact(pb::CompactionRequest { revision: 35, physical: false }).await.unwrap();
    assert_eq!(first.kvs.len() + merge_chunks(overtaken).await.unwrap().kvs.len(), 29 * 25);
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_over_memory_budget_are_rejected_without_hiding_writes() {
    let small = |options: &mut Options| {
        options.max_value_bytes = Some(ByteSize(100 << 10));
        options.max_request_bytes = Some(ByteSize(200 << 10));
        options.max_inflight_bytes = Some(ByteSize(1 << 20));
    };
    let cluster = with_grpc().options(small).bootstrap(3).await;
    for number in 0..12 {
        cluster.put(1, &format!("k{number}"), &"v".repeat(95 << 10)).await.ok();
    }
    cluster.converge().await;
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let few = pb::RangeRequest { limit: 5, ..all.clone() };
    let put_and_read = |key: &str, range: &pb::RangeRequest| {
        let put = pb::PutRequest { key: key.to_owned().into(), ..pb::PutRequest::default() };
        let success =
            [request_op::Request::RequestPut(put), request_op::Request::RequestRange(range.clone())];
        let success = success.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
        pb::TxnRequest { success, ..pb::TxnRequest::default() }
    };
    for via in cluster.ids() {
        let mut keys = KvClient::new(channel(&cluster, via).await);
        let key = format!("written-{via}");
        let lost = keys.txn(put_and_read(&key, &all)).await.unwrap_err();
        assert_eq!(lost.code(), Code::DataLoss, "{lost}");
        assert!(lost.message().contains("was executed at revision"), "{lost}");
        assert_eq!(cluster.get(via, &key, "linearizable").await.as_deref(), Some(""));

        let read_txn = json!({"then": [{"get": {"prefix": "k"}}]});
        cluster.http.post(cluster.addr(via), "/v1/txn", &read_txn).await.error(413, "response_too_large");
        let write_txn = json!({"then": [{"put": {"key": key, "value": "v"}}, {"get": {"prefix": "k"}}]});
        cluster.http.post(cluster.addr(via), "/v1/txn", &write_txn).await.error(409, "response_unavailable");
        assert_eq!(cluster.get(via, &key, "linearizable").await.as_deref(), Some("v"));

        // Responses that fit succeed, and no reservation leaks.
        for _ in 0..3 {
            assert_eq!(keys.range(few.clone()).await.unwrap().into_inner().kvs.len(), 5);
            keys.txn(put_and_read(&key, &few)).await.unwrap();
        }
    }
    // A stream exceeds the budget, but holds only a page of it, so a stalled one does not keep out the next.
    let mut stalled = KvClient::new(small_window_channel(&cluster, 2).await);
    let unread = stalled.range_stream(all.clone()).await.unwrap();
    let mut keys = KvClient::new(small_window_channel(&cluster, 2).await);
    let streamed = keys.range_stream(all.clone()).await.unwrap();
    assert_eq!(merge_chunks(streamed.into_inner()).await.unwrap().kvs.len(), 12);
    assert_eq!(merge_chunks(unread.into_inner()).await.unwrap().kvs.len(), 12);
    // A canceled stream releases its memory too.
    drop(keys.range_stream(all.clone()).await.unwrap());
    for id in cluster.ids() {
        eventually("nothing is in flight", async || {
            let text = [("accept", "application/openmetrics-text")];
            let metrics = cluster.http.call("GET", cluster.addr(id), "/metrics", &text, "").await.ok().text();
            if metrics.contains("\nkvorum_inflight_bytes 0\n") { Ok(()) } else { Err(metrics) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn alarms_reject_requests_with_etcd_and_http_errors() {
    let cluster = with_grpc().bootstrap(3).await;
    let client = maintenance_client(&cluster, 1).await;
    let mut keys = KvClient::new(channel(&cluster, 2).await);
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..pb::PutRequest::default() };
    let range = |serializable| pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "gone".into(), ..Default::default() };
    keys.put(put.clone()).await.unwrap();

    let no_space = "etcdserver: mvcc: database space exceeded";
    alarms(&client, AlarmAction::Activate, 3, pb::AlarmType::Nospace).await;
    assert_rejected(keys.put(put.clone()).await, Code::ResourceExhausted, no_space);
    let (message, details) = cluster.put_once(3, "k", "v").await.error(507, "no_space");
    assert!(message.contains("NOSPACE") && message.contains("member 3"), "{message}");
    assert!(message.contains("etcdctl alarm disarm"), "{message}");
    assert_eq!(details["member"], 3);
    assert_eq!(cluster.get(3, "k", "linearizable").await.as_deref(), Some("v"));
    keys.range(range(false)).await.unwrap();
    keys.delete_range(delete.clone()).await.unwrap();
    assert_eq!(alarms(&client, AlarmAction::Get, 0, pb::AlarmType::None).await.len(), 1);
    let text = [("accept", "application/openmetrics-text")];
    let metrics = cluster.http.call("GET", cluster.addr(1), "/metrics", &text, "").await.ok().text();
    assert!(metrics.contains("\nkvorum_alarms 1\n"), "{metrics}");

    let corrupt = "etcdserver: corrupt cluster";
    alarms(&client, AlarmAction::Activate, 3, pb::AlarmType::Corrupt).await;
    assert_rejected(keys.put(put.clone()).await, Code::DataLoss, corrupt);
    assert_rejected(keys.delete_range(delete).await, Code::DataLoss, corrupt);
    assert_rejected(keys.range(range(false)).await, Code::DataLoss, corrupt);
    // The rejected linearizable read shows that this node has applied the alarm.
    assert_rejected(keys.range(range(true)).await, Code::DataLoss, corrupt);
    cluster.put_once(3, "k", "v").await.error(500, "corrupt_alarm");
    for path in ["/v1/kv/k", "/v1/kv?prefix=k"] {
        cluster.http.get(cluster.addr(3), path).await.error(500, "corrupt_alarm");
    }
    let mut maintenance = client.clone();
    maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap();

    for kind in [pb::AlarmType::Corrupt, pb::AlarmType::Nospace] {
        alarms(&client, AlarmAction::Deactivate, 3, kind).await;
    }
    cluster.put(3, "k", "v").await.ok();
    keys.range(range(false)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn backend_quota_is_exhausted_by_history_and_freed_by_compaction() {
    const QUOTA: i64 = 16 << 10;
    let builder = with_grpc().options(|options| options.quota_bytes = Some(ByteSize(QUOTA as u64)));
    let cluster = builder.bootstrap(1).await;
    let client = maintenance_client(&cluster, 1).await;
    let mut keys = KvClient::new(channel(&cluster, 1).await);
    let put = pb::PutRequest { key: "k".into(), value: vec![7; 1 << 10].into(), ..pb::PutRequest::default() };
    let status_with = async |alarms: usize| {
        eventually("the alarm matches the database size", async || {
            let status = client.clone().status(pb::StatusRequest {}).await.unwrap().into_inner();
            if status.errors.len() == alarms { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await
    };

    // The last of these puts may already be rejected.
    for _ in 0..20 {
        let _ = keys.put(put.clone()).await;
    }
    let full = status_with(1).await;
    assert!((QUOTA..4 * QUOTA).contains(&full.db_size_in_use), "{full:?}");
    let no_space = "etcdserver: mvcc: database space exceeded";
    assert_rejected(keys.put(put.clone()).await, Code::ResourceExhausted, no_space);

    let revision = full.header.unwrap().revision;
    keys.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    status_with(0).await;
    keys.put(put).await.unwrap();
}

/// Returns the size of the blob files under `dir`, counting each hard link.
fn blob_bytes(dir: &Path) -> u64 {
    // Files may be deleted meanwhile.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |path: PathBuf| match path.extension() {
        Some(extension) if extension == "blob" => path.metadata().map_or(0, |file| file.len()),
        _ => blob_bytes(&path),
    };
    entries.map(|entry| size(entry.path())).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn space_of_deleted_values_comes_back() {
    const MIB: i64 = 1 << 20;
    let mut cluster = with_grpc().bootstrap(1).await;
    let client = maintenance_client(&cluster, 1).await;
    let mut keys = KvClient::new(channel(&cluster, 1).await);
    // Values of 128 KiB that do not compress: 2 MiB stay, and 20 MiB are deleted in three parts.
    for number in 0..176_u64 {
        let prefix = ["stays", "a", "b", "c", "c", "c", "c", "c", "c", "c", "c"][number as usize % 11];
        let word = |at: u64| BuildHasherDefault::<DefaultHasher>::new().hash_one((number, at)).to_le_bytes();
        let value = (0..16 << 10).flat_map(word).collect();
        let key = format!("{prefix}/{number}").into();
        keys.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
    cluster.http.post(cluster.addr(1), "/v1/snapshot", &json!({})).await.ok();
    let sizes = async || {
        let status = client.clone().status(pb::StatusRequest {}).await.unwrap().into_inner();
        // Empty memtables add about 1 MiB.
        let even_mib = |bytes| bytes / (2 * MIB) * 2;
        (even_mib(status.db_size), even_mib(status.db_size_in_use))
    };
    let mut delete = async |prefix: &str, physical| {
        let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
        let deleted = keys.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await;
        let revision = deleted.unwrap().into_inner().header.unwrap().revision;
        keys.compact(pb::CompactionRequest { revision, physical }).await.unwrap();
    };
    assert_eq!(sizes().await, (22, 22));

    delete("a", true).await;
    assert_eq!(sizes().await, (22, 20), "a little garbage stays, and is reported");
    delete("b", false).await;
    client.clone().defragment(pb::DefragmentRequest {}).await.unwrap();
    assert_eq!(sizes().await, (18, 18));
    let snapshots = cluster.node(1).data_dir().join("snapshots");
    eventually("the old snapshot is deleted", async || match blob_bytes(&snapshots) >> 20 {
        18 => Ok(()),
        mib => Err(format!("snapshots have {mib} MiB")),
    })
    .await;

    delete("c", false).await;
    eventually("the node defragments itself", async || match sizes().await {
        (2, 2) => Ok(()),
        sizes => Err(format!("{sizes:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn downgrade_responds_like_etcd_with_no_downgrade_in_progress() {
    let cluster = with_grpc().bootstrap(1).await;
    let mut client = maintenance_client(&cluster, 1).await;
    assert_eq!(client.defragment(pb::DefragmentRequest {}).await.unwrap().into_inner().header, None);
    let to = |action: DowngradeAction, version: &str| pb::DowngradeRequest {
        action: action.into(),
        version: version.to_owned(),
    };
    assert_eq!(
        client.downgrade(to(DowngradeAction::Validate, "3.6.0")).await.unwrap().into_inner().version,
        "3.7"
    );
    assert_eq!(client.downgrade(to(DowngradeAction::Cancel, "")).await.unwrap().into_inner().version, "3.7");
    assert_eq!(
        client.downgrade(to(DowngradeAction::Enable, "3.6.0")).await.unwrap_err().code(),
        Code::Unimplemented
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn auth_rpcs_respond_like_etcd_with_empty_auth_store() {
    let cluster = with_grpc().bootstrap(1).await;
    let mut auth = AuthClient::new(channel(&cluster, 1).await);
    let status = auth.auth_status(pb::AuthStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.enabled, status.auth_revision, status.header.is_some()), (false, 1, true));
    assert!(auth.auth_disable(pb::AuthDisableRequest {}).await.unwrap().into_inner().header.is_some());
    let (precondition, invalid) = (Code::FailedPrecondition, Code::InvalidArgument);
    assert_rejected(
        auth.auth_enable(pb::AuthEnableRequest {}).await,
        precondition,
        "etcdserver: root user does not exist",
    );
    let login = pb::AuthenticateRequest { name: "root".to_owned(), password: "x".to_owned() };
    assert_rejected(
        auth.authenticate(login).await,
        precondition,
        "etcdserver: authentication is not enabled",
    );
    let unknown_user = pb::AuthUserGetRequest { name: "nobody".to_owned() };
    assert_rejected(auth.user_get(unknown_user).await, precondition, "etcdserver: user name not found");
    let unknown_role = pb::AuthRoleGetRequest { role: "nothing".to_owned() };
    assert_rejected(auth.role_get(unknown_role).await, precondition, "etcdserver: role name not found");
    let no_name = pb::AuthUserAddRequest::default();
    assert_rejected(auth.user_add(no_name).await, invalid, "etcdserver: user name is empty");
    let grant = pb::AuthRoleGrantPermissionRequest::default();
    assert_rejected(auth.role_grant_permission(grant).await, invalid, "etcdserver: permission not given");
    let user = pb::AuthUserAddRequest { name: "root".to_owned(), ..Default::default() };
    assert!(auth.user_add(user).await.unwrap().into_inner().header.is_some());
}
