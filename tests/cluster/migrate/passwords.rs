//! Tests that a cutover carries the passwords as they are at the freeze.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use serde_json::json;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::cutover::{Migration, raises, run};
use super::proxy::{self, Call};
use crate::cli::Cli;

const LOGINS: [&str; 5] = ["--from-user", "root:root-password", "--user", "root:root-password", "--json"];
/// The logins once the old cluster's `root` has another password.
const CHANGED_LOGINS: [&str; 5] =
    ["--from-user", "root:fresh-password", "--user", "root:root-password", "--json"];

fn auth_client(addr: &str) -> AuthClient<Channel> {
    AuthClient::new(Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy())
}

/// Returns a token, or `None` if the login is rejected.
async fn log_in(addr: &str, name: &str, password: &str) -> Option<String> {
    let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let response = auth_client(addr).authenticate(request).await;
    response.ok().map(|response| response.into_inner().token)
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Returns those of the passwords in these tests with which `name` can log in.
async fn accepted(addr: &str, name: &str) -> Vec<&'static str> {
    let mut accepted = Vec::new();
    for password in ["", "root-password", "leaked-password", "fresh-password"] {
        if log_in(addr, name, password).await.is_some() {
            accepted.push(password);
        }
    }
    accepted
}

/// Sets the password of `name` to `fresh-password`.
async fn change_password(addr: &str, name: &str) {
    let token = log_in(addr, "root", "root-password").await.unwrap();
    let change = pb::AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password: "fresh-password".to_owned(),
        ..Default::default()
    };
    auth_client(addr).user_change_password(with_token(change, &token)).await.unwrap();
}

/// Like [`Migration::after`], but then enables authentication in both clusters.
async fn with_auth(commands: &[&str]) -> Migration {
    let root = ["user add root --new-password root-password", "user grant root root"];
    let commands = [&root[..], commands].concat();
    let migration = Box::pin(Migration::after(&commands)).await;
    for addr in [&migration.from, &migration.to] {
        auth_client(addr).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    }
    migration
}

