//! A server on a port of its own, and the node that it serves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use bytes::Bytes;
use kvorum_tls::Acceptor;

use super::raw_client::{Answer, Client};
use crate::NodeId;
use crate::admission::connections::Connections;
use crate::admission::cors::Origins;
use crate::command::{Command, Op, PutOp, Txn};
use crate::config::{Config, ConsoleMode, Limits};
use crate::fd_limit::Shares;
use crate::metrics::Form;
use crate::network::http::server::{Patience, start_with};
use crate::network::{HttpOptions, HttpServer, bind, raft};
use crate::node::replica::testing::Node;
use crate::service::{Consistency, Sight};

/// Keys, and bytes of values, that a transaction sets while a store is filled.
const FILLING_KEYS: usize = 100;
const FILLING_BYTES: usize = 400_000;

/// Small limits, which are soon reached.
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

/// How a listener is served.
pub(super) fn options() -> HttpOptions {
    HttpOptions {
        workers: 1,
        traffic: Arc::default(),
        connections: Connections::new(Shares::of(4_096, 1)),
        origins: Arc::default(),
        console: ConsoleMode::default(),
        acceptor: Arc::default(),
        request_timeout: Duration::from_secs(10),
        shutdown_timeout: Duration::from_secs(10),
    }
}

/// The choices that a test has.
pub(super) struct Setup {
    pub(super) id: NodeId,
    /// False for a node that belongs to no cluster yet.
    pub(super) has_cluster: bool,
    pub(super) secret: Option<&'static str>,
    pub(super) limits: Limits,
    pub(super) shares: Shares,
    pub(super) origins: Origins,
    pub(super) console: ConsoleMode,
    /// How long 64 KiB of a body may take.
    pub(super) body_patience: Duration,
    pub(super) patience: Patience,
    pub(super) acceptor: Arc<Acceptor>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            id: 1,
            has_cluster: true,
            secret: None,
            limits: limits(),
            shares: Shares::of(4_096, 1),
            origins: Origins::default(),
            console: ConsoleMode::default(),
            body_patience: Duration::from_secs(10),
            patience: Patience::default(),
            acceptor: Arc::default(),
        }
    }
}

impl Setup {
    /// Starts a node and serves it, to clients and peers alike.
    pub(super) fn start(self) -> Fixture {
        let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = listener.local_addr().unwrap();
        let configure = |config: &mut Config| {
            config.id = self.id;
            config.security.cluster_secret = self.secret.map(|secret| secret.to_owned().into());
            config.limits = self.limits;
        };
        let node =
            if self.has_cluster { Node::start_alone(addr, configure) } else { Node::start(addr, configure) };
        let options = HttpOptions {
            connections: Connections::new(self.shares),
            origins: Arc::new(self.origins),
            console: self.console,
            acceptor: self.acceptor,
            request_timeout: self.body_patience,
            ..options()
        };
        let service = node.replica.service.clone();
        let peers = raft::routes(&node.replica.inbound, &service);
        let server = start_with(listener, service, &options, self.patience, peers).unwrap();
        Fixture { server, node }
    }
}

/// A server, and the node behind it.
pub(super) struct Fixture {
    pub(super) server: HttpServer,
    pub(super) node: Node,
}

impl Fixture {
    pub(super) fn new() -> Self {
        Setup::default().start()
    }

    /// A node that has no leader, because it belongs to no cluster yet. No request waits for one.
    pub(super) fn leaderless() -> Self {
        let limits = Limits { request_timeout: Duration::from_millis(1), ..limits() };
        Setup { has_cluster: false, limits, ..Setup::default() }.start()
    }

    /// A member of a cluster that has lost its quorum. Its requests have all the time that they need.
    pub(super) fn leaderless_and_patient() -> Self {
        let fixture = Self::new();
        fixture.node.lose_quorum();
        fixture
    }

    /// A node with limits of its own.
    pub(super) fn limited(limits: Limits) -> Self {
        Setup { limits, ..Setup::default() }.start()
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.server.addr()
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(self.addr())
    }

    /// One request on a connection of its own.
    pub(super) fn call(&self, method: &str, target: &str, body: &str) -> Answer {
        self.client().call(method, target, &[], body.as_bytes())
    }

    /// One request with headers.
    pub(super) fn call_with(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Answer {
        self.client().call(method, target, headers, body.as_bytes())
    }

    /// Ends every hostile test: the server still serves.
    #[track_caller]
    pub(super) fn assert_serves(&self) {
        let answer = self.call("GET", "/health", "");
        assert_eq!((answer.status, answer.json()["status"].as_str()), (200, Some("alive")));
    }

    /// Sets a key without HTTP.
    pub(super) fn put(&self, key: &[u8], value: &[u8]) {
        let command = Command::put(key.to_vec(), value.to_vec());
        self.node.run(self.node.anyone().write(command)).unwrap();
    }

    /// Sets many keys alike, some with each transaction.
    pub(super) fn fill(&self, keys: impl IntoIterator<Item = String>, value: &[u8]) {
        let value = Some(Bytes::copy_from_slice(value));
        let put = |key: String| PutOp {
            key: key.into(),
            value: value.clone(),
            lease: Some(0),
            want_previous: false,
        };
        let puts: Vec<_> = keys.into_iter().map(put).map(Op::Put).collect();
        let at_once = (FILLING_BYTES / value.as_ref().map_or(0, Bytes::len).max(1)).clamp(1, FILLING_KEYS);
        for part in puts.chunks(at_once) {
            let txn = Txn { success: part.to_vec(), ..Txn::default() };
            self.node.run(self.node.anyone().txn(txn, None, Consistency::Linearizable)).unwrap();
        }
    }

    /// Grants a lease.
    pub(super) fn grant(&self, lease: i64) {
        self.node.run(self.node.anyone().lease_grant(lease, 3_600)).unwrap();
    }

    /// The value of a key, if it has one.
    pub(super) fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.node.replica.store.store().get(key, None).unwrap().record.map(|record| record.value)
    }

    /// The revision of the data, which each write moves on. It begins at 1.
    pub(super) fn revision(&self) -> i64 {
        self.node.replica.service.revision()
    }

    /// One of the node's figures.
    #[track_caller]
    pub(super) fn figure(&self, name: &str) -> u64 {
        let figures = self
            .node
            .replica
            .service
            .figures(&Sight::Of(crate::auth::Author::Operator))
            .encode(Form::Classic);
        let mut values = figures.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        values.next().unwrap().parse().unwrap()
    }

    /// How many writes wait for their outcome.
    pub(super) fn waiting_writes(&self) -> usize {
        self.node.replica.service.vitals().waiting_writes
    }

    /// Lets Raft stand still until the answer is dropped: no write has an outcome meanwhile.
    pub(super) fn hold_writes(&self) -> SyncSender<()> {
        self.node.hold_raft()
    }
}
