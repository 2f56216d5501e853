use super::*;
use crate::auth::AuthChange;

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
