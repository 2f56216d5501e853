//! Tests that apply authorizes each command before anything else.

use kvorum_core::auth::{AuthChange, AuthError, Permission, PermissionType, Principal};
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{ScanBudget, VersionsQuery};

use super::*;

fn text(text: &str) -> String {
    text.to_owned()
}

fn change(change: AuthChange) -> Command {
    Command::new(Write::Auth(change)).with_principal(Principal::Operator)
}

fn add_user(name: &str) -> Command {
    change(AuthChange::AddUser { name: text(name), hash: text("hash"), no_password: false })
}

fn grant_role(user: &str, role: &str) -> Command {
    change(AuthChange::GrantRole { user: text(user), role: text(role) })
}

/// Returns a principal authenticated at the final auth revision of [`with_auth`].
fn by(name: &str) -> Principal {
    Principal::user(name, AUTH_REVISION)
}

const AUTH_REVISION: u64 = 8;

/// Returns a machine with authentication enabled, on which `bob` may write keys with the prefix `b`.
fn with_auth() -> Machine {
    let machine = Machine::new();
    let grant = Permission { keys: KeyRange::prefix("b"), permission: PermissionType::Write };
    let outcomes = machine.batch(
        &[
            add_user("root"),
            grant_role("root", "root"),
            add_user("bob"),
            add_user("eve"),
            change(AuthChange::AddRole { name: text("r") }),
            grant_role("bob", "r"),
            change(AuthChange::GrantKeys { role: text("r"), grant }),
            change(AuthChange::Enable),
        ]
        .map(|command| command.encode()),
    );
    assert!(outcomes.iter().all(|outcome| outcome.result == OutcomeResult::Nothing), "{outcomes:?}");
    assert_eq!(load_auth_store(machine.mvcc()).unwrap().revision(), AUTH_REVISION);
    machine
}

fn rejected(denial: AuthError) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::Auth(denial))
}

#[test]
fn auth_store_survives_restart() {
    let mut machine = with_auth();
    assert_eq!(machine.mvcc().revision(), 1, "auth changes consume no revision");
    machine.restart();
    let put =
        |key: &'static str, principal| machine.run(&Command::put(key, "v").with_principal(principal)).result;
    assert_eq!(put("b", by("bob")), set(true, 1));
    assert_eq!(put("c", by("bob")), rejected(AuthError::Denied));
    assert_eq!(put("b", by("eve")), rejected(AuthError::Denied));
    assert_eq!(put("b", by("nobody")), rejected(AuthError::InvalidToken));
    assert_eq!(put("b", Principal::Anonymous), rejected(AuthError::Anonymous));
    assert_eq!((put("c", by("root")), put("d", Principal::Operator)), (set(true, 1), set(true, 1)));
}

#[test]
fn permission_revoked_earlier_in_batch_is_denied() {
    let machine = with_auth();
    let revoke = change(AuthChange::RevokeRole { user: text("bob"), role: text("r") });
    let put = Command::put("b", "v").with_principal(by("bob"));
    let outcomes = machine.batch(&[put.encode(), revoke.encode(), put.encode()]);
    let results: Vec<_> = outcomes.into_iter().map(|outcome| outcome.result).collect();
    assert_eq!(results, [set(true, 1), OutcomeResult::Nothing, rejected(AuthError::Denied)]);
}

#[test]
fn each_renewal_is_authorized_against_the_keys_of_its_lease() {
    let machine = with_auth();
    let run = |write, principal| machine.run(&Command::new(write).with_principal(principal)).result;
    for (id, key) in [(1, "b"), (2, "c")] {
        run(Write::LeaseGrant { id, ttl: 60 }, Principal::Operator);
        run(Write::Put { key: key.into(), value: "v".into(), lease: id }, Principal::Operator);
    }
    run(
        Write::LeaseTick {
            term: TERM,
            clock: 1_000,
            expired: Vec::new(),
            renewed: Vec::new(),
            extra_grace: 0,
        },
        Principal::Anonymous,
    );
    let renew = |principal| run(Write::LeaseRenew { ids: vec![2, 1, 3] }, principal);
    assert_eq!(renew(Principal::Anonymous), rejected(AuthError::Anonymous));
    assert_eq!(renew(by("bob")), OutcomeResult::LeasesRenewed { ttls: vec![-1, 60, 0] });
    let expires_at = |id| machine.mvcc().lease(id).unwrap().unwrap().expires_at;
    assert_eq!(expires_at(1), expires_at(2) + 1_000);
    machine.run(&change(AuthChange::RevokeRole { user: text("bob"), role: text("r") }));
    assert_eq!(renew(by("bob")), OutcomeResult::LeasesRenewed { ttls: vec![-1, -1, 0] });

    // The leader has authorized and acknowledged those in a tick.
    run(
        Write::LeaseTick { term: TERM, clock: 2_000, expired: Vec::new(), renewed: vec![2], extra_grace: 0 },
        Principal::Anonymous,
    );
    assert_eq!(expires_at(2), expires_at(1));
}

