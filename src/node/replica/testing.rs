//! Test nodes: a replica without servers, with its own runtime and data directory.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use kvorum_config::Config;
use kvorum_core::memory_budget::MemoryBudget;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::{Addrs, Replica, start_replica};
use crate::openraft_network::PeerHttpClient;
use crate::raft_types::with_raft_state;
use crate::service::{Caller, Credentials};
use crate::store::FatalHook;
use crate::store::data_dir::DataDir;
use crate::tasks::Handle;

/// An address at which nothing listens.
pub(crate) const NOWHERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// A test node. Its fields are dropped in declaration order.
pub(crate) struct Node {
    pub(crate) replica: Replica,
    pub(crate) runtime: Runtime,
    _wait_for_databases: WaitForDatabases,
    _dir: TempDir,
}

/// On drop, waits for all users of the node's databases, so that the directory is removed last. A database
/// that cannot write its final files retries for a second, which stalls those of other tests.
struct WaitForDatabases(Arc<MemoryBudget>);

impl Drop for WaitForDatabases {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(10);
        while Arc::strong_count(&self.0) > 1 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Node {
    /// Starts an uninitialized node that advertises `addr`. Its ID is 1 unless `change` sets another.
    pub(crate) fn start(addr: SocketAddr, change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::with_defaults(1, dir.path().join("data"));
        // The test machine's disks may be slow.
        config.limits.request_timeout = Duration::from_secs(60);
        change(&mut config);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let data = DataDir::open(&config.data_dir, config.id).unwrap();
        let addrs = Addrs { advertise: addr.to_string(), http: addr, grpc: None };
        let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
        let starting = async {
            let client = PeerHttpClient::default();
            start_replica(&config, Arc::new(data), addrs, client, fatal, Handle::current()).await
        };
        let replica = runtime.block_on(starting).unwrap();
        let wait_for_databases = WaitForDatabases(Arc::clone(&replica.inflight));
        Self { replica, runtime, _wait_for_databases: wait_for_databases, _dir: dir }
    }

    /// Like [`Self::start`], but also bootstraps a single-voter cluster.
    pub(crate) fn start_single_voter(addr: SocketAddr, change: impl FnOnce(&mut Config)) -> Self {
        let mut token = None;
        let node = Self::start(addr, |config| {
            change(config);
            token = config.security.secret().map(str::to_owned);
        });
        let operator = node.replica.service.caller(Credentials { token, ..Credentials::default() });
        node.run(operator.init(Vec::new())).unwrap();
        node
    }

    /// Makes an unreachable node the second voter of this node's cluster, which then has no quorum.
    pub(crate) fn lose_quorum(&self) {
        let raft = self.replica.raft.clone();
        self.run(raft.add_learner(2, crate::Member { addr: NOWHERE.to_string() }, false)).unwrap();
        // This change never commits.
        self.runtime.spawn(async move { raft.change_membership(BTreeSet::from([1, 2]), false).await });
        eventually(|| self.replica.consensus.raft_status().membership.voter_ids().count() == 2);
    }

    /// Returns a caller without credentials.
    pub(crate) fn anonymous(&self) -> Caller {
        self.replica.service.caller(Credentials::default())
    }

    /// Blocks on `work` while the node's threads keep running.
    pub(crate) fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Blocks the Raft task until the returned sender is dropped.
    pub(crate) fn pause_raft(&self) -> SyncSender<()> {
        let (resume_tx, resume_rx) = sync_channel(1);
        let (paused_tx, paused_rx) = sync_channel(1);
        let raft = self.replica.raft.clone();
        let pause = async move {
            with_raft_state(&raft, move |_| {
                paused_tx.send(()).unwrap();
                // Returns when the sender is dropped.
                let _ = resume_rx.recv();
            })
            .await
        };
        self.runtime.spawn(pause);
        paused_rx.recv().unwrap();
        resume_tx
    }
}

/// Waits until `condition` holds.
#[track_caller]
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for the condition");
        std::thread::sleep(Duration::from_millis(5));
    }
}
