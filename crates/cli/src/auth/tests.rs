//! Tests of `auth` against a mock node.

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::{Value, json};

use crate::failure::Exit;
use crate::testing::Captured;

const DISABLED: &str = r#"{"authRevision":"1"}"#;

/// A cluster before `auth enable`.
#[derive(Clone, Copy, Default)]
struct Cluster {
    /// All users except `bob` have the root role.
    users: &'static [&'static str],
    /// The users listed once `root` authenticates, if they differ.
    users_later: Option<&'static [&'static str]>,
    root_has_no_password: bool,
    has_unsecured_member: bool,
}

impl Cluster {
    fn respond(self, request: &Request) -> Value {
        let member = |id: u64, is_authenticated: bool| {
            let status = json!({ "node_id": id, "version": "0.1.0", "addr": "a", "role": "follower",
                "term": 1, "revision": 1, "peers_authenticated": is_authenticated });
            json!({ "id": id, "addr": "a", "role": "voter", "status": status })
        };
        match request.target.as_str() {
            "/v1/members" => json!({ "members": [member(1, true), member(2, !self.has_unsecured_member)] }),
            "/v3/auth/user/list" => {
                let is_root = request.header("authorization") == Some("Basic cm9vdDpw");
                json!({ "users": self.users_later.filter(|_| is_root).unwrap_or(self.users) })
            }
            "/v3/auth/user/get" if request.body != br#"{"name":"bob"}"# => json!({ "roles": ["root"] }),
            target if target.starts_with("/v1/auth/can") => {
                json!({ "allowed": true, "roles": [], "has_password": !self.root_has_no_password })
            }
            _ => json!({}),
        }
    }

