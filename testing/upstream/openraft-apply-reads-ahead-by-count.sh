#!/usr/bin/env bash
# Openraft 0.10.2: committed entries are read ahead of the state machine by count, whatever their size.
#
# Expected: as in 0.10.0-alpha.37, `apply` gets a stream that reads the log as it is consumed, or the read-ahead has
# a limit in bytes. Seen: while one entry is being applied, the next 1,024 are loaded, and no setting changes that:
#
#   10 bytes each: 1024 entries read ahead
#   100000 bytes each: 1024 entries read ahead
#
# For users: a follower that applies more slowly than it appends holds a thousand entries in memory, which is a
# gigabyte if each has a megabyte. Return them from `entries_stream` without their payloads, and load those in `apply`.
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
    for (id, bytes) in [(1, 10), (2, 100_000)] {
        let store = Store { apply_ms: 10_000, ..Store::default() };
        let raft = start(id, Config::default(), store.clone()).await;
        raft.initialize(BTreeSet::from([id])).await.unwrap();
        sleep_ms(1_000).await;
        let entries_read = || store.entries_read.load(std::sync::atomic::Ordering::Relaxed);
        let before = entries_read();
        for _ in 0..1_200 {
            raft.write("x".repeat(bytes)).await.unwrap();
            sleep_ms(1).await;
        }
        println!("{bytes} bytes each: {} entries read ahead", entries_read() - before);
    }
}
RUST
)
echo "$seen"
[[ $seen == $'10 bytes each: 1024 entries read ahead\n100000 bytes each: 1024 entries read ahead' ]] || {
    echo 'CHANGED: the read-ahead is no longer 1,024 entries of any size'
    exit 1
}
