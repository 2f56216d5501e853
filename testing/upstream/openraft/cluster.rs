//! Openraft nodes in one process, with logs in memory, adjustable delays and no snapshots.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::*;
use openraft::storage::*;

openraft::declare_raft_types!(pub C: D = String, R = (), Node = ());

type Rpc<T> = Result<T, RPCError<C>>;

static NODES: Mutex<BTreeMap<u64, Raft<C, Store>>> = Mutex::new(BTreeMap::new());

/// Starts node `id`, which every other node reaches in 1 ms.
pub async fn start(id: u64, config: openraft::Config, store: Store) -> Raft<C, Store> {
    let raft = Raft::new(id, Arc::new(config), Link(id), store.clone(), store).await.unwrap();
    NODES.lock().unwrap().insert(id, raft.clone());
    raft
}

pub async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

struct Link(u64);

impl Link {
    async fn peer(&self) -> Raft<C, Store> {
        sleep_ms(1).await;
        NODES.lock().unwrap()[&self.0].clone()
    }
}

impl RaftNetworkFactory<C> for Link {
    type Network = Self;

    async fn new_client(&mut self, id: u64, _: &()) -> Self {
        Self(id)
    }
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = ();

    async fn append_entries(&mut self, rpc: AppendEntriesRequest<C>, _: RPCOption) -> Rpc<AppendResult<C>> {
        Ok(self.peer().await.append_entries(rpc).await.unwrap())
    }

    async fn vote(&mut self, rpc: VoteRequest<C>, _: RPCOption) -> Rpc<VoteResponse<C>> {
        Ok(self.peer().await.vote(rpc).await.unwrap())
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, ()>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        unreachable!()
    }
}

/// The log and the state machine of one node.
#[derive(Clone, Default)]
pub struct Store {
    pub save_vote_ms: u64,
    /// The time to apply one entry.
    pub apply_ms: u64,
    pub entries_read: Arc<AtomicUsize>,
    pub log: Arc<Mutex<BTreeMap<u64, EntryOf<C>>>>,
}

impl RaftLogReader<C> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64>>(&mut self, range: R) -> io::Result<Vec<EntryOf<C>>> {
        let entries: Vec<_> = self.log.lock().unwrap().range(range).map(|(_, it)| it.clone()).collect();
        self.entries_read.fetch_add(entries.len(), Ordering::Relaxed);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(None)
    }
}

impl RaftLogStorage<C> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        Ok(LogState { last_purged_log_id: None, last_log_id: None })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, _: &VoteOf<C>) -> io::Result<()> {
        sleep_ms(self.save_vote_ms).await;
        Ok(())
    }

    async fn append<I: IntoIterator<Item = EntryOf<C>>>(&mut self, new: I, done: IOFlushed<C>) -> io::Result<()> {
        self.log.lock().unwrap().extend(new.into_iter().map(|entry| (entry.log_id.index, entry)));
        done.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogIdOf<C>>) -> io::Result<()> {
        unreachable!()
    }

    async fn purge(&mut self, _: LogIdOf<C>) -> io::Result<()> {
        unreachable!()
    }
}

impl RaftStateMachine<C> for Store {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        Ok(Default::default())
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send,
    {
        while let Some((_, responder)) = entries.try_next().await? {
            sleep_ms(self.apply_ms).await;
            responder.into_iter().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        unreachable!()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<C>, _: ()) -> io::Result<()> {
        unreachable!()
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, ()>>> {
        Ok(None)
    }
}

impl RaftSnapshotBuilder<C> for Store {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, ()>> {
        unreachable!()
    }
}
