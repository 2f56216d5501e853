//! Tests of the auth API: request bodies, response parsing and retries.

use kvorum_mock_server::{MockServer, Step};
use proptest::prelude::*;

use super::*;

fn rejection(code: i32, message: &str) -> Step {
    let body = json!({ "error": message, "code": code, "message": message, "details": [] });
    Step::reply(400, body.to_string())
}

fn client(node: &MockServer) -> Client {
    Client::builder().endpoints([node.addr()]).user("root", "p").build().unwrap()
}

fn sent(node: &MockServer) -> Vec<(String, Value)> {
    let body = |body: &[u8]| serde_json::from_slice(body).unwrap_or_default();
    node.requests().into_iter().map(|request| (request.target, body(&request.body))).collect()
}

#[tokio::test]
async fn auth_requests_match_etcd_api() {
    let node = MockServer::steps([Step::reply(200, "{}")]).await;
    let client = client(&node);
    client.auth_enable().await.unwrap();
    client.auth_disable().await.unwrap();
    client.user_add("bob", Some("secret")).await.unwrap();
    client.user_add("eve", None).await.unwrap();
    client.user_delete("eve").await.unwrap();
    client.user_set_password("bob", "new").await.unwrap();
    client.user_grant("bob", "app").await.unwrap();
    client.user_revoke("bob", "app").await.unwrap();
    client.role_add("app").await.unwrap();
    client.role_delete("app").await.unwrap();
    client.role_grant("app", PermissionType::ReadWrite, &Range::prefix("a/")).await.unwrap();
    client.role_revoke("app", &Range::key("a")).await.unwrap();
    let perm = json!({ "permType": "READWRITE", "key": "YS8=", "range_end": "YTA=" });
    let expected = [
        ("enable", json!({})),
        ("disable", json!({})),
        ("user/add", json!({ "name": "bob", "password": "secret" })),
        ("user/add", json!({ "name": "eve", "options": { "no_password": true } })),
        ("user/delete", json!({ "name": "eve" })),
        ("user/changepw", json!({ "name": "bob", "password": "new" })),
        ("user/grant", json!({ "user": "bob", "role": "app" })),
        ("user/revoke", json!({ "name": "bob", "role": "app" })),
        ("role/add", json!({ "name": "app" })),
        ("role/delete", json!({ "role": "app" })),
        ("role/grant", json!({ "name": "app", "perm": perm })),
        ("role/revoke", json!({ "role": "app", "key": "YQ==" })),
    ];
    assert_eq!(sent(&node), expected.map(|(path, body)| (format!("/v3/auth/{path}"), body)));
    assert!(node.requests().iter().all(|request| request.header("authorization") == Some("Basic cm9vdDpw")));
}

#[tokio::test]
async fn only_the_end_of_a_rotation_is_retried() {
    let node = MockServer::steps([Step::Close, Step::Close, Step::reply(200, "{}")]).await;
    let rotated = client(&node).user_rotate_password("a b", "new").await;
    assert!(matches!(rotated, Err(Error::OutcomeUnknown { .. })), "{rotated:?}");
    client(&node).user_drop_old_password("a b").await.unwrap();

    let requests = node.requests();
    assert_eq!(sent(&node)[0], ("/v1/auth/rotation".to_owned(), json!({ "user": "a b", "password": "new" })));
    assert_eq!(
        (requests[2].method.as_str(), requests[2].target.as_str()),
        ("DELETE", "/v1/auth/rotation?user=a%20b")
    );
    assert_eq!(Some(requests[1].header("idempotency-key").unwrap()), requests[2].header("idempotency-key"));
}

