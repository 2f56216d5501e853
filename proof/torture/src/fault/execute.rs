//! Carries out a plan, step by step, on the nodes that have its ranks.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use kvorum_rig::links::{CLIENTS, Link, RuleId};
use kvorum_rig::rng::Dice;
use serde_json::json;
use tokio::task::JoinHandle;

use super::plan::{Act, End, Plan, Rank};
use crate::bit_flip::flip;
use crate::cluster::{Cluster, Counts, Node, Way};
use crate::history::{Nanos, NodeId};
use crate::timeline::Mishap;
use crate::workload::probes::{Demand, Findings, Scene};
use crate::workload::{Recorded, Shared};

/// How long calls of an operator may take.
const CALL_LIMIT: Duration = Duration::from_secs(10);

/// How long a node with a damaged file may take to serve or to end.
const START_LIMIT: Duration = Duration::from_secs(20);

/// A plan that has begun.
#[derive(Debug)]
pub(super) struct Ongoing {
    plan: Plan,
    /// The nodes by their ranks.
    order: Vec<NodeId>,
    /// When the first step was done: what happens before it is not its doing.
    begun_at: Option<Nanos>,
    /// From when the times of the steps count.
    base: Instant,
    /// Since when a step could not be done; those after it keep their distance to it.
    held_up: Option<Instant>,
    next: usize,
    rules: Vec<RuleId>,
    broken: Vec<(NodeId, u64, Counts)>,
    filled: Vec<(NodeId, u64)>,
    shifted: Vec<(NodeId, u64)>,
    replacement: Option<NodeId>,
    noted_log: Option<u64>,
    looking: Vec<JoinHandle<Findings>>,
    /// The records of the clients that came with it, and their demands that failed.
    pub(super) recorded: Recorded,
    notes: Vec<String>,
}

/// The outcome of an attempt at a step.
enum Done {
    Yes,
    NotYet,
}

impl Ongoing {
    /// Settles who has which rank, and begins. `leader` is known only where it has a rank of its own.
    pub(super) fn begin(plan: Plan, members: &[NodeId], leader: Option<NodeId>) -> Self {
        let mut order: Vec<_> = plan.order.iter().filter_map(|place| members.get(*place).copied()).collect();
        if let Some(leader) = leader.filter(|leader| order.contains(leader)) {
            order.retain(|id| *id != leader);
            order.insert(if plan.leader_first { 0 } else { order.len() }, leader);
        }
        Self {
            plan,
            order,
            begun_at: None,
            base: Instant::now(),
            held_up: None,
            next: 0,
            rules: Vec::new(),
            broken: Vec::new(),
            filled: Vec::new(),
            shifted: Vec::new(),
            replacement: None,
            noted_log: None,
            looking: Vec::new(),
            recorded: Recorded::default(),
            notes: Vec::new(),
        }
    }

    /// True if all its steps are done.
    pub(super) fn is_done(&self) -> bool {
        self.next >= self.plan.steps.len()
    }

    /// True if clients still look whether something holds, which they do for a bounded
    /// time.
    pub(super) fn is_looked_at(&self) -> bool {
        !self.looking.is_empty()
    }

    /// True if all is whole again.
    pub(super) fn is_over(&self, cluster: &Cluster) -> bool {
        self.is_done() && !self.replacement.is_some_and(|new| cluster.is_replacing(new))
    }

    /// The account of the fault, once it is over.
    pub(super) fn mishap(&self, cluster: &Cluster) -> Mishap {
        let ended = cluster.now();
        let parts: Vec<_> =
            std::iter::once(&self.plan.detail).chain(&self.notes).map(String::as_str).collect();
        Mishap {
            fault: self.plan.fault.name.to_owned(),
            kind: self.plan.fault.kind,
            detail: parts.join("; "),
            nodes: self.order.iter().take(self.plan.struck).copied().collect(),
            count: self.plan.count,
            begun: self.begun_at.unwrap_or(ended),
            ended,
        }
    }

    /// Does all that is due; with `at_once`, all that is left.
    pub(super) async fn go_on(
        &mut self,
        cluster: &mut Cluster,
        shared: &Arc<Shared>,
        at_once: bool,
    ) -> Result<()> {
        while let Some(step) = self.plan.steps.get(self.next) {
            let due = self.base + step.after;
            if !at_once && Instant::now() < due {
                return Ok(());
            }
            let act = step.act.clone();
            let now = cluster.now();
            if let Done::NotYet = self.carry_out(cluster, &act, shared).await? {
                self.held_up.get_or_insert_with(Instant::now);
                return Ok(());
            }
            self.begun_at.get_or_insert(now);
            self.next += 1;
            if let Some(since) = self.held_up.take() {
                self.base += since.elapsed();
            }
        }
        Ok(())
    }

    fn id(&self, rank: Rank) -> Option<NodeId> {
        self.order.get(rank).copied()
    }

