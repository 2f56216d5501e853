//! Callers who ask for too much, beside others who do not.

use std::net::IpAddr;
use std::sync::mpsc::{SyncSender, sync_channel};

use tokio::task::JoinHandle;

use super::*;
use crate::admission::client_info::Client;
use crate::command::Outcome;
use crate::config::{CallKind, RateLimit};
use crate::service::{Caller, Credentials};

/// Somebody who calls from 10.0.0.`last`.
fn from(node: &Node, last: u8) -> Caller {
    let from = Some(IpAddr::from([10, 0, 0, last]));
    node.replica.service.caller(Credentials {
        client: Client { addr: from.map(|ip: std::net::IpAddr| (ip, 50_000).into()), ..Client::default() },
        ..Credentials::default()
    })
}

/// Lets Raft stand still until the answer is dropped: no write has an outcome meanwhile.
fn hold_writes(node: &Node) -> SyncSender<()> {
    let (go_on, held) = sync_channel(1);
    let (stopping, stopped) = sync_channel(1);
    let raft = node.replica.raft.clone();
    node.runtime.spawn(async move {
        crate::raft_types::look_at(&raft, move |_| {
            stopping.send(()).unwrap();
            // It ends when the other side is dropped.
            let _ = held.recv();
        })
        .await
    });
    stopped.recv().unwrap();
    go_on
}

/// Begins so many writes of `caller`, all at once.
fn write(node: &Node, caller: &Caller, count: usize) -> Vec<JoinHandle<Result<Outcome, Error>>> {
    let write = |number| {
        let caller = caller.clone();
        let command = Command::put(format!("key-{number}"), "v");
        node.runtime.spawn(async move { caller.write(command).await })
    };
    (0..count).map(write).collect()
}

#[test]
fn a_greedy_client_is_refused_and_a_modest_one_never() {
    let node = Node::start_alone(NOWHERE, |config| config.limits.max_inflight_requests = 300);
    let waiting = || node.replica.service.vitals().waiting_writes;
    let go_on = hold_writes(&node);
    let greedy = write(&node, &from(&node, 1), 400);
    // Each is refused at once, or waits for its outcome.
    let refused = || greedy.iter().filter(|write| write.is_finished()).count();
    eventually(|| refused() + waiting() == 400);
    assert!((1..=399).contains(&refused()));
    let before = waiting();
    let modest = write(&node, &from(&node, 2), 10);
    eventually(|| waiting() == before + 10);
    assert!(modest.iter().all(|write| !write.is_finished()));
    drop(go_on);
    for write in modest {
        node.run(write).unwrap().unwrap();
    }
    for write in greedy {
        match node.run(write).unwrap() {
            Ok(_) => {}
            Err(refusal @ Error::Overloaded { bound: crate::limit::Bound::Share, .. }) => {
                assert!(refusal.to_string().starts_with("the client at 10.0.0.1 has "), "{refusal}");
            }
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(waiting(), 0);
}

#[test]
fn a_limit_of_rate_holds_back_those_calls_of_each_caller_and_no_others() {
    let writes = RateLimit { user: "*".to_owned(), class: Some(CallKind::Writes), per_second: 1 };
    let node = Node::start_alone(NOWHERE, |config| config.limits.rates = vec![writes]);
    let write = |caller: &Caller| node.run(caller.write(Command::put("k", "v")));
    for caller in [from(&node, 1), from(&node, 2)] {
        write(&caller).unwrap();
        // A busy machine may take a second for a write, but not for each of many.
        let refusal = (0..100).find_map(|_| write(&caller).err()).unwrap();
        assert_eq!(refusal.code(), "throttled");
        let all = RangeRequest::of(KeyRange::all());
        node.run(caller.read(all, Consistency::Linearizable)).unwrap();
        let gone = node.run(caller.lease_revoke(7)).unwrap_err();
        assert!(matches!(gone, Error::LeaseNotFound { id: 7 }), "{gone}");
    }
    // Callers who came by no connection are the node itself.
    for _ in 0..3 {
        write(&node.anyone()).unwrap();
    }
}
