//! Tests that a cutover is complete or says what it lacks (I16), with a proxy in front of the old cluster.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use pb::kv_client::KvClient;
use serde_json::{Value, json};
use tonic::Status;
use tonic::transport::Endpoint;

use super::proxy::{self, Call};
use super::renewal_process::RenewalProcess;
use super::{etcd_addr, with_grpc};
use crate::cli::Cli;
use crate::support::cluster::TestCluster;

/// A cluster, and a second one that was created from its snapshot.
pub(super) struct Migration {
    pub(super) old: TestCluster,
    pub(super) new: TestCluster,
    pub(super) from: String,
    pub(super) to: String,
}

/// The result of `migrate --cutover`.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) code: Option<i32>,
    pub(super) stdout: String,
    pub(super) stderr: String,
    pub(super) renewals: Option<RenewalProcess>,
}

impl Outcome {
    #[track_caller]
    pub(super) fn summary(&self) -> Value {
        assert_eq!(self.code, Some(0), "{self:?}");
        serde_json::from_str(&self.stdout).unwrap()
    }
}

impl Migration {
    /// Runs the `commands` on a cluster, and then creates the second one.
    pub(super) async fn after(commands: &[&str]) -> Self {
        let old = Box::pin(with_grpc().bootstrap(1)).await;
        let cli = Cli::new(&old);
        run(&cli, commands).await;

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("old.db");
        let file = file.to_str().unwrap();
        let from = etcd_addr(&old).await;
        cli.ok(&["migrate", "--from", &from, "--save", file]).await;

        let mut new = Box::pin(with_grpc().second_cluster().start(0)).await;
        new.prepare_node(1);
        let data = new.nodes[&1].data_dir();
        cli.ok(&["restore", "--from", file, "--data-dir", data.to_str().unwrap(), "--keep-revisions"]).await;
        Box::pin(new.node(1).start()).await;
        new.leader().await;
        let to = etcd_addr(&new).await;
        Self { old, new, from, to }
    }

