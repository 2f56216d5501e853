#!/usr/bin/env bash
# Openraft 0.10.0-alpha.37: a newly elected leader rejects writes.
#
# Expected: once the metrics report a node as the leader, it queues writes, since a quorum has just voted
# for it. Seen: until a quorum has also acknowledged an AppendEntries request, a write fails immediately
# with `ForwardToLeader`, with no leader ID and the reason `LeaseExpired`. Afterwards the same write
# succeeds, with no change in state, term or leader.
#
# For users: a write sent as soon as a new leader is known may be too early. Retry it after a short backoff
# instead of waiting for another leader change.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cat >"$work/Cargo.toml" <<'TOML'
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
cat >"$work/src/main.rs" <<'RUST'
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

/// The connection to the second node. Delivers votes immediately, and appends once `open` is true.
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
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        self.open.wait_for(|open| *open).await.unwrap();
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
    // No lease or timer expires during the run.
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
        let seen = wait.state(ServerState::Leader, "node 1 is the leader").await.unwrap();
        let result = first.client_write(ClientRequest::make_request("client", 1)).await.map(drop);
        println!("leader {:?} in term {}: {result:?}", seen.current_leader, seen.current_term);
    };
    write().await;
    opener.send(true).unwrap();
    wait.applied_index_at_least(Some(1), "its first entry is applied").await.unwrap();
    write().await;
}
RUST

seen=$(CARGO_TARGET_DIR=$work/target cargo run --quiet --manifest-path "$work/Cargo.toml")
echo "$seen"
[[ $seen == 'leader Some(1) in term 1: Err('*'leader_id: None'*LeaseExpired*$'\nleader Some(1) in term 1: Ok(())' ]] || {
    echo 'CHANGED: a new leader no longer rejects the first write, or rejects the second'
    exit 1
}
