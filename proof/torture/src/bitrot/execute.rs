//! Carries the script of a run out, and waits until the nodes have mended themselves.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kvorum_rig::rng::Dice;
use tokio::task::JoinHandle;

use super::recover;
use super::script::{During, Event, Hit, Script};
use super::unreadable::unreadable;
use crate::bit_flip::flip;
use crate::cluster::{Cluster, Node, Way, read_records};
use crate::history::{Moment, Nanos, NodeId, NodeState, RestoredState};
use crate::restores;
use crate::timeline::{Kind, Mishap};
use crate::workload::{Recorded, Shared, stock};

/// Keys that lie there when the first bit flips, and how many are written at once.
const OLD: (usize, usize) = (240, 12);
/// Keys that are written while a node is away, one by one: more log entries than are kept.
const MEANWHILE: (usize, usize) = (130, 1);
/// How long a call of an operator may take.
const CALL: Duration = Duration::from_secs(20);
/// Within this time a cluster serves again, and a new node has taken the place of an old one.
const SERVED: Duration = Duration::from_secs(60);
/// Within this time all nodes are whole again, on a busy machine.
const MENDED: Duration = Duration::from_secs(60);
/// Within this time two nodes elect a leader if they may, on a busy machine.
const ELECTED: Duration = Duration::from_secs(6);
/// How often it is looked.
const LOOK: Duration = Duration::from_millis(100);

/// The events of a run, and the violations that were found outside the checkers.
#[derive(Debug, Default)]
pub(super) struct Account {
    pub(super) mishaps: Vec<Mishap>,
    pub(super) broken: Vec<String>,
}

/// A run that goes on.
pub(super) struct Play<'c> {
    cluster: &'c mut Cluster,
    script: Script,
    shared: Arc<Shared>,
    dice: Dice,
    /// Nodes by their ranks in the script.
    order: Vec<NodeId>,
    /// Writers whose time was over before they were done: they end with the clients.
    late: Vec<JoinHandle<Recorded>>,
    recorded: Recorded,
    backups: Vec<PathBuf>,
    /// True if a majority can't go on, and only a person can help.
    is_stuck: bool,
    pub(super) account: Account,
}

/// The data that is there in the end.
pub(super) enum Rest {
    /// All nodes, each with what it shows as of an earlier revision too.
    Whole(Vec<(NodeState, RestoredState)>),
    /// The only node of a new cluster.
    Recovered(NodeState),
    /// Nothing that could be judged.
    Broken,
}

impl<'c> Play<'c> {
    pub(super) fn new(cluster: &'c mut Cluster, script: Script, shared: Arc<Shared>, dice: Dice) -> Self {
        Self {
            cluster,
            script,
            shared,
            dice,
            order: Vec::new(),
            late: Vec::new(),
            recorded: Recorded::default(),
            backups: Vec::new(),
            is_stuck: false,
            account: Account::default(),
        }
    }

    /// Lets everything happen.
    pub(super) async fn act(&mut self) -> Result<()> {
        ensure!(self.write(OLD).await?, "a sound cluster takes no writes");
        self.snapshots().await;
        self.order = self.cluster.ids();
        let leader = self.cluster.leader().await;
        if let Some(place) = self.order.iter().position(|id| Some(*id) == leader) {
            self.order.swap(place, usize::from(!self.script.strikes_leader));
        }
        let Script { is_one_away, hits, events, .. } = self.script.clone();
        if is_one_away {
            self.on_node(2, Node::kill)?;
            self.write(MEANWHILE).await?;
            self.snapshots().await;
        }
        for (rank, hit) in hits.iter().enumerate() {
            self.strike(rank, hit).await?;
        }
        for event in events {
            self.happen(event).await?;
        }
        self.cluster.heal()?;
        if !self.write((1, 1)).await? {
            let told = self.status().await;
            self.is_stuck = self.has_way_out(&told);
            if !self.is_stuck {
                let text = format!("nothing was written for {SERVED:?}; `kvorum status`: {told}");
                self.account.broken.push(text);
            }
        }
        Ok(())
    }

    /// Adds an event that ends now to the report's timeline.
    fn record(&mut self, (fault, kind, rank): (&str, Kind, Option<usize>), begun: Nanos, detail: String) {
        let (fault, ended) = (fault.to_owned(), self.cluster.now());
        let nodes = rank.and_then(|rank| self.order.get(rank)).copied().into_iter().collect();
        self.account.mishaps.push(Mishap { fault, kind, detail, nodes, count: 1, begun, ended });
    }

    /// True if a majority was damaged, and people are told what to do about it.
    fn has_way_out(&self, status: &str) -> bool {
        self.script.hits.len() > 1 && status.contains("`kvorum recover`")
    }