    fn ids(&self, links: &[(End, End)]) -> Vec<Link> {
        let id = |end: End| match end {
            End::Clients => Some(CLIENTS),
            End::Node(rank) => self.id(rank),
        };
        links.iter().filter_map(|(from, to)| Some((id(*from)?, id(*to)?))).collect()
    }

    async fn carry_out(&mut self, cluster: &mut Cluster, act: &Act, shared: &Arc<Shared>) -> Result<Done> {
        match act {
            Act::Kill(rank) => self.on_node(cluster, *rank, Node::kill)?,
            Act::LosePower(rank, journal) => {
                self.on_node(cluster, *rank, |node| node.lose_power(*journal))?;
            }
            Act::Terminate(rank) => self.on_node(cluster, *rank, Node::terminate)?,
            Act::LetRun(rank) => self.node(cluster, *rank).into_iter().for_each(Node::let_run),
            Act::Pause(rank) => self.on_node(cluster, *rank, Node::pause)?,
            Act::Resume(rank) => self.on_node(cluster, *rank, Node::resume)?,
            Act::Wipe(rank) => self.on_node(cluster, *rank, Node::wipe)?,
            Act::LoseData(rank) => self.on_node(cluster, *rank, Node::lose_data)?,
            Act::ReplaceCertificates(rank) => {
                self.id(*rank).map_or(Ok(()), |id| cluster.replace_certificates(id))?;
            }
            Act::RevokeCertificates => cluster.revoke_former_certificates()?,
            Act::Begin(demand, seed) => self.look(cluster, shared, demand.clone(), Dice::new(*seed)),
            Act::Await => return Ok(self.hear().await),
            Act::Lay { links, effect } => self.rules.push(cluster.links.lay(self.ids(links), *effect)),
            Act::LiftAll => self.rules.drain(..).for_each(|rule| cluster.links.lift(rule)),
            Act::Reset(links) => cluster.links.reset(self.ids(links)),
            Act::BreakDisk(rank, faults) => {
                let Some(node) = self.node(cluster, *rank) else { return Ok(Done::Yes) };
                let before = node.control.counts()?;
                self.broken.push((node.id, node.begin_disk_faults(faults.clone())?, before));
            }
            Act::FillDisk(rank, left, when_full) => {
                let Some(node) = self.node(cluster, *rank) else { return Ok(Done::Yes) };
                self.filled.push((node.id, node.fill_disk(*left, *when_full)?));
            }
            Act::MendDisks => self.mend_disks(cluster)?,
            Act::ShiftClock(rank, seconds) => {
                let Some(node) = self.node(cluster, *rank) else { return Ok(Done::Yes) };
                self.shifted.push((node.id, node.shift_clock(*seconds)?));
            }
            Act::ShiftClocksBack => {
                for (id, number) in self.shifted.drain(..) {
                    cluster.node_mut(id).map_or(Ok(()), |node| node.shift_clock_back(number))?;
                }
            }
            Act::Transfer { through, to } => {
                let to = json!({ "to": self.id(*to) }).to_string();
                self.ask(cluster, *through, "/v1/leader/transfer", to);
            }
            Act::Snapshot(rank) => self.ask(cluster, *rank, "/v1/snapshot", String::new()),
            Act::Compact(rank) => self.compact(cluster, *rank, shared.safe_revision()),
            Act::Replace { rank, at_once, linger } => {
                let way = if *at_once { Way::AtOnce } else { Way::OneByOne };
                return self.replace(cluster, *rank, way, *linger);
            }
            Act::NoteLog(rank) => {
                let Some(id) = self.id(*rank) else { return Ok(Done::Yes) };
                self.noted_log = cluster.status(id).await.ok().and_then(|status| status.applied_index);
            }
            Act::CompareLog(rank) => return Ok(self.compare_log(cluster, *rank).await),
            Act::Flip { rank, place, seed, bits } => {
                return self.flip(cluster, *rank, |data| flip(data, *place, *seed, *bits));
            }
        }
        Ok(Done::Yes)
    }

