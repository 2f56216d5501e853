//! Queries between members: their identity, health, progress and client addresses.

pub(super) mod admin_rpc;
pub mod handshake;
pub(super) mod progress;
pub(super) mod quorum;
pub(crate) mod status;
pub(crate) mod takeover_status;

mod client_addrs;
mod poll;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use kvorum_core::NodeId;
use parking_lot::Mutex;

use self::client_addrs::ClientAddrs;
use self::takeover_status::KeyHashes;
use crate::consensus::Consensus;
use crate::context::NodeContext;

/// Queries the other members, and responds to their handshakes.
pub struct Peers {
    pub(super) node: Arc<NodeContext>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) client_addrs: ClientAddrs,
    /// The result of the latest poll.
    pub(crate) statuses: tokio::sync::watch::Sender<status::Statuses>,
    /// The applied index that each member has last reported.
    applied_indexes: Mutex<BTreeMap<NodeId, u64>>,
    /// Returns the seconds until this node's peer certificate expires. Unset if it has no expiring certificate.
    pub(crate) cert_expires_in_seconds: OnceLock<Box<dyn Fn() -> i64 + Send + Sync>>,
    /// Set once this node, which has etcd's flags, has confirmed that it is a member.
    pub(crate) has_served: AtomicBool,
    /// The hashes that this node reports during a takeover.
    pub(crate) takeover_hashes: Mutex<KeyHashes>,
}

impl Peers {
    pub(super) fn start(consensus: &Arc<Consensus>) -> Arc<Self> {
        let peers = Arc::new(Self {
            node: Arc::clone(&consensus.node),
            consensus: Arc::clone(consensus),
            client_addrs: ClientAddrs::default(),
            cert_expires_in_seconds: OnceLock::new(),
            statuses: tokio::sync::watch::Sender::default(),
            applied_indexes: Mutex::default(),
            has_served: AtomicBool::new(false),
            takeover_hashes: Mutex::default(),
        });
        peers.node.runtime.spawn(poll::run(Arc::downgrade(&peers), consensus.raft_status.clone()));
        peers
    }
}
