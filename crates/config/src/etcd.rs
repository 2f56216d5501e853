//! Settings that only etcd's flags provide: multiple listeners, advertised names and URLs, and the initial
//! cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Secret, TlsIdentity};
use kvorum_core::NodeId;
use kvorum_core::command::MemberAttributes;

/// The etcd release whose options and API are supported.
pub const ETCD_VERSION: &str = "3.7.0";
/// The same version without its patch number, as etcd reports the cluster version.
pub const ETCD_CLUSTER_VERSION: &str = ETCD_VERSION.split_at(ETCD_VERSION.len() - ".0".len()).0;

/// The subdirectory of its data directory in which etcd keeps everything.
pub const ETCD_MEMBER_DIR: &str = "member";
/// The subdirectory of etcd's data directory that is the data directory of a node with etcd's flags. Scripts
/// written for etcd test for `member`, or delete it.
pub const ETCD_NODE_DIR: &str = "member/kvorum";
/// etcd's data directory in Bitnami's image and chart, relative to the root. The chart's volume is its parent.
pub const BITNAMI_DATA_DIR: &str = "bitnami/etcd/data";

/// Returns the data directory that an operator means by `dir`: its [`ETCD_NODE_DIR`] if the node is there, or
/// else `dir` itself.
pub fn locate_data_dir(dir: &Path) -> PathBuf {
    let nested = dir.join(ETCD_NODE_DIR);
    if nested.exists() && !dir.join("IDENTITY").exists() { nested } else { dir.to_owned() }
}

/// Returns the directory that etcd's `--data-dir` names for the node in `root`.
pub fn etcd_data_dir(root: &Path) -> &Path {
    if root.ends_with(ETCD_NODE_DIR) { root.ancestors().nth(2).unwrap_or(root) } else { root }
}

/// Settings of a node started with etcd's flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdNode {
    /// The attributes shown in the member list.
    pub attributes: MemberAttributes,
    /// The cluster to bootstrap if the node has none yet; `None` if it waits to be added to an existing one.
    pub initial_cluster: Option<InitialCluster>,
    /// The directory for the Raft log, if it is not the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Listeners for clients.
    pub clients: Vec<ClientListener>,
    /// Listeners that serve only health checks and metrics.
    pub probes: Vec<ClientListener>,
    /// Listeners for peers.
    pub peers: Vec<PeerListener>,
    /// Whether Kvorum's own API has a port. None of etcd's flags provides one.
    pub serves_http: bool,
    /// Interval of watch progress notifications, if not the default.
    pub progress_interval: Option<Duration>,
    /// Whether listeners set `SO_REUSEPORT`.
    pub reuses_ports: bool,
    /// Whether the entry script of Bitnami's image runs the node. It deletes the data if etcd refuses to start.
    pub has_bitnami_script: bool,
    /// Bitnami's `ETCD_ROOT_PASSWORD`, with which the node enables authentication if its cluster is empty.
    pub root_password: Option<Secret>,
    /// Settings of client connections.
    pub client: EtcdClientSettings,
    /// Settings of peer connections.
    pub peer: EtcdPeerSettings,
}

/// The settings of client connections that etcd's flags provide.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdClientSettings {
    /// The only host names that plaintext HTTP clients may use; empty if there is no such restriction.
    pub host_whitelist: Vec<String>,
    /// Whether the JSON gateway is disabled on etcd's client ports.
    pub disables_gateway: bool,
    /// How idle HTTP/2 connections are pinged; `None` if they are not.
    pub keep_alive: Option<KeepAlive>,
    /// Maximum number of streams on a connection, if it is restricted.
    pub max_concurrent_streams: Option<u32>,
}

/// The settings of peer connections that etcd's flags provide.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdPeerSettings {
    /// The peer URLs in `--initial-cluster`, by the id derived from them, even if the cluster already exists.
    pub listed_urls: BTreeMap<NodeId, Vec<String>>,
    /// The source address of connections to peers, if it is fixed.
    pub local_addr: Option<IpAddr>,
    /// The certificate and key with which this node dials peers, if not those that it serves them with.
    pub client_identity: TlsIdentity,
    /// The operating system's CA bundle, against which dialed peers are verified if there is no CA file.
    pub system_cas: Option<PathBuf>,
    /// Whether a connecting peer's certificate never has to name its address.
    pub skips_san_check: bool,
}

/// HTTP/2 keep-alive settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepAlive {
    /// Idle time after which a connection is pinged.
    pub interval: Duration,
    /// How long to wait for the ping to be acknowledged before closing the connection.
    pub timeout: Duration,
}

/// A listener for etcd clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientListener {
    /// The listen address.
    pub addr: ListenAddr,
    /// Whether the listener uses TLS.
    pub uses_tls: bool,
    /// Whether it accepts plaintext as well, because its address is listed with both schemes.
    pub also_plaintext: bool,
}

/// A listener for peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerListener {
    /// The listen address, as `host:port`.
    pub addr: String,
    /// Whether the listener uses TLS.
    pub uses_tls: bool,
}

/// A TCP address or a Unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddr {
    /// `host:port`.
    Port(String),
    /// Path of a Unix socket.
    Socket(PathBuf),
}

/// The members that bootstrap a cluster together. All must be started with the same list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster {
    /// The members, by id.
    pub members: BTreeMap<NodeId, InitialMember>,
    /// Identifies the cluster: 16 hexadecimal digits derived from the members and the cluster token.
    pub key: String,
    /// This member's data in etcd's format, if the cluster takes over the data directories of etcd.
    pub etcd_data: Option<EtcdPosition>,
}

/// How far the database and the WAL in a data directory of etcd have advanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdPosition {
    /// Index of the last Raft entry in the database.
    pub applied_index: u64,
    /// No entry after this index in the WAL can change keys, leases, users or members.
    pub last_change: u64,
    /// The revision of the database.
    pub revision: i64,
    /// The digest of the data, if `etcdutl snapshot restore` has just created the directory. Restores of different
    /// snapshots have the same indexes.
    pub restored_digest: Option<u64>,
}

/// A member of the initial cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The name given by the operator.
    pub name: String,
    /// The advertised peer address.
    pub addr: String,
}
