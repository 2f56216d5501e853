//! The cluster under torture: nodes as processes, linked through proxies.
//!
//! Nothing here chooses what is done to the cluster, and nothing passes over what a node
//! did that it must not do: an end that nobody asked for, a panic, a start that fails.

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
use kvorum_rig::dial::Dialer;
use kvorum_rig::http::Pool;
use kvorum_rig::links::{CLIENTS, Links};
use tokio::sync::watch;

pub use self::control::{ArchiveTrouble, ControlFile, Counts, DiskFaults, Folders};
pub(crate) use self::disk::remove_folder;
pub use self::disk::{Disk, image_disks_work, unmount_leftovers};
pub(crate) use self::dump::read_records;
pub use self::node::{Node, WhenFull};
pub(crate) use self::node::{clean_command, end_of_log, kill_leftovers};
pub use self::ports::Ports;
pub(crate) use self::replace::Way;
pub use self::settings::{IMAGE_BYTES, Settings};
pub use self::status::Status;
pub use self::syscalls::Journal;
pub(crate) use self::syscalls::most_files;

use self::certificates::Certificates;
use self::node::End;
use self::replace::Replacement;
use crate::history::{Nanos, NodeId};

/// How often the cluster is looked after while something is waited for.
const TICK: Duration = Duration::from_millis(50);
/// How long a node may take to tell its status.
const STATUS_LIMIT: Duration = Duration::from_secs(1);

/// The addresses at which clients call a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The node.
    pub node: NodeId,
    /// Its HTTP API, `host:port`.
    pub http: String,
    /// Its etcd API over gRPC, `host:port`.
    pub grpc: String,
}

/// A cluster under torture. Dropping it kills all nodes and unmounts their disks.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) settings: Settings,
    /// The links between the nodes, and between clients and nodes.
    pub(crate) links: Links,
    nodes: BTreeMap<NodeId, Node>,
    retired: Vec<(NodeId, PathBuf)>,
    /// The harness's own way to the nodes.
    pub(crate) http: Pool,
    /// `None` if nobody speaks TLS.
    certificates: Option<Certificates>,
    ports: Ports,
    next_id: NodeId,
    endpoints: watch::Sender<Vec<Endpoint>>,
    replacements: Vec<Replacement>,
    /// The acts of nodes that nothing allows, so far. Panics in logs are found by [`Self::search_logs`].
    pub(crate) problems: Vec<String>,
    /// Which nodes ended by themselves as a fault allowed, and why.
    pub(crate) allowed_ends: Vec<(NodeId, String)>,
    panicked: BTreeSet<NodeId>,
}

impl Cluster {
    /// The addresses that clients call, as they change with the members.
    pub fn endpoints(&self) -> watch::Receiver<Vec<Endpoint>> {
        self.endpoints.subscribe()
    }

    /// The way of clients to the nodes.
    pub fn dialer(&self) -> Dialer {
        self.certificates.as_ref().map(Certificates::dialer).unwrap_or_default()
    }

    /// Gives a node and the clients new certificates, where there are any. The former ones are still
    /// good.
    pub(crate) fn replace_certificates(&mut self, id: NodeId) -> Result<()> {
        let Some(certificates) = &mut self.certificates else { return Ok(()) };
        certificates.replace(id)?;
        certificates.replace(CLIENTS)
    }

    /// Revokes the certificates that were replaced.
    pub(crate) fn revoke_former_certificates(&mut self) -> Result<()> {
        self.certificates.as_mut().map_or(Ok(()), Certificates::revoke_former)
    }

    /// An address at which nothing listens, and no node of the cluster ever will.
    pub(crate) fn spare_address(&mut self) -> Result<String> {
        self.ports.address()
    }

    /// Nanoseconds since the run began.
    pub fn now(&self) -> Nanos {
        self.settings.begun.elapsed().as_nanos() as Nanos
    }

