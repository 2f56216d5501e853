//! Calls for users and roles: what they send, how their answers are read, and what is repeated.

use kvorum_mock_server::{Scripted, Step};
use proptest::prelude::*;

use super::*;

fn refusal(code: i32, message: &str) -> Step {
    let body = json!({ "error": message, "code": code, "message": message, "details": [] });
    Step::reply(400, body.to_string())
}

fn client(node: &Scripted) -> Client {
    Client::builder().endpoints([node.addr()]).user("root", "p").build().unwrap()
}

fn sent(node: &Scripted) -> Vec<(String, Value)> {
    let body = |body: &[u8]| serde_json::from_slice(body).unwrap_or_default();
    node.requests().into_iter().map(|request| (request.target, body(&request.body))).collect()
}

#[tokio::test]
async fn calls_send_what_etcd_documents() {
    let node = Scripted::steps([Step::reply(200, "{}")]).await;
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
    client.role_grant("app", Right::ReadWrite, &Range::prefix("a/")).await.unwrap();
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
async fn answers_without_their_empty_fields_are_read() {
    let rights = json!({ "perm": [
        { "key": "YQ==" },
        { "permType": "WRITE", "key": "YS8=", "range_end": "YTA=" },
        { "permType": "READWRITE", "range_end": "AA==" },
    ] });
    let node = Scripted::steps([
        Step::reply(200, r#"{"header":{"revision":"4"},"enabled":true,"authRevision":"5"}"#),
        Step::reply(200, "{}"),
        Step::reply(200, r#"{"users":["bob","root"]}"#),
        Step::reply(200, "{}"),
        Step::reply(200, r#"{"roles":["app"]}"#),
        Step::reply(200, rights.to_string()),
        Step::reply(200, r#"{"allowed":true,"roles":["app"]}"#),
    ])
    .await;
    let client = client(&node);
    assert_eq!(client.auth_status().await.unwrap(), AuthStatus { enabled: true, revision: 5 });
    assert_eq!(client.auth_status().await.unwrap(), AuthStatus { enabled: false, revision: 0 });
    assert_eq!(client.users().await.unwrap(), ["bob", "root"]);
    assert_eq!(client.user_roles("bob").await.unwrap(), [""; 0]);
    assert_eq!(client.roles().await.unwrap(), ["app"]);
    let grant = |right, keys| Grant { right, keys };
    let expected = [
        grant(Right::Read, Range::key("a")),
        grant(Right::Write, Range::prefix("a/")),
        grant(Right::ReadWrite, Range::All),
    ];
    assert_eq!(client.role_rights("app").await.unwrap(), expected);
    let permission = client.auth_can("bob", Right::Read, &Range::prefix("a/")).await.unwrap();
    assert_eq!(permission, Permission { allowed: true, roles: vec!["app".to_owned()], has_password: true });
    assert_eq!(node.requests()[6].target, "/v1/auth/can?user=bob&permission=read&prefix=a%2F");
}

#[tokio::test]
async fn refusals_have_types_and_codes() {
    let node = Scripted::steps([
        refusal(9, "etcdserver: user name not found"),
        refusal(7, "etcdserver: permission denied"),
        refusal(3, "etcdserver: user name is empty"),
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
async fn retried_change_reports_the_outcome_that_the_cluster_remembers() {
    let node = Scripted::steps([Step::Close, Step::reply(200, "{}")]).await;
    assert_eq!((client(&node).role_add("app").await, node.requests().len()), (Ok(()), 2));
    let node = Scripted::steps([Step::Close, refusal(9, "etcdserver: role name already exists")]).await;
    assert_eq!(client(&node).role_add("app").await.unwrap_err().code(), "role_exists");
    // Somebody else may have enabled authentication, and then the lost attempt can still execute.
    let node = Scripted::steps([Step::Close, refusal(3, "etcdserver: user name is empty")]).await;
    assert_eq!(client(&node).auth_enable().await.unwrap_err().code(), "outcome_unknown");
}

#[tokio::test]
async fn a_password_is_not_sent_again_when_its_answer_was_lost() {
    let node = Scripted::steps([Step::Close, Step::reply(200, "{}")]).await;
    let added = client(&node).user_add("bob", Some("p")).await;
    assert!(matches!(added, Err(Error::OutcomeUnknown { .. })), "{added:?}");
    let timed_out = refusal(14, "etcdserver: request timed out");
    let node = Scripted::steps([timed_out, Step::reply(200, "{}")]).await;
    let changed = client(&node).user_set_password("bob", "p").await;
    assert!(matches!(changed, Err(Error::OutcomeUnknown { .. })), "{changed:?}");
    assert_eq!(node.requests().len(), 1);
}

#[test]
fn ranges_without_keys_are_refused() {
    let between = |start: &'static str, end: &'static str| Range::Between {
        start: Some(Bytes::from(start)),
        end: Some(Bytes::from(end)),
    };
    for keys in [Range::key(""), between("b", "a"), between("a", "a"), between("", "\0")] {
        assert!(matches!(bounds(&keys), Err(Error::InvalidInput(_))), "{keys:?}");
    }
}

#[test]
fn every_key_has_one_form() {
    let all = (Bytes::from_static(LEAST), LEAST.to_vec());
    let open = Range::Between { start: None, end: None };
    for keys in [Range::All, Range::prefix(""), open] {
        assert_eq!(bounds(&keys), Ok(all.clone()));
    }
    assert_eq!(keys_between(all.0, all.1.into()), Range::All);
}

fn bytes() -> impl Strategy<Value = Bytes> {
    // Few values, so that edges are met often.
    prop::collection::vec(prop::sample::select(vec![0, 1, 97, 98, 254, 255]), 0..4).prop_map(Bytes::from)
}

proptest! {
    #[test]
    fn ranges_that_are_read_name_the_same_keys_again(start in bytes(), end in bytes(), kind in 0..3) {
        let keys = match kind {
            0 => Range::Key(start),
            1 => Range::Prefix(start),
            _ => Range::Between { start: Some(start), end: Some(end).filter(|end| !end.is_empty()) },
        };
        if let Ok((start, end)) = bounds(&keys) {
            let read = keys_between(start.clone(), end.clone().into());
            prop_assert_eq!(bounds(&read), Ok((start, end)));
        }
    }

    #[test]
    fn a_prefix_ends_behind_all_that_begin_with_it(prefix in bytes(), key in bytes()) {
        let end = end_of_prefix(&prefix);
        let inside = key >= prefix && (end == LEAST || key.as_ref() < end.as_slice());
        prop_assert_eq!(inside, key.starts_with(&prefix));
    }
}

#[tokio::test]
async fn the_secret_is_shown_when_a_node_asks_for_it_and_never_for_a_wrong_password() {
    let needs_secret = "etcdserver: this call needs the cluster secret while authentication is off";
    let wrong = "etcdserver: authentication failed, invalid user ID or password";
    for (code, message, has_user, is_done) in
        [(7, needs_secret, false, true), (7, needs_secret, true, true), (3, wrong, true, false)]
    {
        let node = Scripted::start(move |request| match request.header("authorization") {
            Some("Bearer hush") => Step::reply(200, "{}"),
            _ => {
                let reply = Step::reply(403, json!({ "code": code, "message": message }).to_string());
                if code == 7 { reply.with("x-kvorum-error", "unauthorized") } else { reply }
            }
        })
        .await;
        let builder = Client::builder().endpoints([node.addr()]).cluster_secret("hush");
        let client = if has_user { builder.user("bob", "p") } else { builder }.build().unwrap();
        assert_eq!(client.user_add("eve", Some("p")).await.is_ok(), is_done, "{message}");
    }
}
