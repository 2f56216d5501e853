//! Tests etcd's lock and election services: ownership passes in FIFO order, whatever happens to holders and
//! waiters.

mod commands;
mod holders;
mod queues;

use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use kvorum_core::NodeId;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use kvorum_etcd_proto::v3electionpb as epb;
use kvorum_etcd_proto::v3electionpb::election_client::ElectionClient;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use kvorum_etcd_proto::v3lockpb::{LockRequest, UnlockRequest};
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::support::cluster::{Builder, TestCluster};
use crate::support::node::free_addr;
use crate::support::{WAIT_TIMEOUT, eventually};

/// A cluster that serves the etcd API, with a channel to each node.
struct LockCluster {
    cluster: TestCluster,
    channels: Vec<Channel>,
    addrs: Vec<String>,
}

impl LockCluster {
    async fn bootstrap() -> Self {
        let mut cluster = Builder::new().bootstrap(3).await;
        let mut channels = Vec::new();
        let mut addrs = Vec::new();
        for id in cluster.ids() {
            let addr = free_addr();
            cluster.node(id).kill();
            cluster.node(id).options_mut().grpc_addr = Some(addr.clone());
            cluster.node(id).start().await;
            channels.push(Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy());
            addrs.push(addr);
        }
        cluster.converge().await;
        Self { cluster, channels, addrs }
    }

    fn channel(&self, node: NodeId) -> Channel {
        self.channels[usize::try_from(node).unwrap() - 1].clone()
    }

    async fn grant(&self, node: NodeId, ttl: i64) -> i64 {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        LeaseClient::new(self.channel(node)).lease_grant(request).await.unwrap().into_inner().id
    }

    /// Starts acquiring a lock. The task returns the ownership key.
    fn lock(&self, node: NodeId, name: &'static str, lease: i64) -> JoinHandle<Result<String, Status>> {
        let mut client = LockClient::new(self.channel(node));
        tokio::spawn(async move {
            let locked = client.lock(LockRequest { name: name.into(), lease }).await?;
            Ok(String::from_utf8(locked.into_inner().key.to_vec()).unwrap())
        })
    }

    async fn unlock(&self, node: NodeId, key: &str) {
        let request = UnlockRequest { key: key.to_owned().into() };
        LockClient::new(self.channel(node)).unlock(request).await.unwrap();
    }

    /// Returns the keys of the holder and all waiters for `name`, oldest first.
    async fn contenders(&self, node: NodeId, name: &str) -> Vec<String> {
        let request = pb::RangeRequest {
            key: format!("{name}/").into(),
            range_end: format!("{name}0").into(),
            sort_target: pb::range_request::SortTarget::Create.into(),
            ..pb::RangeRequest::default()
        };
        let found = KvClient::new(self.channel(node)).range(request).await.unwrap().into_inner();
        found.kvs.into_iter().map(|item| String::from_utf8(item.key.to_vec()).unwrap()).collect()
    }

    async fn wait_for_contenders(&self, node: NodeId, name: &str, count: usize) {
        eventually("the lock has the expected number of contenders", async || {
            match self.contenders(node, name).await {
                found if found.len() == count => Ok(()),
                found => Err(format!("{found:?}")),
            }
        })
        .await;
    }
}