fn imitate_etcd_3_4(call: &mut Call) {
    if call.method == "AuthStatus" {
        call.response = Err(Status::unimplemented("as in etcd 3.4"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passwords_set_after_the_snapshot_are_copied_before_the_freeze() {
    let mut migration = with_auth(&[
        "role add reader",
        "user add changed --new-password leaked-password",
        "user add kept --new-password leaked-password",
        "user add gained --no-password",
        "user grant gained reader",
        "user add lost --new-password leaked-password",
    ])
    .await;
    change_password(&migration.from, "changed").await;
    let cli = Cli::new(&migration.old);
    for command in [
        "user add added --new-password fresh-password",
        "user add certified --no-password",
        "user grant certified kvorum:monitoring",
        "user delete gained",
        "user add gained --new-password fresh-password",
        "user grant gained reader",
        "user delete lost",
        "user add lost --no-password",
    ] {
        run(&cli, &[format!("{command} --user root:root-password").as_str()]).await;
    }
    let to = migration.to.clone();
    let kept_token = log_in(&to, "kept", "leaked-password").await.unwrap();

    let is_frozen = Arc::new(AtomicBool::new(false));
    let downloads_while_frozen = Arc::new(AtomicUsize::new(0));
    let downloads = Arc::clone(&downloads_while_frozen);
    let count = move |call: Call| {
        is_frozen.fetch_or(raises(&call, pb::AlarmType::Nospace), Ordering::Relaxed);
        if call.method == "Snapshot" && is_frozen.load(Ordering::Relaxed) {
            downloads.fetch_add(1, Ordering::Relaxed);
        }
        async { call }
    };
    migration.to = proxy::start(&to, count.clone()).await;
    let summary = migration.cut_over(&LOGINS, count).await.summary();

    for name in ["changed", "added", "gained"] {
        assert_eq!(accepted(&to, name).await, ["fresh-password"], "{name}");
    }
    for name in ["certified", "lost"] {
        assert!(accepted(&to, name).await.is_empty(), "{name}");
    }
    assert_eq!(summary["copied_passwords"], json!(["added", "changed", "gained", "lost"]));
    assert_eq!(downloads_while_frozen.load(Ordering::Relaxed), 0);

    // The user that was created again has its role, and the one that did not change is still logged in.
    let get = |name: &str, token: &str| with_token(pb::AuthUserGetRequest { name: name.to_owned() }, token);
    let token = log_in(&to, "gained", "fresh-password").await.unwrap();
    let mut client = auth_client(&to);
    assert_eq!(client.user_get(get("gained", &token)).await.unwrap().into_inner().roles, ["reader"]);
    client.user_get(get("kept", &kept_token)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_changed_as_the_freeze_begins_is_copied() {
    for has_auth_status in [true, false] {
        let migration = with_auth(&["user add app --new-password leaked-password"]).await;
        let from = migration.from.clone();
        let hook = move |mut call: Call| {
            let from = from.clone();
            async move {
                if !has_auth_status {
                    imitate_etcd_3_4(&mut call);
                }
                if raises(&call, pb::AlarmType::Nospace) {
                    change_password(&from, "app").await;
                }
                call
            }
        };
        let summary = migration.cut_over(&LOGINS, hook).await.summary();

        assert_eq!(accepted(&migration.to, "app").await, ["fresh-password"], "{has_auth_status}");
        assert_eq!(summary["copied_passwords"], json!(["app"]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_of_the_migrating_user_is_copied_last_even_if_the_response_is_lost() {
    let mut migration = with_auth(&["lease grant 10m --id 1", "put lock v --lease 1"]).await;
    change_password(&migration.from, "root").await;
    let to = migration.to.clone();
    let is_lost = AtomicBool::new(false);
    let lose_first = move |mut call: Call| {
        if call.method == "UserChangePassword" && !is_lost.swap(true, Ordering::Relaxed) {
            call.response = Err(Status::unavailable("the response was lost"));
        }
        async { call }
    };
    migration.to = proxy::start(&to, lose_first).await;
    let summary = migration.cut_over(&CHANGED_LOGINS, async |call| call).await.summary();

    assert_eq!(accepted(&to, "root").await, ["fresh-password"]);
    assert_eq!((&summary["copied_passwords"], &summary["leased_keys"]), (&json!(["root"]), &json!(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_renewed_with_the_password_that_the_cutover_has_set() {
    let migration = with_auth(&["lease grant 10m --id 1", "put lock v --lease 1"]).await;
    change_password(&migration.from, "root").await;
    let outcome = migration.cut_over_from(&migration.from, &CHANGED_LOGINS).await;
    let renewals = outcome.renewals.as_ref().unwrap();
    let command_line = renewals.command_line();
    assert!(command_line.contains("migrate") && !command_line.contains("-password"), "{command_line}");

    renewals.signal("TERM");
    let end = renewals.wait_for_end().await;
    assert!(end.contains("after a last one of each lease: they were interrupted"), "{end}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_renewed_after_the_cutover_has_ended_the_token_of_the_command() {
    let migration = with_auth(&["lease grant 10m --id 1", "put lock v --lease 1"]).await;
    change_password(&migration.from, "root").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, log_in(&migration.to, "root", "root-password").await.unwrap()).unwrap();
    let logins = ["--from-user", "root:fresh-password", "--token-file", file.path().to_str().unwrap()];
    let outcome = migration.cut_over_from(&migration.from, &logins).await;

    let renewals = outcome.renewals.as_ref().unwrap();
    renewals.signal("TERM");
    let end = renewals.wait_for_end().await;
    assert!(end.contains("after a last one of each lease"), "{end}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_that_the_old_cluster_rejects_end_with_an_error() {
    let migration = with_auth(&["lease grant 10m --id 1", "put lock v --lease 1"]).await;
    let has_expired = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&has_expired);
    let expire_token = move |mut call: Call| {
        if seen.load(Ordering::Relaxed) {
            call.response = Err(Status::unauthenticated("etcdserver: invalid auth token"));
        }
        async { call }
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, log_in(&migration.from, "root", "root-password").await.unwrap()).unwrap();
    let logins = ["--from-token-file", file.path().to_str().unwrap(), "--user", "root:root-password"];
    let outcome = migration.cut_over(&logins, expire_token).await;

    has_expired.store(true, Ordering::Relaxed);
    let end = outcome.renewals.as_ref().unwrap().wait_for_end().await;
    assert!(end.contains("the old cluster rejects the login"), "{end}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_is_aborted_if_it_would_lose_the_login_that_renews_leases() {
    let commands =
        ["lease grant 10m --id 1", "user add admin --new-password leaked-password", "user grant admin root"];
    let migration = with_auth(&commands).await;
    change_password(&migration.from, "admin").await;
    let cut_over = async |user: &str| {
        migration.cut_over_from(&migration.from, &["--from-user", "root:root-password", "--user", user]).await
    };

    let aborted = cut_over("admin:leaked-password").await;
    assert_eq!(aborted.code, Some(4), "{aborted:?}");
    for expected in ["would replace the password of admin", "accepts writes again"] {
        assert!(aborted.stderr.contains(expected), "{aborted:?}");
    }

    // The hint helps.
    change_password(&migration.to, "admin").await;
    let completed = cut_over("admin:fresh-password").await;
    assert_eq!(completed.code, Some(0), "{completed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_of_the_migrating_user_that_is_rejected_fails_the_cutover() {
    let mut migration = with_auth(&[]).await;
    change_password(&migration.from, "root").await;
    let reject = async |mut call: Call| {
        if call.method == "UserChangePassword" {
            call.response = Err(Status::internal("rejected"));
        }
        call
    };
    migration.to = proxy::start(&migration.to, reject).await;
    let outcome = migration.cut_over(&CHANGED_LOGINS, async |call| call).await;

    assert_eq!(outcome.code, Some(1), "{outcome:?}");
    for expected in ["`etcdctl user passwd`: root", "stays frozen"] {
        assert!(outcome.stderr.contains(expected), "{outcome:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passwords_that_cannot_be_read_during_the_freeze_abort_the_cutover() {
    let migration = Migration::after(&["user add app --new-password leaked-password"]).await;
    let is_frozen = AtomicBool::new(false);
    let hook = move |mut call: Call| {
        imitate_etcd_3_4(&mut call);
        is_frozen.fetch_or(raises(&call, pb::AlarmType::Nospace), Ordering::Relaxed);
        if call.method == "Snapshot" && is_frozen.load(Ordering::Relaxed) {
            call.response = Err(Status::internal("no snapshot"));
        }
        async { call }
    };
    let outcome = migration.cut_over(&[], hook).await;

    assert_eq!(outcome.code, Some(1), "{outcome:?}");
    assert!(outcome.stderr.contains("for its passwords"), "{outcome:?}");
    assert!(!migration.is_frozen().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_hash_is_not_sent_to_etcd_3_4() {
    let mut migration = Migration::after(&[]).await;
    run(&Cli::new(&migration.old), &["user add app --new-password fresh-password"]).await;
    let methods = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&methods);
    let record = move |mut call: Call| {
        imitate_etcd_3_4(&mut call);
        seen.lock().unwrap().push(call.method.clone());
        async { call }
    };
    migration.to = proxy::start(&migration.to, record).await;
    let outcome = migration.cut_over(&[], async |call| call).await;

    assert_eq!(outcome.code, Some(4), "{outcome:?}");
    assert!(outcome.stderr.contains("cannot be copied: app"), "{outcome:?}");
    assert!(!migration.is_frozen().await);
    assert!(!methods.lock().unwrap().contains(&"UserAdd".to_owned()));
}
