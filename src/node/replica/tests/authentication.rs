//! The ways in which callers say who they are: certificates, signed tokens, and built-in roles. And the
//! worth of what somebody may get hold of.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use tokio::task::JoinHandle;

use super::*;
use crate::admission::client_info::Client;
use crate::auth::{AccessChange, AccessRefusal, Grant, MONITORING, ROOT, Right};
use crate::limit::Bound;
use crate::service::{Caller, Credentials, NotWatched};
use crate::watch::WatchRequest;

const SECRET: &str = "5f1d8c0b7a3e49d2b6c4e8f09a7d3b15";

/// A node that requires a login: `root` and `bob`, who may read and write `b`, and `prom`, who may
/// look at the whole. Each has its name as its password.
pub(super) fn guarded(change: impl FnOnce(&mut Config)) -> Node {
    let node = Node::start_alone(NOWHERE, |config| {
        config.security.bcrypt_cost = 4;
        change(config);
    });
    let caller = node.anyone();
    let text = str::to_owned;
    for name in [ROOT, "bob", "prom"] {
        node.run(caller.add_user(text(name), Some(text(name)))).unwrap();
    }
    let grant_role = |user, role| AccessChange::GrantRole { user: text(user), role: text(role) };
    for change in [
        AccessChange::AddRole { name: text("b") },
        AccessChange::GrantKeys {
            role: text("b"),
            grant: Grant { keys: KeyRange::One("b".into()), permission: Right::ReadWrite },
        },
        grant_role("bob", "b"),
        grant_role("prom", MONITORING),
        grant_role(ROOT, ROOT),
        AccessChange::Enable,
    ] {
        node.run(caller.change_access(change)).unwrap();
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

/// The options for signed tokens, whose key is in a file in `dir`.
pub(super) fn signing(dir: &Path) -> String {
    let key = dir.join("key");
    std::fs::write(&key, "a secret").unwrap();
    format!("jwt,sign-method=HS256,priv-key={}", key.display())
}

#[track_caller]
fn refused<T: std::fmt::Debug>(answer: Result<T, Error>) -> AccessRefusal {
    match answer {
        Err(Error::Access(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

pub(super) fn log_in(node: &Node, name: &str, password: &str) -> Result<String, Error> {
    node.run(node.replica.service.log_in(name, password, None))
}

fn put(node: &Node, caller: &Caller, key: &'static str) -> Result<(), Error> {
    node.run(caller.write(Command::put(key, "v"))).map(drop)
}

#[test]
fn the_first_name_of_a_certificate_that_is_a_users_counts_if_nothing_else_was_shown() {
    let node = guarded(|_| {});
    for names in [&["bob"][..], &["gateway", "bob"], &["bob", "root"]] {
        let caller = with_names(&node, names, None);
        put(&node, &caller, "b").unwrap();
        assert_eq!(refused(put(&node, &caller, "c")), AccessRefusal::Denied, "{names:?}");
        assert!(node.run(caller.get(b"b", None, Consistency::Local)).is_ok());
    }
    let nobody = with_names(&node, &["gateway", "spiffe://example.org/billing"], None);
    assert_eq!(refused(put(&node, &nobody, "b")), AccessRefusal::Denied);
    assert_eq!(refused(node.run(nobody.status())), AccessRefusal::Denied);
    assert_eq!(refused(put(&node, &with_names(&node, &[], None), "b")), AccessRefusal::Anonymous);

    let token = log_in(&node, "prom", "prom").unwrap();
    let other = with_names(&node, &["bob"], Some(&token));
    assert_eq!(refused(put(&node, &other, "b")), AccessRefusal::Denied, "the token wins");
    let bad = with_names(&node, &["bob"], Some("bad"));
    assert_eq!(refused(put(&node, &bad, "b")), AccessRefusal::InvalidToken, "a bad one too");

    // A user who is added later is found by the same connection.
    let root = with_names(&node, &["root"], None);
    node.run(root.add_user("spiffe://example.org/billing".to_owned(), None)).unwrap();
    assert!(node.run(nobody.status()).is_ok());
}

#[test]
fn a_signed_token_is_good_until_the_rules_change() {
    let dir = tempfile::tempdir().unwrap();
    let options = signing(dir.path());
    let node = guarded(|config| config.security.auth_token.clone_from(&options));
    let log_in = || log_in(&node, "bob", "bob").unwrap();
    let token = log_in();
    let bob = with_token(&node, &token);
    put(&node, &bob, "b").unwrap();
    assert_eq!(refused(put(&node, &bob, "c")), AccessRefusal::Denied);
    assert_eq!(
        refused(put(&node, &with_token(&node, &format!("{token}x")), "b")),
        AccessRefusal::InvalidToken
    );

    let root = with_names(&node, &["root"], None);
    node.run(root.change_access(AccessChange::AddRole { name: "other".to_owned() })).unwrap();
    assert_eq!(refused(put(&node, &bob, "b")), AccessRefusal::OldRevision);
    assert_eq!(refused(node.run(bob.status())), AccessRefusal::OldRevision, "for every call");
    let watched = node.run(bob.watches().create(WatchRequest::of(KeyRange::One("b".into()))));
    let is_old = matches!(watched, Err(NotWatched::Failed(Error::Access(AccessRefusal::OldRevision))));
    assert!(is_old, "{watched:?}");
    put(&node, &with_token(&node, &log_in()), "b").unwrap();

    // Of a state that this cluster does not have any more.
    let signed = SignedTokens::of_options(&options).unwrap().unwrap();
    let later = signed.sign_for_tests("bob", 1_000);
    assert_eq!(refused(put(&node, &with_token(&node, &later), "b")), AccessRefusal::OldRevision);
}

#[test]
fn who_has_the_key_of_signed_tokens_may_be_any_user() {
    let dir = tempfile::tempdir().unwrap();
    let options = signing(dir.path());
    let node = guarded(|config| config.security.auth_token.clone_from(&options));
    let (_, revision) = node.run(node.anyone().access_status()).unwrap();
    let thief = SignedTokens::of_options(&options).unwrap().unwrap();
    put(&node, &with_token(&node, &thief.sign_for_tests(ROOT, revision)), "c").unwrap();
}

#[test]
fn an_operators_token_makes_another_administrator() {
    let node = guarded(|_| {});
    node.replica.service.trust_operator("operator".to_owned());
    let operator = with_token(&node, "operator");
    node.run(operator.add_user("eve".to_owned(), None)).unwrap();
    let eve = with_names(&node, &["eve"], None);
    assert_eq!(refused(put(&node, &eve, "c")), AccessRefusal::Denied);
    let grant = AccessChange::GrantRole { user: "eve".to_owned(), role: ROOT.to_owned() };
    node.run(operator.change_access(grant)).unwrap();
    put(&node, &eve, "c").unwrap();
}

#[test]
fn a_wrong_password_and_a_name_that_nobody_has_are_answered_alike() {
    let node = guarded(|_| {});
    for name in ["bob", "nobody"] {
        let answer = log_in(&node, name, "wrong");
        assert_eq!(refused(answer), AccessRefusal::WrongPassword, "{name}");
    }
}

#[test]
fn passwords_are_hashed_at_etcds_cost_and_each_with_a_salt_of_its_own() {
    let node = alone();
    let caller = node.anyone();
    let hash = |name: &str| {
        node.run(caller.add_user(name.to_owned(), Some("password".to_owned()))).unwrap();
        let rules = node.run(caller.rules()).unwrap();
        rules.user(name).unwrap().hash.clone()
    };
    let (one, other) = (hash("one"), hash("other"));
    assert!(one.starts_with("$2a$10$") && other.starts_with("$2a$10$"), "{one} {other}");
    assert_ne!(one, other);
}

#[test]
fn a_snapshot_for_etcd_holds_hashes_and_no_token_and_users_are_no_keys() {
    let node = guarded(|_| {});
    let token = log_in(&node, "bob", "bob").unwrap();
    let (letters, _) = token.rsplit_once('.').unwrap();
    let root = with_names(&node, &["root"], None);
    let rules = node.run(root.rules()).unwrap();

    let export = node.run(root.etcd_export()).unwrap();
    let snapshot = node.run(export.make()).unwrap();
    let mut bytes = vec![0; usize::try_from(snapshot.size).unwrap()];
    snapshot.file.read_exact_at(&mut bytes, 0).unwrap();
    let holds = |text: &str| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    assert!(holds(&rules.user("bob").unwrap().hash));
    assert!(!holds(letters) && !holds(rules.members_key().unwrap()));

    let all = RangeRequest::of(KeyRange::all());
    let (_, found) = node.run(root.read(all, Consistency::Linearizable)).unwrap();
    assert!(found.items.is_empty());
}

#[test]
fn the_monitoring_role_sees_members_and_alarms_and_neither_key_nor_hash() {
    let node = guarded(|_| {});
    let (prom, bob) = (with_names(&node, &["prom"], None), with_names(&node, &["bob"], None));
    assert_eq!(refused(node.run(prom.hash_at(0))), AccessRefusal::Denied);
    assert!(node.run(prom.status()).is_ok());
    assert!(node.run(prom.members()).is_ok());
    assert!(node.run(prom.alarms()).is_ok());
    assert_eq!(refused(node.run(bob.hash_at(0))), AccessRefusal::Denied);
    assert_eq!(refused(node.run(prom.get(b"b", None, Consistency::Local))), AccessRefusal::Denied);
    assert_eq!(refused(node.run(prom.rules())), AccessRefusal::Denied);
    assert_eq!(refused(node.run(prom.may_manage())), AccessRefusal::Denied);
}

/// A guarded node with a user `slow`, whose check takes many times what a write does.
fn with_a_slow_user() -> Node {
    let node = guarded(|_| {});
    let root = with_names(&node, &[ROOT], None);
    node.run(root.add_user_with_hash("slow".to_owned(), bcrypt::hash("slow", 10).unwrap())).unwrap();
    node
}

fn begin_login(node: &Node, name: &'static str, password: String) -> JoinHandle<Result<String, Error>> {
    let service = Arc::clone(&node.replica.service);
    node.runtime.spawn(async move { service.log_in(name, &password, None).await })
}

#[test]
fn writes_and_logins_of_others_go_on_while_more_guesses_wait_than_may() {
    let node = with_a_slow_user();
    // All of them together take the better part of a minute.
    let guesses: Vec<_> = (0..1_300).map(|guess| begin_login(&node, "slow", guess.to_string())).collect();
    let waiting = || guesses.iter().filter(|guess| !guess.is_finished()).count();
    // The last ones find no place to wait, so that all the others have theirs.
    eventually(|| waiting() <= 1_024);

    let bob = with_token(&node, &log_in(&node, "bob", "bob").unwrap());
    for _ in 0..20 {
        put(&node, &bob, "b").unwrap();
    }
    assert!(waiting() > 0, "the others have waited for the guesses");
    guesses.iter().for_each(JoinHandle::abort);
}

#[test]
fn logins_that_are_checked_together_make_one_token() {
    let node = with_a_slow_user();
    let logins: Vec<_> = (0..200).map(|_| begin_login(&node, "slow", "slow".to_owned())).collect();
    let tokens: BTreeSet<_> = logins.into_iter().map(|login| node.run(login).unwrap().unwrap()).collect();
    // A busy machine may let some come after the first check.
    assert!(tokens.len() < 100, "{}", tokens.len());
    assert_eq!(node.replica.store.tokens().len(), tokens.len());
    assert!(!tokens.contains(&log_in(&node, "slow", "slow").unwrap()));
}

#[test]
fn a_password_is_waited_for_beyond_the_time_of_a_request_and_no_longer_than_its_caller_stays() {
    let node = with_a_slow_user();
    let with = |password: String| {
        let login = Some(("slow".to_owned(), password));
        node.replica.service.caller(Credentials { login, ..Credentials::default() }).within(Duration::ZERO)
    };
    node.run(with("slow".to_owned()).status()).unwrap();
    // A busy machine may end a check before it looks at the time.
    let is_refused_in_time = |guess: u8| {
        let hasty = with(guess.to_string()).staying(Some(Duration::ZERO));
        matches!(node.run(hasty.status()), Err(Error::Overloaded { bound: Bound::Logins, .. }))
    };
    assert!((0..20).any(is_refused_in_time));
}

#[test]
fn the_load_is_told_of_prefixes_that_the_caller_may_read() {
    let node = guarded(|_| {});
    let [root, bob] = [ROOT, "bob"].map(|name| with_names(&node, &[name], None));
    let grant = Grant { keys: KeyRange::prefix("b/"), permission: Right::Read };
    node.run(root.change_access(AccessChange::GrantKeys { role: "b".to_owned(), grant })).unwrap();
    for key in ["a/1", "b/1/x", "b/2"] {
        put(&node, &root, key).unwrap();
    }
    node.run(bob.get(b"b/2", None, Consistency::Linearizable)).unwrap();
    assert_eq!(refused(put(&node, &bob, "b/2")), AccessRefusal::Denied);

    let told = |caller: &Caller| {
        let load = node.run(caller.load_by_prefix()).unwrap();
        let sum = |counts: &[u64]| counts.iter().sum::<u64>();
        let each = load.prefixes.iter().map(|one| {
            let prefix = String::from_utf8_lossy(&one.prefix);
            format!("{prefix} {} read, {} written", sum(&one.reads), sum(&one.writes))
        });
        each.collect::<Vec<_>>()
    };
    let of_b = ["b/ 1 read, 1 written", "b/1/ 0 read, 1 written"];
    assert_eq!(told(&root), [&["a/ 0 read, 1 written"], &of_b[..]].concat());
    assert_eq!(told(&bob), of_b);
    assert_eq!(refused(node.run(node.anyone().load_by_prefix())), AccessRefusal::Anonymous);
}

#[test]
fn members_are_proven_by_a_secret_or_an_authority_unless_that_is_optional() {
    let node = alone();
    assert!(!node.run(node.anyone().status()).unwrap().peers_authenticated);
    // The secret and the authority, each absent, optional or demanded.
    for (secret, authority, is_proven) in [
        (Some(true), None, true),
        (None, Some(true), true),
        (Some(true), Some(false), true),
        (Some(false), Some(true), true),
        (Some(false), Some(false), false),
    ] {
        let mut security = node.replica.service.node.config.security.clone();
        security.cluster_secret = secret.map(|_| SECRET.to_owned().into());
        security.cluster_secret_optional = secret == Some(false);
        security.tls.peers.trusted_ca_file = authority.map(|_| "ca.crt".into());
        security.tls.peers.allows_plaintext = authority == Some(false);
        assert_eq!(security.proves_members(), is_proven, "{secret:?} {authority:?}");
    }
}

#[test]
fn users_and_their_hashes_need_the_secret_from_beyond_loopback_while_nobody_is_asked() {
    let node = Node::start_alone(NOWHERE, |config| {
        config.security.bcrypt_cost = 4;
        config.security.cluster_secret = Some(SECRET.to_owned().into());
    });
    let at = |node: &Node, addr: &str, token: Option<&str>| {
        let client = Client { addr: addr.parse().ok(), ..Client::default() };
        node.replica.service.caller(Credentials { token: token.map(str::to_owned), login: None, client })
    };
    assert!(node.run(at(&node, "10.0.0.1:1", None).etcd_export()).is_ok(), "it holds no hash yet");
    node.run(node.anyone().add_user(ROOT.to_owned(), Some(ROOT.to_owned()))).unwrap();
    for (number, (addr, token, is_allowed)) in [
        ("10.0.0.1:1", None, false),
        ("10.0.0.1:1", Some("wrong"), false),
        ("[::ffff:10.0.0.1]:1", None, false),
        ("[2001:db8::1]:1", None, false),
        ("10.0.0.1:1", Some(SECRET), true),
        ("127.0.0.9:1", None, true),
        ("[::1]:1", None, true),
        ("[::ffff:127.0.0.1]:1", None, true),
        ("a socket of the machine", None, true),
    ]
    .into_iter()
    .enumerate()
    {
        let caller = at(&node, addr, token);
        for answer in [
            node.run(caller.add_user(format!("user-{number}"), None)),
            node.run(caller.set_password(ROOT.to_owned(), "mine".to_owned())),
            node.run(caller.change_access(AccessChange::AddRole { name: format!("role-{number}") })),
            node.run(caller.change_access(AccessChange::Disable)),
            node.run(caller.may_export()),
        ] {
            let is_refused = matches!(answer, Err(Error::Unauthorized(_)));
            assert_eq!((answer.is_ok(), is_refused), (is_allowed, !is_allowed), "{addr}: {answer:?}");
        }
        put(&node, &caller, "k").unwrap();
    }
    // Without a secret everybody may, as in etcd.
    let open = alone();
    open.run(at(&open, "10.0.0.1:1", None).add_user(ROOT.to_owned(), None)).unwrap();
}
