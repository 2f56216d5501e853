//! Where clients reach the members, as these have told.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::NodeId;

/// How long what a member said is taken for granted.
const FRESH: Duration = Duration::from_secs(5);

/// The addresses at which clients reach members, as these have told.
#[derive(Debug, Default)]
pub(crate) struct ClientAddrs {
    members: Mutex<BTreeMap<NodeId, Heard>>,
}

#[derive(Debug, Default)]
struct Heard {
    addr: Option<String>,
    /// The same for clients over HTTP.
    http_addr: Option<String>,
    asked: Option<Instant>,
}

impl ClientAddrs {
    /// Remembers what a member told of itself: where peers reach it, and where it listens to clients. Without
    /// a listener of their own, those of etcd are served in JSON beside all others.
    pub(super) fn remember(&self, id: NodeId, addr: &str, http_addr: &str, grpc_addr: Option<String>) {
        let mut members = self.members.lock();
        let heard = members.entry(id).or_default();
        heard.addr = Some(grpc_addr.unwrap_or_else(|| at_port_of(addr, http_addr)));
        heard.http_addr = Some(reached_at(addr, http_addr));
    }

    /// The address at which clients of etcd reach a member, as it last told.
    pub(super) fn known(&self, id: NodeId) -> Option<String> {
        self.members.lock().get(&id).and_then(|heard| heard.addr.clone())
    }

    /// The address at which clients reach a member over HTTP, as it last told.
    pub(super) fn known_http(&self, id: NodeId) -> Option<String> {
        self.members.lock().get(&id).and_then(|heard| heard.http_addr.clone())
    }

    /// Which of `members` have to be asked now, and whether one of them was never heard of. They
    /// count as asked from here on. All that is known of others is forgotten.
    pub(super) fn due(&self, members: &[NodeId], now: Instant) -> (Vec<NodeId>, bool) {
        let mut heard = self.members.lock();
        heard.retain(|id, _| members.contains(id));
        let (mut due, mut is_new) = (Vec::new(), false);
        for id in members {
            let heard = heard.entry(*id).or_default();
            if heard.asked.is_none_or(|asked| now.saturating_duration_since(asked) >= FRESH) {
                heard.asked = Some(now);
                is_new |= heard.addr.is_none();
                due.push(*id);
            }
        }
        (due, is_new)
    }
}

/// The address at which clients reach a node that listens to them at `http_addr`. Where that is also the
/// port for its peers, or everywhere, its host is the one in their `addr`.
fn reached_at(addr: &str, http_addr: &str) -> String {
    let at_host_of_peers = at_port_of(addr, http_addr);
    let is_everywhere = ["0.0.0.0:", "[::]:"].into_iter().any(|host| http_addr.starts_with(host));
    if is_everywhere || at_host_of_peers == addr { at_host_of_peers } else { http_addr.to_owned() }
}

/// The host of `addr` with the port of `other`.
pub(super) fn at_port_of(addr: &str, other: &str) -> String {
    match (addr.rsplit_once(':'), other.rsplit_once(':')) {
        (Some((host, _)), Some((_, port))) => format!("{host}:{port}"),
        _ => other.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_asked_again_after_a_while_and_waited_for_once() {
        let addrs = ClientAddrs::default();
        let begun = Instant::now();
        assert_eq!(addrs.due(&[1, 2], begun), (vec![1, 2], true));
        assert_eq!(addrs.due(&[1, 2], begun), (vec![], false));
        assert_eq!(addrs.due(&[1, 2, 3], begun), (vec![3], true));
        assert_eq!(addrs.due(&[1, 2, 3], begun + FRESH), (vec![1, 2, 3], true));
        for heard in addrs.members.lock().values_mut() {
            heard.addr = Some("10.0.0.1:2379".to_owned());
        }
        assert_eq!(addrs.due(&[1, 3], begun + 2 * FRESH), (vec![1, 3], false));
        assert_eq!(addrs.known(2), None, "it is no member any more");
        assert_eq!(addrs.known(3).as_deref(), Some("10.0.0.1:2379"));
    }

    #[test]
    fn the_host_that_peers_use_is_told_to_clients_too() {
        assert_eq!(at_port_of("node-1.example:21001", "0.0.0.0:21002"), "node-1.example:21002");
        assert_eq!(at_port_of("[::1]:21001", "[::]:2379"), "[::1]:2379");
        for (addr, http_addr, reached) in [
            ("node-1:21001", "127.0.0.1:21001", "node-1:21001"),
            ("node-1:21002", "0.0.0.0:21001", "node-1:21001"),
            ("10.1.0.1:21002", "10.0.0.1:21001", "10.0.0.1:21001"),
        ] {
            assert_eq!(reached_at(addr, http_addr), reached);
        }
    }
}
