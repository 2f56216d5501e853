//! Watchers of a node that has authentication enabled.

use super::identity::{guarded, with_names};
use super::*;
use crate::access::{AccessChange, Grant, ROOT, Right};
use crate::watch::{CancelReason, WatchMessage, WatchRequest};

fn key(name: &'static str) -> WatchRequest {
    WatchRequest::of(KeyRange::One(name.into()))
}

#[test]
fn progress_follows_the_cancellation_of_a_watcher_whose_events_are_withheld() {
    let node = guarded(|_| {});
    let root = with_names(&node, &[ROOT], None);
    let grant = Grant { keys: KeyRange::One("c".into()), right: Right::ReadWrite };
    for change in [
        AccessChange::AddRole { name: "c".to_owned() },
        AccessChange::GrantKeys { role: "c".to_owned(), grant },
        AccessChange::GrantRole { user: "bob".to_owned(), role: "c".to_owned() },
    ] {
        node.run(root.change_access(change)).unwrap();
    }
    let (mut watches, mut witness) = (with_names(&node, &["bob"], None).watches(), root.watches());
    for name in ["b", "c"] {
        node.run(watches.create(key(name))).unwrap();
        assert!(matches!(node.run(watches.next()), WatchMessage::Created { .. }));
    }
    node.run(witness.create(key("c"))).unwrap();
    node.run(root.write(Command::put("c", "v"))).unwrap();
    // Once the witness has the event, it is in bob's queue too, and his progress is queued behind it.
    while !matches!(node.run(witness.next()), WatchMessage::Events { .. }) {}
    watches.request_progress();
    let revoke = AccessChange::RevokeRole { user: "bob".to_owned(), role: "c".to_owned() };
    node.run(root.change_access(revoke)).unwrap();

    let first = node.run(watches.next());
    assert!(
        matches!(first, WatchMessage::Canceled { id: 1, reason: CancelReason::Forbidden(_), .. }),
        "{first:?}"
    );
    assert!(matches!(node.run(watches.next()), WatchMessage::Progress { .. }));
}
