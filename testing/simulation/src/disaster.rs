//! Disasters: a cluster loses its quorum, and an operator recovers it or restores a backup.
//!
//! The machine loses power after each step in turn, from the command's first write to the new cluster's first start, and
//! sometimes again during the repetition. Repeating the command must finish the job, and lose nothing.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use std::{fmt, fs};

use kvorum::recovery::restore::{Destination, SourceSpec};
use kvorum::recovery::{self, Inspection, Options, RecoveryError};
use kvorum::service::Consistency;
use kvorum::simulation::Scope;
use kvorum::store::data_dir::DataDir;
use kvorum_backup_format::Header;
use kvorum_core::NodeId;
use kvorum_core::command::Command;
use kvorum_torture::rng::SeededRng;
use rocksdb::disk::{self, Crash};
use tokio::task::{spawn_local, yield_now};
use tokio::time::sleep;

use crate::cluster::{Cluster, call};
use crate::net::{self, links};
use crate::plan::Plan;
use crate::run::{bootstrap, run_plan};
use crate::trace;

/// Number of keys that are written before the disaster.
const KEYS: usize = 20;
/// Longer than an election or an fsync takes.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// Scheduler yields after a command, to let its remaining tasks be dropped.
const DROP_YIELDS: usize = 50;

/// The command with which the operator responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disaster {
    Recover,
    Restore,
}

/// What is left of the cluster.
struct Remains {
    /// The nodes whose directories are left.
    survivors: Vec<NodeId>,
    /// The keys that the new cluster must have.
    keys: BTreeSet<String>,
    /// The highest revision that a client may have seen.
    revision: i64,
}

