//! A replica without listeners, which tests start on a restored or recovered data directory.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum::node::replica::{Addrs, Replica, start_replica};
use kvorum::openraft_network::PeerHttpClient;
use kvorum::service::{Caller, Credentials};
use kvorum::store::FatalHook;
use kvorum::store::data_dir::DataDir;
use kvorum_config::Config;
use kvorum_core::memory_budget::MemoryBudget;
use tokio::runtime::{Builder, Runtime};

/// An address on which nothing listens.
pub(super) const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// A running replica. Its fields are dropped in order.
pub(super) struct Node {
    pub(super) replica: Replica,
    runtime: Runtime,
    _closed: WaitForClose,
}

/// Waits on drop until no task holds the replica, so that a test can reopen its databases.
struct WaitForClose(Arc<MemoryBudget>);

impl Drop for WaitForClose {
    fn drop(&mut self) {
        let until = Instant::now() + Duration::from_secs(10);
        while Arc::strong_count(&self.0) > 1 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Node {
    /// Starts node 1 at `addr`. `change` must set the data directory.
    pub(super) fn start(addr: SocketAddr, change: impl FnOnce(&mut Config)) -> Self {
        let mut config = Config::with_defaults(1, std::path::PathBuf::new());
        // The disk may be busy.
        config.limits.request_timeout = Duration::from_secs(60);
        change(&mut config);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let data = Arc::new(DataDir::open(&config.data_dir, config.id).unwrap());
        let addrs = Addrs { advertise: addr.to_string(), http: addr, grpc: None };
        let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
        let handle = runtime.handle().clone();
        let starting =
            async { start_replica(&config, data, addrs, PeerHttpClient::default(), fatal, handle).await };
        let replica = runtime.block_on(starting).unwrap();
        let closed = WaitForClose(Arc::clone(&replica.inflight));
        Self { replica, runtime, _closed: closed }
    }

    /// Starts a node and bootstraps a single-member cluster on it.
    pub(super) fn start_alone(addr: SocketAddr, change: impl FnOnce(&mut Config)) -> Self {
        let node = Self::start(addr, change);
        node.run(node.anyone().init(Vec::new())).unwrap();
        node
    }

    /// Returns a caller without credentials.
    pub(super) fn anyone(&self) -> Caller {
        self.replica.service.caller(Credentials::default())
    }

    /// Runs `work` to completion on the node's runtime.
    pub(super) fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}
