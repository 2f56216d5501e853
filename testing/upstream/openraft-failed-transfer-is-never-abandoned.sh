#!/usr/bin/env bash
# Openraft 0.10.0-alpha.37: a leader never abandons a leadership transfer.
#
# Expected: as in section 3.10 of Ongaro's dissertation, a leader whose target has not taken over within an
# election timeout resumes. Seen: twenty election timeouts later, it is still the leader of the same term,
# and rejects writes in favour of the target, although it can reach that node.
#
# For users: the cluster recovers only if the other voters elect a leader by themselves. If they cannot, make
# the old leader step down, for example by passing it a vote request of the next term. In 0.10.2 it
# campaigns again after an election timeout, if its elections are enabled.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cat >"$work/Cargo.toml" <<'TOML'
[package]
name = "transfer"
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
use openraft::Config;
use openraft_memstore::{ClientRequest, IntoMemClientRequest as _, MemStateMachine, TypeConfig as C};

/// The connection to the second node. It does not deliver transfer requests.
#[derive(Clone)]
struct Link {
    to: Option<Raft<C, Arc<MemStateMachine>>>,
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
    // The second node does not campaign, as if it could not reach a quorum.
    let config = Arc::new(Config { enable_elect: false, ..Config::default() }.validate().unwrap());
    let start = async |id, to| {
        let (log, state) = openraft_memstore::new_mem_store();
        Raft::new(id, config.clone(), Link { to }, log, state).await.unwrap()
    };
    let second = start(2, None).await;
    let first = start(1, Some(second)).await;
    first.runtime_config().elect(true);
    first.initialize(BTreeSet::from([1, 2])).await.unwrap();
    let wait = first.wait(Some(Duration::from_secs(20)));
    wait.applied_index_at_least(Some(1), "the leader's first entry is applied").await.unwrap();
    let write = async || {
        let seen = wait.metrics(|_| true, "any state").await.unwrap();
        let result = first.client_write(ClientRequest::make_request("client", 1)).await.map(drop);
        let result = result.map_err(|error| error.forward_to_leader().map(|forward| forward.leader_id));
        println!("{:?} in term {}: {result:?}", seen.state, seen.current_term);
    };
    write().await;
    first.trigger().transfer_leader(2).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20 * config.election_timeout_max)).await;
    write().await;
}
RUST

seen=$(CARGO_TARGET_DIR=$work/target cargo run --quiet --manifest-path "$work/Cargo.toml")
echo "$seen"
[[ $seen == $'Leader in term 1: Ok(())\nLeader in term 1: Err(Some(Some(2)))' ]] || {
    echo 'CHANGED: a leader whose transfer has failed no longer redirects writes to the target'
    exit 1
}
