//! The cluster under test: node processes connected through fault-injecting proxies.
//!
//! This module does not choose faults. It reports all forbidden node behaviour: unexpected exits, panics and
//! failed starts.

mod bootstrap;
mod certificates;
mod control;
mod disk;
mod dump;
mod endpoints;
#[path = "../../../preload/src/layout.rs"]
mod layout;
mod node;
mod ports;
mod replace;
mod settings;
mod status;
mod syscalls;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures_util::future::join_all;
use kvorum_harness::dial::Dialer;
use kvorum_harness::http::Pool;
use kvorum_harness::links::{CLIENTS, Links};
use tokio::sync::watch;

pub use self::control::{ArchiveFault, ControlFile, DiskFaults, FaultCounts, FaultDirs};
pub(crate) use self::disk::remove_dir_if_exists;
pub use self::disk::{Disk, image_disks_work, unmount_leftovers};
pub(crate) use self::dump::read_records;
pub use self::node::{Node, WhenFull};
pub(crate) use self::node::{clean_command, kill_leftovers, log_tail};
pub use self::ports::Ports;
pub(crate) use self::replace::ReplaceMode;
pub use self::settings::{IMAGE_BYTES, Settings};
pub use self::status::Status;
pub use self::syscalls::Journal;
pub(crate) use self::syscalls::raise_fd_limit;

use self::certificates::Certificates;
use self::node::Exit;
use self::replace::Replacement;
use crate::history::{Nanos, NodeId};

/// Supervision interval while waiting for a condition.
const TICK: Duration = Duration::from_millis(50);
/// Timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's client addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The node's id.
    pub node: NodeId,
    /// HTTP API address, as `host:port`.
    pub http: String,
    /// etcd gRPC API address, as `host:port`.
    pub grpc: String,
}

/// A cluster under test. Dropping it kills all nodes and unmounts their disks.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) settings: Settings,
    /// The links between the nodes, and between clients and nodes.
    pub(crate) links: Links,
    nodes: BTreeMap<NodeId, Node>,
    retired: Vec<(NodeId, PathBuf)>,
    /// The harness's own HTTP connections to the nodes.
    pub(crate) http: Pool,
    /// `None` if TLS is disabled.
    certificates: Option<Certificates>,
    ports: Ports,
    next_id: NodeId,
    endpoints: watch::Sender<Vec<Endpoint>>,
    replacements: Vec<Replacement>,
    /// Forbidden node behaviour seen so far. [`Self::search_logs`] adds the panics found in logs.
    pub(crate) problems: Vec<String>,
    /// Nodes that exited for a reason that a fault allows, with that reason.
    pub(crate) allowed_exits: Vec<(NodeId, String)>,
    panicked: BTreeSet<NodeId>,
}

impl Cluster {
    /// Subscribes to the client addresses, which change with the membership.
    pub fn endpoints(&self) -> watch::Receiver<Vec<Endpoint>> {
        self.endpoints.subscribe()
    }

    /// Returns the dialer with which clients connect to the nodes.
    pub fn dialer(&self) -> Dialer {
        self.certificates.as_ref().map_or_default(Certificates::dialer)
    }

    /// Issues new certificates to a node and to the clients, if TLS is enabled. The old ones remain valid.
    pub(crate) fn replace_certificates(&mut self, id: NodeId) -> Result<()> {
        let Some(certificates) = &mut self.certificates else { return Ok(()) };
        certificates.replace(id)?;
        certificates.replace(CLIENTS)
    }

    /// Revokes the certificates that were replaced.
    pub(crate) fn revoke_old_certificates(&mut self) -> Result<()> {
        self.certificates.as_mut().map_or(Ok(()), Certificates::revoke_replaced)
    }

    /// Returns an address on which nothing listens and which no node will ever use.
    pub(crate) fn spare_address(&mut self) -> Result<String> {
        self.ports.address()
    }

    /// Returns the nanoseconds since the run started.
    pub fn now(&self) -> Nanos {
        self.settings.started.elapsed().as_nanos() as Nanos
    }

