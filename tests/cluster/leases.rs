//! Tests leases in real time: none expires early, whatever happens to the leader, and none lives forever
//! because of leader changes.
//!
//! Times are measured at the client, from before the grant or renewal is sent until expiry is observed, so
//! they can only exceed the cluster's own measurement.

use std::time::{Duration, Instant};

use kvorum_core::NodeId;
use serde_json::{Value, json};

use crate::support::cluster::{Builder, TestCluster};
use crate::support::{POLL_INTERVAL, eventually};

/// Upper bound on the delay that the leader's clock, an election and a busy machine add to an expiry.
const EXPIRY_SLACK: Duration = Duration::from_secs(15);

/// Sends a request to etcd's JSON gateway. Any status but 200 is returned as an error.
pub(crate) async fn call_etcd(
    cluster: &TestCluster,
    via: NodeId,
    path: &str,
    body: &Value,
) -> Result<Value, String> {
    let response = cluster.http.send("POST", cluster.addr(via), path, &[], body.to_string()).await;
    let response = response.map_err(|error| error.to_string())?;
    if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
}

/// Grants a lease of `ttl` seconds and attaches `key`. Returns the lease ID and when the grant was requested.
pub(crate) async fn grant(cluster: &TestCluster, via: NodeId, ttl: u32, key: &str) -> (String, Instant) {
    let requested_at = Instant::now();
    let granted = call_etcd(cluster, via, "/v3/lease/grant", &json!({"TTL": ttl})).await.unwrap();
    let id = granted["ID"].as_str().unwrap().to_owned();
    let path = format!("/v1/kv/{key}?lease={id}");
    cluster.http.call("PUT", cluster.addr(via), &path, &[], "held").await.ok();
    (id, requested_at)
}

/// Renews a lease and returns its TTL, or zero if it does not exist.
pub(crate) async fn renew(cluster: &TestCluster, via: NodeId, id: &str) -> Result<u64, String> {
    let renewed = call_etcd(cluster, via, "/v3/lease/keepalive", &json!({"ID": id})).await?;
    let renewed = &renewed["result"];
    if renewed.is_null() {
        return Err("empty response".to_owned());
    }
    Ok(renewed["TTL"].as_str().map_or(0, |ttl| ttl.parse().unwrap()))
}

/// The TTL of the lease that [`keep_alive`] renews.
const SHORT_TTL: Duration = Duration::from_secs(3);

/// Renews a lease for `time`, and returns when the last renewal was sent. `renewed` is when the previous one
/// was. Returns `None` if the lease expired because this test stalled for longer than the TTL.
async fn keep_alive(
    cluster: &TestCluster,
    via: NodeId,
    id: &str,
    mut renewed: Instant,
    time: Duration,
) -> Option<Instant> {
    let started = Instant::now();
    loop {
        let sent = Instant::now();
        let ttl = eventually("the renewal gets a response", async || renew(cluster, via, id).await).await;
        if ttl == 0 {
            assert!(renewed.elapsed() >= SHORT_TTL, "the lease expired after {:?}", renewed.elapsed());
            return None;
        }
        assert_eq!(ttl, SHORT_TTL.as_secs());
        renewed = sent;
        if started.elapsed() >= time {
            return Some(renewed);
        }
        tokio::time::sleep(SHORT_TTL / 10).await;
    }
}

/// Returns a lease's remaining TTL in seconds, or -1 if it does not exist.
pub(crate) async fn remaining_ttl(cluster: &TestCluster, via: NodeId, id: &str) -> Result<i64, String> {
    let info = call_etcd(cluster, via, "/v3/lease/timetolive", &json!({"ID": id})).await?;
    Ok(info["TTL"].as_str().map_or(0, |ttl| ttl.parse().unwrap()))
}