impl Disaster {
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "recover" => Some(Self::Recover),
            "restore" => Some(Self::Restore),
            _ => None,
        }
    }

    /// Goes through the disaster once for each step at which the machine can crash, and returns their number.
    pub(crate) fn run(self, seed: u64) -> io::Result<usize> {
        let voters = if seed.is_multiple_of(2) { 5 } else { 3 };
        run_plan(Plan::scripted(seed, voters, 0), async move |plan, cluster| {
            let mut rng = plan.rng.fork();
            let mut steps = 0;
            loop {
                let remains = self.lose_quorum(plan, cluster, &mut rng).await?;
                let responded = self.respond(cluster, &remains, steps, &mut rng).await;
                if !responded.map_err(|error| failure(format!("after a crash at step {steps}: {error}")))? {
                    return Ok(steps);
                }
                steps += 1;
            }
        })?
    }

    /// Bootstraps a cluster, writes to it, and cuts the power of all nodes. A majority loses its disks.
    async fn lose_quorum(
        self,
        plan: &Plan,
        cluster: &Rc<Cluster>,
        rng: &mut SeededRng,
    ) -> io::Result<Remains> {
        let all = cluster.all();
        for node in &all {
            cluster.crash(*node, Crash::Machine).await;
            remove_dir(&cluster.dir(*node))?;
        }
        net::heal();
        if !bootstrap(plan, cluster).await {
            return Err(failure("cluster bootstrap failed"));
        }
        sleep(SETTLING_TIME).await;
        let leader = cluster.leader().ok_or_else(|| failure("the cluster has no leader"))?;

        // One node falls behind, so that the survivors differ.
        let names: Vec<_> = (0..KEYS).map(|number| format!("key{number}")).collect();
        let laggard = leader % plan.voters + 1;
        let lags_from = rng.below(2 * KEYS);
        for (number, name) in names.iter().enumerate() {
            if number == lags_from {
                net::cut(&links(&all, &[laggard]));
            }
            put(cluster, leader, name).await?;
        }

        let first = *rng.pick(&all);
        let survivors: Vec<_> = (0..plan.voters / 2).map(|nth| (first + nth) % plan.voters + 1).collect();
        let store = |node: NodeId| cluster.core(node).map(|core| core.state_machine.mvcc());
        let has = |node: &NodeId, name: &str| {
            store(*node)
                .is_some_and(|store| store.get(name.as_bytes(), None).is_ok_and(|it| it.record.is_some()))
        };
        let revision = store(leader).map_or(0, |store| store.revision());
        let mut keys: BTreeSet<_> = names.into_iter().collect();
        if self == Self::Restore {
            back_up(cluster, leader)?;
        } else {
            keys.retain(|name| survivors.iter().any(|node| has(node, name)));
        }

        // The leader's log gets a tail that was never committed.
        net::cut(&links(&all, &all));
        let writer = Rc::clone(cluster);
        spawn_local(async move { put(&writer, leader, "tail").await });
        sleep(Duration::from_millis(50)).await;
        if self == Self::Recover && survivors.contains(&leader) {
            keys.insert("tail".to_owned());
        }

        for node in all {
            cluster.crash(node, Crash::Machine).await;
            if self == Self::Restore || !survivors.contains(&node) {
                remove_dir(&cluster.dir(node))?;
            }
        }
        Ok(Remains { survivors, keys, revision })
    }

    /// Runs the command and starts the new cluster, with a crash after `steps`. Returns whether it came to that crash.
    async fn respond(
        self,
        cluster: &Rc<Cluster>,
        remains: &Remains,
        steps: usize,
        rng: &mut SeededRng,
    ) -> io::Result<bool> {
        let has_crashed = self.attempt(cluster, remains, Some(steps)).await?;
        if has_crashed && rng.chance(50) {
            self.attempt(cluster, remains, Some(rng.below(steps + 1))).await?;
        }
        if cluster.running().is_empty() {
            self.attempt(cluster, remains, None).await?;
        }
        verify(cluster, remains).await?;
        Ok(has_crashed)
    }

    /// Does whatever is left to do, and returns whether the machine crashed, which it does after `steps`.
    async fn attempt(
        self,
        cluster: &Rc<Cluster>,
        remains: &Remains,
        steps: Option<usize>,
    ) -> io::Result<bool> {
        trace::record(|| format!("operator: {self:?} of {:?}, for {steps:?} steps", remains.survivors));
        let dirs: Vec<_> = remains.survivors.iter().map(|node| cluster.dir(*node)).collect();
        if let Some(steps) = steps {
            let dirs = dirs.clone();
            disk::crash_after(steps, move || dirs.iter().for_each(|dir| lose_power(dir)));
        }

        let result = self.run_command(cluster, remains).await;
        if let Ok(node) = result {
            cluster.start(node).await;
        }
        let problems = cluster.take_problems();
        if !disk::end_countdown() {
            result?;
            return if problems.is_empty() { Ok(false) } else { Err(failure(problems.join("; "))) };
        }

        // Whatever cleaned up after the failed step would not have run.
        for node in cluster.running() {
            cluster.crash(node, Crash::Machine).await;
        }
        for _ in 0..DROP_YIELDS {
            yield_now().await;
        }
        for dir in dirs {
            remove_dir(&dir)?;
            if image_of(&dir).exists() {
                fs::rename(image_of(&dir), dir)?;
            }
        }
        Ok(true)
    }

    /// Runs the command, unless it has completed before. Returns the node to start.
    async fn run_command(self, cluster: &Cluster, remains: &Remains) -> io::Result<NodeId> {
        let node_id = remains.survivors.first().copied().ok_or_else(|| failure("no node survives"))?;
        let data_dir = cluster.dir(node_id);
        let dirs: Vec<_> = remains.survivors.iter().map(|node| cluster.dir(*node)).collect();
        let backup = backup_path(cluster);

        // The operator has seen the command succeed if a node has begun to start, and then only starts that again.
        let has_started = |node: &&NodeId| {
            let dir = cluster.dir(**node);
            let data = DataDir::open_stopped(&dir);
            data.is_ok_and(|data| match self {
                Self::Recover => data.was_recovered() && data.cluster_state().is_some() && is_new(&dir),
                Self::Restore => true,
            })
        };
        if let Some(node) = remains.survivors.iter().find(has_started) {
            return Ok(*node);
        }

        let scope = Scope::new(node_id);
        let command = scope.handle().spawn(async move {
            match self {
                Self::Recover => recover(&dirs).await,
                Self::Restore => {
                    let spec = SourceSpec { from: backup.display().to_string(), ..SourceSpec::default() };
                    let destination = Destination {
                        data_dir: Some(data_dir),
                        node_id,
                        is_dry_run: false,
                        allows_incomplete: false,
                    };
                    recovery::restore(&spec, &destination, &|_, _| {}).map(|_| node_id)
                }
            }
        });
        let result = command.await?;
        scope.end();
        for _ in 0..DROP_YIELDS {
            yield_now().await;
        }
        result.map_err(io::Error::other)
    }
}

