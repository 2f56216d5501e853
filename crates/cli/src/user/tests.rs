//! `user` as an administrator sees it, against a scripted node.

use kvorum_mock_server::{Scripted, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

async fn run(steps: Vec<Step>, mut captured: Captured, line: &[&str]) -> (Exit, Captured, Vec<String>) {
    let node = Scripted::steps(steps).await;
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
async fn changes_send_one_call_each_and_confirm_it() {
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
            "bob has the role app\n",
        ),
        (
            &["user", "revoke", "bob", "app"],
            r#"/v3/auth/user/revoke {"name":"bob","role":"app"}"#,
            "bob has the role app no more\n",
        ),
        (&["user", "delete", "bob"], r#"/v3/auth/user/delete {"name":"bob"}"#, "the user bob is deleted\n"),
    ];
    for (line, call, shown) in cases {
        let (exit, captured, sent) = run(vec![Step::reply(200, "{}")], typed(&["p", "p"]), line).await;
        assert_eq!((exit, captured.out(), sent), (Exit::Done, shown, vec![call.to_owned()]), "{line:?}");
    }
}

#[tokio::test]
async fn a_user_without_a_password_does_not_get_one() {
    for (answer, expected) in
        [(r#"{"allowed":true}"#, Exit::Done), (r#"{"allowed":true,"has_password":false}"#, Exit::Failed)]
    {
        let steps = vec![Step::reply(200, "{}"), Step::reply(200, answer)];
        let line = ["user", "passwd", "bob", "--new-password", "q"];
        let (exit, captured, sent) = run(steps, Captured::default(), &line).await;
        assert_eq!(exit, expected, "{}", captured.err());
        assert_eq!(sent[0], r#"/v3/auth/user/changepw {"name":"bob","password":"q"}"#);
    }
}

#[tokio::test]
async fn nothing_is_sent_without_a_new_password() {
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
async fn get_shows_roles_and_if_asked_their_rights() {
    let steps = || {
        vec![
            Step::reply(200, r#"{"roles":["app","root"]}"#),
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
    assert_eq!(sent[1..], [r#"/v3/auth/role/get {"role":"app"}"#]);
    let line = ["user", "get", "bob", "--detail", "--json"];
    let (_, captured, _) = run(steps(), Captured::default(), &line).await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    let rights = json!([
        { "role": "app", "permission": "read", "key": "a" },
        { "role": "app", "permission": "write", "prefix": "a/" },
        { "role": "root", "permission": "readwrite", "prefix": "" },
    ]);
    assert_eq!(shown, json!({ "user": "bob", "roles": ["app", "root"], "permissions": rights }));
}

#[tokio::test]
async fn a_refusal_says_what_to_do() {
    let refusal = |message: &str| {
        vec![Step::reply(400, json!({ "error": message, "code": 9, "message": message }).to_string())]
    };
    for (message, exit, hint) in [
        ("etcdserver: user name not found", Exit::NotFound, "kvorum user list"),
        ("etcdserver: user name is empty", Exit::Failed, "--user"),
        ("etcdserver: permission denied", Exit::Failed, "kvorum auth can"),
    ] {
        let (found, captured, _) =
            run(refusal(message), Captured::default(), &["user", "delete", "bob"]).await;
        assert_eq!(found, exit, "{message}");
        assert!(captured.err().contains(hint), "{}", captured.err());
    }
}
