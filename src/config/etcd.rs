//! The parts of a node's configuration that etcd's options have and Kvorum's own have not: several places to
//! listen at, names and URLs to be told by, and a cluster that forms by itself.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::NodeId;
use crate::command::MemberCard;

/// The release of etcd whose options and interface are served.
pub const LEVEL: &str = "3.7.0";
/// The same without its last number, as etcd tells the version of a cluster.
pub const MINOR_LEVEL: &str = LEVEL.split_at(LEVEL.len() - ".0".len()).0;

/// The folder in which an etcd keeps everything, within its data folder.
pub const ETCD_FILES: &str = "member";
/// The name of that folder from when a node takes a restored one over until the node is a member.
pub const ETCD_FILES_TAKEN: &str = "member.restored";
/// Its name from then on. Nothing reads it any more.
pub const ETCD_FILES_KEPT: &str = "member.imported";

/// A node that was started by etcd's options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdNode {
    /// How it is told to those who list members.
    pub card: MemberCard,
    /// The cluster that it forms with others, unless it belongs to one; `None` if it waits to be taken in.
    pub plan: Option<Plan>,
    /// The places at which clients are served.
    pub clients: Vec<Entrance>,
    /// The places at which health and figures are told, and nothing else.
    pub probes: Vec<Entrance>,
    /// The addresses at which other members are served.
    pub peers: Vec<String>,
    /// Whether Kvorum's own API has a port. etcd has none that it could take.
    pub serves_http: bool,
    /// How often watchers that ask for it are told that nothing has changed, if not as usual.
    pub progress_interval: Option<Duration>,
}

/// A place at which clients of etcd call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entrance {
    /// The place.
    pub place: ListenAddr,
    /// Whether TLS is spoken there.
    pub speaks_tls: bool,
}

/// An address, or a socket of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddr {
    /// `host:port`.
    Port(String),
    /// The file of a Unix socket.
    Socket(PathBuf),
}

/// The members that form a cluster together. Each of them was told the same when it was started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The members, by their ids.
    pub members: BTreeMap<NodeId, Founder>,
    /// Names the cluster: 16 hexadecimal digits, which are others for other members or another token.
    pub key: String,
    /// Names the data with which it begins, by revision and digest, if `etcdutl snapshot restore` made the
    /// members' folders. The key depends on it.
    pub restored: Option<String>,
}

/// A member of a cluster that is to be formed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founder {
    /// The name that its operator gave it.
    pub name: String,
    /// The address at which the others reach it.
    pub addr: String,
}
