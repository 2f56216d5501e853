//! The archivist: ships all that the cluster does to its archive, from which any moment can be restored.
//!
//! The leader adds the log that was applied every few seconds ([`chain`]), and a copy of the state once a day
//! ([`copies`]). All of it comes from the log and the state of this node, so that neither compaction nor
//! limits nor rights of users are in the way. The others look how far the archive has come, since each node
//! keeps the log for it as long as it can afford to (`snapshots.rs`).
//!
//! It holds nothing up. It has a thread of its own, which yields to all others, and a target that fails,
//! fills up or is slow only makes it later. Reading alone is done by threads of the node (`entries.rs`).

mod chain;
mod copies;
mod copy;
mod entries;
mod line;
pub(crate) mod progress;
mod trouble;

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kvorum_archive::{Archive, Target};
use openraft::ServerState;
use tokio::runtime::Builder;
use tokio::sync::watch;

use self::chain::Chain;
use self::copies::{CopyPlan, Copying};
use self::progress::{ArchiveFigures, Progress};
use self::trouble::Trouble;
use super::revision_times::Moments;
use crate::config::ArchiveConfig;
use crate::consensus::read_index::ReadIndex;
use crate::consensus::view::View;
use crate::store::{RocksLogStore, Space, StateMachineStore};
use crate::tasks::Handle;
use crate::{NodeId, Vote};

/// Threads that read and write files for it at most.
const MOST_THREADS: usize = 8;
/// The longest pause before something that failed is tried again.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How often a node that does not lead looks how far the archive has come.
const LOOK: Duration = Duration::from_secs(60);
/// The first and the longest pause before a target is tried out again that failed.
const PROBE_PAUSE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3_600));

/// The parts of a node that the archivist borrows, each time for a short while.
pub(super) struct Parts {
    pub(super) node_id: NodeId,
    /// `None` as long as the node belongs to no cluster.
    pub(super) cluster_id: Option<String>,
    pub(super) log: RocksLogStore,
    pub(super) store: StateMachineStore,
    pub(super) space: Arc<Space>,
    pub(super) read_index: ReadIndex,
    /// The node's runtime, whose threads that may block read for the archivist.
    pub(super) runtime: Handle,
}

/// Lends the parts; `None` once the node has gone.
pub(super) type Lender = Box<dyn Fn() -> Option<Parts> + Send>;

/// The things that an archivist has for itself.
pub(crate) struct Desk {
    pub(super) node_id: NodeId,
    pub(super) options: ArchiveConfig,
    pub(super) progress: Arc<Progress>,
    pub(super) moments: Moments,
    /// The cluster as the node sees it.
    pub(super) view: watch::Receiver<View>,
    pub(super) node: Lender,
}

struct Archivist {
    desk: Desk,
    /// The archive of this cluster: its first one, unless another cluster with its id writes there.
    line: Option<Archive>,
    chain: Chain,
    /// The other archives with its id, if nobody has confirmed that this one is the right one.
    rivals: Option<String>,
    copying: Option<Copying>,
    copies: CopyPlan,
    probes: Probes,
    /// Under which vote this node has led last, and where the archive was then.
    reign: Option<(Vote, Option<(u64, u64)>)>,
    /// The folder that the target was when this node started, or has last seen an archive of its cluster there.
    home: Option<(u64, u64)>,
    /// When a look was last taken at what there is, beside the work of a leader.
    looked: Option<Instant>,
    /// Whether the last turn has failed.
    is_failing: bool,
}

/// Whether this node can write, read and remove there.
#[derive(Debug, Default)]
struct Probes {
    is_proven: bool,
    not_before: Option<Instant>,
    pause: Duration,
    failure: Option<String>,
}

/// Starts the archivist on a thread of its own, which ends with Raft.
pub(super) fn start(desk: Desk) {
    let (view, archivist) = (desk.view.clone(), Archivist::new(desk));
    let spawned =
        thread::Builder::new().name("kvorum-archive".to_owned()).spawn(move || work(archivist, view));
    if let Err(error) = spawned {
        tracing::error!(%error, "there is no thread for the archive, and this node archives nothing");
    }
}

fn work(archivist: Archivist, mut view: watch::Receiver<View>) {
    // For this thread and those that it starts, on Linux. If it is refused, they compete with the rest.
    let _ = rustix::process::nice(10);
    let built = Builder::new_current_thread().max_blocking_threads(MOST_THREADS).enable_all().build();
    let runtime = match built {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "the archive can't be worked on, and this node archives nothing");
            return;
        }
    };
    runtime.block_on(async {
        tokio::select! {
            // The other end goes with Raft.
            _ = view.wait_for(|_| false) => {}
            () = archivist.run() => {}
        }
    });
    // Nobody waits for a folder that hangs.
    runtime.shutdown_background();
}

impl Archivist {
    fn new(desk: Desk) -> Self {
        Self {
            desk,
            line: None,
            chain: Chain::Unknown,
            rivals: None,
            copying: None,
            copies: CopyPlan::default(),
            probes: Probes::default(),
            reign: None,
            home: None,
            looked: None,
            is_failing: false,
        }
    }

