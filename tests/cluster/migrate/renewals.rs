//! Tests that the new cluster keeps the leases that the old one still renews after a cutover.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_etcd_proto::etcdserverpb as pb;
use tokio::task::JoinSet;

use super::cutover::{Migration, run};
use super::proxy::{self, Call};
use super::renewal_process::RenewalProcess;
use crate::cli::Cli;
use crate::support::cluster::TestCluster;
use crate::support::node::binary;
use crate::support::{WAIT_TIMEOUT, eventually};

/// The TTL of the lock, which survives the pauses of a busy machine.
const LOCK_TTL: Duration = Duration::from_secs(6);
/// The lease of the lock.
const LOCK: i64 = 1;

fn client(cluster: &TestCluster) -> Client {
    Client::builder().endpoints(cluster.addrs()).timeout(WAIT_TIMEOUT).build().unwrap()
}

/// Grants a lease with the key `held-ID`, and renews it until the result is dropped.
async fn hold(cluster: &TestCluster, id: i64, ttl: Duration) -> JoinSet<()> {
    let client = client(cluster);
    client.lease_grant_with_id(ttl, id).await.unwrap();
    let mut holder = JoinSet::new();
    holder.spawn(async move {
        loop {
            let _ = client.lease_keep_alive(id).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
    run(&Cli::new(cluster), &[format!("put held-{id} v --lease {id}").as_str()]).await;
    holder
}

async fn has_lease(cluster: &TestCluster, id: i64) -> bool {
    client(cluster).leases().await.unwrap().leases.contains(&id)
}

async fn wait_for_expiry(cluster: &TestCluster, id: i64) {
    eventually("the lease expires", async || {
        if has_lease(cluster, id).await { Err(format!("lease {id} exists")) } else { Ok(()) }
    })
    .await;
}

/// Asserts that the lock outlasts a longer lease that the new cluster grants now, and nobody renews.
async fn assert_lock_is_renewed(new: &TestCluster) {
    client(new).lease_grant_with_id(LOCK_TTL * 2, 99).await.unwrap();
    wait_for_expiry(new, 99).await;
    assert!(has_lease(new, LOCK).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_held_in_the_new_cluster_until_the_old_one_stops() {
    let mut migration = Migration::after(&["lease grant 10m --id 2"]).await;
    let _holder = hold(&migration.old, LOCK, LOCK_TTL).await;
    let outcome = migration.cut_over_from(&migration.from, &["--json"]).await;
    assert_eq!(outcome.summary()["leases"], 2);
    assert_lock_is_renewed(&migration.new).await;

    let stopped = Instant::now();
    migration.old.node(1).kill();
    let end = outcome.renewals.as_ref().unwrap().wait_for_end().await;
    assert!(end.contains("after a last one of each lease: the old cluster is silent"), "{end}");
    wait_for_expiry(&migration.new, LOCK).await;

    // No periodic renewal of this lease was due yet.
    let remaining = client(&migration.new).lease_time_to_live(2, false).await.unwrap().ttl;
    assert!(remaining.unsigned_abs() + stopped.elapsed().as_secs() >= 595, "{remaining}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_of_dead_and_switched_clients_end_while_the_old_cluster_runs() {
    let migration = Migration::after(&[]).await;
    let _switched = hold(&migration.old, LOCK, LOCK_TTL).await;
    // The frozen cluster cannot expire the first of these, which must not keep the second from aging.
    let dying = [hold(&migration.old, 2, LOCK_TTL).await, hold(&migration.old, 3, LOCK_TTL * 2).await];
    let outcome = migration.cut_over_from(&migration.from, &[]).await;
    drop(dying);
    client(&migration.new).lease_revoke(LOCK).await.unwrap();

    let end = outcome.renewals.as_ref().unwrap().wait_for_end().await;
    assert!(end.contains("the old cluster renews no lease of the new one"), "{end}");
    for id in 1..=3 {
        wait_for_expiry(&migration.new, id).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_renewed_while_the_first_endpoint_of_the_old_cluster_hangs() {
    let migration = Migration::after(&[]).await;
    let _holder = hold(&migration.old, LOCK, LOCK_TTL).await;
    let hangs = Arc::new(AtomicBool::new(false));
    let hook = {
        let hangs = Arc::clone(&hangs);
        move |call: Call| {
            let hangs = hangs.load(Ordering::Relaxed);
            async move {
                if hangs {
                    std::future::pending::<()>().await;
                }
                call
            }
        }
    };
    let first = proxy::start(&migration.from, hook).await;
    let outcome = migration.cut_over_from(&format!("{first},{}", migration.from), &[]).await;
    assert_eq!(outcome.code, Some(0), "{outcome:?}");

    hangs.store(true, Ordering::Relaxed);
    assert_lock_is_renewed(&migration.new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_renewed_while_the_old_cluster_is_slow_to_look_up_many_leases() {
    let migration = Migration::after(&[]).await;
    let old = client(&migration.old);
    for id in 100..356 {
        old.lease_grant_with_id(Duration::from_secs(600), id).await.unwrap();
    }
    let _holder = hold(&migration.old, LOCK, LOCK_TTL).await;
    let delay = async |call: Call| {
        if call.method == "LeaseTimeToLive" && !call.request::<pb::LeaseTimeToLiveRequest>().keys {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        call
    };
    let outcome = migration.cut_over(&[], delay).await;
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_lock_is_renewed(&migration.new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_renewed_during_a_slow_verification_and_after_ctrl_c() {
    let migration = Migration::after(&[]).await;
    let _holder = hold(&migration.old, LOCK, LOCK_TTL).await;
    let is_verifying = Arc::new(AtomicBool::new(false));
    let hook = {
        let is_verifying = Arc::clone(&is_verifying);
        move |call: Call| {
            let verification = pb::LeaseTimeToLiveRequest { id: LOCK, keys: true };
            let hangs = call.method == "LeaseTimeToLive" && verification == call.request();
            is_verifying.fetch_or(hangs, Ordering::Relaxed);
            async move {
                if hangs {
                    std::future::pending::<()>().await;
                }
                call
            }
        }
    };
    let to = proxy::start(&migration.to, hook).await;
    let args = ["migrate", "--from", &migration.from, "--to", &to, "--cutover"];
    let command =
        Cli::new(&migration.old).command(&args).stderr(Stdio::piped()).process_group(0).spawn().unwrap();
    eventually("the leases are being verified", async || {
        if is_verifying.load(Ordering::Relaxed) { Ok(()) } else { Err("no lookup yet".to_owned()) }
    })
    .await;
    assert_lock_is_renewed(&migration.new).await;

    // Like a terminal, signal the whole process group.
    let interrupt = format!("kill -INT -{}", command.id().unwrap());
    assert!(Command::new("sh").arg("-c").arg(interrupt).status().unwrap().success());
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.wait_with_output()).await.unwrap().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    let _renewals = RenewalProcess::named_in(&stderr).expect(&stderr);
    assert!(stderr.contains("interrupted before the leases were verified"), "{stderr}");
    assert_lock_is_renewed(&migration.new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_process_holds_no_pipe_of_the_caller() {
    let migration = Migration::after(&["lease grant 10m --id 1"]).await;
    let mut shell = tokio::process::Command::new("sh");
    shell
        .args(["-c", r#""$@" 3>&1"#, "sh"])
        .arg(binary())
        .env_clear()
        .stdin(Stdio::null())
        .kill_on_drop(true);
    shell.args(["migrate", "--from", &migration.from, "--to", &migration.to, "--cutover"]);
    let output =
        tokio::time::timeout(WAIT_TIMEOUT, shell.output()).await.expect("all pipes are closed").unwrap();

    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(RenewalProcess::named_in(&stdout).expect(&stdout).is_running());
}
