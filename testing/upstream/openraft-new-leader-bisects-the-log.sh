#!/usr/bin/env bash
# Openraft 0.10.0-alpha.37: a new leader bisects the log of a follower that is up to date.
#
# Expected: as in the Raft paper, a new leader starts at the end of its log, so the first append to a
# follower with the same log succeeds and carries the leader's first entry. Seen: it starts in the middle
# and resends entries that the follower has. With 10,000 entries, its own entry is in the eleventh append,
# and each append waits for the response to the previous one.
#
# For users: nothing commits for that many round trips after an election. Each append is a stream of its
# own, so a network layer that opens a connection per stream multiplies the delay.
# 0.10.2 starts at the end of the log, and uses conflict hints for a follower that is behind.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cat >"$work/Cargo.toml" <<'TOML'
[package]
name = "bisection"
edition = "2024"

[dependencies]
openraft = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
openraft-rt = "=0.10.0-alpha.37"
openraft-rt-tokio = "=0.10.0-alpha.37"
openraft-macros = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt", "sync", "time"] }
TOML
cat >"$work/src/main.rs" <<'RUST'
use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::Config;
use openraft_memstore::{ClientRequest, IntoMemClientRequest as _, MemStateMachine, TypeConfig as C};

/// The connection to the second node. Records the first and last index of each append.
#[derive(Clone)]
struct Link {
    to: Option<Raft<C, Arc<MemStateMachine>>>,
    appends: Arc<Mutex<Vec<(u64, u64)>>>,
}

impl RaftNetworkFactory<C> for Link {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &()) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        if let (Some(first), Some(last)) = (request.entries.first(), request.entries.last()) {
            self.appends.lock().unwrap().push((first.log_id.index, last.log_id.index));
        }
        Ok(self.to.as_ref().unwrap().append_entries(request).await.unwrap())
    }

    async fn vote(&mut self, request: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(self.to.as_ref().unwrap().vote(request).await.unwrap())
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, Self::SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        unreachable!("no log is purged")
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // Only this program starts elections, and no log is purged.
    let config = Config { enable_elect: false, snapshot_policy: openraft::SnapshotPolicy::Never, ..Config::default() };
    let config = Arc::new(config.validate().unwrap());
    let appends = Arc::new(Mutex::new(Vec::new()));
    let start = async |id, to| {
        let (log, state) = openraft_memstore::new_mem_store();
        Raft::new(id, config.clone(), Link { to, appends: appends.clone() }, log, state).await.unwrap()
    };
    let second = start(2, None).await;
    let first = start(1, Some(second.clone())).await;
    first.initialize(BTreeSet::from([1, 2])).await.unwrap();
    let wait = first.wait(Some(Duration::from_secs(60)));
    wait.applied_index_at_least(Some(1), "the first leader's entry is applied").await.unwrap();
    for serial in 2..10_000 {
        first.client_write(ClientRequest::make_request("client", serial)).await.unwrap();
    }
    // A higher vote deposes the leader. Once the leases have expired, it is elected again.
    let deposed = AppendEntriesRequest {
        vote: VoteOf::<C>::new_committed(2, 2),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    first.append_entries(deposed).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    appends.lock().unwrap().clear();
    first.trigger().elect(false).await.unwrap();
    wait.applied_index_at_least(Some(10_000), "the new leader's entry is applied").await.unwrap();
    println!("appends: {:?}", appends.lock().unwrap());
}
RUST

seen=$(CARGO_TARGET_DIR=$work/target cargo run --quiet --manifest-path "$work/Cargo.toml")
echo "$seen"
expected='appends: [(5000, 5007), (7504, 7511), (8752, 8759), (9376, 9383), (9688, 9695), (9848, 9855), '
expected+='(9928, 9935), (9968, 9975), (9984, 9991), (9992, 9999), (10000, 10000)]'
[[ $seen == "$expected" ]] || {
    echo 'CHANGED: a new leader sends other appends to a follower that is up to date'
    exit 1
}