    /// The node of a rank; `None` if it has been replaced meanwhile.
    fn node<'c>(&self, cluster: &'c mut Cluster, rank: Rank) -> Option<&'c mut Node> {
        cluster.node_mut(self.id(rank)?)
    }

    /// Does something to it, if it is there.
    fn on_node(
        &self,
        cluster: &mut Cluster,
        rank: Rank,
        act: impl FnOnce(&mut Node) -> Result<()>,
    ) -> Result<()> {
        self.node(cluster, rank).map_or(Ok(()), act)
    }

    fn mend_disks(&mut self, cluster: &mut Cluster) -> Result<()> {
        let state = |node: &Node| if node.is_running() { "runs" } else { "has ended" };
        for (id, number, before) in self.broken.drain(..) {
            if let Some(node) = cluster.node_mut(id) {
                let counts = node.control.counts()?;
                self.notes.push(format!("node {id} {}, {}", state(node), counts.since(before)));
                node.end_disk_faults(number)?;
            }
        }
        for (id, number) in self.filled.drain(..) {
            if let Some(node) = cluster.node_mut(id) {
                self.notes.push(format!("node {id} {}", state(node)));
                node.free_disk(number)?;
            }
        }
        Ok(())
    }

    /// Asks a node for something in the background.
    fn ask(&self, cluster: &Cluster, rank: Rank, path: &str, body: String) {
        if let Some(node) = self.id(rank).and_then(|id| cluster.node(id)) {
            tokio::spawn(cluster.ask(node, path, body, CALL_LIMIT));
        }
    }

    fn compact(&mut self, cluster: &Cluster, rank: Rank, safe_revision: Option<i64>) {
        let Some(revision) = safe_revision else {
            self.notes.push("there is nothing to compact".to_owned());
            return;
        };
        self.notes.push(format!("up to revision {revision}"));
        self.ask(cluster, rank, "/v1/compact", json!({ "revision": revision }).to_string());
    }

    fn replace(&mut self, cluster: &mut Cluster, rank: Rank, way: Way, linger: Duration) -> Result<Done> {
        // One change of the members after the other.
        if cluster.is_changing() {
            return Ok(Done::NotYet);
        }
        let Some(old) = self.id(rank).filter(|id| cluster.node(*id).is_some()) else { return Ok(Done::Yes) };
        let new = cluster.replace(old, way, linger)?;
        let state = cluster.node(old).map_or("", |node| if node.is_running() { "runs" } else { "is down" });
        self.notes.push(format!("node {old}, which {state}, is replaced by node {new}"));
        self.replacement = Some(new);
        Ok(Done::Yes)
    }

    /// Lets clients look whether something holds.
    fn look(&mut self, cluster: &Cluster, shared: &Arc<Shared>, demand: Demand, dice: Dice) {
        let nodes = self.order.iter().filter_map(|id| cluster.node(*id)).map(Node::inner).collect();
        let scene = Scene { nodes, shared: Arc::clone(shared), safe_revision: shared.safe_revision(), dice };
        self.looking.push(tokio::spawn(demand.look(scene)));
    }

    /// Hears what they found, once all of them know.
    async fn hear(&mut self) -> Done {
        if !self.looking.iter().all(JoinHandle::is_finished) {
            return Done::NotYet;
        }
        for looking in self.looking.drain(..) {
            let Findings { recorded, note } = looking.await.unwrap_or_else(|error| {
                let broken = vec![format!("a client that came with the fault failed: {error}")];
                Findings { recorded: Recorded { broken, ..Recorded::default() }, note: None }
            });
            self.notes.extend(recorded.broken.iter().map(|what| format!("BROKEN: {what}")).chain(note));
            self.recorded.take_in(recorded);
        }
        Done::Yes
    }

    async fn compare_log(&mut self, cluster: &mut Cluster, rank: Rank) -> Done {
        let waited = self.held_up.map(|since| since.elapsed()).unwrap_or_default();
        let Some((id, noted)) = self.id(rank).zip(self.noted_log) else { return Done::Yes };
        let Some(node) = cluster.node(id).filter(|node| node.damage.is_some()) else { return Done::Yes };
        if node.has_refused_damage() {
            self.notes.push("it refused".to_owned());
            return Done::Yes;
        }
        let status = match cluster.status(id).await {
            Ok(status) => status,
            Err(_) if cluster.reports_corrupt_log(id).await => {
                self.notes.push("it waits until the others can do without it".to_owned());
                return Done::Yes;
            }
            Err(error) if waited > START_LIMIT => {
                cluster.add_problem(id, &format!("with a damaged file, it neither serves nor ends: {error}"));
                return Done::Yes;
            }
            Err(_) => return Done::NotYet,
        };
        let last = status.last_log_index.unwrap_or(0);
        if last < noted {
            let damage = self.notes.join("; ");
            cluster.add_problem(
                id, &format!("it had applied its log to {noted}; after damage ({damage}) it runs with a log that ends at {last}"),
            );
        }
        self.notes.push(format!("it runs with a log to {last}, {noted} were applied before"));
        Done::Yes
    }

    fn flip(
        &mut self,
        cluster: &mut Cluster,
        rank: Rank,
        flip: impl FnOnce(&Path) -> Result<Option<String>>,
    ) -> Result<Done> {
        let Some(node) = self.node(cluster, rank) else { return Ok(Done::Yes) };
        if node.is_running() {
            return Ok(Done::NotYet);
        }
        match flip(&node.open_disk()?.data())? {
            Some(damage) => {
                node.note(&format!("damaged {damage}"))?;
                self.notes.push(damage.clone());
                node.set_damage(damage);
            }
            None => self.notes.push("there is nothing to damage".to_owned()),
        }
        Ok(Done::Yes)
    }
}
