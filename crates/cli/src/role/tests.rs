//! Tests of `role` against a mock node.

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

async fn run(step: Step, line: &[&str]) -> (Exit, Captured, Vec<(String, Value)>) {
    let node = MockServer::steps([step]).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    let requests = node.requests().into_iter();
    let sent = requests.map(|request| (request.target, serde_json::from_slice(&request.body).unwrap()));
    (exit, captured, sent.collect())
}

#[tokio::test]
async fn permission_covers_key_prefix_range_or_all() {
    let cases: [(&[&str], Value, &str); 6] = [
        (&["a"], json!({ "key": "YQ==" }), "granted read permission to role app: key a\n"),
        (
            &["a/", "--prefix"],
            json!({ "key": "YS8=", "range_end": "YTA=" }),
            "granted read permission to role app: prefix a/\n",
        ),
        (
            &["--prefix", "a/"],
            json!({ "key": "YS8=", "range_end": "YTA=" }),
            "granted read permission to role app: prefix a/\n",
        ),
        (
            &["a", "--range-end", "c"],
            json!({ "key": "YQ==", "range_end": "Yw==" }),
            "granted read permission to role app: from a before c\n",
        ),
        (
            &["a", "--from-key"],
            json!({ "key": "YQ==", "range_end": "AA==" }),
            "granted read permission to role app: from a\n",
        ),
        (
            &["--all"],
            json!({ "key": "AA==", "range_end": "AA==" }),
            "granted read permission to role app: all keys\n",
        ),
    ];
    for (keys, mut sent, output) in cases {
        let line = [&["role", "grant", "app", "read"], keys].concat();
        let (exit, captured, granted) = run(Step::reply(200, "{}"), &line).await;
        assert_eq!((exit, captured.out()), (Exit::Done, output), "{line:?}");
        let line = [&["role", "revoke", "app"], keys].concat();
        let (exit, _, revoked) = run(Step::reply(200, "{}"), &line).await;
        assert_eq!(exit, Exit::Done, "{line:?}");
        let mut perm = sent.clone();
        perm["permType"] = "READ".into();
        sent["role"] = "app".into();
        let expected = json!({ "name": "app", "perm": perm });
        assert_eq!(granted, [("/v3/auth/role/grant".to_owned(), expected)]);
        assert_eq!(revoked, [("/v3/auth/role/revoke".to_owned(), sent)]);
    }
}

#[tokio::test]
async fn permission_on_empty_range_is_rejected_locally() {
    for keys in [&["b", "--range-end", "a"][..], &[""]] {
        let line = [&["role", "grant", "app", "read"], keys].concat();
        let (exit, _, sent) = run(Step::reply(200, "{}"), &line).await;
        assert_eq!((exit, sent.len()), (Exit::Usage, 0), "{line:?}");
    }
}

#[tokio::test]
async fn get_prints_one_permission_per_line() {
    let permissions =
        || Step::reply(200, r#"{"perm":[{"permType":"READWRITE","key":"YS8=","range_end":"YTA="}]}"#);
    let (_, captured, _) = run(permissions(), &["role", "get", "app"]).await;
    assert_eq!(captured.out(), "readwrite prefix a/\n");
    let (_, captured, _) = run(permissions(), &["role", "get", "app", "--json"]).await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!(
        output,
        json!({ "role": "app", "permissions": [{ "permission": "readwrite", "prefix": "a/" }] })
    );
    let (_, captured, _) = run(permissions(), &["role", "get", "app", "-o", "table"]).await;
    assert!(captured.out().contains("PERMISSION"), "{}", captured.out());
}

#[tokio::test]
async fn list_prints_one_name_per_line() {
    let names = || Step::reply(200, r#"{"roles":["app","root"]}"#);
    let (_, captured, _) = run(names(), &["role", "list"]).await;
    assert_eq!(captured.out(), "app\nkvorum:monitoring\nroot\n");
    let (_, captured, _) = run(names(), &["role", "list", "-o", "json"]).await;
    assert_eq!(captured.out(), "{\"roles\":[\"app\",\"kvorum:monitoring\",\"root\"]}\n");
}

#[tokio::test]
async fn not_found_error_names_role_or_user() {
    for (code, line, output) in [
        ("role_not_found", &["role", "get", "r"][..], "error: role \"r\" does not exist\n"),
        ("role_not_found", &["user", "grant", "u", "r"], "error: role \"r\" does not exist\n"),
        ("user_not_found", &["user", "grant", "u", "r"], "error: user \"u\" does not exist\n"),
    ] {
        let node = MockServer::steps([Step::error(404, code)]).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, line).await, Exit::NotFound);
        assert!(captured.err().starts_with(output), "{}", captured.err());
    }
}