    /// Returns the ids of all current nodes, including those that are joining or leaving.
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Returns all current nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Returns the node with the given id.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    pub(crate) fn node_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        self.nodes.get_mut(&id)
    }

    /// Returns whether a member is being replaced.
    pub fn is_changing(&self) -> bool {
        !self.replacements.is_empty()
    }

    /// Supervises the cluster: reaps exited processes, starts nodes that should run, and advances membership
    /// changes. Must be called frequently.
    pub async fn tick(&mut self) -> Result<()> {
        for (id, node) in &mut self.nodes {
            match node.reap()? {
                None | Some(Exit::Stopped | Exit::PortTaken) => {}
                Some(Exit::Allowed(reason)) => self.allowed_exits.push((*id, reason)),
                Some(Exit::Problem(message)) => self.problems.push(format!("node {id}: {message}")),
            }
            if node.wants_start() {
                node.start()?;
            }
        }

        self.advance_replacements().await
    }

    pub(crate) fn add_problem(&mut self, node: NodeId, message: &str) {
        self.problems.push(format!("node {node}: {message}"));
    }

    /// Supervises the cluster for the given time.
    pub async fn supervise_for(&mut self, time: Duration) -> Result<()> {
        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            self.tick().await?;
            tokio::time::sleep(TICK.min(deadline.saturating_duration_since(Instant::now()))).await;
        }
        Ok(())
    }

    /// Fetches a node's status, bypassing the proxies.
    pub async fn status(&self, id: NodeId) -> Result<Status, String> {
        let node = self.nodes.get(&id).ok_or("no such node")?;
        if !node.is_responsive() {
            return Err("not running".to_owned());
        }
        self.http.get(node.direct(), "/v1/status", STATUS_TIMEOUT).await?.parse()
    }

    /// Returns whether node `id` runs but rejects requests because its Raft log is corrupt.
    pub(crate) async fn reports_corrupt_log(&self, id: NodeId) -> bool {
        let Some(node) = self.nodes.get(&id).filter(|node| node.is_responsive()) else { return false };
        let response = self.http.get(node.direct(), "/v1/status", STATUS_TIMEOUT).await;
        response.is_ok_and(|response| response.json().pointer("/error/details/corrupt_log").is_some())
    }

    /// Fetches the status of every node.
    pub async fn statuses(&self) -> BTreeMap<NodeId, Result<Status, String>> {
        let requests = self.nodes.keys().map(|id| async { (*id, self.status(*id).await) });
        join_all(requests).await.into_iter().collect()
    }

    /// Returns the current leader, if any node claims to be one.
    pub async fn leader(&self) -> Option<NodeId> {
        status::find_leader(&self.statuses().await)
    }

    /// Supervises the cluster until the nodes' statuses satisfy a condition.
    pub(crate) async fn wait_for(
        &mut self,
        goal: &str,
        timeout: Duration,
        mut condition: impl FnMut(&Self, &BTreeMap<NodeId, Result<Status, String>>) -> Result<(), String>,
    ) -> Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            self.tick().await?;
            if let Some(id) = self.nodes.values().find(|node| node.is_crash_looping()).map(|node| node.id) {
                bail!("node {id} repeatedly failed to start");
            }
            let statuses = self.statuses().await;
            match condition(self, &statuses) {
                Ok(()) => return Ok(()),
                Err(seen) if Instant::now() >= deadline => {
                    bail!("timed out after {timeout:?} waiting until {goal}; {seen}")
                }
                Err(_) => tokio::time::sleep(TICK).await,
            }
        }
    }

    /// Clears all faults: restores links, disks and clocks, and lets all nodes run.
    pub fn heal(&mut self) -> Result<()> {
        self.links.heal();
        self.nodes.values_mut().try_for_each(Node::heal)
    }

    /// Waits until no member is being replaced and all nodes have applied the log up to where it ended when
    /// their leader was first seen.
    pub async fn wait_for_convergence(&mut self, timeout: Duration) -> Result<()> {
        let mut goal = status::CatchUpTarget::default();
        let converged = |cluster: &Self, statuses: &BTreeMap<_, _>| {
            if let Some(change) = cluster.replacements.first() {
                return Err(change.to_string());
            }
            goal.reached(statuses)
        };
        self.wait_for("all nodes follow one leader and have applied its log", timeout, converged).await
    }

    /// Sends one POST request to a node, bypassing the proxies, and ignores the result.
    pub(crate) fn post_and_forget(
        &self,
        node: &Node,
        path: &str,
        body: String,
        timeout: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let (http, address, path) = (self.http.clone(), node.direct().to_owned(), path.to_owned());
        async move { drop(http.post(&address, &path, body, timeout).await) }
    }

    /// Searches all logs for panics, including those of removed nodes. Each node that panicked yields one
    /// problem, however often this is called.
    pub fn search_logs(&mut self) {
        let running = self.nodes.iter().map(|(id, node)| (*id, node.log_path()));
        let logs: Vec<_> = running.chain(self.retired.iter().cloned()).collect();
        for (id, path) in logs {
            let log = node::read_log(&path);
            let mut lines = log.lines().skip_while(|line| !line.contains("panicked at")).take(3).peekable();
            if lines.peek().is_some() && self.panicked.insert(id) {
                let quoted = lines.collect::<Vec<_>>().join("\n");
                self.add_problem(id, &format!("panicked: {quoted}"));
            }
        }
    }

    /// Sends SIGTERM to all nodes and waits for them to exit. An unclean shutdown is a problem.
    pub async fn stop(&mut self) -> Result<()> {
        self.nodes.values_mut().try_for_each(Node::terminate)?;
        while self.nodes.values().any(Node::is_running) {
            self.tick().await?;
            tokio::time::sleep(TICK).await;
        }
        Ok(())
    }

    /// Stops all nodes at the end of a run, and adds a failed stop and logged panics to the problems.
    pub(crate) async fn shut_down(&mut self) {
        if let Err(error) = self.stop().await {
            self.problems.push(format!("failed to stop the nodes: {error:#}"));
        }
        self.search_logs();
    }

    fn publish(&self) {
        let joining = |id: &NodeId| self.replacements.iter().any(|change| change.is_joining(*id));
        let list = self.nodes.values().filter(|node| !joining(&node.id)).map(|node| Endpoint {
            node: node.id,
            http: node.endpoints.http.address().to_owned(),
            grpc: node.endpoints.grpc.address().to_owned(),
        });
        self.endpoints.send_replace(list.collect());
    }
}