/// Waits until a linearizable read on `node` no longer finds `key`, and returns that time.
pub(crate) async fn wait_until_deleted(cluster: &TestCluster, node: NodeId, key: &str) -> Instant {
    eventually("the key is deleted with its lease", async || {
        let path = format!("/v1/kv/{key}?consistency=linearizable");
        let http = cluster.http.with_timeout(Duration::from_secs(10));
        match http.send("GET", cluster.addr(node), &path, &[], "").await {
            Ok(response) if response.status == 404 => Ok(Instant::now()),
            Ok(response) => Err(response.text()),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

async fn key_exists(cluster: &TestCluster, node: NodeId, key: &str) -> bool {
    cluster.get(node, key, "linearizable").await.is_some()
}

/// Waits until about `seconds` of the lease's `ttl` have elapsed.
async fn wait_until_elapsed(cluster: &TestCluster, node: NodeId, id: &str, ttl: i64, seconds: i64) {
    eventually("the remaining TTL has decreased", async || match remaining_ttl(cluster, node, id).await {
        Ok(remaining) if remaining <= ttl - seconds => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_extends_a_lease_that_is_nearly_due() {
    expire_across_failover().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_elections_do_not_extend_lease_forever() {
    expire_across_repeated_elections().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "judged by the wall clock; `./test.sh random` runs it"]
async fn lease_expires_on_time_despite_failovers() {
    let delays = [expire_across_failover().await, expire_across_repeated_elections().await];
    assert!(delays.iter().all(|delay| *delay < EXPIRY_SLACK), "the leases expired late by {delays:?}");
}

/// Returns by how much the lease outlived its TTL after the failover.
async fn expire_across_failover() -> Duration {
    let mut cluster = Builder::new().bootstrap(3).await;
    let old = cluster.leader().await;
    let (id, _) = grant(&cluster, old, 10, "k").await;
    // Less than half of it is left, so no renewal of it can have been deferred.
    wait_until_elapsed(&cluster, old, &id, 10, 7).await;
    let killed = Instant::now();
    cluster.node(old).kill();
    let new = cluster.leader().await;
    let elected = Instant::now();
    let expired_at = wait_until_deleted(&cluster, new, "k").await;
    assert!(expired_at - killed >= Duration::from_secs(10), "it lived for {:?} more", expired_at - killed);
    assert_eq!(remaining_ttl(&cluster, new, &id).await, Ok(-1));
    assert_eq!(renew(&cluster, new, &id).await, Ok(0));
    cluster.node(old).start().await;
    cluster.converge().await;
    (expired_at - elected).saturating_sub(Duration::from_secs(10))
}

/// Returns by how much the lease outlived its TTL and the failovers.
async fn expire_across_repeated_elections() -> Duration {
    let mut cluster = Builder::new().bootstrap(3).await;
    let via = cluster.leader().await;
    let (_, requested_at) = grant(&cluster, via, 6, "k").await;
    let mut without_leader = Duration::ZERO;
    let mut leaders = 0;
    // Change leaders every two seconds. If each one reset the TTL, the lease would never expire.
    let expired_at = loop {
        let leader = cluster.leader().await;
        if !key_exists(&cluster, leader, "k").await {
            break Instant::now();
        }
        assert!(leaders < 20, "the lease never expires");
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until && key_exists(&cluster, leader, "k").await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let killed_at = Instant::now();
        cluster.node(leader).kill();
        cluster.leader().await;
        without_leader += killed_at.elapsed();
        leaders += 1;
        cluster.node(leader).start().await;
    };
    let lived = expired_at - requested_at;
    assert!(lived >= Duration::from_secs(6), "the lease lived for {lived:?}");
    // Each failover adds its own duration, plus at most the time that the old leader had not yet
    // checkpointed. One of them may also extend the lease by its TTL and the grace period.
    let extension = Duration::from_millis(6_500);
    lived.saturating_sub(
        Duration::from_secs(6) + extension + without_leader + leaders * Duration::from_secs(1),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_renewal_is_visible_everywhere_and_survives_its_leader() {
    const TTL: i64 = 600;
    let mut cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let (id, _) = grant(&cluster, leader, TTL as u32, "k").await;
    wait_until_elapsed(&cluster, leader, &id, TTL, 7).await;

    let sent = Instant::now();
    let assert_renewed = async |cluster: &TestCluster, node| {
        let remaining =
            eventually("the TTL is reported", async || remaining_ttl(cluster, node, &id).await).await;
        // The remaining TTL is rounded down, and counts up to two seconds for which the lease clock has stood still.
        let at_least = TTL - 3 - sent.elapsed().as_secs().cast_signed();
        assert!((at_least..=TTL).contains(&remaining), "{remaining} s remain on node {node}");
    };
    assert_eq!(renew(&cluster, cluster.other_than(leader), &id).await, Ok(TTL as u64));
    for node in cluster.ids() {
        assert_renewed(&cluster, node).await;
    }
    cluster.node(leader).kill();
    let successor = cluster.leader().await;
    assert_renewed(&cluster, successor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_old_leader_does_not_expire_renewed_lease() {
    for _ in 0..3 {
        if renew_across_leader_pause().await.is_some() {
            return;
        }
    }
    panic!("the lease was never renewed in time");
}

/// Returns `None` if a renewal came too late, so that the case was not reached.
async fn renew_across_leader_pause() -> Option<()> {
    let mut cluster = Builder::new().default_election_timeouts().bootstrap(3).await;
    let old = cluster.leader().await;
    let (id, renewed) = grant(&cluster, old, 3, "k").await;
    cluster.node(old).pause();
    let others: Vec<_> = cluster.ids().into_iter().filter(|node| *node != old).collect();
    let new = cluster.leader_among(&others).await;
    // Renew for longer than the TTL, also by the old leader's clock.
    let renewed = keep_alive(&cluster, new, &id, renewed, Duration::from_secs(6)).await?;
    cluster.node(old).resume();
    let mut renewed = keep_alive(&cluster, new, &id, renewed, Duration::from_secs(4)).await?;
    for node in cluster.ids() {
        let exists = key_exists(&cluster, node, "k").await;
        renewed = keep_alive(&cluster, new, &id, renewed, Duration::ZERO).await?;
        assert!(exists, "node {node} lost the key");
    }
    let lived = wait_until_deleted(&cluster, new, "k").await - renewed;
    assert!(lived >= SHORT_TTL, "the lease expired after {lived:?}");
    cluster.converge().await;
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_lease_renewal_is_never_lost() {
    let cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.other_than(leader);
    // Renew each lease around its expiry, each slightly later than the previous one.
    let leases = (0..40_u32).map(async |number| {
        let key = format!("k{number}");
        let (id, requested_at) = grant(&cluster, leader, 2, &key).await;
        tokio::time::sleep_until(
            (requested_at + Duration::from_millis(2_300 + 10 * u64::from(number))).into(),
        )
        .await;
        let renewed = Instant::now();
        let ttl = renew(&cluster, if number % 2 == 0 { leader } else { follower }, &id).await.unwrap();
        if ttl == 0 {
            assert_eq!(remaining_ttl(&cluster, leader, &id).await, Ok(-1));
            assert!(!key_exists(&cluster, leader, &key).await);
            return false;
        }
        assert_eq!(ttl, 2);
        let expired_at = wait_until_deleted(&cluster, leader, &key).await;
        assert!(
            expired_at - renewed >= Duration::from_secs(2),
            "the lease expired {:?} after its renewal",
            expired_at - renewed
        );
        true
    });
    let renewed = futures_util::future::join_all(leases).await;
    println!(
        "{} of {} renewals arrived in time",
        renewed.iter().filter(|renewed| **renewed).count(),
        renewed.len()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keepalive_stream_responds_in_request_order() {
    let cluster = Builder::new().bootstrap(3).await;
    let leader = cluster.leader().await;
    for id in 1..=300 {
        call_etcd(&cluster, leader, "/v3/lease/grant", &json!({"TTL": 100 + id, "ID": id})).await.unwrap();
    }
    // Every fourth lease does not exist. The request stream closes immediately, and every request still gets
    // a response.
    let ids: Vec<_> =
        (1..=400).map(|number| if number % 4 == 0 { 1_000 } else { number * 3 / 4 + 1 }).collect();
    let body: String = ids.iter().map(|id| json!({"ID": id}).to_string()).collect();
    for node in cluster.ids() {
        let response =
            cluster.http.call("POST", cluster.addr(node), "/v3/lease/keepalive", &[], body.clone()).await;
        let text = response.ok().text();
        let found: Vec<(i64, i64)> = text
            .lines()
            .filter(|line| !line.is_empty())
            .map(|line| {
                let line: Value = serde_json::from_str(line).unwrap();
                let number =
                    |name: &str| line["result"][name].as_str().map_or(0, |text| text.parse().unwrap());
                (number("ID"), number("TTL"))
            })
            .collect();
        let expected: Vec<_> = ids.iter().map(|id| (*id, if *id <= 300 { 100 + id } else { 0 })).collect();
        let mismatch = found.iter().zip(&expected).find(|(found, expected)| found != expected);
        assert_eq!((found.len(), mismatch), (expected.len(), None), "through node {node}");
    }
}