    async fn strike(&mut self, rank: usize, hit: &Hit) -> Result<()> {
        match hit.during {
            During::Run => {}
            During::Stop => self.on_node(rank, Node::terminate)?,
            During::Crash => self.on_node(rank, Node::kill)?,
        }
        if hit.during != During::Run {
            self.wait_until_down(rank).await?;
        }
        // It starts when the one that has everything is down.
        let starts_later = self.script.events.contains(&Event::Relief);
        let Some(node) = self.order.get(rank).and_then(|id| self.cluster.node_mut(*id)) else {
            return Ok(());
        };
        let damage = flip(&node.disk.data(), hit.place, hit.seed, 1)?;
        let damage = damage.unwrap_or_else(|| "nothing".to_owned());
        node.note(&format!("damaged {damage}"))?;
        node.set_damage(damage.clone());
        let detail = format!("node {} {}: {damage}", node.id, hit.during);
        if hit.during != During::Run && !starts_later {
            node.let_run();
        }
        self.record(("bit-flip", Kind::BitFlip, Some(rank)), self.cluster.now(), detail);
        self.cluster.tick().await
    }

    async fn happen(&mut self, event: Event) -> Result<()> {
        let order = self.order.clone();
        let id = |rank: usize| order.get(rank).copied().unwrap_or_default();
        let begun = self.cluster.now();
        let told = match event {
            Event::Return => {
                self.let_run(2);
                format!("node {} came back", id(2))
            }
            Event::Relief => {
                self.on_node(1, Node::kill)?;
                self.let_run(0);
                self.let_run(2);
                let end = Instant::now() + ELECTED;
                while self.cluster.leader().await.is_none() && Instant::now() < end {
                    self.cluster.tend(LOOK).await?;
                }
                let time = self.dice.millis(1_000, 3_000);
                self.cluster.tend(time).await?;
                self.let_run(1);
                format!("node {} came back while node {} was down", id(2), id(1))
            }
            Event::Restart(rank) => {
                self.on_node(rank, Node::terminate)?;
                self.wait_until_down(rank).await?;
                self.let_run(rank);
                format!("node {} was restarted", id(rank))
            }
            Event::PowerCut => {
                for rank in 0..self.order.len() {
                    self.on_node(rank, Node::kill)?;
                }
                for rank in 0..self.order.len() {
                    self.let_run(rank);
                }
                "all nodes crashed at once".to_owned()
            }
            Event::Replace(rank) => self.replace(rank).await?,
            Event::Snapshots => {
                self.snapshots().await;
                "all made snapshots".to_owned()
            }
            Event::Backup(rank) => self.back_up(rank).await,
        };
        self.record(event.fault(), begun, told);
        // Some time for what it sets off.
        let pause = self.dice.millis(200, 2_000);
        self.cluster.tend(pause).await
    }

    async fn replace(&mut self, rank: usize) -> Result<String> {
        let Some(old) = self.order.get(rank).copied() else { return Ok(String::new()) };
        // A node that still joins would be removed, and its own replacement would never end.
        if self.cluster.is_replacing(old) {
            return Ok(format!("node {old} was not replaced, as it had not taken its own place yet"));
        }
        let new = self.cluster.replace(old, Way::AtOnce, Duration::ZERO)?;
        if let Some(slot) = self.order.get_mut(rank) {
            *slot = new;
        }
        let end = Instant::now() + SERVED;
        while self.cluster.is_replacing(new) {
            if Instant::now() > end {
                return Ok(format!("node {new} did not take the place of node {old} within {SERVED:?}"));
            }
            self.cluster.tend(LOOK).await?;
        }
        Ok(format!("node {new} took the place of node {old}"))
    }

    /// Makes a backup through a node. It may fail; if it does not, it must be good.
    async fn back_up(&mut self, rank: usize) -> String {
        let Some(node) = self.node(rank) else {
            return String::new();
        };
        let id = node.id;
        let path = self.cluster.settings.folder.join(format!("{}.backup", self.backups.len()));
        let mut command = restores::command(&self.cluster.settings.binary);
        command.args(["backup", "create"]).arg(&path).args(["--endpoints", node.direct()]);
        if !restores::run(command).await.is_ok_and(|output| output.status.success()) {
            return format!("node {id} gave no backup");
        }
        self.backups.push(path);
        format!("a backup was made through node {id}")
    }

    async fn snapshots(&self) {
        for node in self.cluster.nodes() {
            // A node that is down or damaged makes none.
            self.cluster.ask(node, "/v1/snapshot", String::new(), CALL).await;
        }
    }

    fn node(&self, rank: usize) -> Option<&Node> {
        self.cluster.node(*self.order.get(rank)?)
    }

    fn on_node(&mut self, rank: usize, act: fn(&mut Node) -> Result<()>) -> Result<()> {
        self.order.get(rank).and_then(|id| self.cluster.node_mut(*id)).map_or(Ok(()), act)
    }

    fn let_run(&mut self, rank: usize) {
        if let Some(node) = self.order.get(rank).and_then(|id| self.cluster.node_mut(*id)) {
            node.let_run();
        }
    }

    async fn wait_until_down(&mut self, rank: usize) -> Result<()> {
        while self.node(rank).is_some_and(Node::is_running) {
            self.cluster.tend(LOOK).await?;
        }
        Ok(())
    }

