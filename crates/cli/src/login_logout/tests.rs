//! Logins against scripted nodes, each of which knows tokens for as long as a test lets it.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};

use kvorum_mock_server::{Request, Scripted, Step};
use serde_json::json;
use tempfile::TempDir;

use crate::args::{ConnectionArgs, Way};
use crate::contexts::Context;
use crate::failure::Exit;
use crate::testing::{Captured, parse};

/// The token that a node knows.
type Known = Arc<Mutex<String>>;

struct Node {
    server: Scripted,
    known: Known,
}

const NO_MAJORITY: &str = "no majority";

/// Nodes of one cluster: a login at any of them is known to all.
async fn cluster<const N: usize>() -> [Node; N] {
    let all: [Known; N] = std::array::from_fn(|_| Known::default());
    let mut nodes = Vec::new();
    for known in all.clone() {
        let (all, own, mut logins) = (all.clone(), Arc::clone(&known), 0);
        let server = Scripted::start(move |request: &Request| {
            let token = own.lock().unwrap().clone();
            if request.target == "/v3/auth/authenticate" {
                if token == NO_MAJORITY {
                    return Step::error(503, "unavailable");
                }
                logins += 1;
                for known in &all {
                    *known.lock().unwrap() = format!("t.{logins}");
                }
                return Step::reply(200, json!({ "token": format!("t.{logins}") }).to_string());
            }
            let body = json!({ "node_id": 1, "version": "0", "addr": "a:1", "role": "leader", "term": 1,
                               "revision": 5, "leases": [] });
            match request.header("authorization") {
                None => Step::error(401, "unauthenticated"),
                Some(shown) if shown.starts_with("Basic") || shown == format!("Bearer {token}") => {
                    Step::reply(200, body.to_string())
                }
                Some(_) => Step::error(401, "invalid_token"),
            }
        });
        nodes.push(Node { server: server.await, known });
    }
    nodes.try_into().ok().unwrap()
}

impl Node {
    fn addr(&self) -> &str {
        self.server.addr()
    }

    fn restart(&self) {
        self.known.lock().unwrap().clear();
    }

    /// The credentials of the last `lease list`.
    fn shown(&self) -> Option<String> {
        let last = self.server.requests().into_iter().rfind(|request| request.target == "/v1/leases")?;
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
        let (exit, said) = self.run(line, typed).await;
        assert_eq!(exit, Exit::Done, "{line}: {said}");
        said
    }
}

#[tokio::test]
async fn after_a_login_commands_need_no_options_and_the_private_file_has_no_password() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    home.ok("lease list", &[]).await;
    assert_eq!(node.shown().unwrap(), "Bearer t.1");
    home.ok("lease list --user bob:p", &[]).await;
    assert_eq!(node.shown().unwrap(), "Basic Ym9iOnA=");

    home.ok("login --cluster-secret-file Cargo.toml", &[]).await;
    let text = std::fs::read_to_string(home.file()).unwrap();
    assert!(!text.contains("sesame") && text.contains("/cli/Cargo.toml\""), "{text}");
    assert_eq!(std::fs::metadata(home.file()).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test]
async fn nothing_that_was_saved_goes_to_other_endpoints() {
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
async fn a_login_lasts_while_one_node_knows_it_and_is_then_renewed_by_the_password() {
    let [first, second] = cluster().await;
    let home = Home::logged_in(&format!("{},{}", first.addr(), second.addr())).await;
    first.restart();
    home.ok("lease list", &[]).await;
    assert_eq!((first.shown(), second.shown().unwrap().as_str()), (None, "Bearer t.1"));
    second.restart();
    let (exit, said) = home.run("lease list", &[]).await;
    assert!(
        exit == Exit::Failed && said.contains("expired") && said.contains("`kvorum login prod`"),
        "{said}"
    );
    home.ok("lease list", &["sesame"]).await;
    home.ok("lease list", &[]).await;
}

#[tokio::test]
async fn without_a_majority_the_password_stands_in_for_a_forgotten_token() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    NO_MAJORITY.clone_into(&mut node.known.lock().unwrap());
    let (exit, said) = home.run("lease list", &[]).await;
    assert!(exit == Exit::Failed && said.contains("--user root"), "{said}");
    home.ok("lease list", &["sesame"]).await;
    assert!(node.shown().unwrap().starts_with("Basic"));
}

#[tokio::test]
async fn the_last_login_is_the_default_and_others_are_named_listed_and_left() {
    let ([prod], [test]) = (cluster().await, cluster().await);
    let home = Home::logged_in(prod.addr()).await;
    home.ok(&format!("login test --endpoints {} --user bob:p", test.addr()), &[]).await;
    home.ok("lease list", &[]).await;
    assert!(test.shown().is_some() && prod.shown().is_none());
    home.ok("lease list --context prod", &[]).await;
    assert!(prod.shown().is_some());
    home.ok("login prod", &[]).await;
    assert!(home.ok("login --list", &[]).await.contains("\nprod *  root  127."));

    home.ok("logout", &[]).await;
    let (exit, said) = home.run("lease list", &[]).await;
    assert!(exit == Exit::Failed && said.contains("`kvorum login prod`"), "{said}");
    assert!(home.ok("login", &["sesame"]).await.starts_with("logged in to prod as root"));
    home.ok("logout prod --forget", &[]).await;
    assert_eq!(home.run("lease list --context prod", &[]).await.0, Exit::Usage);
    assert!(!home.ok("login --list", &[]).await.contains('*'));
}

