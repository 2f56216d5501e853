//! Test fixture: an HTTP server on an ephemeral port, and the node behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use bytes::Bytes;
use kvorum_config::{Config, ConsoleMode, Limits};
use kvorum_core::NodeId;
use kvorum_core::command::{Command, Op, PutOp, Txn};
use kvorum_core::fd_limit::FdBudget;
use kvorum_core::metrics::ExpositionFormat;
use kvorum_tls::Acceptor;

use super::raw_client::{Client, RawResponse};
use crate::admission::connections::Connections;
use crate::admission::cors::OriginPolicy;
use crate::network::http::server::{Timeouts, start_with_timeouts};
use crate::network::{HttpOptions, HttpServer, bind, raft};
use crate::node::replica::testing::Node;
use crate::service::{Consistency, MetricsVisibility};

/// Maximum number of keys, and of value bytes, per transaction when filling the store.
const FILL_BATCH_KEYS: usize = 100;
const FILL_BATCH_BYTES: usize = 400_000;

/// Returns small limits that tests can easily reach.
pub(super) fn limits() -> Limits {
    Limits {
        max_key_bytes: 64,
        max_value_bytes: 256 << 10,
        max_request_bytes: 512 << 10,
        max_txn_ops: 128,
        max_page_keys: 2000,
        max_page_bytes: 256 << 10,
        max_inflight_requests: 64,
        max_inflight_bytes: 16 << 20,
        request_timeout: Duration::from_secs(60),
        ..Limits::default()
    }
}

/// Returns the default listener options for tests.
pub(super) fn options() -> HttpOptions {
    HttpOptions {
        workers: 1,
        metrics: Arc::default(),
        connections: Connections::new(FdBudget::new(4_096, 1)),
        origins: Arc::default(),
        console: ConsoleMode::default(),
        acceptor: Arc::default(),
        request_timeout: Duration::from_secs(60),
        // A shutdown that waits for its timeout hangs the test.
        shutdown_timeout: Duration::from_secs(3_600),
    }
}

/// Configuration of a [`Fixture`].
pub(super) struct Setup {
    pub(super) id: NodeId,
    /// If false, the node starts uninitialized.
    pub(super) has_cluster: bool,
    pub(super) secret: Option<&'static str>,
    pub(super) limits: Limits,
    pub(super) fd_budget: FdBudget,
    pub(super) origins: OriginPolicy,
    pub(super) console: ConsoleMode,
    /// Time allowed for each 64 KiB of a request body.
    pub(super) body_timeout: Duration,
    pub(super) timeouts: Timeouts,
    pub(super) acceptor: Arc<Acceptor>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            id: 1,
            has_cluster: true,
            secret: None,
            limits: limits(),
            fd_budget: FdBudget::new(4_096, 1),
            origins: OriginPolicy::default(),
            console: ConsoleMode::default(),
            body_timeout: Duration::from_secs(60),
            timeouts: Timeouts::default(),
            acceptor: Arc::default(),
        }
    }
}

impl Setup {
    /// Starts a node and serves both clients and peers on one listener.
    pub(super) fn start(self) -> Fixture {
        let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = listener.local_addr().unwrap();
        let configure = |config: &mut Config| {
            config.id = self.id;
            config.security.cluster_secret = self.secret.map(|secret| secret.to_owned().into());
            config.limits = self.limits;
        };
        let node = if self.has_cluster {
            Node::start_single_voter(addr, configure)
        } else {
            Node::start(addr, configure)
        };
        let options = HttpOptions {
            connections: Connections::new(self.fd_budget),
            origins: Arc::new(self.origins),
            console: self.console,
            acceptor: self.acceptor,
            request_timeout: self.body_timeout,
            ..options()
        };
        let service = node.replica.service.clone();
        let peers = raft::routes(&node.replica.inbound, &service);
        let server = start_with_timeouts(listener, service, &options, self.timeouts, peers).unwrap();
        Fixture { server, node }
    }
}