#[tokio::test]
async fn responses_with_omitted_fields_parse() {
    let permissions = json!({ "perm": [
        { "key": "YQ==" },
        { "permType": "WRITE", "key": "YS8=", "range_end": "YTA=" },
        { "permType": "READWRITE", "range_end": "AA==" },
    ] });
    let node = MockServer::steps([
        Step::reply(200, r#"{"header":{"revision":"4"},"enabled":true,"authRevision":"5"}"#),
        Step::reply(200, "{}"),
        Step::reply(200, r#"{"users":["bob","root"]}"#),
        Step::reply(200, "{}"),
        Step::reply(200, r#"{"roles":["app"]}"#),
        Step::reply(200, permissions.to_string()),
        Step::reply(200, r#"{"allowed":true,"roles":["app"],"has_password":true}"#),
    ])
    .await;
    let client = client(&node);
    assert_eq!(client.auth_status().await.unwrap(), AuthStatus { enabled: true, revision: 5 });
    assert_eq!(client.auth_status().await.unwrap(), AuthStatus { enabled: false, revision: 0 });
    assert_eq!(client.users().await.unwrap(), ["bob", "root"]);
    assert_eq!(client.user_roles("bob").await.unwrap(), [""; 0]);
    assert_eq!(client.roles().await.unwrap(), ["app"]);
    let grant = |permission_type, keys| Permission { permission_type, keys };
    let expected = [
        grant(PermissionType::Read, Range::key("a")),
        grant(PermissionType::Write, Range::prefix("a/")),
        grant(PermissionType::ReadWrite, Range::All),
    ];
    assert_eq!(client.role_permissions("app").await.unwrap(), expected);
    let permission = client.auth_can("bob", PermissionType::Read, &Range::prefix("a/")).await.unwrap();
    assert_eq!(
        permission,
        PermissionCheck {
            allowed: true,
            roles: vec!["app".to_owned()],
            has_password: true,
            has_old_password: false
        }
    );
    assert_eq!(node.requests()[6].target, "/v1/auth/can?user=bob&permission=read&prefix=a%2F");
}

#[tokio::test]
async fn etcd_errors_map_to_typed_errors() {
    let node = MockServer::steps([
        rejection(9, "etcdserver: user name not found"),
        rejection(7, "etcdserver: permission denied"),
        rejection(3, "etcdserver: user name is empty"),
    ])
    .await;
    let client = client(&node);
    let missing = client.user_roles("bob").await;
    assert!(matches!(&missing, Err(Error::Api { status: 404, code, .. }) if code == "user_not_found"));
    assert!(matches!(client.users().await, Err(Error::PermissionDenied { .. })));
    assert!(
        matches!(client.users().await, Err(Error::Unauthenticated { code, .. }) if code == "unauthenticated")
    );
    assert_eq!(node.requests().len(), 3);
}

#[tokio::test]
async fn retried_change_returns_original_outcome() {
    let node = MockServer::steps([Step::Close, Step::reply(200, "{}")]).await;
    assert_eq!((client(&node).role_add("app").await, node.requests().len()), (Ok(()), 2));
    let node = MockServer::steps([Step::Close, rejection(9, "etcdserver: role name already exists")]).await;
    assert_eq!(client(&node).role_add("app").await.unwrap_err().code(), "role_exists");
    // Another client may have enabled authentication, in which case the lost attempt can still execute.
    let node = MockServer::steps([Step::Close, rejection(3, "etcdserver: user name is empty")]).await;
    assert_eq!(client(&node).auth_enable().await.unwrap_err().code(), "outcome_unknown");
}

#[tokio::test]
async fn password_change_is_not_retried_after_lost_response() {
    let node = MockServer::steps([Step::Close, Step::reply(200, "{}")]).await;
    let added = client(&node).user_add("bob", Some("p")).await;
    assert!(matches!(added, Err(Error::OutcomeUnknown { .. })), "{added:?}");
    let timed_out = rejection(14, "etcdserver: request timed out");
    let node = MockServer::steps([timed_out, Step::reply(200, "{}")]).await;
    let changed = client(&node).user_set_password("bob", "p").await;
    assert!(matches!(changed, Err(Error::OutcomeUnknown { .. })), "{changed:?}");
    assert_eq!(node.requests().len(), 1);
}

#[test]
fn empty_ranges_are_rejected() {
    let between = |start: &'static str, end: &'static str| Range::Between {
        start: Some(Bytes::from(start)),
        end: Some(Bytes::from(end)),
    };
    for keys in [Range::key(""), between("b", "a"), between("a", "a"), between("", "\0")] {
        assert!(matches!(to_etcd_range(&keys), Err(Error::InvalidInput(_))), "{keys:?}");
    }
}

#[test]
fn all_keys_range_has_one_encoding() {
    let all = (Bytes::from_static(MIN_KEY), MIN_KEY.to_vec());
    let open = Range::Between { start: None, end: None };
    for keys in [Range::All, Range::prefix(""), open] {
        assert_eq!(to_etcd_range(&keys), Ok(all.clone()));
    }
    assert_eq!(from_etcd_range(all.0, all.1.into()), Range::All);
}

fn bytes() -> impl Strategy<Value = Bytes> {
    // Use few byte values, so that edge cases are frequent.
    prop::collection::vec(prop::sample::select(vec![0, 1, 97, 98, 254, 255]), 0..4).prop_map(Bytes::from)
}

proptest! {
    #[test]
    fn etcd_range_round_trips(start in bytes(), end in bytes(), kind in 0..3) {
        let keys = match kind {
            0 => Range::Key(start),
            1 => Range::Prefix(start),
            _ => Range::Between { start: Some(start), end: Some(end).filter(|end| !end.is_empty()) },
        };
        if let Ok((start, end)) = to_etcd_range(&keys) {
            let read = from_etcd_range(start.clone(), end.clone().into());
            prop_assert_eq!(to_etcd_range(&read), Ok((start, end)));
        }
    }

    #[test]
    fn prefix_end_bounds_exactly_the_prefix(prefix in bytes(), key in bytes()) {
        let end = prefix_end(&prefix);
        let inside = key >= prefix && (end == MIN_KEY || key.as_ref() < end.as_slice());
        prop_assert_eq!(inside, key.starts_with(&prefix));
    }
}

#[tokio::test]
async fn cluster_secret_is_sent_on_demand_but_not_after_wrong_password() {
    let needs_secret = "etcdserver: this request needs the cluster secret while authentication is off";
    let wrong = "etcdserver: authentication failed, invalid user ID or password";
    for (code, message, has_user, succeeds) in
        [(7, needs_secret, false, true), (7, needs_secret, true, true), (3, wrong, true, false)]
    {
        let node = MockServer::start(move |request| {
            if request.header("authorization") == Some("Bearer hush") {
                return Step::reply(200, "{}");
            }
            let reply = Step::reply(403, json!({ "code": code, "message": message }).to_string());
            if code == 7 { reply.with_header("x-kvorum-error", "invalid_cluster_secret") } else { reply }
        })
        .await;
        let builder = Client::builder().endpoints([node.addr()]).cluster_secret("hush");
        let client = if has_user { builder.user("bob", "p") } else { builder }.build().unwrap();
        assert_eq!(client.user_add("eve", Some("p")).await.is_ok(), succeeds, "{message}");
    }
}
