//! Callers are judged where commands are applied, before anything else.

use super::*;
use crate::auth::{AccessChange, Author, Grant, Right};
use crate::keyspace::KeyRange;

fn text(text: &str) -> String {
    text.to_owned()
}

fn change(change: AccessChange) -> Command {
    Command::of(Write::Access(change)).by(Author::Operator)
}

fn add_user(name: &str) -> Command {
    change(AccessChange::AddUser { name: text(name), hash: text("hash"), no_password: false })
}

fn grant_role(user: &str, role: &str) -> Command {
    change(AccessChange::GrantRole { user: text(user), role: text(role) })
}

/// A user as of the revision of the rules that [`guarded`] ends with.
fn by(name: &str) -> Author {
    Author::User { name: text(name), at: GUARDED }
}

const GUARDED: u64 = 8;

/// A machine that requires a login: `bob` may write keys that begin with `b`.
fn guarded() -> Machine {
    let machine = Machine::new();
    let grant = Grant { keys: KeyRange::prefix("b"), permission: Right::Write };
    let outcomes = machine.batch(
        &[
            add_user("root"),
            grant_role("root", "root"),
            add_user("bob"),
            add_user("eve"),
            change(AccessChange::AddRole { name: text("r") }),
            grant_role("bob", "r"),
            change(AccessChange::GrantKeys { role: text("r"), grant }),
            change(AccessChange::Enable),
        ]
        .map(|command| command.encode()),
    );
    assert!(outcomes.iter().all(|outcome| outcome.result == OutcomeResult::Nothing), "{outcomes:?}");
    assert_eq!(stored_rules(machine.store()).unwrap().revision(), GUARDED);
    machine
}

fn refused(refusal: AccessRefusal) -> OutcomeResult {
    OutcomeResult::Rejected(Rejection::Access(refusal))
}

#[test]
fn rules_are_kept_by_the_store() {
    let mut machine = guarded();
    assert_eq!(machine.store().revision(), 1, "they take no revision");
    machine.restart();
    let put = |key: &'static str, author| machine.run(&Command::put(key, "v").by(author)).result;
    assert_eq!(put("b", by("bob")), set(true, 1));
    assert_eq!(put("c", by("bob")), refused(AccessRefusal::Denied));
    assert_eq!(put("b", by("eve")), refused(AccessRefusal::Denied));
    assert_eq!(put("b", by("nobody")), refused(AccessRefusal::InvalidToken));
    assert_eq!(put("b", Author::Anonymous), refused(AccessRefusal::Anonymous));
    assert_eq!((put("c", by("root")), put("d", Author::Operator)), (set(true, 1), set(true, 1)));
}

#[test]
fn a_right_that_was_taken_away_on_the_way_counts_no_more() {
    let machine = guarded();
    let revoke = change(AccessChange::RevokeRole { user: text("bob"), role: text("r") });
    let put = Command::put("b", "v").by(by("bob"));
    let outcomes = machine.batch(&[put.encode(), revoke.encode(), put.encode()]);
    let results: Vec<_> = outcomes.into_iter().map(|outcome| outcome.result).collect();
    assert_eq!(results, [set(true, 1), OutcomeResult::Nothing, refused(AccessRefusal::Denied)]);
}

#[test]
fn no_alarm_and_no_remembered_answer_leads_past_the_rules() {
    let machine = guarded();
    let put = |name| once("token", 1, 100, Command::put("b", "v").by(by(name)));
    assert_eq!(machine.run(&put("bob")).result, set(true, 1));
    assert_eq!(machine.run(&put("bob")).result, set(true, 1), "his own answer");
    assert_eq!(machine.run(&put("eve")).result, refused(AccessRefusal::Denied));
    let another = OutcomeResult::Rejected(Rejection::IdempotencyMismatch);
    assert_eq!(machine.run(&put("root")).result, another, "nobody hears what somebody else was told");
    for kind in [AlarmKind::NoSpace, AlarmKind::Corrupt] {
        machine.run(&Command::of(Write::Alarm { kind, member: 7, raised: true }).by(Author::Operator));
        let denied = machine.run(&Command::put("b", "v").by(by("eve"))).result;
        assert_eq!(denied, refused(AccessRefusal::Denied), "{kind:?}");
        // Who may do what is needed most when something is wrong.
        let name = format!("{kind:?}");
        let added = machine.run(&change(AccessChange::AddRole { name }));
        assert_eq!(added.result, OutcomeResult::Nothing);
        assert_eq!(
            machine.run(&Command::of(Write::Alarm { kind, member: 7, raised: false })).result,
            refused(AccessRefusal::Anonymous)
        );
    }
}

#[test]
fn a_lease_is_ended_by_who_may_write_all_of_its_keys() {
    let machine = guarded();
    let put = |key: &'static str| Write::Put { key: key.into(), value: Bytes::new(), lease: 7 };
    let run = |write, author| machine.run(&Command::of(write).by(author)).result;
    run(Write::LeaseGrant { id: 7, ttl: 60 }, by("eve"));
    run(put("b"), by("bob"));
    assert_eq!(run(Write::LeaseRevoke { id: 7 }, by("eve")), refused(AccessRefusal::Denied));
    run(put("c"), by("root"));
    assert_eq!(run(put("ba"), by("bob")), refused(AccessRefusal::Denied), "c would live on by it");
    assert_eq!(run(Write::LeaseRevoke { id: 7 }, by("bob")), refused(AccessRefusal::Denied));
    assert_eq!(machine.value("b"), Some(Bytes::new()));
    assert_eq!(run(Write::LeaseRevoke { id: 7 }, by("root")), OutcomeResult::LeaseRevoked { more: false });
}

#[test]
fn a_login_makes_a_token_known_unless_the_user_has_changed() {
    let machine = guarded();
    let rules = Arc::new(stored_rules(machine.store()).unwrap());
    let mut access = Access { rules, logins: Vec::new() };
    let mut session = machine.store().begin();
    let mut run =
        |command: &Command| apply_with(&mut session, &mut access, &command.encode()).unwrap().result;
    let login = |name: &str, at| Command::of(Write::Login { name: text(name), token: "t".into(), at });
    assert_eq!(run(&login("bob", GUARDED)), OutcomeResult::Nothing);
    run(&change(AccessChange::SetPassword { name: text("bob"), hash: text("new") }));
    assert_eq!(run(&login("bob", GUARDED)), refused(AccessRefusal::WrongPassword));
    assert_eq!(run(&login("nobody", GUARDED)), refused(AccessRefusal::WrongPassword));
    run(&change(AccessChange::Disable));
    assert_eq!(run(&login("bob", GUARDED + 2)), refused(AccessRefusal::NotEnabled));
    assert_eq!(access.logins, [Login { token: "t".into(), name: text("bob"), at: GUARDED }]);
}