    /// Writes new keys, and looks after the cluster meanwhile. False if that took too long.
    async fn write(&mut self, (count, together): (usize, usize)) -> Result<bool> {
        let writing = tokio::spawn(stock(Arc::clone(&self.shared), self.dice.fork(), count, together));
        let end = Instant::now() + SERVED;
        while !writing.is_finished() {
            if Instant::now() > end {
                self.late.push(writing);
                return Ok(false);
            }
            self.cluster.tend(LOOK).await?;
        }
        self.take_in(writing).await;
        Ok(true)
    }

    async fn take_in(&mut self, writing: JoinHandle<Recorded>) {
        match writing.await {
            Ok(recorded) => self.recorded.take_in(recorded),
            Err(error) => self.account.broken.push(format!("a client failed: {error}")),
        }
    }

    /// The words of `kvorum status` for people.
    async fn status(&self) -> String {
        let addresses = self.cluster.nodes().map(Node::direct);
        let mut command = restores::command(&self.cluster.settings.binary);
        command.args(["status", "--endpoints", &addresses.collect::<Vec<_>>().join(",")]);
        match restores::run(command).await {
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            Err(error) => format!("{error:#}"),
        }
    }

    /// Starts all nodes anew, so that none has anything in memory, and waits until each of them is whole
    /// and can be read in full, now and as of an earlier revision.
    pub(super) async fn rest(&mut self) -> Rest {
        let (begun, restarted) = (Instant::now(), self.cluster.now());
        let started = self.cluster.stop().await.and_then(|()| self.cluster.heal());
        let mut seen = started.err().map(|error| format!("{error:#}")).unwrap_or_default();
        while begun.elapsed() < MENDED && !self.cluster.nodes().any(Node::is_given_up) && !self.is_stuck {
            match self.look().await {
                Ok(states) => {
                    let detail = format!("all nodes were healthy {:.0?} after a restart", begun.elapsed());
                    self.record(("restart", Kind::Restart, None), restarted, detail);
                    return Rest::Whole(states);
                }
                Err(error) => seen = format!("{error:#}"),
            }
            if let Err(error) = self.cluster.tend(LOOK).await {
                seen = format!("{error:#}");
            }
        }
        let time = begun.elapsed();
        let left = unreadable(self.cluster, &self.recorded.operations).await;
        let told = self.status().await;
        if self.is_stuck || self.has_way_out(&told) {
            let detail = "`kvorum recover`, as `kvorum status` said".to_owned();
            self.record(("recover", Kind::Maintenance, None), self.cluster.now(), detail);
            match recover::recover(self.cluster).await {
                Ok(state) => return Rest::Recovered(state),
                Err(error) => self.account.broken.push(format!("{error:#}")),
            }
        }
        let text = format!("the nodes are not whole after {time:?}: {seen}; {left}; `kvorum status`: {told}");
        self.account.broken.push(text);
        Rest::Broken
    }

    async fn look(&mut self) -> Result<Vec<(NodeState, RestoredState)>> {
        for (id, status) in self.cluster.statuses().await {
            if let Some(damage) = status.map_err(|error| anyhow!("node {id}: {error}"))?.corruption {
                bail!("node {id} is damaged: {damage}");
            }
        }
        let mut all = Vec::new();
        for state in self.cluster.final_states(Duration::from_secs(10)).await? {
            let past = self.past(&state).await?;
            all.push((state, past));
        }
        Ok(all)
    }

    /// The records of a node as of an earlier revision.
    async fn past(&mut self, state: &NodeState) -> Result<RestoredState> {
        let revision = 2 + self.dice.below(state.revision.max(3) as usize - 2) as i64;
        let node = self.cluster.node(state.node).context("there is no such node")?;
        let at = format!("&revision={revision}");
        let (id, records) = (node.id, read_records(&self.cluster.http, node.direct(), &at, revision).await);
        let records = records.with_context(|| format!("node {id} at revision {revision}"))?;
        let records = records.with_context(|| format!("node {id} does not show revision {revision}"))?;
        Ok(RestoredState { wanted: Moment::Revision(revision), revision, records })
    }

    /// The calls of those who wrote for the script. The clients must have been told to end.
    pub(super) async fn take_recorded(&mut self) -> Recorded {
        for writing in std::mem::take(&mut self.late) {
            self.take_in(writing).await;
        }
        std::mem::take(&mut self.recorded)
    }

    /// Damage must stay where it struck, also if it is mended elsewhere.
    fn look_for_spread(&mut self) {
        for node in self.cluster.nodes().filter(|node| node.damage.is_none()) {
            if let Some(line) = node.log().lines().find(|line| line.contains(r#"event="storage_corrupt""#)) {
                let text = format!("node {}, on which no bit flipped, has damage: {line}", node.id);
                self.account.broken.push(text);
            }
        }
    }

    /// Ends all nodes; gives the account, and the backups that are to be good.
    pub(super) async fn end(mut self) -> (Account, Vec<PathBuf>) {
        self.cluster.shut_down().await;
        self.look_for_spread();
        (self.account, self.backups)
    }
}