/// Recovers from `dirs`, as `kvorum recover --yes` does. Returns the chosen node.
async fn recover(dirs: &[PathBuf]) -> Result<NodeId, RecoveryError> {
    match recovery::plan(dirs)? {
        Inspection::Planned(plan) => {
            recovery::execute(&plan, Options::default()).await?;
            Ok(plan.chosen().data.node_id())
        }
        Inspection::Sealed(sealed) => sealed.finish(false).map(|()| sealed.data.node_id()),
    }
}

/// Returns whether the identity in `dir` differs from that before its recovery.
fn is_new(dir: &Path) -> bool {
    fs::read(dir.join("IDENTITY")).ok() != fs::read(dir.join("IDENTITY.old")).ok()
}

/// Checks that the one running node serves all that was left, at revisions that no client has seen.
async fn verify(cluster: &Cluster, remains: &Remains) -> io::Result<()> {
    sleep(SETTLING_TIME).await;
    let node = cluster.leader().ok_or_else(|| failure("the new cluster has no leader"))?;
    for key in &remains.keys {
        let name = key.clone();
        let get = async move |caller: kvorum::service::Caller| {
            caller.get(name.as_bytes(), None, Consistency::Linearizable).await
        };
        let found = call(cluster, node, get).await?;
        if found.record.is_none() {
            return Err(failure(format!("{key} is lost")));
        }
        if found.revision <= remains.revision + 1 {
            return Err(failure(format!("revision {} is used again", found.revision)));
        }
    }
    put(cluster, node, "after").await
}

async fn put(cluster: &Cluster, node: NodeId, key: &str) -> io::Result<()> {
    let command = Command::put(key.to_owned(), "value");
    call(cluster, node, async |caller| caller.write(command).await).await.map(drop)
}

fn backup_path(cluster: &Cluster) -> PathBuf {
    cluster.dir(0).with_extension("backup")
}

/// Writes a backup of `node`. A real node streams it from a thread, which the simulation lacks.
fn back_up(cluster: &Cluster, node: NodeId) -> io::Result<()> {
    let core = cluster.core(node).ok_or_else(|| failure("the node is down"))?;
    let store = core.state_machine.mvcc();
    let checkpoint = cluster.dir(0);
    store.checkpoint(&checkpoint).map_err(io::Error::other)?;

    let (revision, state_hash) = store.state_hash();
    let header = Header {
        cluster_id: core.service.cluster_id().unwrap_or_default(),
        node_id: node,
        revision,
        compacted: store.compacted_revision(),
        state_hash,
        created_ms: 0,
        release: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let mut file = fs::File::create(backup_path(cluster))?;
    kvorum_backup_format::pack(&checkpoint, &header, |chunk| file.write_all(&chunk))
        .map_err(io::Error::other)?;
    remove_dir(&checkpoint)
}

/// Crashes the databases in `dir`, and keeps an image of its files as they are now.
fn lose_power(dir: &Path) {
    disk::crash(dir, Crash::Machine);
    if dir.exists() {
        copy_dir(dir, &image_of(dir)).expect("the temporary directory has room");
    }
}

fn image_of(dir: &Path) -> PathBuf {
    dir.with_extension("image")
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

fn remove_dir(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

fn failure(message: impl fmt::Display) -> io::Error {
    io::Error::other(message.to_string())
}