#[test]
fn alarms_and_cached_outcomes_do_not_bypass_authorization() {
    let machine = with_auth();
    let put = |name| idempotent("token", 1, 100, Command::put("b", "v").with_principal(by(name)));
    assert_eq!(machine.run(&put("bob")).result, set(true, 1));
    assert_eq!(machine.run(&put("bob")).result, set(true, 1), "a retry returns the cached outcome");
    assert_eq!(machine.run(&put("eve")).result, rejected(AuthError::Denied));
    assert_eq!(machine.run(&put("root")).result, set(false, 2), "another user has its own keys");
    assert_eq!(machine.run(&put("bob")).result, set(true, 1));
    for kind in [AlarmKind::NoSpace, AlarmKind::Corrupt] {
        machine.run(
            &Command::new(Write::Alarm { kind, member: 7, raised: true }).with_principal(Principal::Operator),
        );
        let denied = machine.run(&Command::put("b", "v").with_principal(by("eve"))).result;
        assert_eq!(denied, rejected(AuthError::Denied), "{kind:?}");
        // Auth changes must keep working under an alarm, when they are needed most.
        let name = format!("{kind:?}");
        let added = machine.run(&change(AuthChange::AddRole { name }));
        assert_eq!(added.result, OutcomeResult::Nothing);
        assert_eq!(
            machine.run(&Command::new(Write::Alarm { kind, member: 7, raised: false })).result,
            rejected(AuthError::Anonymous)
        );
    }
}

#[test]
fn lease_revoke_requires_write_permission_on_all_keys() {
    let machine = with_auth();
    let put = |key: &'static str| Write::Put { key: key.into(), value: Bytes::new(), lease: 7 };
    let run = |write, principal| machine.run(&Command::new(write).with_principal(principal)).result;
    run(Write::LeaseGrant { id: 7, ttl: 60 }, by("eve"));
    run(put("b"), by("bob"));
    assert_eq!(run(Write::LeaseRevoke { id: 7 }, by("eve")), rejected(AuthError::Denied));
    run(put("c"), by("root"));
    assert_eq!(run(put("ba"), by("bob")), rejected(AuthError::Denied), "the lease also holds c");
    assert_eq!(run(Write::LeaseRevoke { id: 7 }, by("bob")), rejected(AuthError::Denied));
    assert_eq!(machine.value("b"), Some(Bytes::new()));
    assert_eq!(run(Write::LeaseRevoke { id: 7 }, by("root")), OutcomeResult::LeaseRevoked { more: false });
}

#[test]
fn login_is_rejected_if_user_changed() {
    let machine = with_auth();
    let auth_store = Arc::new(load_auth_store(machine.mvcc()).unwrap());
    let mut auth = AuthBatch { auth_store, tokens: Vec::new() };
    let mut session = machine.mvcc().begin();
    let mut run = |command: &Command| apply_with(&mut session, &mut auth, &command.encode()).unwrap().result;
    let login =
        |name: &str, at| Command::new(Write::Login { name: text(name), token: "t".into(), at, time_ms: 5 });
    assert_eq!(run(&login("bob", AUTH_REVISION)), OutcomeResult::Nothing);
    run(&change(AuthChange::SetPassword { name: text("bob"), hash: text("new") }));
    assert_eq!(run(&login("bob", AUTH_REVISION)), rejected(AuthError::WrongPassword));
    assert_eq!(run(&login("nobody", AUTH_REVISION)), rejected(AuthError::WrongPassword));
    run(&change(AuthChange::Disable));
    assert_eq!(run(&login("bob", AUTH_REVISION + 2)), rejected(AuthError::NotEnabled));
    let token = TokenUse { token: "t".into(), name: text("bob"), at: AUTH_REVISION, idle_ms: 0 };
    assert_eq!(auth.tokens, [TokenChange::Used { token, time_ms: 5, is_stored: false }]);
}

