//! Nodes for tests: a replica without servers, on threads and in a folder of its own.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::{Addrs, Replica, start_replica};
use crate::config::Config;
use crate::memory_budget::InflightBytes;
use crate::openraft_network::Carrier;
use crate::raft_types::look_at;
use crate::service::{Caller, Credentials};
use crate::store::FatalHook;
use crate::store::data_dir::DataDir;
use crate::tasks::Handle;

/// An address at which nobody listens.
pub(crate) const NOWHERE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// A node. Its parts end in the order of the fields.
pub(crate) struct Node {
    pub(crate) replica: Replica,
    pub(crate) runtime: Runtime,
    _users: Users,
    _dir: TempDir,
}

/// Whoever uses a node's databases, all of whom are waited for before its folder goes. A database
/// that can't write its last files tries again for a second, and holds up those of other tests.
struct Users(Arc<InflightBytes>);

impl Drop for Users {
    fn drop(&mut self) {
        let until = Instant::now() + Duration::from_secs(10);
        while Arc::strong_count(&self.0) > 1 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Node {
    /// Starts node 1, or another one if `change` says so, which is reached at `addr`. It belongs to
    /// no cluster.
    pub(crate) fn start(addr: SocketAddr, change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::with_defaults(1, dir.path().join("data"));
        // Disks may be busy.
        config.limits.request_timeout = Duration::from_secs(60);
        change(&mut config);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let data = DataDir::open(&config.data_dir, config.id).unwrap();
        let addrs = Addrs { advertise: addr.to_string(), http: addr, grpc: None };
        let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
        let starting = async {
            let carrier = Carrier::default();
            start_replica(&config, Arc::new(data), addrs, carrier, fatal, Handle::current()).await
        };
        let replica = runtime.block_on(starting).unwrap();
        let users = Users(Arc::clone(&replica.inflight));
        Self { replica, runtime, _users: users, _dir: dir }
    }

    /// Starts a node in the same way, and makes it the only voter of a cluster.
    pub(crate) fn start_alone(addr: SocketAddr, change: impl FnOnce(&mut Config)) -> Self {
        let mut token = None;
        let node = Self::start(addr, |config| {
            change(config);
            token = config.security.secret().map(str::to_owned);
        });
        let founder = node.replica.service.caller(Credentials { token, ..Credentials::default() });
        node.run(founder.init(Vec::new())).unwrap();
        node
    }

    /// Makes an unreachable node the second voter of this node's cluster, which then has no quorum.
    pub(crate) fn lose_quorum(&self) {
        let raft = self.replica.raft.clone();
        self.run(raft.add_learner(2, crate::Member { addr: NOWHERE.to_string() }, false)).unwrap();
        // It never commits.
        self.runtime.spawn(async move { raft.change_membership(BTreeSet::from([1, 2]), false).await });
        eventually(|| self.replica.consensus.view().membership.voter_ids().count() == 2);
    }

    /// A caller who shows nothing of itself.
    pub(crate) fn anyone(&self) -> Caller {
        self.replica.service.caller(Credentials::default())
    }

    /// Waits for `work` while the node's threads go on.
    pub(crate) fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Lets Raft stand still until the answer is dropped.
    pub(crate) fn hold_raft(&self) -> SyncSender<()> {
        let (go_on, held) = sync_channel(1);
        let (stopping, stopped) = sync_channel(1);
        let raft = self.replica.raft.clone();
        let holding = async move {
            look_at(&raft, move |_| {
                stopping.send(()).unwrap();
                // It ends when the other side is dropped.
                let _ = held.recv();
            })
            .await
        };
        self.runtime.spawn(holding);
        stopped.recv().unwrap();
        go_on
    }
}

/// Waits until `condition` holds.
#[track_caller]
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) {
    let until = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < until, "it never came true");
        std::thread::sleep(Duration::from_millis(5));
    }
}
