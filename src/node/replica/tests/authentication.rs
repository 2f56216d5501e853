//! Authentication by certificate and JWT, built-in roles, and the impact of leaked credentials.

use std::collections::BTreeSet;
use std::path::Path;

use kvorum_core::auth::{AuthChange, AuthError, MONITORING, Permission, PermissionType, ROOT};
use kvorum_core::overload_limit::LimitKind;
use kvorum_mvcc::RangeQuery;
use tokio::task::JoinHandle;

use super::*;
use crate::admission::client_info::Client;
use crate::service::{Caller, Credentials, TokenSharing, WatchCallError};
use crate::watch::WatchRequest;

const SECRET: &str = "5f1d8c0b7a3e49d2b6c4e8f09a7d3b15";

/// Starts a node with authentication enabled and three users: `root`; `bob`, who may read and write `b`; and
/// `prom`, who has the monitoring role. Each user's password is its name.
pub(super) fn with_auth(change: impl FnOnce(&mut Config)) -> Node {
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.security.bcrypt_cost = 4;
        change(config);
    });
    let caller = node.anonymous();
    let text = str::to_owned;
    for name in [ROOT, "bob", "prom"] {
        node.run(caller.add_user(text(name), Some(text(name)))).unwrap();
    }
    let grant_role = |user, role| AuthChange::GrantRole { user: text(user), role: text(role) };
    for change in [
        AuthChange::AddRole { name: text("b") },
        AuthChange::GrantKeys {
            role: text("b"),
            grant: Permission { keys: KeyRange::One("b".into()), permission: PermissionType::ReadWrite },
        },
        grant_role("bob", "b"),
        grant_role("prom", MONITORING),
        grant_role(ROOT, ROOT),
        AuthChange::Enable,
    ] {
        node.run(caller.change_auth(change)).unwrap();
    }
    node
}

pub(super) fn with_token(node: &Node, token: &str) -> Caller {
    let token = Some(token.to_owned());
    node.replica.service.caller(Credentials { token, ..Credentials::default() })
}

pub(super) fn with_names(node: &Node, names: &[&str], token: Option<&str>) -> Caller {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    let token = token.map(str::to_owned);
    node.replica.service.caller(Credentials {
        token,
        login: None,
        client: Client { names, ..Client::default() },
    })
}

/// Returns the JWT options, with a signing key written to `dir`.
pub(super) fn jwt_options(dir: &Path) -> String {
    let key = dir.join("key");
    std::fs::write(&key, "a secret").unwrap();
    format!("jwt,sign-method=HS256,priv-key={}", key.display())
}

#[track_caller]
fn auth_error<T: std::fmt::Debug>(result: Result<T, Error>) -> AuthError {
    match result {
        Err(Error::Auth(error)) => error,
        Err(Error::PermissionDenied(_)) => AuthError::Denied,
        other => panic!("{other:?}"),
    }
}

pub(super) fn log_in(node: &Node, name: &str, password: &str) -> Result<String, Error> {
    node.run(node.replica.service.log_in(name, password, None, TokenSharing::Shared))
}

fn put(node: &Node, caller: &Caller, key: &'static str) -> Result<(), Error> {
    node.run(caller.write(Command::put(key, "v"))).map(drop)
}

#[test]
fn certificate_authenticates_as_first_matching_user_unless_token_is_sent() {
    let node = with_auth(|_| {});
    for names in [&["bob"][..], &["gateway", "bob"], &["bob", "root"]] {
        let caller = with_names(&node, names, None);
        put(&node, &caller, "b").unwrap();
        assert_eq!(auth_error(put(&node, &caller, "c")), AuthError::Denied, "{names:?}");
        assert!(node.run(caller.get(b"b", None, Consistency::Local)).is_ok());
    }
    let unknown = with_names(&node, &["gateway", "spiffe://example.org/billing"], None);
    assert_eq!(auth_error(put(&node, &unknown, "b")), AuthError::Denied);
    assert_eq!(auth_error(node.run(unknown.status())), AuthError::Denied);
    assert_eq!(auth_error(node.run(unknown.ensure_authenticated())), AuthError::Denied);
    assert_eq!(auth_error(put(&node, &with_names(&node, &[], None), "b")), AuthError::Anonymous);

    let token = log_in(&node, "prom", "prom").unwrap();
    let other = with_names(&node, &["bob"], Some(&token));
    assert_eq!(auth_error(put(&node, &other, "b")), AuthError::Denied, "the token takes precedence");
    let bad = with_names(&node, &["bob"], Some("bad"));
    assert_eq!(
        auth_error(put(&node, &bad, "b")),
        AuthError::InvalidToken,
        "even an invalid token takes precedence"
    );

    // An existing connection picks up a user that is added later.
    let root = with_names(&node, &["root"], None);
    node.run(root.add_user("spiffe://example.org/billing".to_owned(), None)).unwrap();
    assert!(node.run(unknown.status()).is_ok());
}

