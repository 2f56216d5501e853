//! Cache of the client addresses, names and leader priorities that members report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvorum_api::Status;
use kvorum_core::NodeId;
use parking_lot::Mutex;

/// Minimum interval between a listing's queries for the address of one member.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);

/// The client addresses reported by each member.
#[derive(Debug, Default)]
pub(crate) struct ClientAddrs {
    members: Mutex<BTreeMap<NodeId, CachedAddrs>>,
}

#[derive(Debug, Default)]
struct CachedAddrs {
    addr: Option<String>,
    /// The address for HTTP clients.
    http_addr: Option<String>,
    name: Option<String>,
    leader_priority: Option<u8>,
    last_queried: Option<Instant>,
}

impl ClientAddrs {
    /// Caches a member's client addresses, given its peer address and listeners. Without a gRPC listener,
    /// etcd clients are served by the JSON gateway on the HTTP port.
    pub(crate) fn insert(&self, id: NodeId, addr: &str, http_addr: &str, grpc_addr: Option<String>) {
        let mut members = self.members.lock();
        let cached = members.entry(id).or_default();
        cached.addr = Some(grpc_addr.unwrap_or_else(|| with_port_of(addr, http_addr)));
        cached.http_addr = Some(client_addr(addr, http_addr));
    }

    /// Caches what a member has reported in its `status`.
    pub(crate) fn record(&self, status: &Status) {
        self.insert(status.node_id, &status.addr, &status.http_addr, status.grpc_addr.clone());
        let mut members = self.members.lock();
        let cached = members.entry(status.node_id).or_default();
        (cached.name, cached.leader_priority) = (status.name.clone(), Some(status.leader_priority));
    }

    /// Returns the last reported leader priority of member `id`.
    pub(crate) fn leader_priority(&self, id: NodeId) -> Option<u8> {
        self.members.lock().get(&id)?.leader_priority
    }

    /// Returns the last reported name of member `id`.
    pub(crate) fn name(&self, id: NodeId) -> Option<String> {
        self.members.lock().get(&id).and_then(|cached| cached.name.clone())
    }

    /// Returns the last reported address for etcd clients of member `id`.
    pub(crate) fn etcd_addr(&self, id: NodeId) -> Option<String> {
        self.members.lock().get(&id).and_then(|cached| cached.addr.clone())
    }

    /// Returns the last reported HTTP address of member `id`.
    pub(crate) fn http_addr(&self, id: NodeId) -> Option<String> {
        self.members.lock().get(&id).and_then(|cached| cached.http_addr.clone())
    }

    /// Returns whether any of `members` has no cached address and was not queried recently. Marks those as queried,
    /// and evicts nodes that are no longer members.
    pub(super) fn is_due(&self, members: &[NodeId], now: Instant) -> bool {
        let mut cached = self.members.lock();
        let mut is_due = false;
        cached.retain(|id, _| members.contains(id));
        for id in members {
            let cached = cached.entry(*id).or_default();
            if cached.addr.is_none() && cached.last_queried.is_none_or(|at| now >= at + QUERY_INTERVAL) {
                (cached.last_queried, is_due) = (Some(now), true);
            }
        }
        is_due
    }
}

/// Returns the address that clients use to reach a node listening on `http_addr`. If that is a wildcard
/// address or shares the peer port, the host comes from the peer address `addr`.
pub(crate) fn client_addr(addr: &str, http_addr: &str) -> String {
    let on_peer_host = with_port_of(addr, http_addr);
    let is_wildcard = ["0.0.0.0:", "[::]:"].into_iter().any(|host| http_addr.starts_with(host));
    if is_wildcard || on_peer_host == addr { on_peer_host } else { http_addr.to_owned() }
}

/// Returns the host of `addr` combined with the port of `other`.
pub(crate) fn with_port_of(addr: &str, other: &str) -> String {
    match (addr.rsplit_once(':'), other.rsplit_once(':')) {
        (Some((host, _)), Some((_, port))) => format!("{host}:{port}"),
        _ => other.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_addresses_are_queried_and_not_too_often() {
        let addrs = ClientAddrs::default();
        let start = Instant::now();
        assert!(addrs.is_due(&[1, 2], start));
        assert!(!addrs.is_due(&[1, 2], start));
        assert!(addrs.is_due(&[1, 2, 3], start));
        assert!(addrs.is_due(&[1, 2, 3], start + QUERY_INTERVAL));
        for cached in addrs.members.lock().values_mut() {
            cached.addr = Some("10.0.0.1:2379".to_owned());
        }
        assert!(!addrs.is_due(&[1, 3], start + 2 * QUERY_INTERVAL));
        assert_eq!(addrs.etcd_addr(2), None, "node 2 is no longer a member");
        assert_eq!(addrs.etcd_addr(3).as_deref(), Some("10.0.0.1:2379"));
    }

    #[test]
    fn client_address_uses_peer_host() {
        assert_eq!(with_port_of("node-1.example:21001", "0.0.0.0:21002"), "node-1.example:21002");
        assert_eq!(with_port_of("[::1]:21001", "[::]:2379"), "[::1]:2379");
        for (addr, http_addr, expected) in [
            ("node-1:21001", "127.0.0.1:21001", "node-1:21001"),
            ("node-1:21002", "0.0.0.0:21001", "node-1:21001"),
            ("10.1.0.1:21002", "10.0.0.1:21001", "10.0.0.1:21001"),
        ] {
            assert_eq!(client_addr(addr, http_addr), expected);
        }
    }
}
