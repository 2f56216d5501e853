//! One caller's watchers leave memory and catch-up to the others.

use kvorum_core::memory_budget::FlowKey;

use super::*;
use crate::watch::CreateWatchError;

fn session_of(fixture: &Fixture, user: &str) -> WatchSession {
    let mut session = fixture.session();
    session.charge_to(FlowKey::user(user));
    session
}

#[test]
fn watchers_and_long_keys_have_a_reserve_for_other_callers() {
    let fixture =
        Fixture::new(WatchOptions { max_watchers: 20, key_bytes: 10_000, ..WatchOptions::default() });
    let ([mut greedy, mut modest], long) =
        (["greedy", "modest"].map(|user| session_of(&fixture, user)), "k".repeat(1_128));
    let mut fill = |key| (0..100).find_map(|created| Some((created, greedy.create(one(key)).err()?)));
    assert_eq!(fill(&long), Some((10, CreateWatchError::KeysTooLarge)));
    assert_eq!(fill("k"), Some((10, CreateWatchError::TooMany { limit: 20 })));
    modest.create(one(&long)).unwrap();
    drop((greedy, modest));
    assert_eq!(fixture.hub.budgets.charged_bytes(), 0);
}

#[tokio::test]
async fn unread_sessions_retain_bounded_memory_and_lose_nothing() {
    let fixture = Fixture::new(WatchOptions { retained_bytes: 55_000, ..WatchOptions::default() });
    let watch_and_put = |user, key: String| {
        let mut session = session_of(&fixture, user);
        session.create(one(&key)).unwrap();
        drain(&mut session);
        fixture.write(&[(key.as_bytes(), Some(&[0; 10_000]))]);
        fixture.settle();
        // The message is taken, but never sent.
        (session.try_next().is_some(), session)
    };
    let (served, mut parked): (Vec<_>, Vec<_>) =
        (0..8).map(|key| watch_and_put("greedy", key.to_string())).partition(|(is_served, _)| *is_served);
    assert_eq!(served.len(), 5);
    assert!(watch_and_put("modest", "k".to_owned()).0);
    drop(served);
    for (_, session) in &mut parked {
        // Nothing notifies it of the free memory.
        session.readable().await;
        session.readable().await;
        assert!(session.try_next().is_none());
        fixture.settle();
        assert_eq!(delivered(&drain(session)).len(), 1);
    }
}

#[test]
fn revision_is_charged_once_for_all_sessions_of_a_caller() {
    let fixture = Fixture::new(WatchOptions::default());
    let mut sessions: Vec<_> = (0..100).map(|_| session_of(&fixture, "sole")).collect();
    for session in &mut sessions {
        session.create(one("k")).unwrap();
    }
    fixture.write(&[(b"k", Some(&[0; 10_000]))]);
    fixture.settle();
    assert_eq!(fixture.hub.budgets.charged_bytes() / 10_000, 1);
}