#[test]
fn jwt_is_valid_until_auth_store_changes() {
    let dir = tempfile::tempdir().unwrap();
    let options = jwt_options(dir.path());
    let node = with_auth(|config| config.security.auth_token.clone_from(&options));
    let log_in = || log_in(&node, "bob", "bob").unwrap();
    let token = log_in();
    let bob = with_token(&node, &token);
    put(&node, &bob, "b").unwrap();
    assert_eq!(auth_error(put(&node, &bob, "c")), AuthError::Denied);
    assert_eq!(
        auth_error(put(&node, &with_token(&node, &format!("{token}x")), "b")),
        AuthError::InvalidToken
    );

    let root = with_names(&node, &["root"], None);
    node.run(root.change_auth(AuthChange::AddRole { name: "other".to_owned() })).unwrap();
    assert_eq!(auth_error(put(&node, &bob, "b")), AuthError::OldRevision);
    assert_eq!(auth_error(node.run(bob.ensure_authenticated())), AuthError::OldRevision);
    assert_eq!(
        auth_error(node.run(bob.status())),
        AuthError::OldRevision,
        "the token is outdated for every request"
    );
    let watched = node.run(bob.watches().create(WatchRequest::new(KeyRange::One("b".into()))));
    let is_old = matches!(watched, Err(WatchCallError::Failed(Error::Auth(AuthError::OldRevision))));
    assert!(is_old, "{watched:?}");
    put(&node, &with_token(&node, &log_in()), "b").unwrap();

    // A token from a later auth revision, as after a restore.
    let signed = JwtProvider::from_options(&options).unwrap().unwrap();
    let later = signed.sign_for_tests("bob", 1_000);
    assert_eq!(auth_error(put(&node, &with_token(&node, &later), "b")), AuthError::OldRevision);
}

#[test]
fn jwt_signing_key_can_impersonate_any_user() {
    let dir = tempfile::tempdir().unwrap();
    let options = jwt_options(dir.path());
    let node = with_auth(|config| config.security.auth_token.clone_from(&options));
    let (_, revision) = node.run(node.anonymous().auth_status()).unwrap();
    let thief = JwtProvider::from_options(&options).unwrap().unwrap();
    put(&node, &with_token(&node, &thief.sign_for_tests(ROOT, revision)), "c").unwrap();
}

#[test]
fn operator_token_can_create_administrator() {
    let node = with_auth(|_| {});
    node.replica.service.set_operator_token("operator".to_owned());
    let operator = with_token(&node, "operator");
    node.run(operator.add_user("eve".to_owned(), None)).unwrap();
    let eve = with_names(&node, &["eve"], None);
    assert_eq!(auth_error(put(&node, &eve, "c")), AuthError::Denied);
    let grant = AuthChange::GrantRole { user: "eve".to_owned(), role: ROOT.to_owned() };
    node.run(operator.change_auth(grant)).unwrap();
    put(&node, &eve, "c").unwrap();
}

#[test]
fn wrong_password_and_unknown_user_are_indistinguishable() {
    let node = with_auth(|_| {});
    for name in ["bob", "nobody"] {
        let result = log_in(&node, name, "wrong");
        assert_eq!(auth_error(result), AuthError::WrongPassword, "{name}");
    }
}

#[test]
fn passwords_use_etcd_bcrypt_cost_and_unique_salts() {
    let node = single_voter();
    let caller = node.anonymous();
    let hash = |name: &str| {
        node.run(caller.add_user(name.to_owned(), Some("password".to_owned()))).unwrap();
        let auth_store = node.run(caller.auth_store()).unwrap();
        auth_store.user(name).unwrap().hash.clone()
    };
    let (one, other) = (hash("one"), hash("other"));
    assert!(one.starts_with("$2a$10$") && other.starts_with("$2a$10$"), "{one} {other}");
    assert_ne!(one, other);
}

