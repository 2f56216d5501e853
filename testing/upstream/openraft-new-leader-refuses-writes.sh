#!/usr/bin/env bash
# Openraft 0.10.2: a newly elected leader rejects writes.
#
# Expected: once the metrics report a node as the leader, it queues writes, since a quorum has just voted
# for it. Seen: until a quorum has also acknowledged an AppendEntries request, a write fails immediately
# with `ForwardToLeader`, with no leader ID and the reason `LeaseExpired`. Afterwards the same write
# succeeds, with no change in state, term or leader.
#
# For users: a write sent as soon as a new leader is known may be too early. Retry it after a short backoff
# instead of waiting for another leader change.
set -euo pipefail
# shellcheck source=testing/upstream/openraft/run.sh
source "$(dirname "$0")/openraft/run.sh"

seen=$(
    run_with_openraft <<'RUST'
mod cluster;

use std::collections::BTreeSet;

use cluster::*;
use openraft::Config;

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    let first = start(1, Config::default(), Store::default()).await;
    start(2, Config::default(), Store::default()).await;
    first.initialize(BTreeSet::from([1, 2])).await.unwrap();
    for _ in 0..2 {
        let seen = first.wait(None).current_leader(1, "node 1 is the leader").await.unwrap();
        let result = first.client_write(String::new()).await.map(drop);
        println!("leader {:?} in term {}: {result:?}", seen.current_leader, seen.current_term);
        sleep_ms(20).await;
    }
}
RUST
)
echo "$seen"
[[ $seen == 'leader Some(1) in term 1: Err('*'leader_id: None'*LeaseExpired*$'\nleader Some(1) in term 1: Ok(())' ]] || {
    echo 'CHANGED: a new leader no longer rejects the first write, or rejects the second'
    exit 1
}
