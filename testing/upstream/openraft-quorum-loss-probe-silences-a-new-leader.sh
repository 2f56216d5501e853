#!/usr/bin/env bash
# Openraft 0.10.2: `quorum_loss_probe_interval` silences a new leader on slow disks, although no quorum was lost.
#
# Expected: the option changes nothing while every node responds. Seen: the leader's first lease starts before it
# saves its committed vote, and a follower saves that vote too before it acknowledges anything. If the saves outlast
# the lease, the leader sends neither heartbeats nor entries for a whole interval. With saves of 700 ms and a lease
# of 600 ms, in simulated time:
#
#   None: first write after 2.8 s
#   Some(1200): first write after 3.9 s
#
# For users: the silence is meant to let followers campaign, so they may depose each new leader in turn. Choose an
# `election_timeout_max` well above two fsyncs, or leave the option unset.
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
    for (id, interval) in [(1, None), (3, Some(1_200))] {
        let config = || Config {
            election_timeout_min: 400,
            election_timeout_max: 600,
            quorum_loss_probe_interval: interval,
            // Only `initialize` starts an election.
            enable_elect: false,
            ..Config::default()
        };
        let store = || Store { save_vote_ms: 700, ..Store::default() };
        let leader = start(id, config(), store()).await;
        start(id + 1, config(), store()).await;
        let started = tokio::time::Instant::now();
        leader.initialize(BTreeSet::from([id, id + 1])).await.unwrap();
        while leader.client_write(String::new()).await.is_err() {
            sleep_ms(10).await;
        }
        println!("{interval:?}: first write after {:.1} s", started.elapsed().as_secs_f64());
    }
}
RUST
)
echo "$seen"
[[ $seen == $'None: first write after 2.8 s\nSome(1200): first write after 3.9 s' ]] || {
    echo 'CHANGED: the option no longer delays the first write of a new leader by that much'
    exit 1
}