#[test]
fn etcd_snapshot_has_password_hashes_but_no_tokens() {
    let node = with_auth(|_| {});
    let token = log_in(&node, "bob", "bob").unwrap();
    let (secret_part, _) = token.rsplit_once('.').unwrap();
    let root = with_names(&node, &["root"], None);
    let auth_store = node.run(root.auth_store()).unwrap();

    let export = node.run(root.etcd_export()).unwrap();
    let mut snapshot = node.run(export.create()).unwrap();
    let chunks = std::iter::from_fn(|| node.run(snapshot.next_chunk()).unwrap());
    let bytes: Vec<_> = chunks.flat_map(|chunk| chunk.bytes).collect();
    let holds = |text: &str| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    assert!(holds(&auth_store.user("bob").unwrap().hash));
    assert!(!holds(secret_part) && !holds(auth_store.peer_key().unwrap()));

    let all = RangeRequest::new(KeyRange::all());
    let (_, found) = node.run(root.read(all, Consistency::Linearizable)).unwrap();
    assert!(found.items.is_empty());
}

#[test]
fn denial_names_the_user_and_the_permission_but_no_key_of_a_lease() {
    let node = with_auth(|_| {});
    let (root, bob) = (with_names(&node, &[ROOT], None), with_names(&node, &["bob"], None));
    node.run(root.lease_grant(7, 3_600)).unwrap();
    let attach =
        |key: &'static str| Command::new(Write::Put { key: key.into(), value: "v".into(), lease: 7 });
    node.run(root.write(attach("hidden"))).unwrap();
    for (error, lacks) in [
        (node.run(bob.write(attach("c"))).unwrap_err(), r#"write permission on key "c""#),
        (node.run(bob.write(attach("b"))).unwrap_err(), "write permission on a key of lease 7"),
        (
            node.run(bob.range(RangeQuery::ALL, Consistency::Local)).unwrap_err(),
            "read permission on all keys",
        ),
        (
            node.run(bob.may_manage()).unwrap_err(),
            r#"admin permission on the cluster, which needs the role "root""#,
        ),
    ] {
        assert_eq!(error.to_string(), format!(r#"permission denied: user "bob" has no {lacks}"#));
        assert_eq!(kvorum_core::grpc_status::from_error(&error).message(), "etcdserver: permission denied");
    }
}

#[test]
fn monitoring_role_sees_members_and_alarms_but_no_keys_or_hashes() {
    let node = with_auth(|_| {});
    let (prom, bob) = (with_names(&node, &["prom"], None), with_names(&node, &["bob"], None));
    assert_eq!(auth_error(node.run(prom.hash_at(0))), AuthError::Denied);
    assert!(node.run(prom.status()).is_ok());
    assert!(node.run(prom.members()).is_ok());
    assert!(node.run(prom.alarms()).is_ok());
    assert_eq!(auth_error(node.run(bob.hash_at(0))), AuthError::Denied);
    assert_eq!(auth_error(node.run(prom.get(b"b", None, Consistency::Local))), AuthError::Denied);
    assert_eq!(auth_error(node.run(prom.auth_store())), AuthError::Denied);
    assert_eq!(auth_error(node.run(prom.may_manage())), AuthError::Denied);
}

/// Like [`with_auth`], plus a user `slow` whose password check takes far longer than a write.
fn with_slow_user() -> Node {
    let node = with_auth(|_| {});
    let root = with_names(&node, &[ROOT], None);
    node.run(root.add_user_with_hash("slow".to_owned(), bcrypt::hash("slow", 10).unwrap())).unwrap();
    node
}

fn begin_login(node: &Node, name: &'static str, password: String) -> JoinHandle<Result<String, Error>> {
    let service = Arc::clone(&node.replica.service);
    node.runtime.spawn(async move { service.log_in(name, &password, None, TokenSharing::Shared).await })
}

#[test]
fn password_guess_flood_does_not_block_other_users() {
    let node = with_slow_user();
    // Checking all of them would take most of a minute.
    let guesses: Vec<_> = (0..1_300).map(|guess| begin_login(&node, "slow", guess.to_string())).collect();
    let waiting = || guesses.iter().filter(|guess| !guess.is_finished()).count();
    // The last guesses are rejected only once the queue is full.
    eventually(|| waiting() <= 1_024);

    let bob = with_token(&node, &log_in(&node, "bob", "bob").unwrap());
    for _ in 0..20 {
        put(&node, &bob, "b").unwrap();
    }
    assert!(waiting() > 0, "the other requests waited for the guesses");
    guesses.iter().for_each(JoinHandle::abort);
}

#[test]
fn concurrent_logins_share_one_token() {
    let node = with_slow_user();
    let logins: Vec<_> = (0..200).map(|_| begin_login(&node, "slow", "slow".to_owned())).collect();
    let tokens: BTreeSet<_> = logins.into_iter().map(|login| node.run(login).unwrap().unwrap()).collect();
    // On a busy machine, some logins may arrive after the first check has finished.
    assert!(tokens.len() < 100, "{}", tokens.len());
    assert_eq!(node.replica.state_machine.tokens().len(), tokens.len());
    assert!(!tokens.contains(&log_in(&node, "slow", "slow").unwrap()));
}

#[test]
fn concurrent_logins_that_may_log_out_get_their_own_tokens() {
    let node = with_slow_user();
    let log_in = |_| {
        let service = Arc::clone(&node.replica.service);
        node.runtime.spawn(async move { service.log_in("slow", "slow", None, TokenSharing::Own).await })
    };
    let logins: Vec<_> = (0..40).map(log_in).collect();
    let tokens: Vec<_> = logins.into_iter().map(|login| node.run(login).unwrap().unwrap()).collect();

    assert!(node.run(with_token(&node, &tokens[0]).log_out()).unwrap().is_ended);
    let valid = tokens.iter().filter(|token| node.run(with_token(&node, token).may_view_status()).is_ok());
    assert_eq!(valid.count(), 39);
}

#[test]
fn password_check_is_bounded_by_client_deadline_not_request_timeout() {
    let node = with_slow_user();
    let with = |password: String| {
        let login = Some(("slow".to_owned(), password));
        node.replica
            .service
            .caller(Credentials { login, ..Credentials::default() })
            .with_timeout(Duration::ZERO)
    };
    node.run(with("slow".to_owned()).status()).unwrap();
    // On a busy machine, a check may finish before the timeout is polled.
    let times_out = |guess: u8| {
        let impatient = with(guess.to_string()).with_client_deadline(Some(Duration::ZERO));
        matches!(
            node.run(impatient.status()),
            Err(Error::Overloaded { limit: LimitKind::PasswordChecks, .. })
        )
    };
    assert!((0..20).any(times_out));
}

#[test]
fn load_report_lists_only_readable_prefixes() {
    let node = with_auth(|_| {});
    let [root, bob] = [ROOT, "bob"].map(|name| with_names(&node, &[name], None));
    let grant = Permission { keys: KeyRange::prefix("b/"), permission: PermissionType::Read };
    node.run(root.change_auth(AuthChange::GrantKeys { role: "b".to_owned(), grant })).unwrap();
    for key in ["a/1", "b/1/x", "b/2"] {
        put(&node, &root, key).unwrap();
    }
    node.run(bob.get(b"b/2", None, Consistency::Linearizable)).unwrap();
    assert_eq!(auth_error(put(&node, &bob, "b/2")), AuthError::Denied);

    let report = |caller: &Caller| {
        let load = node.run(caller.load_by_prefix()).unwrap();
        let sum = |counts: &[u64]| counts.iter().sum::<u64>();
        let each = load.prefixes.iter().map(|one| {
            let prefix = String::from_utf8_lossy(&one.prefix);
            format!("{prefix} {} read, {} written", sum(&one.reads), sum(&one.writes))
        });
        each.collect::<Vec<_>>()
    };
    let of_b = ["b/ 1 read, 1 written", "b/1/ 0 read, 1 written"];
    assert_eq!(report(&root), [&["a/ 0 read, 1 written"], &of_b[..]].concat());
    assert_eq!(report(&bob), of_b);
    assert_eq!(auth_error(node.run(node.anonymous().load_by_prefix())), AuthError::Anonymous);
}

#[test]
fn peers_are_authenticated_by_required_secret_or_ca() {
    let node = single_voter();
    assert!(!node.run(node.anonymous().status()).unwrap().peers_authenticated);
    // The secret and the CA are each absent, optional or required.
    for (secret, ca, is_authenticated) in [
        (Some(true), None, true),
        (None, Some(true), true),
        (Some(true), Some(false), true),
        (Some(false), Some(true), true),
        (Some(false), Some(false), false),
    ] {
        let mut security = node.replica.service.node.config.security.clone();
        security.cluster_secret = secret.map(|_| SECRET.to_owned().into());
        security.cluster_secret_optional = secret == Some(false);
        security.tls.peers.trusted_ca_file = ca.map(|_| "ca.crt".into());
        security.tls.peers.allows_plaintext = ca == Some(false);
        assert_eq!(security.authenticates_peers(), is_authenticated, "{secret:?} {ca:?}");
    }
}

#[test]
fn remote_user_management_needs_secret_while_auth_is_off() {
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.security.insecure = Some(true);
        config.security.bcrypt_cost = 4;
        config.security.cluster_secret = Some(SECRET.to_owned().into());
    });
    let at = |node: &Node, addr: &str, token: Option<&str>| {
        let client = Client { addr: addr.parse().ok(), ..Client::default() };
        node.replica.service.caller(Credentials { token: token.map(str::to_owned), login: None, client })
    };
    assert!(
        node.run(at(&node, "10.0.0.1:1", None).etcd_export()).is_ok(),
        "there are no password hashes yet"
    );
    node.run(node.anonymous().add_user(ROOT.to_owned(), Some(ROOT.to_owned()))).unwrap();
    for (number, (addr, token, is_allowed)) in [
        ("10.0.0.1:1", None, false),
        ("10.0.0.1:1", Some("wrong"), false),
        ("[::ffff:10.0.0.1]:1", None, false),
        ("[2001:db8::1]:1", None, false),
        ("10.0.0.1:1", Some(SECRET), true),
        ("127.0.0.9:1", None, true),
        ("[::1]:1", None, true),
        ("[::ffff:127.0.0.1]:1", None, true),
        ("a Unix socket", None, true),
    ]
    .into_iter()
    .enumerate()
    {
        let caller = at(&node, addr, token);
        for result in [
            node.run(caller.add_user(format!("user-{number}"), None)),
            node.run(caller.set_password(ROOT.to_owned(), "mine".to_owned())),
            node.run(caller.change_auth(AuthChange::AddRole { name: format!("role-{number}") })),
            node.run(caller.change_auth(AuthChange::Disable)),
            node.run(caller.may_export()),
        ] {
            let is_rejected = matches!(result, Err(Error::Unauthorized(_)));
            assert_eq!((result.is_ok(), is_rejected), (is_allowed, !is_allowed), "{addr}: {result:?}");
        }
        put(&node, &caller, "k").unwrap();
    }
    // Without a secret, any client of an open node may manage users, as in etcd.
    let unsecured = Node::start_single_voter(NOWHERE, |config| config.security.insecure = Some(true));
    unsecured.run(at(&unsecured, "10.0.0.1:1", None).add_user(ROOT.to_owned(), None)).unwrap();
}

#[test]
fn quota_error_shows_usage_only_to_readers_of_its_prefix() {
    let node = with_auth(|_| {});
    let (root, bob) = (with_names(&node, &["root"], None), with_names(&node, &["bob"], None));
    node.run(root.set_quota("b".into(), 1)).unwrap();
    // The first is rejected before it is proposed, and the second by apply.
    for command in
        [Command::put("b", "v"), Command::put("b", "v").only_if(kvorum_core::command::Condition::Absent)]
    {
        for (caller, shown) in [(&root, Some((1, 2))), (&bob, None)] {
            let error = node.run(caller.write(command.clone())).unwrap_err();
            assert!(matches!(error, Error::QuotaExceeded { usage, .. } if usage == shown), "{error}");
        }
    }
}

#[test]
fn anonymous_scraper_gets_data_metrics_only_with_etcd_flags() {
    for has_etcd_flags in [false, true] {
        let node = with_auth(|config| config.etcd = has_etcd_flags.then(Default::default));
        let root = with_names(&node, &["root"], None);
        node.run(root.set_quota("secret-prefix/".into(), 1_000)).unwrap();
        put(&node, &root, "k").unwrap();

        let service = &node.replica.service;
        let visibility = node.run(node.anonymous().metrics_visibility());
        assert_eq!(node.run(service.count_keys(&visibility)), has_etcd_flags.then_some(1));
        let metrics = format!("{:?} {}", service.metrics(&visibility), service.raft_metrics(&visibility));
        assert_eq!(metrics.contains("compacted_revision"), has_etcd_flags);
        assert!(!metrics.contains("secret-prefix") && !metrics.contains(&NOWHERE.to_string()), "{metrics}");
    }
}