    async fn run(mut self) {
        let target = self.open().await;
        // Of no cluster: it is the target's own folder that is looked at.
        self.find_home(&target.archive("")).await;
        let mut pause = self.desk.options.interval;
        loop {
            self.probe(&target).await;
            let Some(cluster) = (self.desk.node)().map(|parts| parts.cluster_id) else { return };
            let is_leader = self.desk.view.borrow().state == ServerState::Leader;
            let worked = match cluster.map(|cluster| target.archive(&cluster)) {
                Some(archive) if is_leader => Some(self.lead(&archive).await),
                Some(archive) => self.follow(&archive).await,
                None => None,
            };
            let has_failed = worked.is_some_and(|worked| self.note(&worked));
            // Only a leader backs off: the next one is not to begin late.
            pause = if has_failed && is_leader { pause * 2 } else { self.desk.options.interval };
            pause = pause.min(LONGEST_PAUSE.max(self.desk.options.interval));
            tokio::time::sleep(pause).await;
        }
    }

    /// Takes note of the folder that the target is now. If another one has its path later and is empty, no new
    /// archive begins there, whoever leads.
    async fn find_home(&mut self, archive: &Archive) {
        self.home = archive.place().await.ok().flatten();
    }

    /// Opens the target, as soon as it can be.
    async fn open(&mut self) -> Target {
        loop {
            let error = match Target::open(&self.desk.options.target, self.desk.options.key.clone()) {
                Ok(target) => return target,
                Err(error) => error,
            };
            self.note(&Err(error.into()));
            tokio::time::sleep(LONGEST_PAUSE).await;
        }
    }

    /// Tries the target out until it has worked once. The archivist goes on all the same, for one thing of
    /// several may be what fails.
    async fn probe(&mut self, target: &Target) {
        let Probes { is_proven, not_before, pause, .. } = self.probes;
        if is_proven || not_before.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let archive = target.location();
        if let Err(error) = target.probe().await {
            let (first, longest) = PROBE_PAUSE;
            let pause = (pause * 2).clamp(first, longest);
            tracing::warn!(%error, archive, "this node serves, but can't use the archive as it should");
            let not_before = Some(Instant::now() + pause);
            let failure = Some(error.to_string());
            self.probes = Probes { is_proven: false, not_before, pause, failure };
        } else {
            tracing::info!(archive, "this node can write to the archive");
            self.probes = Probes { is_proven: true, ..Probes::default() };
        }
        self.show(None);
    }

    /// Looks how far the archive has come, if it is time.
    async fn follow(&mut self, archive: &Archive) -> Option<Result<(), Trouble>> {
        self.chain = Chain::Unknown;
        self.drop_copy().await;
        // Copies of the state are no concern of this node any more.
        self.copies.failure = None;
        if self.looked.is_some_and(|at| at.elapsed() < LOOK) {
            return None;
        }
        self.looked = Some(Instant::now());
        Some(self.look(archive).await)
    }

    async fn look(&mut self, main: &Archive) -> Result<(), Trouble> {
        let archive = self.line_of_leader(main).await?;
        let ArchiveFigures { archived, line, .. } = self.desk.progress.figures();
        let known = archived.filter(|_| line.as_deref() == Some(archive.cluster_id()));
        let next = match known {
            // A look at what is new there costs little, and shows all but the last segment.
            Some(known) => archive.segments(&known).await?.pop().map(|segment| segment.begin),
            None => None,
        };
        let end = match next {
            Some(next) => Some(next),
            None => archive.end().await?.map(|end| end.position),
        };
        if let Some(end) = end {
            self.home = archive.place().await?;
            self.desk.progress.update(|figures| {
                figures.line = Some(archive.cluster_id().to_owned());
                figures.reach(end);
                figures.last_shipped_ms = end.time_ms;
            });
        }
        Ok(())
    }

    fn parts(&self) -> Result<Parts, Trouble> {
        (self.desk.node)().ok_or(Trouble::NotLeading)
    }

    /// Takes note of how a turn went, and says so where that is new. Answers whether it has failed.
    fn note(&mut self, worked: &Result<(), Trouble>) -> bool {
        let failure = match worked {
            // A node that does not lead can say nothing of the archive.
            Err(Trouble::NotLeading) => return false,
            Ok(()) => None,
            Err(trouble) => Some(trouble.to_string()),
        };
        let (has_failed, archive) = (failure.is_some(), &self.desk.options.target);
        match &failure {
            Some(error) if !self.is_failing => {
                tracing::warn!(error, archive, "nothing can be archived now; it is tried again and again");
            }
            None if self.is_failing => {
                tracing::info!(archive, "the archive goes on");
                // Other things that have failed may work again too.
                self.probes.not_before = None;
            }
            Some(_) | None => {}
        }
        self.is_failing = has_failed;
        self.desk.progress.update(|figures| figures.failures_total += u64::from(has_failed));
        self.show(failure);
        has_failed
    }

    /// Shows the most urgent of all troubles, and the one that stays until somebody does something.
    fn show(&self, failure: Option<String>) {
        let fault = self.rivals.as_ref().or(self.probes.failure.as_ref());
        let failure = failure.or_else(|| self.copies.failure.as_ref().or(fault).cloned());
        self.desk.progress.update(|figures| (figures.failure, figures.fault) = (failure, fault.cloned()));
    }
}

#[cfg(test)]
mod tests;
