//! Tests of `user` against a mock node.

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

async fn run(steps: Vec<Step>, mut captured: Captured, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = MockServer::steps(steps).await;
    let exit = captured.run(&node, line).await;
    let sent = node
        .requests()
        .into_iter()
        .map(|request| format!("{} {}", request.target, String::from_utf8(request.body).unwrap()))
        .collect();
    (exit, captured, sent)
}

fn typed(typed: &[&'static str]) -> Captured {
    Captured { typed: typed.to_vec(), ..Captured::default() }
}

#[tokio::test]
async fn each_change_sends_one_request_and_prints_confirmation() {
    let cases: [(&[&str], &str, &str); 6] = [
        (
            &["user", "add", "spiffe://a/b", "--no-password"],
            r#"/v3/auth/user/add {"name":"spiffe://a/b","options":{"no_password":true}}"#,
            "added user spiffe://a/b\n",
        ),
        (&["user", "add", "bob"], r#"/v3/auth/user/add {"name":"bob","password":"p"}"#, "added user bob\n"),
        (
            &["user", "add", "bob", "--no-password", "--json"],
            r#"/v3/auth/user/add {"name":"bob","options":{"no_password":true}}"#,
            "{\"user\":\"bob\"}\n",
        ),
        (
            &["user", "grant", "bob", "app"],
            r#"/v3/auth/user/grant {"role":"app","user":"bob"}"#,
            "granted role app to bob\n",
        ),
        (
            &["user", "revoke", "bob", "app"],
            r#"/v3/auth/user/revoke {"name":"bob","role":"app"}"#,
            "revoked role app from bob\n",
        ),
        (&["user", "delete", "bob"], r#"/v3/auth/user/delete {"name":"bob"}"#, "deleted user bob\n"),
    ];
    for (line, request, output) in cases {
        let (exit, captured, sent) = run(vec![Step::reply(200, "{}")], typed(&["p", "p"]), line).await;
        assert_eq!((exit, captured.out(), sent), (Exit::Done, output, vec![request.to_owned()]), "{line:?}");
    }
}

#[tokio::test]
async fn passwd_fails_for_passwordless_user() {
    for (response, expected) in [
        (r#"{"allowed":true,"roles":[],"has_password":true}"#, Exit::Done),
        (r#"{"allowed":true,"roles":[],"has_password":false}"#, Exit::Failed),
    ] {
        let steps = vec![Step::reply(200, "{}"), Step::reply(200, response)];
        let line = ["user", "passwd", "bob", "--new-password", "q"];
        let (exit, captured, sent) = run(steps, Captured::default(), &line).await;
        assert_eq!(exit, expected, "{}", captured.err());
        assert_eq!(sent[0], r#"/v3/auth/user/changepw {"name":"bob","password":"q"}"#);
    }
}

#[tokio::test]
async fn passwd_keeps_and_drops_old_password() {
    let line = ["user", "passwd", "bob", "--keep-old"];
    let (exit, captured, sent) = run(vec![Step::reply(200, "{}")], typed(&["q", "q"]), &line).await;
    assert_eq!((exit, sent[0].as_str()), (Exit::Done, r#"/v1/auth/rotation {"password":"q","user":"bob"}"#));
    assert!(captured.out().contains("`kvorum user passwd bob --drop-old`"), "{}", captured.out());

    // There is no terminal, so a prompt would fail.
    let line = ["user", "passwd", "bob", "--drop-old"];
    let (exit, _, sent) = run(vec![Step::reply(200, "{}")], Captured::default(), &line).await;
    assert_eq!((exit, sent), (Exit::Done, vec!["/v1/auth/rotation?user=bob ".to_owned()]));
}

#[tokio::test]
async fn get_shows_old_password_in_every_format() {
    for (options, expected) in [
        (&[][..], "two passwords are valid"),
        (&["--detail"], "two passwords are valid"),
        (&["-o", "table"], "two passwords are valid"),
        (&["--json"], r#""has_old_password":true"#),
        (&["--json", "--detail"], r#""has_old_password":true"#),
    ] {
        let steps = vec![
            Step::reply(200, r#"{"roles":["root"]}"#),
            Step::reply(
                200,
                r#"{"allowed":true,"roles":["root"],"has_password":true,"has_old_password":true}"#,
            ),
        ];
        let line = [&["user", "get", "bob"][..], options].concat();
        let (_, captured, _) = run(steps, Captured::default(), &line).await;
        assert!(captured.out().contains(expected), "{options:?}: {}", captured.out());
    }
}

#[tokio::test]
async fn invalid_new_password_or_name_sends_no_request() {
    for lines in [&[][..], &["p", "q"], &["", ""]] {
        let (exit, captured, sent) =
            run(vec![Step::reply(200, "{}")], typed(lines), &["user", "add", "bob"]).await;
        assert_eq!((exit, sent.len()), (Exit::Usage, 0), "{lines:?}: {}", captured.err());
    }
    let line = ["user", "add", "bob:p", "--new-password", "p"];
    let (exit, captured, sent) = run(vec![Step::reply(200, "{}")], Captured::default(), &line).await;
    assert_eq!((exit, sent.len()), (Exit::Usage, 0), "{}", captured.err());
}

#[tokio::test]
async fn get_shows_roles_and_with_detail_permissions() {
    let steps = || {
        vec![
            Step::reply(200, r#"{"roles":["app","root"]}"#),
            Step::reply(200, r#"{"allowed":true,"roles":["root"],"has_password":true}"#),
            Step::reply(
                200,
                r#"{"perm":[{"key":"YQ=="},{"permType":"WRITE","key":"YS8=","range_end":"YTA="}]}"#,
            ),
        ]
    };
    let (_, captured, _) = run(steps(), Captured::default(), &["user", "get", "bob"]).await;
    assert_eq!(captured.out(), "app\nroot\n");
    let (_, captured, sent) = run(steps(), Captured::default(), &["user", "get", "bob", "--detail"]).await;
    assert_eq!(captured.out(), "app\n  read key a\n  write prefix a/\nroot\n  readwrite all keys\n");
    assert_eq!(sent[2..], [r#"/v3/auth/role/get {"role":"app"}"#]);
    let line = ["user", "get", "bob", "--detail", "--json"];
    let (_, captured, _) = run(steps(), Captured::default(), &line).await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    let permissions = json!([
        { "role": "app", "permission": "read", "key": "a" },
        { "role": "app", "permission": "write", "prefix": "a/" },
        { "role": "root", "permission": "readwrite", "prefix": "" },
    ]);
    assert_eq!(
        output,
        json!({ "user": "bob", "roles": ["app", "root"], "has_old_password": false, "permissions": permissions })
    );
}

#[tokio::test]
async fn auth_error_includes_hint() {
    let rejection = |message: &str| {
        vec![Step::reply(400, json!({ "error": message, "code": 9, "message": message }).to_string())]
    };
    for (message, exit, hint) in [
        ("etcdserver: user name not found", Exit::NotFound, "kvorum user list"),
        ("etcdserver: user name is empty", Exit::Failed, "--user"),
        ("etcdserver: permission denied", Exit::Failed, "kvorum auth can"),
    ] {
        let (found, captured, _) =
            run(rejection(message), Captured::default(), &["user", "delete", "bob"]).await;
        assert_eq!(found, exit, "{message}");
        assert!(captured.err().contains(hint), "{}", captured.err());
    }
}