#[tokio::test]
async fn a_broken_file_stops_only_commands_that_need_it() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    std::fs::write(home.file(), "{").unwrap();
    assert!(home.run("lease list", &[]).await.1.contains("clusters.json"));
    home.ok(&format!("lease list --user bob:p --endpoints {}", node.addr()), &[]).await;
}

#[tokio::test]
async fn a_secret_that_is_wrong_or_unreadable_is_called_so() {
    for refusal in ["invalid_token", "invalid_cluster_secret"] {
        let node = Scripted::start(move |_| Step::error(401, refusal)).await;
        let mut captured = Captured::default();
        captured.run(&node, &["member", "promote", "1", "--cluster-secret", "wrong"]).await;
        assert!(captured.err().starts_with("error: the cluster does not accept this secret\n"));
        assert_eq!(
            captured.run(&node, &["get", "k", "--cluster-secret-file", "/nowhere"]).await,
            Exit::Usage
        );
    }
}

#[tokio::test]
async fn a_long_command_keeps_its_token_alive_at_the_nodes_that_it_does_not_use() {
    let [spare] = cluster().await;
    let busy = Scripted::steps([Step::Hang]).await;
    let home = Home::logged_in(spare.addr()).await;
    let text = std::fs::read_to_string(home.file()).unwrap();
    let both = format!("{}\",\"{}", spare.addr(), busy.addr());
    std::fs::write(home.file(), text.replace(spare.addr(), &both)).unwrap();
    let (mut connection, mut terminal) = (ConnectionArgs::default(), home.terminal(&[]));
    connection.context = Some("prod".to_owned());
    connection.prepare(&mut terminal.io()).await.unwrap();
    let before = spare.server.requests().len();
    let reminders = connection.keep_login_alive();
    assert_eq!(reminders.len(), 2);
    while spare.server.requests().len() == before {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(spare.server.requests()[before].header("authorization"), Some("Bearer t.1"));
}

#[test]
fn an_authority_that_is_named_is_checked_although_the_saved_cluster_trusted_anybody() {
    let saved = Context { insecure_skip_tls_verify: true, ..Context::default() };
    let mut connection = ConnectionArgs::default();
    assert!(connection.over(saved.clone()).insecure_skip_tls_verify);
    connection.tls.ca = Some("ca.crt".into());
    assert!(!connection.over(saved).insecure_skip_tls_verify);
}

#[tokio::test]
async fn a_login_warns_of_a_variable_that_points_elsewhere() {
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
        assert_eq!(captured.out().contains("from now on"), warning.is_empty());
    }
}

#[tokio::test]
async fn load_goes_to_a_saved_cluster_only_if_that_is_named() {
    let [node] = cluster().await;
    let home = Home::logged_in(node.addr()).await;
    let own = || vec![node.addr().to_owned()];
    for (name, endpoints, is_used) in
        [(None, vec![], false), (Some("prod"), vec![], true), (None, own(), true)]
    {
        let given = Way { endpoints, tls: kvorum_client_tls::Options::default(), token: None };
        let mut terminal = home.terminal(&[]);
        let way =
            ConnectionArgs::way(name.map(str::to_owned), given, false, &mut terminal.io()).await.unwrap();
        assert_eq!((way.endpoints == own(), way.token.is_some()), (is_used, is_used), "{name:?}");
    }
}

#[tokio::test]
async fn a_printed_line_names_the_saved_cluster_or_the_endpoint_that_has_answered() {
    let answer = json!({ "node_id": 1, "version": "0", "addr": "a:1", "role": "leader", "term": 1,
                         "revision": 8, "succeeded": true,
                         "results": [{ "delete": { "revision": 8, "deleted": 2 } }] });
    let node = Scripted::steps([Step::reply(200, answer.to_string())]).await;
    let (home, addr) = (Home(tempfile::tempdir().unwrap()), node.addr());
    let said = home.ok(&format!("del --prefix a --endpoints 127.0.0.1:1,http://{addr}"), &[]).await;
    assert!(said.ends_with(&format!("--until 8 --endpoints http://{addr}\n")), "{said}");
    home.ok(&format!("login prod --endpoints {addr}"), &[]).await;
    let said = home.ok("del --prefix a", &[]).await;
    assert!(said.ends_with("to undo: kvorum undo a --since 7 --until 8 --context prod\n"), "{said}");
}
