//! The words in which etcd's calls are refused, and the order in which it looks at a request: clients
//! log in again, or give up, by exactly these.

use futures_util::future::join_all;
use kvorum::config::Millis;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::{Callers, SECRET, attach_a_key, base64, fast, guard, log_in, request};
use crate::support::PATIENCE;
use crate::support::cluster::TestCluster;
use crate::support::http::Http;
use crate::support::node::binary;

/// The status of an answer, and the code and the text of its error.
type Told = (u16, i64, &'static str);

const DONE: Told = (200, 0, "");
const ANONYMOUS: Told = (400, 3, "etcdserver: user name is empty");
const BAD_TOKEN: Told = (401, 16, "etcdserver: invalid auth token");
const DENIED: Told = (403, 7, "etcdserver: permission denied");
const WRONG_PASSWORD: Told = (400, 3, "etcdserver: authentication failed, invalid user ID or password");
const NO_PASSWORD: Told = (500, 2, "auth: authentication failed, password was given for no password user");

/// Makes a call in JSON with these headers, and compares its outcome.
async fn expect(
    cluster: &TestCluster,
    headers: &[(&str, &str)],
    call: &str,
    body: &Value,
    expected: Told,
) -> Value {
    let path = format!("/v3/{call}");
    let answer = Http::new().call("POST", cluster.addr(1), &path, headers, body.to_string()).await;
    let json = answer.json();
    let text = json["message"].as_str().unwrap_or_default();
    let told = (answer.status, json["code"].as_i64().unwrap_or_default(), text);
    assert_eq!(told, expected, "{call} {body}");
    json
}

/// The same by somebody who may do everything.
async fn manage(cluster: &TestCluster, call: &str, body: &Value, expected: Told) -> Value {
    let secret = format!("Bearer {SECRET}");
    expect(cluster, &[("authorization", &secret)], &format!("auth/{call}"), body, expected).await
}

/// Adds a user who has this right to the key `k`; the name is the password too.
async fn add_user(cluster: &TestCluster, name: &str, right: &str) -> String {
    let perm = json!({"key": base64("k"), "permType": right});
    for (call, body) in [
        ("user/add", json!({"name": name, "password": name})),
        ("role/add", json!({"name": name})),
        ("role/grant", json!({"name": name, "perm": perm})),
        ("user/grant", json!({"user": name, "role": name})),
    ] {
        manage(cluster, call, &body, DONE).await;
    }
    log_in(cluster, name).await
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_looked_at_in_etcds_order() {
    let cluster = fast().form(1).await;
    let callers = guard(&cluster).await;
    let (writer, reader) =
        (add_user(&cluster, "writer", "WRITE").await, add_user(&cluster, "reader", "READ").await);
    let bad = "bad".to_owned();
    let (nobody, bad, bob) = (None, Some(&bad), Some(&callers.bob));
    let (writer, reader) = (Some(&writer), Some(&reader));
    let (k, others) = (base64("k"), base64("l"));
    let put = json!({"request_put": {"key": k}});
    let compare = json!({"key": k, "target": "VERSION", "version": "0"});
    let no_key = (400, 3, "etcdserver: key is not provided");
    let twice = (400, 3, "etcdserver: duplicate key given in txn request");
    let too_long = json!({"TTL": "9000000001"});
    for (who, call, body, expected) in [
        // Mistakes in what is asked for come before the question who asks, but for leases.
        (nobody, "kv/range", json!({}), no_key),
        (nobody, "kv/put", json!({}), no_key),
        (nobody, "kv/deleterange", json!({}), no_key),
        (nobody, "kv/txn", json!({"success": [put, put]}), twice),
        (nobody, "lease/grant", too_long.clone(), ANONYMOUS),
        (bob, "lease/grant", too_long, (400, 11, "etcdserver: too large lease TTL")),
        // Rights come before what there is.
        (bob, "kv/put", json!({"key": k, "lease": "99"}), DENIED),
        (
            bob,
            "kv/put",
            json!({"key": base64("b/1"), "lease": "99"}),
            (404, 5, "etcdserver: requested lease not found"),
        ),
        // And before a leader is asked.
        (nobody, "cluster/member/list", json!({"linearizable": true}), ANONYMOUS),
        (bad, "cluster/member/list", json!({"linearizable": true}), BAD_TOKEN),
        // To write is not to read, also where a write tells of what there was.
        (writer, "kv/put", json!({"key": k}), DONE),
        (writer, "kv/put", json!({"key": k, "prev_kv": true}), DENIED),
        (writer, "kv/put", json!({"key": k, "ignore_value": true}), DONE),
        (writer, "kv/put", json!({"key": k, "ignore_lease": true}), DONE),
        (writer, "kv/range", json!({"key": k}), DENIED),
        (writer, "kv/txn", json!({"success": [put]}), DONE),
        (writer, "kv/txn", json!({"compare": [compare], "success": [put]}), DENIED),
        // And the other way round, however little is told of keys.
        (reader, "kv/range", json!({"key": k}), DONE),
        (reader, "kv/range", json!({"key": k, "range_end": others, "count_only": true}), DENIED),
        (reader, "kv/range", json!({"key": k, "range_end": others, "keys_only": true}), DENIED),
        (reader, "kv/txn", json!({"compare": [compare]}), DONE),
        (reader, "kv/txn", json!({"compare": [compare], "failure": [put]}), DENIED),
        (reader, "kv/put", json!({"key": k}), DENIED),
        (reader, "kv/deleterange", json!({"key": k}), DENIED),
        (writer, "kv/deleterange", json!({"key": k, "prev_kv": true}), DENIED),
        (writer, "kv/deleterange", json!({"key": k}), DONE),
    ] {
        let headers: Vec<_> = who.map(|token| ("authorization", token.as_str())).into_iter().collect();
        expect(&cluster, &headers, call, &body, expected).await;
    }
    refused_turns(&cluster, &callers.bob).await;
    shown_tokens(&cluster, &callers.bob).await;
    changed_alarms(&cluster, &callers).await;
}

/// Locks and elections have no codes of their own for those whom they refuse.
async fn refused_turns(cluster: &TestCluster, bob: &str) {
    attach_a_key(cluster).await;
    for (call, name) in [
        ("lock/lock", "Lock"),
        ("lock/unlock", "Unlock"),
        ("election/campaign", "Campaign"),
        ("election/proclaim", "Proclaim"),
        ("election/leader", "Leader"),
        ("election/resign", "Resign"),
    ] {
        for (who, (_, _, text)) in [(None, ANONYMOUS), (Some("bad"), BAD_TOKEN), (Some(bob), DENIED)] {
            let headers: Vec<_> = who.map(|token| ("authorization", token)).into_iter().collect();
            expect(cluster, &headers, call, &request(name), (500, 2, text)).await;
        }
    }
}

/// Where the token of `bob` may stand, and what may stand around it.
async fn shown_tokens(cluster: &TestCluster, token: &str) {
    let (letters, _) = token.rsplit_once('.').unwrap();
    let read = json!({"key": base64("b/1")});
    for (header, value, expected) in [
        ("authorization", token.to_owned(), DONE),
        ("authorization", format!("Bearer {token}"), DONE),
        ("grpc-metadata-token", token.to_owned(), DONE),
        ("token", token.to_owned(), ANONYMOUS),
        // The place in the log says from when on a node must know it, and proves nothing.
        ("authorization", format!("{letters}.999999999999"), DONE),
        ("authorization", "letters.999999999999".to_owned(), BAD_TOKEN),
    ] {
        expect(cluster, &[(header, &value)], "kv/range", &read, expected).await;
    }
}

/// Everybody who is known may look at alarms, and `root` alone changes them.
async fn changed_alarms(cluster: &TestCluster, callers: &Callers) {
    let raised = json!([{"memberID": "9", "alarm": "NOSPACE"}]);
    for (action, before) in [("ACTIVATE", &Value::Null), ("DEACTIVATE", &raised)] {
        let change = json!({"action": action, "alarm": "NOSPACE", "memberID": "9"});
        for (who, expected) in [
            (None, ANONYMOUS),
            (Some("bad"), BAD_TOKEN),
            (Some(callers.nobody.as_str()), DENIED),
            (Some(callers.keeper.as_str()), DENIED),
        ] {
            let headers: Vec<_> = who.map(|token| ("authorization", token)).into_iter().collect();
            expect(cluster, &headers, "maintenance/alarm", &change, expected).await;
        }
        let as_nobody = [("authorization", callers.nobody.as_str())];
        let listed = expect(cluster, &as_nobody, "maintenance/alarm", &json!({}), DONE).await;
        assert_eq!(&listed["alarms"], before, "nobody has changed them");
        let as_root = [("authorization", callers.root.as_str())];
        let changed = expect(cluster, &as_root, "maintenance/alarm", &change, DONE).await;
        assert_eq!(changed["alarms"], raised);
    }
}

/// The first line of an answer in JSON that goes on, with the line of its status.
async fn first_of_a_stream(cluster: &TestCluster, who: Option<&str>, body: &str) -> (String, Value) {
    let addr = cluster.addr(1);
    let shown = who.map_or_else(String::new, |token| format!("Authorization: {token}\r\n"));
    let length = body.len();
    let request =
        format!("POST /v3/watch HTTP/1.1\r\nHost: {addr}\r\n{shown}Content-Length: {length}\r\n\r\n{body}");
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&received).into_owned();
        // The other lines are headers and lengths.
        let mut lines = text.lines().filter(|line| line.starts_with('{'));
        if let Some(first) = lines.find_map(|line| serde_json::from_str(line).ok()) {
            return (text.lines().next().unwrap().to_owned(), first);
        }
        let length = timeout(PATIENCE, stream.read_buf(&mut received)).await.unwrap().unwrap();
        assert_ne!(length, 0, "the stream ended after {text:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_watch_in_json_is_an_answer_that_names_no_watcher() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("key"), "a secret").unwrap();
    let signed = format!("jwt,sign-method=HS256,priv-key={}", dir.path().join("key").display());
    let cluster = fast().options(|options| options.auth_token = Some(signed)).form(1).await;
    let callers = guard(&cluster).await;
    let bob = Some(callers.bob.as_str());
    let is_old = "InvalidArgument desc = etcdserver: revision of auth store is old";
    for (who, key, reason) in [
        (None, "b/1", Some("InvalidArgument desc = etcdserver: user name is empty")),
        (Some("bad"), "b/1", Some("Unauthenticated desc = etcdserver: invalid auth token")),
        (bob, "a", Some("PermissionDenied desc = etcdserver: permission denied")),
        (bob, "b/1", None),
        (bob, "b/1", Some(is_old)),
    ] {
        if reason == Some(is_old) {
            manage(&cluster, "role/add", &json!({"name": "other"}), DONE).await;
        }
        let body = json!({"create_request": {"key": base64(key), "watch_id": "5"}}).to_string();
        let (status, first) = first_of_a_stream(&cluster, who, &body).await;
        assert_eq!(status, "HTTP/1.1 200 OK", "{first}");
        let told = &first["result"];
        let told = [&told["created"], &told["canceled"], &told["watch_id"], &told["cancel_reason"]];
        let expected = match reason {
            Some(reason) => {
                let reason = format!("rpc error: code = {reason}");
                [json!(true), json!(true), json!("-1"), json!(reason)]
            }
            None => [json!(true), Value::Null, json!("5"), Value::Null],
        };
        assert_eq!(told, expected.each_ref(), "{who:?}, {key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_their_logins_come_and_go_as_in_etcd() {
    let cluster = fast().form(1).await;
    let login = |name: &str, password: &str| json!({"name": name, "password": password});
    let not_enabled = (400, 9, "etcdserver: authentication is not enabled");
    expect(&cluster, &[], "auth/authenticate", &login("root", "root"), not_enabled).await;
    let bad = [("authorization", "bad")];
    let read = json!({"key": base64("b/1")});
    let before = expect(&cluster, &bad, "kv/range", &read, DONE).await;
    expect(&cluster, &bad, "auth/disable", &json!({}), DONE).await;

    let callers = guard(&cluster).await;
    let as_bob = [("authorization", callers.bob.as_str())];
    let after = expect(&cluster, &as_bob, "kv/range", &read, DONE).await;
    assert_eq!(before["header"]["revision"], after["header"]["revision"], "keys have not changed");

    // A login ends with authentication, although its user and its password are the same again.
    manage(&cluster, "disable", &json!({}), DONE).await;
    expect(&cluster, &[], "auth/user/get", &json!({"name": "bob"}), DONE).await;
    expect(&cluster, &[], "auth/enable", &json!({}), DONE).await;
    expect(&cluster, &as_bob, "kv/range", &read, BAD_TOKEN).await;

    // An empty password lets nobody in, and who has none gets in by none.
    let card = json!({"name": "card", "options": {"no_password": true}});
    for (call, body, expected) in [
        ("user/add", login("mute", ""), DONE),
        ("authenticate", login("mute", ""), WRONG_PASSWORD),
        ("authenticate", login("mute", "x"), WRONG_PASSWORD),
        ("authenticate", login("nobody at all", "x"), WRONG_PASSWORD),
        ("user/add", card, DONE),
        ("authenticate", login("card", "x"), NO_PASSWORD),
        ("user/changepw", login("card", "x"), DONE),
        ("authenticate", login("card", "x"), NO_PASSWORD),
        // The role that may do everything need not be there to be given.
        ("user/grant", json!({"user": "card", "role": "root"}), DONE),
        ("role/get", json!({"role": "root"}), (400, 9, "etcdserver: role name not found")),
        ("user/revoke", json!({"name": "card", "role": "root"}), DONE),
        ("role/add", json!({"name": "root"}), DONE),
        ("user/add", login("Zed", "x"), DONE),
    ] {
        manage(&cluster, call, &body, expected).await;
    }
    let root = manage(&cluster, "role/get", &json!({"role": "root"}), DONE).await;
    assert_eq!(root["perm"], json!([{"permType": "READWRITE", "range_end": base64("\0")}]));
    let users = manage(&cluster, "user/list", &json!({}), DONE).await;
    assert_eq!(users["users"], json!(["Zed", "bob", "card", "keeper", "mute", "nobody", "root"]));
    let roles = manage(&cluster, "role/list", &json!({}), DONE).await;
    assert_eq!(roles["roles"], json!(["all", "r", "root"]));

    // Another password, and another user of the same name, end a login too.
    for (name, changes) in [
        ("keeper", vec![("user/changepw", login("keeper", "keeper"))]),
        ("bob", vec![("user/delete", json!({"name": "bob"})), ("user/add", login("bob", "bob"))]),
    ] {
        let token = log_in(&cluster, name).await;
        let headers = [("authorization", token.as_str())];
        expect(&cluster, &headers, "kv/range", &read, DONE).await;
        for (call, body) in changes {
            manage(&cluster, call, &body, DONE).await;
        }
        expect(&cluster, &headers, "kv/range", &read, BAD_TOKEN).await;
    }
    let bob = manage(&cluster, "user/get", &json!({"name": "bob"}), DONE).await;
    assert_eq!(bob["roles"], Value::Null, "it is somebody else");

    // Another administrator may delete itself, and nobody deletes `root`.
    manage(&cluster, "user/add", &login("admin", "admin"), DONE).await;
    manage(&cluster, "user/grant", &json!({"user": "admin", "role": "root"}), DONE).await;
    let admin = log_in(&cluster, "admin").await;
    let as_admin = [("authorization", admin.as_str())];
    let kept = (400, 3, "etcdserver: invalid auth management");
    expect(&cluster, &as_admin, "auth/user/delete", &json!({"name": "root"}), kept).await;
    expect(&cluster, &as_admin, "auth/user/delete", &json!({"name": "admin"}), DONE).await;
    expect(&cluster, &as_admin, "auth/user/list", &json!({}), BAD_TOKEN).await;
}

#[tokio::test]
async fn mistakes_in_the_kind_of_tokens_end_the_start_as_in_etcd() {
    for (kind, reason) in
        [("sample", "auth: invalid auth options: "), ("jwt,sign-method=RS256", "auth: missing key data: ")]
    {
        let mut serve = Command::new(binary());
        serve.args(["serve", "--id", "1", "--data-dir", "/nowhere", "--auth-token", kind]);
        let ended = serve.output().await.unwrap();
        let told = String::from_utf8(ended.stderr).unwrap();
        assert!(told.contains(reason), "{kind}: {told}");
        assert_eq!(ended.status.code(), Some(1), "{kind}: {told}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_strangers_are_told_at_once_and_nobody_logs_in() {
    let mut cluster =
        fast().options(|options| options.request_timeout_ms = Some(Millis(3_000))).form(2).await;
    let callers = guard(&cluster).await;
    cluster.node(2).kill();
    let as_bob = [("authorization", callers.bob.as_str())];
    let (latest, local) =
        (json!({"key": base64("b/1")}), json!({"key": base64("b/1"), "serializable": true}));
    for read in [&latest, &local] {
        expect(&cluster, &[], "kv/range", read, ANONYMOUS).await;
    }
    expect(&cluster, &as_bob, "kv/range", &local, DONE).await;
    let login = json!({"name": "bob", "password": "bob"});
    let calls = [(&as_bob[..], "kv/range", &latest), (&[][..], "auth/authenticate", &login)];
    let calls = calls.map(|(headers, call, body)| {
        let cluster = &cluster;
        async move {
            let (http, path) = (Http::new(), format!("/v3/{call}"));
            let answer = http.call("POST", cluster.addr(1), &path, headers, body.to_string()).await;
            assert_eq!((answer.status, &answer.json()["code"]), (503, &json!(14)), "{}", answer.text());
        }
    });
    join_all(calls).await;
}