    /// Runs `auth enable`, and also returns the changes that it sent.
    async fn enable(self, line: &[&str], typed: &[&'static str]) -> (Exit, Captured, Vec<String>) {
        let node =
            MockServer::start(move |request| Step::reply(200, self.respond(request).to_string())).await;
        let mut captured = Captured { typed: typed.to_vec(), ..Captured::default() };
        let exit = captured.run(&node, &[&["auth", "enable"], line].concat()).await;
        let sent = node.requests().into_iter().filter_map(|request| {
            let path = request.target.strip_prefix("/v3/auth/")?;
            let is_change = !["status", "user/list", "user/get"].contains(&path);
            is_change.then(|| format!("{path} {}", String::from_utf8_lossy(&request.body)))
        });
        (exit, captured, sent.collect())
    }
}

const GIVEN: [&str; 2] = ["--new-password", "p"];
const ADD: &str = r#"user/add {"name":"root","password":"p"}"#;
const GRANT: &str = r#"user/grant {"role":"root","user":"root"}"#;
const ENABLE: &str = "enable {}";

#[tokio::test]
async fn enable_creates_root_user() {
    let cluster = Cluster { users: &["bob"], ..Cluster::default() };
    let (exit, captured, sent) = cluster.enable(&[], &["p", "p"]).await;
    assert_eq!((exit, sent), (Exit::Done, [ADD, GRANT, ENABLE].map(str::to_owned).to_vec()));
    assert!(captured.out().contains("kvorum login --user root"), "{}", captured.out());
    let (_, captured, sent) = cluster.enable(&["--new-password", "p", "--json"], &[]).await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((output, sent.len()), (json!({ "enabled": true, "administrators": ["root"] }), 3));
}

#[tokio::test]
async fn enable_requires_and_resets_root_password() {
    let existing = Cluster { users: &["root"], ..Cluster::default() };
    for (cluster, changes) in [
        (Cluster::default(), &[ADD][..]),
        (existing, &[r#"user/changepw {"name":"root","password":"p"}"#]),
        (Cluster { root_has_no_password: true, ..existing }, &[r#"user/delete {"name":"root"}"#, ADD]),
    ] {
        let (exit, _, sent) = cluster.enable(&GIVEN, &[]).await;
        assert_eq!(exit, Exit::Done);
        assert_eq!(sent, [changes, &[GRANT, ENABLE]].concat());
        let (exit, captured, sent) = cluster.enable(&[], &[]).await;
        assert_eq!((exit, sent.len()), (Exit::Usage, 0));
        assert!(captured.err().contains("--new-password-file"), "{}", captured.err());
    }
}

#[tokio::test]
async fn enable_asks_about_other_root_users() {
    let cluster = Cluster { users: &["bob", "mallory"], ..Cluster::default() };
    for (option, typed, expected, changes) in [
        (&[][..], &[][..], Exit::Usage, 0),
        (&[], &["n"], Exit::Failed, 0),
        (&[], &["y"], Exit::Done, 3),
        (&["--yes"], &[], Exit::Done, 3),
    ] {
        let (exit, captured, sent) = cluster.enable(&[&GIVEN, option].concat(), typed).await;
        assert_eq!((exit, sent.len()), (expected, changes), "{option:?} {typed:?}");
        let output = [captured.out(), captured.err()].concat();
        assert!(output.contains("mallory") && !output.contains("bob"), "{output}");
    }
    let late = Cluster { users_later: Some(&["mallory", "root"]), ..Cluster::default() };
    let (exit, captured, _) = late.enable(&GIVEN, &[]).await;
    assert!(exit == Exit::Failed && captured.err().contains("meantime: \"mallory\""), "{}", captured.err());
}

#[tokio::test]
async fn enable_requires_flag_if_peers_are_unauthenticated() {
    let cluster = Cluster { has_unsecured_member: true, ..Cluster::default() };
    let (exit, captured, sent) = cluster.enable(&GIVEN, &[]).await;
    assert_eq!((exit, sent.len()), (Exit::Failed, 0));
    assert!(captured.err().contains("nodes [2] do not authenticate"), "{}", captured.err());
    let (exit, _, sent) =
        cluster.enable(&["--new-password", "p", "--allow-unauthenticated-peers"], &[]).await;
    assert_eq!((exit, sent.len()), (Exit::Done, 3));
}

#[tokio::test]
async fn enable_rejects_password_if_already_enabled() {
    let node = MockServer::steps([Step::reply(200, r#"{"enabled":true}"#)]).await;
    let mut captured = Captured::default();
    assert_eq!(captured.run(&node, &["auth", "enable", "--new-password", "p"]).await, Exit::Failed);
    assert!(captured.err().contains("kvorum user passwd root"), "{}", captured.err());
}

#[tokio::test]
async fn status_and_disable_print_current_state() {
    for (line, response, shown) in [
        (&["auth", "status"][..], r#"{"enabled":true,"authRevision":"5"}"#, "enabled\n"),
        (&["auth", "status", "--json"], DISABLED, "{\"enabled\":false,\"revision\":1}\n"),
        (&["auth", "disable", "--json"], "{}", "{\"enabled\":false}\n"),
        (&["auth", "enable"], r#"{"enabled":true}"#, "authentication is already enabled\n"),
    ] {
        let node = MockServer::steps([Step::reply(200, response)]).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, line).await, Exit::Done, "{line:?}");
        assert_eq!((captured.out(), node.requests().len()), (shown, 1), "{line:?}");
    }
}

#[tokio::test]
async fn can_reports_by_text_and_exit_code() {
    for (line, response, target, shown, expected) in [
        (
            &["auth", "can", "bob", "read", "a/", "--prefix"][..],
            r#"{"allowed":true,"roles":["app"],"has_password":true}"#,
            "prefix=a%2F",
            "yes, through role app\n",
            Exit::Done,
        ),
        (
            &["auth", "can", "bob", "read", "k"],
            r#"{"allowed":true,"roles":["a","b"],"has_password":true}"#,
            "key=k",
            "yes, through roles a, b combined\n",
            Exit::Done,
        ),
        (
            &["auth", "can", "bob", "read", "k"],
            r#"{"allowed":false,"roles":[],"has_password":true}"#,
            "key=k",
            "no\n",
            Exit::ConditionFailed,
        ),
    ] {
        let node = MockServer::steps([Step::reply(200, response)]).await;
        let mut captured = Captured::default();
        let exit = captured.run(&node, line).await;
        assert_eq!((exit, captured.out(), captured.err()), (expected, shown, ""));
        assert_eq!(node.requests()[0].target, format!("/v1/auth/can?user=bob&permission=read&{target}"));
    }
}