#[test]
fn report_neither_brings_back_a_token_nor_makes_it_older() {
    let token = |token: &'static str| TokenUse {
        token: token.into(),
        name: text("bob"),
        at: AUTH_REVISION,
        idle_ms: 0,
    };
    let login = |token: &'static str| Write::Login {
        name: text("bob"),
        token: token.into(),
        at: AUTH_REVISION,
        time_ms: 50,
    };
    let all = ["ended", "expired", "live", "unknown"];
    let writes = [
        Write::FeatureLevel { term: TERM, level: 2 },
        login("ended"),
        login("expired"),
        login("live"),
        Write::Logout { name: text("bob"), token: "ended".into() },
        Write::TokenActivity { time_ms: 60, used: Vec::new(), expired: vec![token("expired")] },
        Write::TokenActivity { time_ms: 90, used: all.map(token).into(), expired: Vec::new() },
        Write::TokenActivity { time_ms: 10, used: all.map(token).into(), expired: Vec::new() },
    ];

    let proposals = writes.map(|write| Command::new(write).encode());
    for batch_size in [1, proposals.len()] {
        let machine = with_auth();
        for batch in proposals.chunks(batch_size) {
            machine.batch(batch);
        }
        assert_eq!(load_tokens(machine.mvcc(), 100).unwrap(), [TokenUse { idle_ms: 10, ..token("live") }]);
    }
}

#[test]
fn each_revision_of_a_batch_records_its_own_author() {
    let machine = with_auth();
    let attach = |lease| Write::Put { key: "b".into(), value: "v".into(), lease };
    let commands = [
        (Write::LeaseGrant { id: 1, ttl: 5 }, by("bob")),
        (Write::LeaseGrant { id: 2, ttl: 5 }, by("bob")),
        (attach(1), by("bob")),
        (Write::LeaseRevoke { id: 1 }, by("root")),
        (attach(2), Principal::Operator),
        (
            Write::LeaseTick {
                term: TERM,
                clock: 1 << 40,
                expired: vec![2],
                renewed: Vec::new(),
                extra_grace: 0,
            },
            Principal::Anonymous,
        ),
        (Write::Auth(AuthChange::Disable), by("root")),
        (attach(0), Principal::Anonymous),
    ];
    machine.batch(&commands.map(|(write, principal)| Command::new(write).with_principal(principal).encode()));
    let query =
        VersionsQuery { key: "b".into(), before: None, limit: 9, max_bytes: 999, without_values: true };
    let versions = machine.mvcc().versions(&query, &ScanBudget::unlimited()).unwrap().items;
    let authors: Vec<_> = versions.into_iter().rev().map(|it| it.author).collect();
    let known =
        [Author::User(text("bob")), Author::User(text("root")), Author::Operator, Author::LeaseExpiry]
            .map(Some);
    assert_eq!(authors, [&known[..], &[None]].concat());
}

#[test]
fn long_name_of_an_author_is_truncated() {
    let name = "é".repeat(200);
    let command = Command::new(Write::Auth(AuthChange::Disable)).with_principal(by(&name));
    assert_eq!(super::super::author(&command), Some(Author::User(&name[..254])));
}

#[test]
fn lease_limit_holds_in_a_batch_and_after_a_restart_and_gives_a_user_half() {
    let mut machine = with_auth();
    let command = |user, write| Command::new(write).with_principal(by(user)).encode();
    let limit = |limit| command("root", Write::Quota(kvorum_core::command::QuotaChange::Leases { limit }));
    let grant = |user, id| command(user, Write::LeaseGrant { id, ttl: 60 });
    let run = |machine: &Machine, proposals: &[Proposal]| -> Vec<_> {
        let is_over =
            |it: &Outcome| matches!(it.result, OutcomeResult::Rejected(Rejection::TooManyLeases { .. }));
        machine.batch(proposals).iter().map(is_over).collect()
    };
    assert_eq!(machine.mvcc().lease_limit().unwrap(), 1_000_000);
    assert_eq!(
        run(&machine, &[limit(4), grant("bob", 1), grant("bob", 2), grant("bob", 3)]),
        [false, false, false, true]
    );
    assert_eq!(run(&machine, &[grant("bob", 3), grant("eve", 3)]), [true, false]);
    machine.restart();
    let revoke = command("root", Write::LeaseRevoke { id: 1 });
    assert_eq!(run(&machine, &[revoke, grant("bob", 1), grant("bob", 4)]), [false, false, true]);
    assert_eq!(run(&machine, &[grant("root", 4), grant("root", 5), limit(8)]), [false, true, false]);
    assert_eq!(
        run(&machine, &[5, 6, 7, 8, 9].map(|id| grant("root", id))),
        [false, false, false, false, true]
    );
}
