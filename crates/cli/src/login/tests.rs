//! Tests of logins against mock nodes, whose token validity each test controls.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::json;
use tempfile::TempDir;

use crate::args::{ClusterAccess, ConnectionArgs};
use crate::contexts::Context;
use crate::failure::Exit;
use crate::testing::{Captured, parse};

/// The token that a node accepts.
type ValidToken = Arc<Mutex<String>>;

struct Node {
    server: MockServer,
    valid_token: ValidToken,
}

const NO_QUORUM: &str = "no quorum";

/// Starts the nodes of one cluster. A token issued by any of them is valid on all.
async fn cluster<const N: usize>() -> [Node; N] {
    let all: [ValidToken; N] = std::array::from_fn(|_| ValidToken::default());
    let mut nodes = Vec::new();
    for valid_token in all.clone() {
        let (all, own, mut logins) = (all.clone(), Arc::clone(&valid_token), 0);
        let server = MockServer::start(move |request: &Request| {
            let token = own.lock().unwrap().clone();
            if request.target == "/v3/auth/authenticate" {
                if token == NO_QUORUM {
                    return Step::error(503, "unavailable");
                }
                logins += 1;
                for valid_token in &all {
                    *valid_token.lock().unwrap() = format!("t.{logins}");
                }
                return Step::reply(200, json!({ "token": format!("t.{logins}") }).to_string());
            }
            if request.target == "/v1/auth/logout" {
                return Step::reply(200, r#"{"is_ended":true}"#);
            }
            let body = json!({ "node_id": 1, "version": "0", "addr": "a:1", "role": "leader", "term": 1,
                               "revision": 5, "leases": [] });
            match request.header("authorization") {
                None => Step::error(401, "unauthenticated"),
                Some(credentials)
                    if credentials.starts_with("Basic") || credentials == format!("Bearer {token}") =>
                {
                    Step::reply(200, body.to_string())
                }
                Some(_) => Step::error(401, "invalid_token"),
            }
        });
        nodes.push(Node { server: server.await, valid_token });
    }
    nodes.try_into().ok().unwrap()
}

impl Node {
    fn addr(&self) -> &str {
        self.server.addr()
    }

    fn restart(&self) {
        self.valid_token.lock().unwrap().clear();
    }

    /// Returns the credentials sent with the last `lease list`.
    fn last_credentials(&self) -> Option<String> {
        let last =
            self.server.requests().into_iter().rfind(|request| request.target == "/v1/lease-details")?;
        last.header("authorization").map(str::to_owned)
    }
}

struct Home(TempDir);

impl Home {
    async fn logged_in(endpoints: &str) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        home.ok(&format!("login prod --endpoints {endpoints} --user root"), &["sesame"]).await;
        home
    }

    fn file(&self) -> std::path::PathBuf {
        self.0.path().join("kvorum/clusters.json")
    }

    fn terminal(&self, typed: &[&'static str]) -> Captured {
        let mut captured = Captured { typed: typed.to_vec(), ..Captured::default() };
        captured.environment.config_home = Some(self.0.path().to_owned());
        captured
    }

    async fn run(&self, line: &str, typed: &[&'static str]) -> (Exit, String) {
        let mut captured = self.terminal(typed);
        let command = parse(&line.split(' ').collect::<Vec<_>>()).unwrap();
        let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
        (exit, format!("{}{}", captured.out(), captured.err()))
    }

    async fn ok(&self, line: &str, typed: &[&'static str]) -> String {
        let (exit, output) = self.run(line, typed).await;
        assert_eq!(exit, Exit::Done, "{line}: {output}");
        output
    }
}

#[tokio::test]
async fn login_saves_options_in_private_file_without_password() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    home.ok("lease list", &[]).await;
    assert_eq!(node.last_credentials().unwrap(), "Bearer t.1");
    home.ok("lease list --user bob:p", &[]).await;
    assert_eq!(node.last_credentials().unwrap(), "Basic Ym9iOnA=");

    home.ok("login --cluster-secret-file Cargo.toml", &[]).await;
    let text = std::fs::read_to_string(home.file()).unwrap();
    assert!(!text.contains("sesame") && text.contains("/cli/Cargo.toml\""), "{text}");
    assert_eq!(std::fs::metadata(home.file()).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn login_does_not_end_token_that_it_replaces() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    home.ok("login prod --user bob:p", &[]).await;
    assert!(node.server.requests().iter().all(|request| request.target != "/v1/auth/logout"));
}

#[tokio::test]
async fn password_file_logs_in_and_replaces_saved_token() {
    let [node] = cluster().await;
    let home = Home(tempfile::tempdir().unwrap());
    let file = home.0.path().join("password");
    std::fs::write(&file, "p\n").unwrap();
    let option = format!("--password-file {}", file.display());
    home.ok(&format!("login prod --endpoints {} --user bob {option}", node.addr()), &[]).await;
    assert_eq!(node.server.requests().last().unwrap().body, br#"{"name":"bob","password":"p"}"#);

    home.ok(&format!("lease list {option}"), &[]).await;
    assert_eq!(node.last_credentials().unwrap(), "Basic Ym9iOnA=");
}

#[tokio::test]
async fn saved_credentials_never_reach_other_endpoints() {
    let ([own], [other]) = (cluster().await, cluster().await);
    let home = Home::logged_in(own.addr()).await;
    let secret = home.0.path().join("secret");
    std::fs::write(&secret, "hush").unwrap();
    home.ok(&format!("login --cluster-secret-file {}", secret.display()), &[]).await;
    let (own_addr, other_addr) = (own.addr(), other.addr());
    for (line, exit) in [
        (format!("lease list --endpoints {other_addr}"), Exit::Failed),
        (format!("lease list --endpoints {other_addr},{own_addr}"), Exit::Failed),
        (format!("lease list --endpoints http://{own_addr}"), Exit::Failed),
        (format!("member promote 1 --endpoints {other_addr}"), Exit::Failed),
        (format!("lease list --endpoints {other_addr} --context prod"), Exit::Usage),
        (format!("login prod --endpoints {other_addr}"), Exit::Usage),
        (format!("login prod --endpoints {other_addr},{own_addr}"), Exit::Usage),
        (format!("lease list --endpoints {own_addr}"), Exit::Done),
    ] {
        assert_eq!(home.run(&line, &[]).await.0, exit, "{line}");
    }
    assert!(other.server.requests().iter().all(|request| request.header("authorization").is_none()));
}

#[tokio::test]
async fn login_survives_while_one_node_accepts_token() {
    let [first, second] = cluster().await;
    let home = Home::logged_in(&format!("{},{}", first.addr(), second.addr())).await;
    first.restart();
    home.ok("lease list", &[]).await;
    assert_eq!((first.last_credentials(), second.last_credentials().unwrap().as_str()), (None, "Bearer t.1"));
    second.restart();
    let (exit, output) = home.run("lease list", &[]).await;
    assert!(
        exit == Exit::Failed && output.contains("expired") && output.contains("`kvorum login prod`"),
        "{output}"
    );
    home.ok("lease list", &["sesame"]).await;
    home.ok("lease list", &[]).await;
}

#[tokio::test]
async fn password_replaces_expired_token_without_quorum() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    NO_QUORUM.clone_into(&mut node.valid_token.lock().unwrap());
    let (exit, output) = home.run("lease list", &[]).await;
    assert!(exit == Exit::Failed && output.contains("--user root"), "{output}");
    home.ok("lease list", &["sesame"]).await;
    assert!(node.last_credentials().unwrap().starts_with("Basic"));
}

#[tokio::test]
async fn last_login_is_default_and_others_are_selected_by_name() {
    let ([prod], [test]) = (cluster().await, cluster().await);
    let home = Home::logged_in(prod.addr()).await;
    home.ok(&format!("login test --endpoints {} --user bob:p", test.addr()), &[]).await;
    home.ok("lease list", &[]).await;
    assert!(test.last_credentials().is_some() && prod.last_credentials().is_none());
    home.ok("lease list --context prod", &[]).await;
    assert!(prod.last_credentials().is_some());
    home.ok("login prod", &[]).await;
    assert!(home.ok("login --list", &[]).await.contains("\nprod *  root  127."));

    home.ok("logout", &[]).await;
    let (exit, output) = home.run("lease list", &[]).await;
    assert!(exit == Exit::Failed && output.contains("`kvorum login prod`"), "{output}");
    assert!(home.ok("login", &["sesame"]).await.starts_with("logged in to prod as root"));
    home.ok("logout prod --forget", &[]).await;
    assert_eq!(home.run("lease list --context prod", &[]).await.0, Exit::Usage);
    assert!(!home.ok("login --list", &[]).await.contains('*'));
}

#[tokio::test]
async fn corrupt_contexts_file_fails_only_commands_that_need_it() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    std::fs::write(home.file(), "{").unwrap();
    assert!(home.run("lease list", &[]).await.1.contains("clusters.json"));
    home.ok(&format!("lease list --user bob:p --endpoints {}", node.addr()), &[]).await;
}

#[tokio::test]
async fn wrong_or_unreadable_cluster_secret_is_reported() {
    for code in ["invalid_token", "invalid_cluster_secret"] {
        let node = MockServer::start(move |_| Step::error(401, code)).await;
        let mut captured = Captured::default();
        captured.run(&node, &["member", "promote", "1", "--cluster-secret", "wrong"]).await;
        assert!(captured.err().starts_with("error: the cluster rejected this secret\n"));
        assert_eq!(
            captured.run(&node, &["get", "k", "--cluster-secret-file", "/nowhere"]).await,
            Exit::Usage
        );
    }
}

#[tokio::test]
async fn long_running_command_keeps_token_alive_on_idle_nodes() {
    let [spare] = cluster().await;
    let busy = MockServer::steps([Step::Hang]).await;
    let home = Home::logged_in(spare.addr()).await;
    let text = std::fs::read_to_string(home.file()).unwrap();
    let both = format!("{}\",\"{}", spare.addr(), busy.addr());
    std::fs::write(home.file(), text.replace(spare.addr(), &both)).unwrap();
    let (mut connection, mut terminal) = (ConnectionArgs::default(), home.terminal(&[]));
    connection.context = Some("prod".to_owned());
    connection.prepare(&mut terminal.io()).await.unwrap();
    let before = spare.server.requests().len();
    let keepalives = connection.keep_login_alive();
    assert_eq!(keepalives.len(), 2);
    while spare.server.requests().len() == before {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(spare.server.requests()[before].header("authorization"), Some("Bearer t.1"));
}

#[test]
fn explicit_ca_overrides_saved_skip_verify() {
    let saved = Context { insecure_skip_tls_verify: true, ..Context::default() };
    let mut connection = ConnectionArgs::default();
    assert!(connection.merge_into(saved.clone()).insecure_skip_tls_verify);
    connection.tls.ca = Some("ca.crt".into());
    assert!(!connection.merge_into(saved).insecure_skip_tls_verify);
}

#[tokio::test]
async fn login_warns_about_overriding_env_variable() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    for (context, endpoints, warning) in [
        (Some("test"), None, "warning: KVORUM_CONTEXT"),
        (None, Some("other"), "warning: KVORUM_ENDPOINTS"),
        (Some("prod"), Some(node.addr()), ""),
    ] {
        let mut captured = home.terminal(&[]);
        captured.environment.context = context.map(str::to_owned);
        captured.environment.endpoints = endpoints.map(str::to_owned);
        assert_eq!(captured.run(&node.server, &["login", "prod"]).await, Exit::Done);
        assert_eq!(captured.err().split(" points").next(), Some(warning));
        assert_eq!(captured.out().contains("now the current cluster"), warning.is_empty());
    }
}

#[tokio::test]
async fn bench_uses_saved_cluster_only_if_named() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    let own = || vec![node.addr().to_owned()];
    for (name, endpoints, is_used) in
        [(None, vec![], false), (Some("prod"), vec![], true), (None, own(), true)]
    {
        let given = ClusterAccess { endpoints, tls: kvorum_client_tls::Options::default(), token: None };
        let mut terminal = home.terminal(&[]);
        let target =
            ConnectionArgs::resolve_access(name.map(str::to_owned), given, false, &mut terminal.io())
                .await
                .unwrap();
        assert_eq!((target.endpoints == own(), target.token.is_some()), (is_used, is_used), "{name:?}");
    }
}

#[tokio::test]
async fn undo_hint_names_saved_cluster_or_all_endpoints() {
    let response = json!({ "node_id": 1, "version": "0", "addr": "a:1", "role": "leader", "term": 1,
                         "revision": 8, "succeeded": true, "items": [],
                         "results": [{ "delete": { "revision": 8, "deleted": 2 } }] });
    let node = MockServer::steps([Step::reply(200, response.to_string())]).await;
    let (home, addr) = (Home(tempfile::tempdir().unwrap()), node.addr());
    let output = home.ok(&format!("del --prefix a --endpoints 127.0.0.1:1,http://{addr}"), &[]).await;
    assert!(output.ends_with(&format!("--revision 8 --endpoints 127.0.0.1:1,http://{addr}\n")), "{output}");
    home.ok(&format!("login prod --endpoints {addr}"), &[]).await;
    let output = home.ok("del --prefix a", &[]).await;
    assert!(output.ends_with("to undo: kvorum undo a --prefix --revision 8 --context prod\n"), "{output}");
}
