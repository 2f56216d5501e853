//! Tests etcd's exact auth error messages and its order of request validation. Clients rely on both to decide
//! whether to log in again or fail.

use futures_util::future::join_all;
use kvorum_config::TimeSpan;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::{Callers, SECRET, base64, enable_auth, fast_auth_cluster, grant_lease_with_key, log_in, request};
use crate::support::WAIT_TIMEOUT;
use crate::support::cluster::TestCluster;
use crate::support::http::Http;
use crate::support::node::binary;

/// An expected response: HTTP status, gRPC code and error message.
type Expected = (u16, i64, &'static str);

const OK: Expected = (200, 0, "");
const ANONYMOUS: Expected = (400, 3, "etcdserver: user name is empty");
const BAD_TOKEN: Expected = (401, 16, "etcdserver: invalid auth token");
const DENIED: Expected = (403, 7, "etcdserver: permission denied");
const WRONG_PASSWORD: Expected = (400, 3, "etcdserver: authentication failed, invalid user ID or password");
const NO_PASSWORD: Expected =
    (500, 2, "auth: authentication failed, password was given for no password user");

/// Sends a JSON request with `headers` and asserts its outcome.
async fn expect(
    cluster: &TestCluster,
    headers: &[(&str, &str)],
    endpoint: &str,
    body: &Value,
    expected: Expected,
) -> Value {
    let path = format!("/v3/{endpoint}");
    let response = Http::new().call("POST", cluster.addr(1), &path, headers, body.to_string()).await;
    let json = response.json();
    let text = json["message"].as_str().unwrap_or_default();
    let actual = (response.status, json["code"].as_i64().unwrap_or_default(), text);
    assert_eq!(actual, expected, "{endpoint} {body}");
    json
}

/// Sends an auth management request with the cluster secret and asserts its outcome.
async fn manage(cluster: &TestCluster, endpoint: &str, body: &Value, expected: Expected) -> Value {
    let secret = format!("Bearer {SECRET}");
    expect(cluster, &[("authorization", &secret)], &format!("auth/{endpoint}"), body, expected).await
}

/// Adds a user with the given permission on key `k` and returns its token. The password is the name.
async fn add_user(cluster: &TestCluster, name: &str, permission: &str) -> String {
    let perm = json!({"key": base64("k"), "permType": permission});
    for (endpoint, body) in [
        ("user/add", json!({"name": name, "password": name})),
        ("role/add", json!({"name": name})),
        ("role/grant", json!({"name": name, "perm": perm})),
        ("user/grant", json!({"user": name, "role": name})),
    ] {
        manage(cluster, endpoint, &body, OK).await;
    }
    log_in(cluster, name).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_validated_in_etcd_order() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await;
    let (writer, reader) =
        (add_user(&cluster, "writer", "WRITE").await, add_user(&cluster, "reader", "READ").await);
    let bad = "bad".to_owned();
    let (anonymous, bad, bob) = (None, Some(&bad), Some(&callers.bob));
    let (writer, reader) = (Some(&writer), Some(&reader));
    let (k, next_key) = (base64("k"), base64("l"));
    let put = json!({"request_put": {"key": k}});
    let compare = json!({"key": k, "target": "VERSION", "version": "0"});
    let no_key = (400, 3, "etcdserver: key is not provided");
    let duplicate_key = (400, 3, "etcdserver: duplicate key given in txn request");
    let too_long = json!({"TTL": "9000000001"});
    for (token, endpoint, body, expected) in [
        // Validation precedes authentication, except for leases.
        (anonymous, "kv/range", json!({}), no_key),
        (anonymous, "kv/put", json!({}), no_key),
        (anonymous, "kv/deleterange", json!({}), no_key),
        (anonymous, "kv/txn", json!({"success": [put, put]}), duplicate_key),
        (anonymous, "lease/grant", too_long.clone(), ANONYMOUS),
        (bob, "lease/grant", too_long, (400, 11, "etcdserver: too large lease TTL")),
        // Authorization precedes existence checks.
        (bob, "kv/put", json!({"key": k, "lease": "99"}), DENIED),
        (
            bob,
            "kv/put",
            json!({"key": base64("b/1"), "lease": "99"}),
            (404, 5, "etcdserver: requested lease not found"),
        ),
        // Authentication also precedes contacting the leader.
        (anonymous, "cluster/member/list", json!({"linearizable": true}), ANONYMOUS),
        (bad, "cluster/member/list", json!({"linearizable": true}), BAD_TOKEN),
        // Write permission does not imply read permission, even for a write that returns previous values.
        (writer, "kv/put", json!({"key": k}), OK),
        (writer, "kv/put", json!({"key": k, "prev_kv": true}), DENIED),
        (writer, "kv/put", json!({"key": k, "ignore_value": true}), OK),
        (writer, "kv/put", json!({"key": k, "ignore_lease": true}), OK),
        (writer, "kv/range", json!({"key": k}), DENIED),
        (writer, "kv/txn", json!({"success": [put]}), OK),
        (writer, "kv/txn", json!({"compare": [compare], "success": [put]}), DENIED),
        // Nor does read imply write. Counts and key-only reads need read permission on the whole range.
        (reader, "kv/range", json!({"key": k}), OK),
        (reader, "kv/range", json!({"key": k, "range_end": next_key, "count_only": true}), DENIED),
        (reader, "kv/range", json!({"key": k, "range_end": next_key, "keys_only": true}), DENIED),
        (reader, "kv/txn", json!({"compare": [compare]}), OK),
        (reader, "kv/txn", json!({"compare": [compare], "failure": [put]}), DENIED),
        (reader, "kv/put", json!({"key": k}), DENIED),
        (reader, "kv/deleterange", json!({"key": k}), DENIED),
        (writer, "kv/deleterange", json!({"key": k, "prev_kv": true}), DENIED),
        (writer, "kv/deleterange", json!({"key": k}), OK),
    ] {
        let headers: Vec<_> = token.map(|token| ("authorization", token.as_str())).into_iter().collect();
        expect(&cluster, &headers, endpoint, &body, expected).await;
    }
    check_lock_and_election_errors(&cluster, &callers.bob).await;
    check_token_headers(&cluster, &callers.bob).await;
    check_alarm_permissions(&cluster, &callers).await;
}

/// Checks that lock and election RPCs report auth errors with the generic code `Unknown`.
async fn check_lock_and_election_errors(cluster: &TestCluster, bob: &str) {
    grant_lease_with_key(cluster).await;
    for (endpoint, name) in [
        ("lock/lock", "Lock"),
        ("lock/unlock", "Unlock"),
        ("election/campaign", "Campaign"),
        ("election/proclaim", "Proclaim"),
        ("election/leader", "Leader"),
        ("election/resign", "Resign"),
    ] {
        for (token, (_, _, text)) in [(None, ANONYMOUS), (Some("bad"), BAD_TOKEN), (Some(bob), DENIED)] {
            let headers: Vec<_> = token.map(|token| ("authorization", token)).into_iter().collect();
            expect(cluster, &headers, endpoint, &request(name), (500, 2, text)).await;
        }
    }
}

/// Checks which headers may carry `bob`'s token, and in which formats.
async fn check_token_headers(cluster: &TestCluster, token: &str) {
    let (secret, _) = token.rsplit_once('.').unwrap();
    let read = json!({"key": base64("b/1")});
    for (header, value, expected) in [
        ("authorization", token.to_owned(), OK),
        ("authorization", format!("Bearer {token}"), OK),
        ("grpc-metadata-token", token.to_owned(), OK),
        ("token", token.to_owned(), ANONYMOUS),
        // The log index only says when a node must know the token. It is not part of the secret.
        ("authorization", format!("{secret}.999999999999"), OK),
        ("authorization", "letters.999999999999".to_owned(), BAD_TOKEN),
    ] {
        expect(cluster, &[(header, &value)], "kv/range", &read, expected).await;
    }
}

/// Checks that any authenticated user may list alarms, and only `root` may change them.
async fn check_alarm_permissions(cluster: &TestCluster, callers: &Callers) {
    let raised = json!([{"memberID": "9", "alarm": "NOSPACE"}]);
    for (action, before) in [("ACTIVATE", &Value::Null), ("DEACTIVATE", &raised)] {
        let change = json!({"action": action, "alarm": "NOSPACE", "memberID": "9"});
        for (token, expected) in [
            (None, ANONYMOUS),
            (Some("bad"), BAD_TOKEN),
            (Some(callers.unprivileged.as_str()), DENIED),
            (Some(callers.all_keys.as_str()), DENIED),
        ] {
            let headers: Vec<_> = token.map(|token| ("authorization", token)).into_iter().collect();
            expect(cluster, &headers, "maintenance/alarm", &change, expected).await;
        }
        let as_unprivileged = [("authorization", callers.unprivileged.as_str())];
        let listed = expect(cluster, &as_unprivileged, "maintenance/alarm", &json!({}), OK).await;
        assert_eq!(&listed["alarms"], before, "alarms are unchanged");
        let as_root = [("authorization", callers.root.as_str())];
        let changed = expect(cluster, &as_root, "maintenance/alarm", &change, OK).await;
        assert_eq!(changed["alarms"], raised);
    }
}

/// Opens a JSON watch stream and returns its HTTP status line and first message.
async fn first_watch_message(cluster: &TestCluster, token: Option<&str>, body: &str) -> (String, Value) {
    let addr = cluster.addr(1);
    let auth_header = token.map_or_else(String::new, |token| format!("Authorization: {token}\r\n"));
    let length = body.len();
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: {addr}\r\n{auth_header}Content-Length: {length}\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&received).into_owned();
        // The other lines are headers and chunk lengths.
        let mut lines = text.lines().filter(|line| line.starts_with('{'));
        if let Some(first) = lines.find_map(|line| serde_json::from_str(line).ok()) {
            return (text.lines().next().unwrap().to_owned(), first);
        }
        let length = timeout(WAIT_TIMEOUT, stream.read_buf(&mut received)).await.unwrap().unwrap();
        assert_ne!(length, 0, "the stream closed after {text:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_json_watch_is_canceled_without_watch_id() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("key"), "a secret").unwrap();
    let jwt_options = format!("jwt,sign-method=HS256,priv-key={}", dir.path().join("key").display());
    let cluster =
        fast_auth_cluster().options(|options| options.auth_token = Some(jwt_options)).bootstrap(1).await;
    let callers = enable_auth(&cluster).await;
    let bob = Some(callers.bob.as_str());
    let stale_auth_revision = "InvalidArgument desc = etcdserver: revision of auth store is old";
    for (token, key, reason) in [
        (None, "b/1", Some("InvalidArgument desc = etcdserver: user name is empty")),
        (Some("bad"), "b/1", Some("Unauthenticated desc = etcdserver: invalid auth token")),
        (bob, "a", Some("PermissionDenied desc = etcdserver: permission denied")),
        (bob, "b/1", None),
        (bob, "b/1", Some(stale_auth_revision)),
    ] {
        if reason == Some(stale_auth_revision) {
            manage(&cluster, "role/add", &json!({"name": "other"}), OK).await;
        }
        let body = json!({"create_request": {"key": base64(key), "watch_id": "5"}}).to_string();
        let (status, first) = first_watch_message(&cluster, token, &body).await;
        assert_eq!(status, "HTTP/1.1 200 OK", "{first}");
        let actual = &first["result"];
        let actual = [&actual["created"], &actual["canceled"], &actual["watch_id"], &actual["cancel_reason"]];
        let expected = match reason {
            Some(reason) => {
                let reason = format!("rpc error: code = {reason}");
                [json!(true), json!(true), json!("-1"), json!(reason)]
            }
            None => [json!(true), Value::Null, json!("5"), Value::Null],
        };
        assert_eq!(actual, expected.each_ref(), "{token:?}, {key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_and_token_lifecycle_matches_etcd() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let login = |name: &str, password: &str| json!({"name": name, "password": password});
    let not_enabled = (400, 9, "etcdserver: authentication is not enabled");
    expect(&cluster, &[], "auth/authenticate", &login("root", "root"), not_enabled).await;
    let bad = [("authorization", "bad")];
    let read = json!({"key": base64("b/1")});
    let before = expect(&cluster, &bad, "kv/range", &read, OK).await;
    expect(&cluster, &bad, "auth/disable", &json!({}), OK).await;

    let callers = enable_auth(&cluster).await;
    let as_bob = [("authorization", callers.bob.as_str())];
    let after = expect(&cluster, &as_bob, "kv/range", &read, OK).await;
    assert_eq!(
        before["header"]["revision"], after["header"]["revision"],
        "auth changes do not bump the revision"
    );

    // Disabling authentication invalidates tokens, even if user and password are unchanged when it is enabled
    // again.
    manage(&cluster, "disable", &json!({}), OK).await;
    expect(&cluster, &[], "auth/user/get", &json!({"name": "bob"}), OK).await;
    expect(&cluster, &[], "auth/enable", &json!({}), OK).await;
    expect(&cluster, &as_bob, "kv/range", &read, BAD_TOKEN).await;

    // An empty password never authenticates, and a user without a password cannot log in with any.
    let no_password_user = json!({"name": "card", "options": {"no_password": true}});
    for (endpoint, body, expected) in [
        ("user/add", login("mute", ""), OK),
        ("authenticate", login("mute", ""), WRONG_PASSWORD),
        ("authenticate", login("mute", "x"), WRONG_PASSWORD),
        ("authenticate", login("nobody at all", "x"), WRONG_PASSWORD),
        ("user/add", no_password_user, OK),
        ("authenticate", login("card", "x"), NO_PASSWORD),
        ("user/changepw", login("card", "x"), OK),
        ("authenticate", login("card", "x"), NO_PASSWORD),
        // The `root` role can be granted before it exists.
        ("user/grant", json!({"user": "card", "role": "root"}), OK),
        ("role/get", json!({"role": "root"}), (400, 9, "etcdserver: role name not found")),
        ("user/revoke", json!({"name": "card", "role": "root"}), OK),
        ("role/add", json!({"name": "root"}), OK),
        ("user/add", login("Zed", "x"), OK),
    ] {
        manage(&cluster, endpoint, &body, expected).await;
    }
    let root = manage(&cluster, "role/get", &json!({"role": "root"}), OK).await;
    assert_eq!(root["perm"], json!([{"permType": "READWRITE", "range_end": base64("\0")}]));
    let users = manage(&cluster, "user/list", &json!({}), OK).await;
    assert_eq!(users["users"], json!(["Zed", "bob", "card", "keeper", "mute", "nobody", "root"]));
    let roles = manage(&cluster, "role/list", &json!({}), OK).await;
    assert_eq!(roles["roles"], json!(["all", "r", "root"]));

    // Changing the password or recreating the user also invalidates tokens.
    for (name, changes) in [
        ("keeper", vec![("user/changepw", login("keeper", "keeper"))]),
        ("bob", vec![("user/delete", json!({"name": "bob"})), ("user/add", login("bob", "bob"))]),
    ] {
        let token = log_in(&cluster, name).await;
        let headers = [("authorization", token.as_str())];
        expect(&cluster, &headers, "kv/range", &read, OK).await;
        for (endpoint, body) in changes {
            manage(&cluster, endpoint, &body, OK).await;
        }
        expect(&cluster, &headers, "kv/range", &read, BAD_TOKEN).await;
    }
    let bob = manage(&cluster, "user/get", &json!({"name": "bob"}), OK).await;
    assert_eq!(bob["roles"], Value::Null, "the recreated user inherits no roles");

    // Another administrator may delete itself, but `root` cannot be deleted.
    manage(&cluster, "user/add", &login("admin", "admin"), OK).await;
    manage(&cluster, "user/grant", &json!({"user": "admin", "role": "root"}), OK).await;
    let admin = log_in(&cluster, "admin").await;
    let as_admin = [("authorization", admin.as_str())];
    let root_required = (400, 3, "etcdserver: invalid auth management");
    expect(&cluster, &as_admin, "auth/user/delete", &json!({"name": "root"}), root_required).await;
    expect(&cluster, &as_admin, "auth/user/delete", &json!({"name": "admin"}), OK).await;
    expect(&cluster, &as_admin, "auth/user/list", &json!({}), BAD_TOKEN).await;
}

#[tokio::test]
async fn invalid_auth_token_option_fails_startup_like_etcd() {
    for (kind, reason) in
        [("sample", "auth: invalid auth options: "), ("jwt,sign-method=RS256", "auth: missing key data: ")]
    {
        let mut serve = Command::new(binary());
        serve.args(["serve", "--id", "1", "--data-dir", "/nowhere", "--auth-token", kind]);
        let output = serve.output().await.unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(stderr.contains(reason), "{kind}: {stderr}");
        assert_eq!(output.status.code(), Some(1), "{kind}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_quorum_anonymous_requests_fail_fast_and_logins_fail() {
    let mut cluster = fast_auth_cluster()
        .options(|options| options.request_timeout = Some(TimeSpan::from_secs(3)))
        .bootstrap(2)
        .await;
    let callers = enable_auth(&cluster).await;
    cluster.node(2).kill();
    let as_bob = [("authorization", callers.bob.as_str())];
    let (linearizable, local) =
        (json!({"key": base64("b/1")}), json!({"key": base64("b/1"), "serializable": true}));
    for read in [&linearizable, &local] {
        expect(&cluster, &[], "kv/range", read, ANONYMOUS).await;
    }
    expect(&cluster, &as_bob, "kv/range", &local, OK).await;
    let login = json!({"name": "bob", "password": "bob"});
    let requests = [(&as_bob[..], "kv/range", &linearizable), (&[][..], "auth/authenticate", &login)];
    let requests = requests.map(|(headers, endpoint, body)| {
        let cluster = &cluster;
        async move {
            let (http, path) = (Http::new(), format!("/v3/{endpoint}"));
            let response = http.call("POST", cluster.addr(1), &path, headers, body.to_string()).await;
            assert_eq!((response.status, &response.json()["code"]), (503, &json!(14)), "{}", response.text());
        }
    });
    join_all(requests).await;
}
