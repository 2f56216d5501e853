//! Fair sharing and rate limits: greedy clients next to well-behaved ones.

use std::net::IpAddr;
use std::sync::mpsc::{SyncSender, sync_channel};

use kvorum_config::{RateLimit, RequestClass};
use kvorum_core::auth::{AuthChange, ROOT};
use kvorum_core::command::{DeleteOp, Op, Outcome, Txn};
use tokio::task::JoinHandle;

use super::*;
use crate::admission::client_info::Client;
use crate::service::{Caller, Credentials};
use crate::watch::{WatchMessage, WatchRequest};

/// Returns a caller with the source address 10.0.0.`last`.
fn from(node: &Node, last: u8) -> Caller {
    let from = Some(IpAddr::from([10, 0, 0, last]));
    node.replica.service.caller(Credentials {
        client: Client { addr: from.map(|ip: std::net::IpAddr| (ip, 50_000).into()), ..Client::default() },
        ..Credentials::default()
    })
}

/// Pauses Raft until the returned sender is dropped, so that no write completes.
fn pause_writes(node: &Node) -> SyncSender<()> {
    let (resume, resume_rx) = sync_channel(1);
    let (paused_tx, paused_rx) = sync_channel(1);
    let raft = node.replica.raft.clone();
    node.runtime.spawn(async move {
        crate::raft_types::with_raft_state(&raft, move |_| {
            paused_tx.send(()).unwrap();
            // Returns when the sender is dropped.
            let _ = resume_rx.recv();
        })
        .await
    });
    paused_rx.recv().unwrap();
    resume
}

/// Starts `count` concurrent writes as `caller`.
fn write(node: &Node, caller: &Caller, count: usize) -> Vec<JoinHandle<Result<Outcome, Error>>> {
    let write = |number| {
        let caller = caller.clone();
        let command = Command::put(format!("key-{number}"), "v");
        node.runtime.spawn(async move { caller.write(command).await })
    };
    (0..count).map(write).collect()
}

#[test]
fn fair_share_sheds_only_the_greedy_client() {
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.security.insecure = Some(true);
        config.limits.max_inflight_requests = 300;
    });
    let waiting = || node.replica.service.etcd_metrics().pending_writes;
    let resume = pause_writes(&node);
    let greedy = write(&node, &from(&node, 1), 400);
    // Each write is either rejected immediately or pending.
    let rejected = || greedy.iter().filter(|write| write.is_finished()).count();
    eventually(|| rejected() + waiting() == 400);
    assert!((1..=399).contains(&rejected()));
    let before = waiting();
    let modest = write(&node, &from(&node, 2), 10);
    eventually(|| waiting() == before + 10);
    assert!(modest.iter().all(|write| !write.is_finished()));
    drop(resume);
    for write in modest {
        node.run(write).unwrap().unwrap();
    }
    for write in greedy {
        match node.run(write).unwrap() {
            Ok(_) => {}
            Err(
                error @ Error::Overloaded { limit: kvorum_core::overload_limit::LimitKind::FairShare, .. },
            ) => {
                assert!(error.to_string().starts_with("client 10.0.0.1 exceeds its fair share "), "{error}");
            }
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(waiting(), 0);
}

#[test]
fn rate_limit_applies_per_caller_and_request_class() {
    let writes = RateLimit {
        user: "*".to_owned(),
        class: Some(RequestClass::Writes),
        per_second: Some(1),
        bytes_per_second: None,
    };
    let node = Node::start_single_voter(NOWHERE, |config| {
        config.security.insecure = Some(true);
        config.limits.rates = vec![writes];
    });
    let write = |caller: &Caller| node.run(caller.write(Command::put("k", "v")));
    for caller in [from(&node, 1), from(&node, 2)] {
        write(&caller).unwrap();
        // On a busy machine one write may take a second, but not every one of many.
        let error = (0..100).find_map(|_| write(&caller).err()).unwrap();
        assert_eq!(error.code(), "throttled");
        let all = RangeRequest::new(KeyRange::all());
        node.run(caller.read(all, Consistency::Linearizable)).unwrap();
        let gone = node.run(caller.lease_revoke(7)).unwrap_err();
        assert!(matches!(gone, Error::LeaseNotFound { id: 7 }), "{gone}");
    }
    // Callers without a connection are internal, and are not rate-limited.
    for _ in 0..3 {
        write(&node.anonymous()).unwrap();
    }
}

#[test]
fn view_must_be_unpinned_only_if_it_is_old_and_compacted_on_a_full_disk() {
    let node = Node::start_single_voter(NOWHERE, |_| {});
    let (caller, store, hour) =
        (node.anonymous(), &node.replica.service.node.state_machine, Duration::from_secs(3_600));
    let [old, new] =
        ["1", "2"].map(|value| node.run(caller.write(Command::put("k", value))).unwrap().revision);
    node.run(caller.compact(new, false)).unwrap();
    assert!(!store.must_unpin(old, hour));
    node.run(caller.set_alarm(Alarm { kind: AlarmKind::NoSpace, member: 1 }, true)).unwrap();
    assert!(
        store.must_unpin(old, hour) && !store.must_unpin(new, hour) && !store.must_unpin(old, Duration::ZERO)
    );
}

#[test]
fn large_revision_ends_when_its_watcher_loses_permission() {
    let node = Node::start_single_voter(NOWHERE, |_| {});
    let caller = node.anonymous();
    node.run(async {
        for key in 0..20 {
            caller.write(Command::put(key.to_string(), vec![0; 1 << 20])).await.unwrap();
        }
        let mut watches = caller.watches();
        watches.create(WatchRequest::new(KeyRange::all())).await.unwrap();
        let delete = Op::Delete(DeleteOp { keys: KeyRange::all(), want_previous: false });
        caller.txn(Txn::from_op(delete), None, Consistency::Linearizable).await.unwrap();
        let _created = watches.next().await;
        let WatchMessage::LargeRevision { mut events, .. } = watches.next().await else {
            panic!("not paged")
        };
        caller.add_user(ROOT.to_owned(), None).await.unwrap();
        caller
            .change_auth(AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() })
            .await
            .unwrap();
        events.next().await.unwrap().unwrap();
        caller.change_auth(AuthChange::Enable).await.unwrap();
        events.next().await.unwrap_err();
    });
}

#[test]
fn only_a_long_lease_listing_waits_for_memory() {
    let node = single_voter();
    let caller = node.anonymous();
    let grant = |count| {
        let grants = (0..count).map(|_| caller.lease_grant(0, 3_600));
        node.run(futures_util::future::try_join_all(grants)).unwrap();
    };
    let budget = caller.memory_budget();
    let take_all = || node.run(budget.acquire(budget.capacity()));

    grant(10);
    let taken = take_all();
    assert_eq!(node.run(caller.leases(Consistency::Local)).unwrap().ids.len(), 10);
    drop(taken);

    grant(590);
    let taken = take_all();
    let listing = node.runtime.spawn(async move { caller.leases(Consistency::Local).await });
    eventually(|| budget.has_waiters() || listing.is_finished());
    assert!(!listing.is_finished());
    drop(taken);
    let list = node.run(listing).unwrap().unwrap();
    assert_eq!(list.ids.len(), 600);
    assert!(budget.reserved() >= size_of_val(list.ids.as_slice()));
}
