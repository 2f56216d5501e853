//! The archivist's work, turn by turn: it leads the archive on, or looks how far another node has.

use std::thread;
use std::time::{Duration, Instant};

use kvorum_archive::{Archive, Target};
use openraft::ServerState;
use tokio::runtime::Builder;
use tokio::sync::watch;

use super::error::Trouble;
use super::log_shipping::{Chain, Link};
use super::progress::ArchiveFigures;
use super::{Archivist, Desk, LOOK, Parts};
use crate::consensus::raft_status::View;
use crate::store::recovery::force_new_cluster::former_of;

/// Threads that read and write files for it at most.
const MOST_THREADS: usize = 8;
/// The longest pause before something that failed is tried again.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The first and the longest pause before a target is tried out again that failed.
const PROBE_PAUSE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3_600));

/// Starts the archivist on a thread of its own, which ends with Raft.
pub(crate) fn start(desk: Desk) {
    // If the thread does not start, or hangs while it opens the target, the archiver is reported as stalled.
    desk.progress.update(|figures| figures.health.busy_since = Some(Instant::now()));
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
    async fn run(mut self) {
        let target = self.open().await;
        let resolved = target.directory().map(|path| path.to_string_lossy().into_owned());
        self.desk.progress.update(|figures| figures.health.resolved_target = resolved);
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
            self.desk.progress.update(|figures| figures.health.busy_since = None);
            tokio::time::sleep(pause).await;
            self.desk.progress.update(|figures| figures.health.busy_since = Some(Instant::now()));
        }
    }

    /// Takes note of the folder that the target is now. If another one has its path later and is empty, no
    /// new archive begins there, whoever leads.
    pub(super) async fn find_home(&mut self, archive: &Archive) {
        self.home = archive.place().await.ok().flatten();
    }

    /// Opens the target, as soon as it can be.
    pub(super) async fn open(&mut self) -> Target {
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
    pub(super) async fn probe(&mut self, target: &Target) {
        let Some(retry) = self.probes.as_mut().filter(|retry| retry.is_due()) else { return };
        let archive = target.location();
        if let Err(error) = target.probe().await {
            tracing::warn!(%error, archive, "this node serves, but can't use the archive as it should");
            retry.put_off(PROBE_PAUSE, error.to_string());
        } else {
            tracing::info!(archive, "this node can write to the archive");
            self.probes = None;
        }
        self.show(None);
    }

    /// Looks how far the archive has come, if it is time.
    pub(super) async fn follow(&mut self, archive: &Archive) -> Option<Result<(), Trouble>> {
        self.chain = Chain::Unknown;
        self.drop_copy().await;
        // Copies of the state are no concern of this node any more.
        self.copies.failure = None;
        // A failure is reported to all members, so it is retried at each turn.
        if !self.is_failing && self.looked.is_some_and(|at| at.elapsed() < LOOK) {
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
        } else {
            self.desk.progress.update(|figures| figures.health.missing = self.looked);
        }
        Ok(())
    }

    /// Takes note of how a turn went, and says so where that is new. Answers whether it has failed.
    pub(super) fn note(&mut self, worked: &Result<(), Trouble>) -> bool {
        let failure = match worked {
            // A node that does not lead can say nothing of the archive.
            Err(Trouble::NotLeading) => return false,
            Ok(()) => None,
            Err(trouble) => Some(trouble.to_string()),
        };
        let (has_failed, archive) = (failure.is_some(), self.desk.options.redacted_target());
        match &failure {
            Some(error) if !self.is_failing => {
                tracing::warn!(error, archive, "nothing can be archived now; retrying until it works");
            }
            None if self.is_failing => {
                tracing::info!(archive, "the archive goes on");
                // Other things that have failed may work again too.
                if let Some(retry) = &mut self.probes {
                    retry.not_before = None;
                }
            }
            Some(_) | None => {}
        }
        self.is_failing = has_failed;
        // Without a base backup to continue from, no log is archived either.
        let lacks_base = matches!(self.chain, Chain::Broken);
        let error = failure.clone().or_else(|| self.copies.failure.clone().filter(|_| lacks_base));
        self.desk.progress.update(|figures| {
            figures.failures_total += u64::from(has_failed);
            figures.health.error = error;
        });
        self.show(failure);
        has_failed
    }

    /// Shows the most urgent of all troubles, and the one that stays until somebody does something.
    pub(super) fn show(&self, failure: Option<String>) {
        let fault = self.rivals.as_ref().or(self.probes.as_ref().and_then(|retry| retry.failure.as_ref()));
        let failure = failure.or_else(|| self.copies.failure.as_ref().or(fault).cloned());
        self.desk.progress.update(|figures| (figures.failure, figures.fault) = (failure, fault.cloned()));
    }

    /// A turn as the leader: ships the log that was applied since the last one, and has the state copied when
    /// it is time. The cluster's first archive is `main`.
    pub(super) async fn lead(&mut self, main: &Archive) -> Result<(), Trouble> {
        let Parts { read_index, .. } = self.parts()?;
        // A leader that was deposed knows neither what is new nor what may go.
        if read_index.get_as_leader().await.is_err() {
            self.chain = Chain::Unknown;
            return Err(Trouble::NotLeading);
        }
        drop(read_index);
        let vote = self.desk.view.borrow().vote;
        let reign = (vote, main.place().await?);
        if self.reign.replace(reign) != Some(reign) {
            // Others may have led since, or another disk is mounted there.
            self.chain = Chain::Unknown;
        }
        if matches!(self.chain, Chain::Unknown) {
            self.find_line(main).await?;
        } else if self.looked.is_none_or(|at| at.elapsed() >= LOOK) {
            self.look_around(main).await?;
        }
        let line = self.line.clone().unwrap_or_else(|| main.clone());
        self.go_on(&line).await
    }

    async fn go_on(&mut self, archive: &Archive) -> Result<(), Trouble> {
        self.finish_copy(archive).await;
        let seen_ms = self.ship(archive, None).await?;
        if self.is_copy_due() {
            self.begin_copy(archive).await?;
        }
        self.tell_former(archive).await?;
        if let Chain::Whole(Link { end, base, .. }) = &self.chain {
            self.home = self.place();
            self.desk.progress.update(|figures| {
                figures.line = Some(archive.cluster_id().to_owned());
                figures.reach(end.position);
                figures.base_bytes = base.bytes;
                if let Some(seen_ms) = seen_ms {
                    (figures.last_shipped_ms, figures.moved) = (seen_ms, Some(Instant::now()));
                }
            });
        }
        Ok(())
    }

    /// Has the archive tell whose place this cluster has taken: who restores the newest state takes this one
    /// then, and is asked which is meant where other clusters lie beside it.
    async fn tell_former(&mut self, archive: &Archive) -> Result<(), Trouble> {
        let Parts { store, .. } = self.parts()?;
        let Chain::Whole(link) = &mut self.chain else { return Ok(()) };
        if !link.tells_former {
            if let Some(former) = former_of(&store.store())? {
                archive.succeed(&former).await?;
            }
            link.tells_former = true;
        }
        Ok(())
    }
}