/// Awaits a request that should no longer be blocked.
async fn completed<T>(task: JoinHandle<T>) -> T {
    tokio::time::timeout(WAIT_TIMEOUT, task).await.expect("the request completes").unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncontended_lock_and_its_lease_can_share_one_log_entry() {
    let fixture = LockCluster::bootstrap().await;
    let leader = fixture.cluster.leader().await;
    // Retry, because a lease clock tick may intervene, or the Raft thread may take the grant on its own.
    eventually("a lock uses one log entry", async || {
        let before = fixture.cluster.status(leader).await.applied_index;
        let key = completed(fixture.lock(leader, "l", 0)).await.unwrap();
        let after = fixture.cluster.status(leader).await.applied_index;
        assert_eq!(fixture.contenders(leader, "l").await, [key.as_str()]);
        fixture.unlock(leader, &key).await;
        if after == before.map(|index| index + 1) {
            Ok(())
        } else {
            Err(format!("from {before:?} to {after:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_passes_in_order_on_unlock_or_lease_expiry() {
    let fixture = LockCluster::bootstrap().await;
    let [a, b, c] = [fixture.grant(1, 60).await, fixture.grant(2, 60).await, fixture.grant(3, 2).await];
    let first = completed(fixture.lock(1, "l", a)).await.unwrap();
    assert_eq!(first, format!("l/{a:x}"));
    assert_eq!(
        completed(fixture.lock(2, "l", a)).await.unwrap(),
        first,
        "locking again with the same lease returns the same key"
    );

    let second = fixture.lock(2, "l", b);
    fixture.wait_for_contenders(1, "l", 2).await;
    // This lease is never renewed, so it expires while waiting.
    let third = fixture.lock(3, "l", c);
    fixture.wait_for_contenders(1, "l", 3).await;
    let expired = completed(third).await.unwrap_err();
    assert_eq!((expired.code(), expired.message()), (tonic::Code::Unknown, "mutex: session is expired"));
    assert!(!second.is_finished());
    fixture.unlock(3, &first).await;
    let second = completed(second).await.unwrap();
    assert_eq!(second, format!("l/{b:x}"));

    // A holder that disappears without unlocking.
    fixture.unlock(1, &second).await;
    let requested_at = Instant::now();
    let short = fixture.grant(1, 2).await;
    completed(fixture.lock(1, "l", short)).await.unwrap();
    let next = fixture.lock(2, "l", a);
    assert_eq!(completed(next).await.unwrap(), first);
    assert!(
        requested_at.elapsed() >= Duration::from_millis(1_500),
        "the lock was released after {:?}",
        requested_at.elapsed()
    );
    assert_eq!(fixture.contenders(3, "l").await, [first]);

    let error = completed(fixture.lock(1, "l", 123)).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (tonic::Code::Unknown, "etcdserver: requested lease not found")
    );
    let error = LockClient::new(fixture.channel(1)).unlock(UnlockRequest::default()).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (tonic::Code::Unknown, "etcdserver: key is not provided"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_lock_waiter_leaves_queue_without_affecting_others() {
    let fixture = LockCluster::bootstrap().await;
    let [a, b] = [fixture.grant(1, 600).await, fixture.grant(2, 600).await];
    let held = completed(fixture.lock(1, "l", a)).await.unwrap();
    for lease in [b, 0] {
        let waiting = fixture.lock(2, "l", lease);
        fixture.wait_for_contenders(1, "l", 2).await;
        waiting.abort();
        fixture.wait_for_contenders(1, "l", 1).await;
    }
    // The lease granted for the request was revoked with it.
    let leases = LeaseClient::new(fixture.channel(1)).lease_leases(pb::LeaseLeasesRequest {}).await.unwrap();
    assert_eq!(leases.into_inner().leases.len(), 2);

    // With two requests on one lease, the later one owns the key.
    let earlier = fixture.lock(2, "l", b);
    fixture.wait_for_contenders(1, "l", 2).await;
    let before = fixture.cluster.status(1).await.revision;
    let later = fixture.lock(3, "l", b);
    eventually("the later request is waiting", async || {
        let now = fixture.cluster.status(1).await.revision;
        if now > before { Ok(()) } else { Err(format!("{now}")) }
    })
    .await;
    earlier.abort();
    // Give any cleanup for the earlier request time to commit.
    tokio::time::sleep(Duration::from_millis(500)).await;
    fixture.unlock(1, &held).await;
    let acquired = completed(later).await.unwrap();
    assert_eq!(fixture.contenders(1, "l").await, [acquired]);

    // A client deadline has the same effect as a disconnect.
    let mut late = tonic::Request::new(LockRequest { name: "l".into(), lease: a });
    late.set_timeout(Duration::from_millis(300));
    let late = LockClient::new(fixture.channel(3)).lock(late).await.unwrap_err();
    assert!([tonic::Code::DeadlineExceeded, tonic::Code::Cancelled].contains(&late.code()), "{late}");
    fixture.wait_for_contenders(2, "l", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiters_survive_failover() {
    let mut fixture = LockCluster::bootstrap().await;
    let leader = fixture.cluster.leader().await;
    let [first_follower, second_follower] = {
        let others: Vec<_> = fixture.cluster.ids().into_iter().filter(|id| *id != leader).collect();
        [others[0], others[1]]
    };
    let [a, b, c] = [
        fixture.grant(first_follower, 600).await,
        fixture.grant(second_follower, 600).await,
        fixture.grant(first_follower, 600).await,
    ];
    let held = completed(fixture.lock(first_follower, "l", a)).await.unwrap();
    let second = fixture.lock(second_follower, "l", b);
    fixture.wait_for_contenders(first_follower, "l", 2).await;
    let third = fixture.lock(first_follower, "l", c);
    fixture.wait_for_contenders(first_follower, "l", 3).await;

    fixture.cluster.node(leader).kill();
    let new = fixture.cluster.leader().await;
    fixture.unlock(new, &held).await;
    let held = completed(second).await.unwrap();
    fixture.cluster.node(leader).start().await;
    fixture.cluster.converge().await;
    let new = fixture.cluster.leader().await;
    fixture.cluster.node(new).pause();
    let rest: Vec<_> = fixture.cluster.ids().into_iter().filter(|id| *id != new).collect();
    fixture.cluster.leader_among(&rest).await;
    // The third waiter may be on the paused node, in which case it is notified on resume.
    fixture.unlock(rest[0], &held).await;
    fixture.cluster.node(new).resume();
    assert_eq!(completed(third).await.unwrap(), format!("l/{c:x}"));
    fixture.cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiters_do_not_count_against_inflight_limit() {
    let mut fixture = LockCluster::bootstrap().await;
    for id in fixture.cluster.ids() {
        fixture.cluster.node(id).kill();
        fixture.cluster.node(id).options_mut().max_inflight_requests = Some(4);
        fixture.cluster.node(id).start().await;
    }
    fixture.cluster.converge().await;
    let a = fixture.grant(1, 600).await;
    let held = completed(fixture.lock(1, "l", a)).await.unwrap();
    let mut waiting = Vec::new();
    for count in 2..=5 {
        let lease = fixture.grant(1, 600).await;
        waiting.push(fixture.lock(1, "l", lease));
        fixture.wait_for_contenders(1, "l", count).await;
    }
    // The waiter limit equals the in-flight limit, and rejected waiters leave no key behind.
    let lease = fixture.grant(1, 600).await;
    let error = completed(fixture.lock(1, "l", lease)).await.unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (tonic::Code::ResourceExhausted, "etcdserver: too many requests")
    );
    fixture.wait_for_contenders(1, "l", 5).await;
    fixture.unlock(1, &held).await;
    for task in waiting {
        let key = completed(task).await.unwrap();
        fixture.unlock(1, &key).await;
    }
    assert_eq!(fixture.contenders(1, "l").await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_passes_to_next_candidate_and_notifies_observers() {
    let fixture = LockCluster::bootstrap().await;
    let client = |node| ElectionClient::new(fixture.channel(node));
    let name = || bytes::Bytes::from_static(b"e");
    let none = client(1).leader(epb::LeaderRequest { name: name() }).await.unwrap_err();
    assert_eq!((none.code(), none.message()), (tonic::Code::Unknown, "election: no leader"));
    let missing = client(1).resign(epb::ResignRequest::default()).await.unwrap_err();
    assert_eq!(missing.message(), "\"leader\" field must be provided");

    let mut observer = client(3);
    let leaders = observer.observe(epb::LeaderRequest { name: name() });
    let mut leaders = tokio::time::timeout(WAIT_TIMEOUT, leaders).await.unwrap().unwrap().into_inner();
    let mut next = async || {
        let response = tokio::time::timeout(WAIT_TIMEOUT, leaders.message()).await.unwrap().unwrap().unwrap();
        (response.header.unwrap().revision, response.kv.unwrap())
    };
    let campaign = |node, lease, value: &'static str| {
        let mut client = client(node);
        let request = epb::CampaignRequest { name: name(), lease, value: value.into() };
        tokio::spawn(
            async move { client.campaign(request).await.map(|won| won.into_inner().leader.unwrap()) },
        )
    };
    let [a, b] = [fixture.grant(1, 60).await, fixture.grant(2, 2).await];
    let leader = completed(campaign(1, a, "one")).await.unwrap();
    assert_eq!((&leader.key, leader.lease), (&bytes::Bytes::from(format!("e/{a:x}")), a));
    let (revision, seen) = next().await;
    assert_eq!((revision, &seen.value, seen.create_revision), (leader.rev, &"one".into(), leader.rev));

    let request = epb::ProclaimRequest { leader: Some(leader.clone()), value: "more".into() };
    client(2).proclaim(request).await.unwrap();
    assert_eq!(next().await.1.value, "more");
    let mut other = leader.clone();
    other.rev += 1;
    let request = epb::ProclaimRequest { leader: Some(other), value: "x".into() };
    let error = client(2).proclaim(request).await.unwrap_err();
    assert_eq!(error.message(), "election: not leader");

    let second = campaign(2, b, "two");
    fixture.wait_for_contenders(3, "e", 2).await;
    client(3).resign(epb::ResignRequest { leader: Some(leader) }).await.unwrap();
    let second = completed(second).await.unwrap();
    assert_eq!(next().await.1.value, "two");
    // Once its lease expires there is no leader, and the next candidate wins.
    fixture.wait_for_contenders(3, "e", 0).await;
    let third = completed(campaign(2, a, "three")).await.unwrap();
    assert!(third.rev > second.rev);
    let (revision, seen) = next().await;
    assert_eq!((revision, seen.value), (third.rev, "three".into()));
    let current = client(3).leader(epb::LeaderRequest { name: name() }).await.unwrap().into_inner();
    assert_eq!(current.kv.unwrap().key, third.key);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn campaign_header_has_revision_of_candidate_key() {
    let fixture = LockCluster::bootstrap().await;
    let campaign = |node, lease| {
        let mut client = ElectionClient::new(fixture.channel(node));
        let request = epb::CampaignRequest { name: "e".into(), lease, value: "v".into() };
        tokio::spawn(async move { client.campaign(request).await.unwrap().into_inner() })
    };
    let [a, b] = [fixture.grant(1, 600).await, fixture.grant(2, 600).await];
    let first = completed(campaign(1, a)).await;
    let repeated = completed(campaign(2, a)).await;
    assert_eq!(repeated.leader, first.leader);
    assert_eq!(repeated.header.unwrap().revision, first.header.unwrap().revision, "nothing is written");

    let waiting = campaign(2, b);
    fixture.wait_for_contenders(1, "e", 2).await;
    fixture.unlock(1, &format!("e/{a:x}")).await;
    let won = completed(waiting).await;
    assert_eq!(won.header.unwrap().revision, won.leader.unwrap().rev);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_list_is_served_without_quorum() {
    let mut fixture = LockCluster::bootstrap().await;
    let id = fixture.grant(1, 600).await;
    for node in [2, 3] {
        fixture.cluster.node(node).kill();
    }
    let listed = LeaseClient::new(fixture.channel(1)).lease_leases(pb::LeaseLeasesRequest {}).await.unwrap();
    assert_eq!(listed.into_inner().leases, [pb::LeaseStatus { id }]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiter_disconnect_is_detected_over_http() {
    let fixture = LockCluster::bootstrap().await;
    let a = fixture.grant(1, 600).await;
    completed(fixture.lock(1, "l", a)).await.unwrap();
    let addr = fixture.addrs[1].clone();
    let body = serde_json::json!({"name": BASE64.encode("l")}).to_string();
    let http = fixture.cluster.http.clone();
    let waiting = tokio::spawn(async move { http.call("POST", &addr, "/v3/lock/lock", &[], body).await });
    fixture.wait_for_contenders(1, "l", 2).await;
    waiting.abort();
    fixture.wait_for_contenders(1, "l", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bench_measures_each_request_kind_and_leaves_no_lock_held() {
    let fixture = LockCluster::bootstrap().await;
    let (cli, endpoints) = (crate::cli::Cli::new(&fixture.cluster), fixture.addrs.join(","));
    let bench_args = |kind| {
        let sizes = ["--clients", "3", "--watchers", "4", "--keys", "10", "--duration", "2", "-o", "json"];
        [&["bench", "requests", kind, "--endpoints", &endpoints][..], &sizes].concat()
    };
    assert_eq!(cli.code(&bench_args("page")).await, Some(1), "there are no keys yet");
    cli.ok(&["bench", "--workload", "load", "--keys", "10", "--clients", "2"]).await;
    let kinds = ["create", "update", "page", "watched-put", "renew", "lock"];
    for kind in kinds {
        let results: serde_json::Value = serde_json::from_str(&cli.ok(&bench_args(kind)).await).unwrap();
        let rate = if kind == "watched-put" { "events_per_second" } else { "operations_per_second" };
        assert!(results[rate].as_f64().is_some_and(|rate| rate > 0.0), "{kind}: {results}");
    }
    let leased = pb::RangeRequest { key: "calls/".into(), range_end: "calls0".into(), ..Default::default() };
    let found = KvClient::new(fixture.channel(1)).range(leased).await.unwrap().into_inner();
    assert!(found.kvs.len() > 6 && found.kvs.iter().all(|item| item.lease == 0));
}
