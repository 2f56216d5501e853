//! Watches on a full replica: tokens, permissions and limits.

use kvorum_core::auth::{AuthChange, AuthError, Permission, PermissionType, ROOT};
use kvorum_core::command::{DeleteOp, Op, Txn};

use super::authentication::{jwt_options, log_in, with_auth, with_names, with_token};
use super::*;
use crate::service::{WatchCallError, Watches};
use crate::watch::{CancelReason, WatchMessage, WatchRequest};

fn key(name: &'static str) -> WatchRequest {
    WatchRequest::new(KeyRange::One(name.into()))
}

#[test]
fn progress_follows_cancellation_of_forbidden_watcher() {
    let node = with_auth(|_| {});
    let root = with_names(&node, &[ROOT], None);
    let permission = Permission { keys: KeyRange::One("c".into()), permission: PermissionType::ReadWrite };
    for change in [
        AuthChange::AddRole { name: "c".to_owned() },
        AuthChange::GrantKeys { role: "c".to_owned(), grant: permission },
        AuthChange::GrantRole { user: "bob".to_owned(), role: "c".to_owned() },
    ] {
        node.run(root.change_auth(change)).unwrap();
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
    let revoke = AuthChange::RevokeRole { user: "bob".to_owned(), role: "c".to_owned() };
    node.run(root.change_auth(revoke)).unwrap();

    let first = node.run(watches.next());
    assert!(
        matches!(first, WatchMessage::Canceled { id: 1, reason: CancelReason::Forbidden(_), .. }),
        "{first:?}"
    );
    assert!(matches!(node.run(watches.next()), WatchMessage::Progress { .. }));
}

/// Checks that a stream with one watcher of `b` cannot create another, and that the first continues.
#[track_caller]
fn assert_only_running_watcher_continues(node: &Node, mut watches: Watches, expected: AuthError) {
    let second = node.run(watches.create(WatchRequest { from: Some(1), ..key("b") }));
    assert!(
        matches!(second, Err(WatchCallError::Failed(Error::Auth(error))) if error == expected),
        "{second:?}"
    );
    node.run(with_names(node, &[ROOT], None).write(Command::put("b", "v"))).unwrap();
    assert!(matches!(node.run(watches.next()), WatchMessage::Created { id: 0, .. }));
    assert!(matches!(node.run(watches.next()), WatchMessage::Events { id: 0, .. }));
}

#[test]
fn expired_token_creates_no_watcher_on_an_open_stream() {
    let node = with_auth(|_| {});
    let mut watches = with_token(&node, &log_in(&node, "bob", "bob").unwrap()).watches();
    node.run(watches.create(key("b"))).unwrap();
    node.replica.state_machine.tokens().set_ttl(Duration::ZERO);
    assert_only_running_watcher_continues(&node, watches, AuthError::InvalidToken);
}

#[test]
fn outdated_signed_token_creates_no_watcher_on_an_open_stream() {
    let dir = tempfile::tempdir().unwrap();
    let node = with_auth(|config| config.security.auth_token = jwt_options(dir.path()));
    let mut watches = with_token(&node, &log_in(&node, "bob", "bob").unwrap()).watches();
    node.run(watches.create(key("b"))).unwrap();
    let change = AuthChange::AddRole { name: "other".to_owned() };
    node.run(with_names(&node, &[ROOT], None).change_auth(change)).unwrap();
    assert_only_running_watcher_continues(&node, watches, AuthError::OldRevision);
}

#[test]
fn fragments_exceed_the_value_limit_by_at_most_512_kib() {
    let node = Node::start_single_voter(NOWHERE, |config| config.limits.max_value_bytes = 200_000);
    let caller = node.anonymous();
    for nth in 0..12 {
        node.run(caller.write(Command::put(format!("k{nth}"), vec![0; 70_000]))).unwrap();
    }
    let mut watches = caller.watches();
    let request = WatchRequest { with_previous: true, fragment: true, ..WatchRequest::new(KeyRange::all()) };
    node.run(watches.create(request)).unwrap();
    let delete = Op::Delete(DeleteOp { keys: KeyRange::all(), want_previous: false });
    node.run(caller.txn(Txn::from_op(delete), None, Consistency::Linearizable)).unwrap();
    node.run(watches.next());
    let WatchMessage::Events { events, more, .. } = node.run(watches.next()) else { panic!("no events") };
    assert_eq!((events.len(), more), (10, true));
}