/// A server and its node.
pub(super) struct Fixture {
    pub(super) server: HttpServer,
    pub(super) node: Node,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Setup::default().start()
    }

    /// Starts an uninitialized node, which has no leader. Requests time out almost immediately.
    pub(super) fn leaderless() -> Self {
        let limits = Limits { request_timeout: Duration::from_millis(1), ..limits() };
        Setup { has_cluster: false, limits, ..Setup::default() }.start()
    }

    /// Starts a member of a cluster that has lost its quorum, with a long request timeout.
    pub(super) fn without_quorum() -> Self {
        let fixture = Self::new();
        fixture.node.lose_quorum();
        fixture
    }

    /// Starts a node with custom limits.
    pub(super) fn with_limits(limits: Limits) -> Self {
        Setup { limits, ..Setup::default() }.start()
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.server.addr()
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(self.addr())
    }

    /// Sends one request on a new connection.
    pub(super) fn request(&self, method: &str, target: &str, body: &str) -> RawResponse {
        self.client().request(method, target, &[], body.as_bytes())
    }

    /// Sends one request with extra headers on a new connection.
    pub(super) fn request_with(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> RawResponse {
        self.client().request(method, target, headers, body.as_bytes())
    }

    /// Asserts that the server is still healthy. Every hostile test ends with this.
    #[track_caller]
    pub(super) fn assert_serves(&self) {
        let response = self.request("GET", "/health", "");
        assert_eq!((response.status, response.json()["status"].as_str()), (200, Some("alive")));
    }

    /// Sets a key, bypassing HTTP.
    pub(super) fn put(&self, key: &[u8], value: &[u8]) {
        let command = Command::put(key.to_vec(), value.to_vec());
        self.node.run(self.node.anonymous().write(command)).unwrap();
    }

    /// Sets many keys to the same value, in batched transactions.
    pub(super) fn fill(&self, keys: impl IntoIterator<Item = String>, value: &[u8]) {
        let value = Some(Bytes::copy_from_slice(value));
        let put = |key: String| PutOp {
            key: key.into(),
            value: value.clone(),
            lease: Some(0),
            want_previous: false,
        };
        let puts: Vec<_> = keys.into_iter().map(put).map(Op::Put).collect();
        let batch_size =
            (FILL_BATCH_BYTES / value.as_ref().map_or(0, Bytes::len).max(1)).clamp(1, FILL_BATCH_KEYS);
        for batch in puts.chunks(batch_size) {
            let txn = Txn { success: batch.to_vec(), ..Txn::default() };
            self.node.run(self.node.anonymous().txn(txn, None, Consistency::Linearizable)).unwrap();
        }
    }

    /// Grants a lease.
    pub(super) fn grant(&self, lease: i64) {
        self.node.run(self.node.anonymous().lease_grant(lease, 3_600)).unwrap();
    }

    /// Returns the value of a key, if it exists.
    pub(super) fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.node.replica.state_machine.mvcc().get(key, None).unwrap().record.map(|record| record.value)
    }

    /// Returns the store revision, which starts at 1 and increases with each write.
    pub(super) fn revision(&self) -> i64 {
        self.node.replica.service.revision()
    }

    /// Returns the value of one of the node's metrics.
    #[track_caller]
    pub(super) fn metric(&self, name: &str) -> u64 {
        let metrics = self
            .node
            .replica
            .service
            .metrics(&MetricsVisibility::Authenticated(kvorum_core::auth::Principal::Operator))
            .encode(ExpositionFormat::Classic);
        let mut values = metrics.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        values.next().unwrap().parse().unwrap()
    }

    /// Returns the number of pending writes.
    pub(super) fn pending_writes(&self) -> usize {
        self.node.replica.service.etcd_metrics().pending_writes
    }

    /// Pauses Raft until the returned sender is dropped, so that no write completes.
    pub(super) fn pause_writes(&self) -> SyncSender<()> {
        self.node.pause_raft()
    }
}