    /// Cuts over through a proxy that passes each call to the old cluster through `hook`.
    pub(super) async fn cut_over<F>(
        &self,
        options: &[&str],
        hook: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> Outcome
    where
        F: Future<Output = Call> + Send + 'static,
    {
        let from = proxy::start(&self.from, hook).await;
        self.cut_over_from(&from, options).await
    }

    /// Cuts over with `from` as the endpoints of the old cluster.
    pub(super) async fn cut_over_from(&self, from: &str, options: &[&str]) -> Outcome {
        let args = [&["migrate", "--from", from, "--to", &self.to, "--cutover"], options].concat();
        let output = Cli::new(&self.old).output(&args, b"").await;
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let renewals = RenewalProcess::named_in(&stdout).or_else(|| RenewalProcess::named_in(&stderr));
        Outcome { code: output.status.code(), stdout, stderr, renewals }
    }

    /// Returns each key of the new cluster as `KEY:LEASE`.
    async fn leases_of_keys(&self) -> Vec<String> {
        let channel = Endpoint::from_shared(format!("http://{}", self.to)).unwrap().connect_lazy();
        let mut kv = KvClient::new(channel);
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let kvs = kv.range(all).await.unwrap().into_inner().kvs;
        kvs.iter().map(|kv| format!("{}:{}", String::from_utf8_lossy(&kv.key), kv.lease)).collect()
    }

    pub(super) async fn is_frozen(&self) -> bool {
        !(200..300).contains(&self.old.put_once(1, "probe", "v").await.status)
    }
}

/// Runs commands whose arguments are separated by spaces.
pub(super) async fn run(cli: &Cli, commands: &[&str]) {
    for command in commands {
        cli.ok(&command.split(' ').collect::<Vec<_>>()).await;
    }
}

/// Returns whether the call has raised `alarm`.
pub(super) fn raises(call: &Call, alarm: pb::AlarmType) -> bool {
    if call.method != "Alarm" {
        return false;
    }
    let request: pb::AlarmRequest = call.request();
    (request.action(), request.alarm()) == (AlarmAction::Activate, alarm)
}

fn omit_leases(response: &mut pb::RangeResponse) {
    for kv in &mut response.kvs {
        kv.lease = 0;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_keeps_leases_that_a_keys_only_range_omits_and_reads_no_key_while_frozen() {
    let migration = Migration::after(&[
        "lease grant 10m --id 1",
        "lease grant 10m --id 2",
        "lease grant 10m --id 3",
        "lease grant 10m --id 4",
        "put before v --lease 1",
        "put moved v --lease 1",
        "put detached v --lease 1",
        "put unlocked v --lease 1",
        "put revoked v --lease 3",
    ])
    .await;
    let cli = Arc::new(Cli::new(&migration.old));
    run(&cli, &["put after v --lease 2"]).await;

    let is_compared = Arc::new(AtomicBool::new(false));
    let is_frozen = Arc::new(AtomicBool::new(false));
    let read_while_frozen = Arc::new(Mutex::new(0));
    let state = (cli, is_compared, is_frozen, Arc::clone(&read_while_frozen));
    let hook = move |mut call: Call| {
        let (cli, is_compared, is_frozen, read_while_frozen) = state.clone();
        async move {
            if raises(&call, pb::AlarmType::Nospace) {
                is_frozen.store(true, Ordering::Relaxed);
                run(&cli, &["del unlocked", "lease revoke 3"]).await;
            }
            if call.method != "Range" {
                return call;
            }
            let request: pb::RangeRequest = call.request();
            // etcd 3.7 answers such a range from its index, which has no leases.
            if request.keys_only {
                call.edit_response(omit_leases);
            }
            if request.count_only {
                return call;
            }
            if is_frozen.load(Ordering::Relaxed) {
                *read_while_frozen.lock().unwrap() += 1;
            } else if request.revision == 0 && !is_compared.swap(true, Ordering::Relaxed) {
                // Only the watch reports these, because the page has been read.
                run(&cli, &["put moved v --lease 2", "put detached v", "put late v --lease 1"]).await;
            }
            call
        }
    };
    let summary = migration.cut_over(&["--json"], hook).await.summary();

    assert_eq!(migration.leases_of_keys().await, ["after:2", "before:1", "detached:0", "late:1", "moved:2"]);
    assert_eq!(*read_while_frozen.lock().unwrap(), 0);
    assert_eq!([&summary["keys"], &summary["leases"], &summary["leased_keys"]], [5, 3, 4]);
    assert_eq!(Cli::new(&migration.new).code(&["lease", "show", "3"]).await, Some(3));
    assert_eq!(summary["first_revision_with_leases"], migration.new.converge().await.revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_fails_and_stays_frozen_if_a_lease_lacks_keys() {
    let migration = Migration::after(&["lease grant 10m --id 31", "put lock v --lease 31"]).await;
    let hook = async |mut call: Call| {
        if call.method == "Range" {
            call.edit_response(omit_leases);
        }
        call
    };
    let outcome = migration.cut_over(&[], hook).await;

    assert_eq!((outcome.code, outcome.stdout.as_str()), (Some(1), ""), "{outcome:?}");
    for expected in
        ["lease 1f has 1 key in the old cluster and 0 in the new one", "--ignore-value", "alarm disarm"]
    {
        assert!(outcome.stderr.contains(expected), "{outcome:?}");
    }
    assert_gives_safe_order(&outcome.stderr);
    assert_way_back_ends_renewals(&outcome.stderr, "delete the new cluster");
    assert!(outcome.renewals.as_ref().is_some_and(RenewalProcess::is_running), "the operator may go on");
    assert!(migration.is_frozen().await);
}

/// Asserts that `text` warns of renewals, and then has the steps that keep a lock from having two holders.
#[track_caller]
fn assert_gives_safe_order(text: &str) {
    let parts = [
        "old cluster still renews leases",
        "Stop all members of the old cluster",
        "Switch the clients that hold locks",
        "longest TTL of a lock",
        "the other clients",
    ];
    let positions = parts.map(|part| text.find(part));
    assert!(positions[0].is_some() && positions.is_sorted(), "{positions:?}: {text}");
}

/// Asserts that the way back in `text`, which begins with `first_step`, goes on to end the renewal process.
#[track_caller]
fn assert_way_back_ends_renewals(text: &str, first_step: &str) {
    let steps = format!("{first_step}, end the process that renews leases with `kill`");
    assert!(text.contains(&steps), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_leaves_leases_renewable_and_gives_the_order_in_which_to_switch() {
    let commands = ["lease grant 10m --id 1", "lease grant 20m --id 2", "put lock v --lease 1"];
    for options in [&[][..], &["--no-alarms"], &["--json"]] {
        let migration = Migration::after(&commands).await;
        let outcome = migration.cut_over(options, async |call| call).await;
        if options == ["--json"] {
            let summary = outcome.summary();
            assert_gives_safe_order(&format!("{} {}", summary["warning"], summary["next_steps"]));
            assert_way_back_ends_renewals(summary["rollback"].as_str().unwrap(), "stop the new cluster");
            assert_eq!(summary["longest_ttl_seconds"], 1_200);
        } else {
            assert_gives_safe_order(&outcome.stdout);
            assert_way_back_ends_renewals(&outcome.stdout, "stop the new cluster");
            assert!(outcome.stdout.contains("more than 1200 s"), "{outcome:?}");
        }

        // A revocation would pass the lock to a waiter in the old cluster.
        let renewal =
            migration.old.http.post(migration.old.addr(1), "/v1/leases/1/keep-alive", &json!({})).await;
        assert_eq!(renewal.status, 200, "{options:?}");
        assert_gives_safe_order(&Cli::new(&migration.old).ok(&["migrate", "--help"]).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_deletes_the_keys_of_a_lease_that_ends_after_the_last_revision() {
    let commands = ["lease grant 10m --id 1", "put ended v --lease 1", "put plain v"];
    let migration = Migration::after(&commands).await;
    let cli = Arc::new(Cli::new(&migration.old));
    let hook = move |call: Call| {
        let cli = Arc::clone(&cli);
        async move {
            if call.method == "LeaseLeases" {
                run(&cli, &["lease revoke 1"]).await;
            }
            call
        }
    };
    let outcome = migration.cut_over(&["--no-alarms"], hook).await;

    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_eq!(migration.leases_of_keys().await, ["plain:0"]);
    for expected in ["Deleted 1 key whose lease had ended: ended", "lack the original leases"] {
        assert!(outcome.stdout.contains(expected), "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_accepts_a_lease_that_expires_before_it_is_verified() {
    let mut migration = Migration::after(&["lease grant 10m --id 1", "put short v --lease 1"]).await;
    let cli = Arc::new(Cli::new(&migration.new));
    let direct = migration.to.clone();
    let await_expiry = move |call: Call| {
        let cli = Arc::clone(&cli);
        async move {
            if call.method == "Txn" {
                while cli.code(&["lease", "show", "1"]).await != Some(3) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            call
        }
    };
    migration.to = proxy::start(&direct, await_expiry).await;
    let shorten = async |mut call: Call| {
        if call.method == "LeaseTimeToLive" {
            call.edit_response(|response: &mut pb::LeaseTimeToLiveResponse| {
                response.granted_ttl = 2;
                response.ttl = 0;
            });
        }
        call
    };

    assert_eq!(migration.cut_over(&["--json"], shorten).await.summary()["expired_leases"], 1);
    assert!(migration.leases_of_keys().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_syncs_roles_once_more_and_then_aborts() {
    let migration = Migration::after(&["role add app"]).await;
    let cli = Arc::new(Cli::new(&migration.old));
    // A frozen Kvorum would reject a change, so the proxy adds permissions as a frozen etcd would report them.
    let cut_over = async |max_changes: usize| {
        let is_frozen = Arc::new(AtomicBool::new(false));
        let changes = Arc::new(AtomicUsize::new(0));
        let hook = move |mut call: Call| {
            is_frozen.fetch_or(raises(&call, pb::AlarmType::Corrupt), Ordering::Relaxed);
            if call.method == "RoleGet" && is_frozen.load(Ordering::Relaxed) {
                let change = changes.fetch_add(1, Ordering::Relaxed).min(max_changes - 1);
                let key = format!("key-{change}-of-{max_changes}").into();
                let permission = kvorum_etcd_proto::authpb::Permission { key, ..Default::default() };
                call.edit_response(|response: &mut pb::AuthRoleGetResponse| response.perm.push(permission));
            }
            async { call }
        };
        migration.cut_over(&[], hook).await
    };

    run(&cli, &["user add bob --new-password bob-password"]).await;
    let aborted = cut_over(2).await;
    assert_eq!(aborted.code, Some(4), "{aborted:?}");
    for expected in
        ["first at role app", "accepts writes again", "passwords of these users to the new cluster: bob"]
    {
        assert!(aborted.stderr.contains(expected), "{aborted:?}");
    }
    assert!(!migration.is_frozen().await);

    let completed = cut_over(1).await;
    assert_eq!(completed.code, Some(0), "{completed:?}");
    let role = Cli::new(&migration.new).ok(&["role", "get", "app"]).await;
    assert!(role.contains("key-0-of-1") && !role.contains("of-2"), "{role}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_is_refused_before_the_freeze_if_authentication_was_enabled_meanwhile() {
    let migration = Migration::after(&["put secret v"]).await;
    run(
        &Cli::new(&migration.old),
        &["auth enable --allow-unauthenticated-peers --new-password first-password"],
    )
    .await;
    let login = ["--from-user", "root:first-password"];
    let froze = Arc::new(AtomicBool::new(false));
    let source = |has_auth_status: bool| {
        let froze = Arc::clone(&froze);
        move |mut call: Call| {
            froze.fetch_or(raises(&call, pb::AlarmType::Nospace), Ordering::Relaxed);
            if call.method == "AuthStatus" && !has_auth_status {
                call.response = Err(Status::unimplemented("as in etcd 3.4"));
            }
            async { call }
        }
    };

    for has_auth_status in [true, false] {
        let outcome = migration.cut_over(&login, source(has_auth_status)).await;
        assert_eq!(outcome.code, Some(4), "{outcome:?}");
        assert!(outcome.stderr.contains("enabled in the old cluster, but not in the new one"), "{outcome:?}");
    }
    assert!(!froze.load(Ordering::Relaxed));

    // The hint helps.
    run(
        &Cli::new(&migration.new),
        &["auth enable --allow-unauthenticated-peers --new-password second-password"],
    )
    .await;
    let logins = [&login[..], &["--user", "root:second-password"]].concat();
    let outcome = migration.cut_over(&logins, source(false)).await;
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
}

/// Hides the stamp, without which `migrate` sends no idempotency keys, as to etcd.
fn hide_stamp(call: &mut Call) {
    call.headers.remove("x-kvorum-stamp");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_is_equal_if_the_first_response_to_each_request_is_lost() {
    let mut migration = Migration::after(&[
        "role add gone",
        "role add kept",
        "role grant kept read before",
        "user add gone --no-password",
        "user add kept --no-password",
        "user grant kept kept",
    ])
    .await;
    let cli = Cli::new(&migration.old);
    let handover = ["put k-status 1", "put k-leader a", "del k-leader", "put k-leader b"];
    let leases = ["lease grant 10m --id 1", "put lock v --lease 1"];
    let roles = ["role add new", "role grant new read after", "role revoke kept before", "role delete gone"];
    let users = [
        "user add new --new-password new-password",
        "user grant new new",
        "user revoke kept kept",
        "user delete gone",
    ];
    run(&cli, &[&handover[..], &leases, &roles, &users].concat()).await;
    let keys = migration.old.scan(1, "k-", "linearizable").await;

    let seen = Mutex::new(HashSet::new());
    let lose_first = move |mut call: Call| {
        hide_stamp(&mut call);
        if seen.lock().unwrap().insert((call.method.clone(), call.request.clone())) {
            call.response = Err(Status::unavailable("the response was lost"));
        }
        async { call }
    };
    let direct = migration.to.clone();
    migration.to = proxy::start(&direct, lose_first).await;
    let summary = migration.cut_over(&["--json"], async |call| call).await.summary();
    migration.to = direct;

    assert_eq!(migration.new.scan(1, "k-", "linearizable").await, keys);
    assert_eq!(migration.leases_of_keys().await, ["k-leader:0", "k-status:0", "lock:1"]);
    assert_eq!(summary["copied_passwords"], json!(["new"]));
    let new_cli = Cli::new(&migration.new);
    for command in
        [&["user", "list"][..], &["role", "list"], &["role", "get", "kept"], &["role", "get", "new"]]
    {
        assert_eq!(new_cli.ok(command).await, cli.ok(command).await, "{command:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_does_not_take_a_foreign_write_to_the_same_key_for_its_own() {
    let migration = Migration::after(&["put leader a"]).await;
    let clients = Arc::new([Cli::new(&migration.old), Cli::new(&migration.new)]);
    let has_written = Arc::new(AtomicBool::new(false));
    // By then, all keys have been compared.
    let hook = move |call: Call| {
        let (clients, has_written) = (Arc::clone(&clients), Arc::clone(&has_written));
        async move {
            if call.method == "UserList" && !has_written.swap(true, Ordering::Relaxed) {
                run(&clients[0], &["put leader b"]).await;
                run(&clients[1], &["put leader c"]).await;
            }
            call
        }
    };
    let outcome = migration.cut_over(&[], hook).await;

    assert_eq!(outcome.code, Some(4), "{outcome:?}");
    assert!(outcome.stderr.contains("is a different change in the new one"), "{outcome:?}");
    assert!(!migration.is_frozen().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_snapshot_download_is_started_over_twice() {
    let old = Box::pin(with_grpc().bootstrap(1)).await;
    let cli = Cli::new(&old);
    old.put_once(1, "large", &"v".repeat(500_000)).await;
    let dir = tempfile::tempdir().unwrap();

    for (cuts, is_saved) in [(2, true), (3, false)] {
        let from = proxy::start_cutting(&etcd_addr(&old).await, cuts, 200_000).await;
        let file = dir.path().join(format!("{cuts}.db"));
        let output = cli.output(&["migrate", "--from", &from, "--save", file.to_str().unwrap()], b"").await;
        assert_eq!((output.status.success(), file.exists()), (is_saved, is_saved), "{output:?}");
    }
}
