//! The layout of a local cluster: node IDs, ports and paths.

use std::fs::DirBuilder;
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// One node of a local cluster.
#[derive(Debug, Clone)]
pub(super) struct NodePlan {
    pub(super) id: u64,
    /// `host:port` of its HTTP API, which its peers use too.
    pub(super) addr: String,
    /// `host:port` of its etcd API, if enabled.
    pub(super) grpc_addr: Option<String>,
    pub(super) data_dir: PathBuf,
    /// Its log file.
    pub(super) log: PathBuf,
}

/// A local cluster.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) dir: PathBuf,
    pub(super) nodes: Vec<NodePlan>,
}

impl Plan {
    pub(super) fn new(nodes: u16, dir: &Path, base_port: u16, grpc_base_port: u16) -> Result<Self, Failure> {
        let Some(last) = base_port.checked_add(nodes.saturating_sub(1)) else {
            let message = format!("{nodes} ports starting at {base_port} would exceed 65535");
            return Err(Failure::failed("local", message).hint("choose a lower --base-port"));
        };
        let nodes = (1_u16..)
            .zip(base_port..=last)
            .map(|(id, port)| NodePlan {
                id: id.into(),
                addr: format!("127.0.0.1:{port}"),
                grpc_addr: grpc_port(grpc_base_port, id).map(|port| format!("127.0.0.1:{port}")),
                data_dir: dir.join(format!("node-{id}")),
                log: dir.join(format!("node-{id}.log")),
            })
            .collect();
        Ok(Self { dir: dir.to_owned(), nodes })
    }

    /// Returns a plan for nodes that already listen on `addrs`.
    #[cfg(test)]
    pub(super) fn at(dir: &Path, addrs: &[&str]) -> Self {
        let node = |(id, addr): (u64, &&str)| NodePlan {
            id,
            addr: (*addr).to_owned(),
            grpc_addr: None,
            data_dir: dir.join(format!("node-{id}")),
            log: dir.join(format!("node-{id}.log")),
        };
        Self { dir: dir.to_owned(), nodes: (1..).zip(addrs).map(node).collect() }
    }

    pub(super) fn addrs(&self) -> impl Iterator<Item = &str> {
        self.nodes.iter().map(|node| node.addr.as_str())
    }

    /// Checks that all ports are free by binding them, before any node is started.
    pub(super) fn check_ports(&self) -> Result<(), Failure> {
        for node in &self.nodes {
            let to_failure = |addr: &str, error| {
                Failure::failed("local", format!("node {} cannot listen on {addr}: {error}", node.id)).hint(
                    "if another `kvorum local`, an etcd, or a manually started node of this directory is \
                     running, stop it or use it; otherwise choose another --base-port or --grpc-base-port \
                     (0 disables the etcd API)",
                )
            };
            for addr in std::iter::once(&node.addr).chain(&node.grpc_addr) {
                TcpListener::bind(addr).map_err(|error| to_failure(addr, error))?;
            }
        }
        Ok(())
    }

    pub(super) fn create_dirs(&self) -> Result<(), Failure> {
        for NodePlan { data_dir, .. } in &self.nodes {
            let to_failure =
                |error| Failure::failed("local", format!("cannot create {}: {error}", data_dir.display()));
            DirBuilder::new().recursive(true).mode(0o700).create(data_dir).map_err(to_failure)?;
        }
        Ok(())
    }
}

/// Returns the etcd API port of node `id`. Base 2379 follows etcd's convention for local clusters (2379,
/// 22379, 32379); any other base counts up.
fn grpc_port(base: u16, id: u16) -> Option<u16> {
    if base == 0 {
        return None;
    }
    if base == 2379
        && id > 1
        && let Some(step) = id.checked_mul(10_000)
        && let Some(port) = base.checked_add(step)
    {
        return Some(port);
    }
    base.checked_add(id - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::message;

    #[test]
    fn ports_and_directories_are_numbered() {
        let plan = Plan::new(3, Path::new("d"), 21001, 2379).unwrap();
        let addrs: Vec<_> = plan.addrs().collect();
        assert_eq!(addrs, ["127.0.0.1:21001", "127.0.0.1:21002", "127.0.0.1:21003"]);
        let grpc: Vec<_> = plan.nodes.iter().map(|node| node.grpc_addr.as_deref().unwrap()).collect();
        assert_eq!(grpc, ["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"]);
        let last = plan.nodes.last().unwrap();
        assert_eq!((last.id, last.data_dir.as_path()), (3, Path::new("d/node-3")));
        assert_eq!(last.log.as_path(), Path::new("d/node-3.log"));
    }

    #[test]
    fn port_overflow_is_rejected() {
        assert_eq!(Plan::new(1, Path::new("d"), 65535, 0).unwrap().nodes.len(), 1);
        assert!(Plan::new(2, Path::new("d"), 65535, 0).is_err());
    }

    #[test]
    fn grpc_ports_are_unique_or_disabled() {
        let ports = |nodes, base| {
            let plan = Plan::new(nodes, Path::new("d"), 1, base).unwrap();
            let port = |node: &NodePlan| node.grpc_addr.as_deref()?.rsplit_once(':')?.1.parse::<u16>().ok();
            plan.nodes.iter().map(port).collect::<Vec<_>>()
        };
        assert_eq!(ports(3, 0), [None; 3]);
        assert_eq!(ports(3, 44751), [Some(44751), Some(44752), Some(44753)]);
        let many = ports(99, 2379);
        assert!(many.iter().all(Option::is_some));
        assert_eq!(std::collections::BTreeSet::from_iter(&many).len(), 99);
        assert_eq!(many[6], Some(2385), "72379 is not a valid port");
    }

    #[test]
    fn port_in_use_is_reported() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = taken.local_addr().unwrap();
        let plan = Plan::new(1, Path::new("d"), addr.port(), 0).unwrap();
        let failure = plan.check_ports().unwrap_err();
        assert!(message(&failure).contains(&addr.to_string()), "{}", message(&failure));
    }
}