    /// The nodes that are there, members or about to become or to cease to be so.
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// The same nodes themselves.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// A node that is there.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    pub(crate) fn node_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        self.nodes.get_mut(&id)
    }

    /// True if a member is being replaced.
    pub fn is_changing(&self) -> bool {
        !self.replacements.is_empty()
    }

    /// Looks after the cluster: notices what has ended, starts what is to run, carries on
    /// with changes of the members. To be called often.
    pub async fn tick(&mut self) -> Result<()> {
        for (id, node) in &mut self.nodes {
            match node.reap()? {
                None | Some(End::Stopped | End::PortTaken) => {}
                Some(End::Allowed(why)) => self.allowed_ends.push((*id, why)),
                Some(End::Problem(what)) => self.problems.push(format!("node {id}: {what}")),
            }
            if node.wants_start() {
                node.start()?;
            }
        }

        self.carry_on_replacing().await
    }

    pub(crate) fn add_problem(&mut self, node: NodeId, what: &str) {
        self.problems.push(format!("node {node}: {what}"));
    }

    /// Looks after the cluster for a while.
    pub async fn tend(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.tick().await?;
            tokio::time::sleep(TICK.min(end.saturating_duration_since(Instant::now()))).await;
        }
        Ok(())
    }

    /// The status that a node tells of itself, past the proxies.
    pub async fn status(&self, id: NodeId) -> Result<Status, String> {
        let node = self.nodes.get(&id).ok_or("there is no such node")?;
        if !node.is_responsive() {
            return Err("it does not run".to_owned());
        }
        self.http.get(node.direct(), "/v1/status", STATUS_LIMIT).await?.parse()
    }

    /// Returns whether node `id` runs but rejects requests because its Raft log is corrupt.
    pub(crate) async fn reports_corrupt_log(&self, id: NodeId) -> bool {
        let Some(node) = self.nodes.get(&id).filter(|node| node.is_responsive()) else { return false };
        let response = self.http.get(node.direct(), "/v1/status", STATUS_LIMIT).await;
        response.is_ok_and(|response| response.json().pointer("/error/details/corrupt_log").is_some())
    }

    /// The status that each node tells of itself.
    pub async fn statuses(&self) -> BTreeMap<NodeId, Result<Status, String>> {
        let asked = self.nodes.keys().map(|id| async { (*id, self.status(*id).await) });
        join_all(asked).await.into_iter().collect()
    }

    /// The leader, as far as can be seen.
    pub async fn leader(&self) -> Option<NodeId> {
        status::leader_of(&self.statuses().await)
    }

    /// Waits until something holds of all nodes' statuses, and looks after the cluster
    /// meanwhile.
    pub(crate) async fn wait_for(
        &mut self,
        goal: &str,
        limit: Duration,
        mut holds: impl FnMut(&Self, &BTreeMap<NodeId, Result<Status, String>>) -> Result<(), String>,
    ) -> Result<()> {
        let end = Instant::now() + limit;
        loop {
            self.tick().await?;
            if let Some(id) = self.nodes.values().find(|node| node.is_given_up()).map(|node| node.id) {
                bail!("node {id} does not start any more");
            }
            let statuses = self.statuses().await;
            match holds(self, &statuses) {
                Ok(()) => return Ok(()),
                Err(seen) if Instant::now() >= end => bail!("not within {limit:?}: {goal}; {seen}"),
                Err(_) => tokio::time::sleep(TICK).await,
            }
        }
    }

    /// Makes everything whole that faults have left broken: links, disks, clocks, and all
    /// nodes run.
    pub fn heal(&mut self) -> Result<()> {
        self.links.heal();
        self.nodes.values_mut().try_for_each(Node::heal)
    }

    /// Waits until no member is being replaced and all have applied the log as far as it
    /// went when their leader was first seen.
    pub async fn settle(&mut self, limit: Duration) -> Result<()> {
        let mut end = status::Goal::default();
        let settled = |cluster: &Self, statuses: &BTreeMap<_, _>| {
            if let Some(change) = cluster.replacements.first() {
                return Err(change.to_string());
            }
            end.reached(statuses)
        };
        self.wait_for("all nodes follow one leader and have applied its log", limit, settled).await
    }

    /// Asks a node for something, past the proxies and once. Whether it succeeds is not told.
    pub(crate) fn ask(
        &self,
        node: &Node,
        path: &str,
        body: String,
        limit: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let (http, address, path) = (self.http.clone(), node.direct().to_owned(), path.to_owned());
        async move { drop(http.post(&address, &path, body, limit).await) }
    }

    /// Looks into all logs, those of removed nodes too, for panics; each node that had
    /// one is one problem, however often this is called.
    pub fn search_logs(&mut self) {
        let running = self.nodes.iter().map(|(id, node)| (*id, node.log_path()));
        let logs: Vec<_> = running.chain(self.retired.iter().cloned()).collect();
        for (id, path) in logs {
            let log = node::read_log(&path);
            let mut lines = log.lines().skip_while(|line| !line.contains("panicked at")).take(3).peekable();
            if lines.peek().is_some() && self.panicked.insert(id) {
                let quoted = lines.collect::<Vec<_>>().join("\n");
                self.add_problem(id, &format!("it panicked: {quoted}"));
            }
        }
    }

    /// Tells all nodes to stop and waits until they have; a node that does not stop
    /// cleanly is a problem.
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
            self.problems.push(format!("the nodes could not be stopped: {error:#}"));
        }
        self.search_logs();
    }

    fn publish(&self) {
        let joining = |id: &NodeId| self.replacements.iter().any(|change| change.is_joining(*id));
        let list = self.nodes.values().filter(|node| !joining(&node.id)).map(|node| Endpoint {
            node: node.id,
            http: node.doors.http.address().to_owned(),
            grpc: node.doors.grpc.address().to_owned(),
        });
        self.endpoints.send_replace(list.collect());
    }
}
