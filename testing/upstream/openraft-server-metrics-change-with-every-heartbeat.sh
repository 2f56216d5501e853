#!/usr/bin/env bash
# Openraft 0.10.2: on a follower, the server metrics change with every heartbeat.
#
# Expected: `server_metrics()` is the quiet subset of the metrics, which changes with the role, the vote, the leader or
# the membership. Seen: it also has `last_leader_contact`. In ten idle seconds, with a heartbeat every 100 ms:
#
#   the leader: no change
#   the follower: a change for about every heartbeat, although only last_leader_contact differs
#
# For users: a task that awaits this channel to learn of a new leader or a shutdown is woken by every message from the
# leader, which shows in the CPU time of an idle follower. Copy the fields that matter into a channel of your own.
set -euo pipefail
# shellcheck source=testing/upstream/openraft/run.sh
source "$(dirname "$0")/openraft/run.sh"

seen=$(
    run_with_openraft <<'RUST'
mod cluster;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::*;
use openraft::Config;
use openraft::async_runtime::watch::WatchReceiver as _;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    let config =
        || Config { heartbeat_interval: 100, election_timeout_min: 400, election_timeout_max: 600, ..Config::default() };
    let leader = start(1, config(), Store::default()).await;
    let follower = start(2, config(), Store::default()).await;
    leader.initialize(BTreeSet::from([1, 2])).await.unwrap();
    sleep_ms(2_000).await;

    for (name, raft) in [("leader", leader), ("follower", follower)] {
        let mut metrics = raft.server_metrics();
        let before = metrics.borrow_and_update().clone();
        let mut changes = 0;
        let counting = async {
            while metrics.changed().await.is_ok() {
                changes += 1;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), counting).await.unwrap_err();

        let mut after = metrics.borrow_watched().clone();
        after.last_leader_contact = before.last_leader_contact.clone();
        match (changes, after == before) {
            (0, _) => println!("the {name}: no change"),
            (90..=110, true) => {
                println!("the {name}: a change for about every heartbeat, although only last_leader_contact differs")
            }
            _ => println!("the {name}: {changes} changes, to {after}"),
        }
    }
}
RUST
)
echo "$seen"
[[ $seen == $'the leader: no change\nthe follower: a change for about every heartbeat, '* ]] || {
    echo 'CHANGED: the server metrics no longer change with each heartbeat on a follower only'
    exit 1
}
