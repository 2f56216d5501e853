#!/usr/bin/env bash
# Openraft 0.10.0-alpha.37: a leader that has just been elected refuses writes.
#
# Expected: once the metrics name a node as the leader, a write to it is queued, since a majority has just
# voted for it. Seen: until a majority has also answered an append, the write fails at once with
# `ForwardToLeader`, which names no leader and gives the reason `LeaseExpired`. Then the same write succeeds,
# while state, term and leader stay as they were.
#
# For users: a write that waits for a new leader comes too early. Try it again soon, and don't wait for
# another change of leader.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
mkdir "$folder/src"
cat >"$folder/Cargo.toml" <<'TOML'
[package]
name = "new-leader"
edition = "2024"

[dependencies]
openraft = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
openraft-rt = "=0.10.0-alpha.37"
openraft-rt-tokio = "=0.10.0-alpha.37"
openraft-macros = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt", "sync", "time"] }
TOML
cat >"$folder/src/main.rs" <<'RUST'
use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::{Config, ServerState};
use openraft_memstore::{ClientRequest, IntoMemClientRequest as _, MemStateMachine, TypeConfig as C};
use tokio::sync::watch;

/// The way to the second node. Votes pass at once, and appends once `open` is true.
#[derive(Clone)]
struct Link {
    to: Option<Raft<C, Arc<MemStateMachine>>>,
    open: watch::Receiver<bool>,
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
        call: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        self.open.wait_for(|open| *open).await.unwrap();
        Ok(self.to.as_ref().unwrap().append_entries(call).await.unwrap())
    }

    async fn vote(&mut self, call: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(self.to.as_ref().unwrap().vote(call).await.unwrap())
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
    // No lease or timer ends during the run.
    let config = Config { election_timeout_min: 60_000, election_timeout_max: 61_000, ..Config::default() };
    let config = Arc::new(config.validate().unwrap());
    let (opener, open) = watch::channel(false);
    let start = async |id, to| {
        let (log, state) = openraft_memstore::new_mem_store();
        Raft::new(id, config.clone(), Link { to, open: open.clone() }, log, state).await.unwrap()
    };
    let second = start(2, None).await;
    let first = start(1, Some(second)).await;
    first.initialize(BTreeSet::from([1, 2])).await.unwrap();
    let wait = first.wait(Some(Duration::from_secs(20)));
    let write = async || {
        let seen = wait.state(ServerState::Leader, "it leads").await.unwrap();
        let answer = first.client_write(ClientRequest::make_request("client", 1)).await.map(drop);
        println!("leader {:?} in term {}: {answer:?}", seen.current_leader, seen.current_term);
    };
    write().await;
    opener.send(true).unwrap();
    wait.applied_index_at_least(Some(1), "its first entry is applied").await.unwrap();
    write().await;
}
RUST

seen=$(CARGO_TARGET_DIR=$folder/target cargo run --quiet --manifest-path "$folder/Cargo.toml")
echo "$seen"
[[ $seen == 'leader Some(1) in term 1: Err('*'leader_id: None'*LeaseExpired*$'\nleader Some(1) in term 1: Ok(())' ]] || {
    echo 'CHANGED: a new leader no longer refuses the first write, or does not take the second'
    exit 1
}
