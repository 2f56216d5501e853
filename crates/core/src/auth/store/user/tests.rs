//! Tests which logins a logout and a password rotation withdraw.

use super::*;
use crate::auth::{AuthChange, AuthStore};

fn changed(store: &AuthStore, change: &AuthChange) -> AuthStore {
    store.with_change(change).unwrap().unwrap()
}

fn with_bob() -> AuthStore {
    let add = AuthChange::AddUser { name: "bob".to_owned(), hash: "first".to_owned(), no_password: false };
    changed(&AuthStore::default(), &add)
}

fn reloaded(store: &AuthStore) -> AuthStore {
    AuthStore::decode(store.encode().unwrap().into()).unwrap()
}

fn token(number: usize) -> TokenId {
    TokenId::of(&(number as u64).to_le_bytes())
}

#[test]
fn logout_ends_one_token_and_keeps_revision_and_hash() {
    let before = with_bob();
    let after = reloaded(&before.with_ended_token("bob", token(1)).unwrap());
    let proofs = [Proof::Token(token(1)), Proof::Token(token(2)), Proof::Password, Proof::Certificate];
    assert_eq!(proofs.map(|proof| after.accepts("bob", before.revision(), proof)), [false, true, true, true]);
    assert_eq!((after.version(), after.hash()), (before.version(), before.hash()));
    assert!(
        after.with_ended_token("bob", token(1)).is_none()
            && after.with_ended_token("eve", token(1)).is_none()
    );
}

#[test]
fn only_the_latest_ended_tokens_take_space() {
    let end = |store: AuthStore, number| store.with_ended_token("bob", token(number)).unwrap();
    let full = (0..MAX_ENDED_TOKENS).fold(with_bob(), end);
    let next = end(full.clone(), MAX_ENDED_TOKENS);
    assert_eq!(next.encode().unwrap().len(), full.encode().unwrap().len());
    assert!((1..=MAX_ENDED_TOKENS).all(|number| !next.accepts("bob", 9, Proof::Token(token(number)))));
}

fn rotate(hash: &str) -> AuthChange {
    AuthChange::RotatePassword { name: "bob".to_owned(), hash: hash.to_owned() }
}

fn drop_old() -> AuthChange {
    AuthChange::DropOldPassword { name: "bob".to_owned() }
}

fn old_login(store: &AuthStore) -> u64 {
    store.user("bob").unwrap().old_password.as_ref().unwrap().login_revision()
}

#[test]
fn dropping_old_password_ends_its_logins_and_no_others() {
    let before = with_bob();
    let during = reloaded(&changed(&before, &rotate("second")));
    let logins = [
        (before.revision(), Proof::Password),
        (old_login(&during), Proof::Token(token(1))),
        (during.revision(), Proof::Token(token(2))),
        (before.revision(), Proof::Certificate),
    ];
    let valid = |store: &AuthStore| logins.map(|(at, proof)| store.accepts("bob", at, proof));
    assert_eq!(valid(&during), [true; 4]);

    let after = reloaded(&changed(&during, &drop_old()));
    assert_eq!(valid(&after), [false, false, true, true]);
    assert_eq!(valid(&changed(&after, &rotate("third"))), [false, false, true, true]);
    assert!(after.with_change(&drop_old()).unwrap().is_none());

    let reset =
        changed(&during, &AuthChange::SetPassword { name: "bob".to_owned(), hash: "other".to_owned() });
    assert_eq!((valid(&reset), reset.user("bob").unwrap().old_password.is_some()), ([false; 4], false));
}

#[test]
fn rotation_needs_exactly_one_password() {
    let during = changed(&with_bob(), &rotate("second"));
    assert_eq!(during.with_change(&rotate("third")).unwrap_err(), AuthError::OldPasswordExists);

    let add = AuthChange::AddUser { name: "bob".to_owned(), hash: String::new(), no_password: true };
    let without = changed(&AuthStore::default(), &add);
    assert_eq!(without.with_change(&rotate("first")).unwrap_err(), AuthError::NoPasswordToKeep);
}

#[test]
fn old_password_survives_auth_disable_but_its_logins_do_not() {
    let enabled = AuthStore { enabled: true, ..changed(&with_bob(), &rotate("second")) };
    let disabled = changed(&enabled, &AuthChange::Disable);
    let logins = [old_login(&enabled), enabled.revision(), old_login(&disabled), disabled.revision()];
    assert_eq!(logins.map(|at| disabled.is_login_valid("bob", at)), [false, false, true, true]);

    let dropped = changed(&disabled, &drop_old());
    assert_eq!(logins.map(|at| dropped.is_login_valid("bob", at)), [false, false, false, true]);
}
