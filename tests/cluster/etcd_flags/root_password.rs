//! Tests Bitnami's `ETCD_ROOT_PASSWORD`: an empty cluster is never open, and no other cluster is locked.

use std::{fs, slice};

use serde_json::json;

use super::{Member, assert_all_serve, member_of_etcd};
use crate::support::eventually;

const PASSWORD: &str = "first-root-password";
const READY: &str = "ready to serve client requests";

/// Returns the variables by which Bitnami's chart asks for authentication.
fn chart_variables(name: &'static str, value: &str) -> Vec<(&'static str, String)> {
    vec![("ALLOW_NONE_AUTHENTICATION", "no".to_owned()), (name, value.to_owned())]
}

/// Waits until `member` rejects an anonymous write for its lack of a user, and asserts that none succeeds before.
async fn assert_never_open(member: &Member) {
    eventually("authentication is enabled", async || {
        let put = member.post("/v3/kv/put", &json!({ "key": "YQ==" })).await;
        let rejection = put.expect_err("an anonymous write must fail");
        if rejection.contains("user name is empty") { Ok(()) } else { Err(rejection) }
    })
    .await;
}

/// Waits until `root` can make a request through `member`.
async fn post_as_root(member: &Member, path: &str, body: &str) {
    let login = json!({ "name": "root", "password": PASSWORD });
    eventually(path, async || {
        let session = member.post("/v3/auth/authenticate", &login).await?;
        let headers = [("authorization", session["token"].as_str().unwrap())];
        let response = member.http.send("POST", &member.client_addr, path, &headers, body.to_owned()).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Waits until `member` is ready, and asserts that it serves anonymous clients.
async fn assert_open(member: &Member) {
    member.wait_until_passes("/readyz").await;
    assert_all_serve(slice::from_ref(member)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn root_password_secures_empty_cluster_from_its_first_request() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    let file = dir.path().join("password");
    fs::write(&file, format!("{PASSWORD}\n")).unwrap();
    for member in &mut members {
        member.variables = chart_variables("ETCD_ROOT_PASSWORD_FILE", file.to_str().unwrap());
        member.start(&list, "new");
    }

    tokio::join!(
        assert_never_open(&members[0]),
        assert_never_open(&members[1]),
        assert_never_open(&members[2])
    );
    for member in &members {
        member.wait_for_log(READY).await;
        post_as_root(member, "/v3/kv/put", r#"{"key":"YQ=="}"#).await;
        assert!(!fs::read_to_string(member.log()).unwrap().contains(PASSWORD));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn root_password_applies_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    member.variables = chart_variables("ETCD_ROOT_PASSWORD", PASSWORD);
    member.start(&member.entries(), "new");
    assert_never_open(&member).await;

    // Neither a changed variable nor a lost file changes the password, although no key was written yet.
    let missing = dir.path().join("missing");
    for (name, value) in
        [("ETCD_ROOT_PASSWORD", "second"), ("ETCD_ROOT_PASSWORD_FILE", missing.to_str().unwrap())]
    {
        member.kill().await;
        member.variables = chart_variables(name, value);
        member.start(&member.entries(), "new");
        assert_never_open(&member).await;
        post_as_root(&member, "/v3/auth/user/list", "{}").await;
    }

    post_as_root(&member, "/v3/auth/disable", "{}").await;
    member.kill().await;
    member.variables = chart_variables("ETCD_ROOT_PASSWORD", PASSWORD);
    member.start(&member.entries(), "new");
    assert_open(&member).await;
    assert!(!fs::read_to_string(member.log()).unwrap().contains(PASSWORD));
}

#[tokio::test(flavor = "multi_thread")]
async fn root_password_does_not_lock_cluster_that_has_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    for member in &mut members {
        member.start(&list, "new");
    }
    assert_all_serve(&members).await;

    // One member restarts with its data. Another has lost it, and so cannot tell its cluster from a new one.
    for (index, is_wiped) in [(0, false), (1, true)] {
        let member = &mut members[index];
        if is_wiped {
            member.wipe().await;
        } else {
            member.kill().await;
        }
        member.variables = chart_variables("ETCD_ROOT_PASSWORD", PASSWORD);
        member.start(&list, "new");
        assert_open(member).await;
        eventually("the member warns", async || {
            let log = fs::read_to_string(member.log()).unwrap();
            if log.contains("the cluster is not empty") { Ok(()) } else { Err(log) }
        })
        .await;
    }
    let users = eventually("a list", async || members[2].post("/v3/auth/user/list", &json!({})).await).await;
    assert!(users["users"].as_array().is_none_or(Vec::is_empty), "{users}");
}

#[tokio::test(flavor = "multi_thread")]
async fn root_password_does_not_lock_data_of_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_of_etcd(dir.path(), "3.5.30", "stopped");
    member.variables = chart_variables("ETCD_ROOT_PASSWORD", PASSWORD);
    // The second start no longer finds etcd's files.
    for _ in 0..2 {
        member.start(&member.entries(), "new");
        assert_open(&member).await;
        member.kill().await;
    }
}
