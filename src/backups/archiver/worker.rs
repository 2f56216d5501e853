//! The archiver's main loop: a leader extends the archive, and a follower polls its progress.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use kvorum_archive::{Archive, Target};
use openraft::ServerState;
use tokio::runtime::Builder;
use tokio::sync::watch;

use super::audit::Audit;
use super::error::{ArchiverError, Retry};
use super::log_shipping::{Chain, ChainTail};
use super::progress::{ArchiveMetrics, Progress};
use super::{Archiver, ArchiverState, NodeHandles, POLL_INTERVAL};
use crate::consensus::raft_status::RaftStatus;
use crate::store::lineage::former_archive;

/// Maximum number of threads for the archiver's file I/O.
const MAX_IO_THREADS: usize = 8;
/// Maximum backoff after a failure.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum interval while the archive is damaged, or its share is not mounted.
const URGENT_INTERVAL: Duration = Duration::from_secs(5);
/// Initial and maximum backoff after a failed probe of the target.
const PROBE_BACKOFF: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3_600));

/// Starts the archiver on its own thread, which exits when Raft shuts down.
pub(crate) fn start(state: ArchiverState) {
    // If the thread hangs while it opens the target, the archiver is reported as stalled.
    let now = Some(Instant::now());
    state.progress.update(|metrics| {
        metrics.health.interval = state.options.interval;
        metrics.health.started = now;
        metrics.health.busy_since = now;
    });

    let progress = Arc::clone(&state.progress);
    let raft_status = state.raft_status.clone();
    let archiver = Archiver::new(state);
    let spawned = thread::Builder::new().name("kvorum-archive".to_owned()).spawn(move || {
        let progress = Arc::clone(&archiver.state.progress);
        if let Err(error) = run_thread(archiver, raft_status) {
            report_failed_start(&progress, &error);
        }
    });
    if let Err(error) = spawned {
        report_failed_start(&progress, &error);
    }
}

fn report_failed_start(progress: &Progress, error: &io::Error) {
    tracing::error!(code = "archiver_start_failed", %error, "failed to start the archiver; this node will not archive");
    progress.record_death(&format!("it failed to start: {error}"));
}

fn run_thread(archiver: Archiver, mut raft_status: watch::Receiver<RaftStatus>) -> io::Result<()> {
    // On Linux this affects only this thread and those it spawns. If it fails, they run at normal priority.
    let _ = rustix::process::nice(10);

    let runtime = Builder::new_current_thread().max_blocking_threads(MAX_IO_THREADS).enable_all().build()?;
    let progress = Arc::clone(&archiver.state.progress);
    runtime.block_on(async {
        tokio::select! {
            // The sender is dropped when Raft shuts down.
            _ = raft_status.wait_for(|_| false) => {}
            ended = AssertUnwindSafe(archiver.run()).catch_unwind() => {
                if ended.is_err() {
                    // The panic's message may quote a credential, and every user can read the status.
                    progress.record_death("it panicked; see the node's log");
                }
            }
        }
    });

    // Do not wait for I/O on a hung file system.
    runtime.shutdown_background();
    Ok(())
}

impl Archiver {
    async fn run(mut self) {
        let target = self.open().await;
        let resolved = target.directory().map(|path| path.to_string_lossy().into_owned());
        self.state.progress.update(|metrics| metrics.health.resolved_target = resolved);
        // No cluster id is needed to identify the target's own directory.
        self.record_dir_id(&target.archive("")).await;

        let mut delay = self.state.options.interval;
        loop {
            self.probe(&target).await;

            // The leader extends the archive, and a follower only tracks its progress.
            let Some(cluster) = (self.state.node)().map(|handles| handles.cluster_id) else { return };
            let is_leader = self.state.raft_status.borrow().state == ServerState::Leader;
            let result = match cluster.map(|cluster| target.archive(&cluster)) {
                Some(archive) if is_leader => Some(self.lead(&archive).await),
                Some(archive) => self.follow(&archive).await,
                None => None,
            };
            let is_unmounted = matches!(result, Some(Err(ArchiverError::Moved { .. })));
            let has_failed = result.is_some_and(|result| self.record_result(&result));

            // Only a leader backs off, so that a new leader does not start late.
            delay = if has_failed && is_leader { delay * 2 } else { self.state.options.interval };
            delay = delay.min(MAX_BACKOFF.max(self.state.options.interval));
            if is_unmounted || (self.audit.damaged_since.is_some() && !has_failed) {
                delay = delay.min(URGENT_INTERVAL);
            }

            // Waiting for the next iteration does not count as a stall.
            self.state.progress.update(|metrics| metrics.health.busy_since = None);
            if tokio::time::timeout(delay, self.state.progress.stop_requested.notified()).await.is_ok() {
                break;
            }
            self.state.progress.update(|metrics| metrics.health.busy_since = Some(Instant::now()));
        }

        if let Err(error) = self.ship_last(&target).await {
            tracing::warn!(code = "archive_incomplete", %error, "failed to archive the last writes before stopping");
        }
        self.state.progress.stopped.notify_one();
    }

    /// Ships the rest of the applied log at shutdown. That needs no leadership, because those entries are committed.
    async fn ship_last(&mut self, target: &Target) -> Result<(), ArchiverError> {
        let Some(cluster) = self.node_handles()?.cluster_id else { return Ok(()) };
        self.is_stopping = true;
        let archive = match self.current_timeline(&target.archive(&cluster)).await {
            // The successor is ahead of this node.
            Err(ArchiverError::NotLeader) => return Ok(()),
            found => found?,
        };

        if matches!(self.chain, Chain::Broken) {
            // Leave it to a successor. Among several timelines, the next start could not recognize its own by a base
            // backup alone.
            let is_leader = self.state.raft_status.borrow().state == ServerState::Leader;
            if is_leader && self.other_timelines.is_none() {
                if self.is_base_backup_due() {
                    self.start_base_backup(&archive).await?;
                }
                self.await_base_backup(&archive).await;
            }
        }

        let no_chain = ArchiverError::Gap("it has no usable base backup");
        self.ship(&archive, None).await?.ok_or(no_chain)?;
        self.record_archive_seen(self.dir_id());
        self.record_predecessor(&archive).await
    }

    /// Opens the target, retrying until it succeeds.
    pub(super) async fn open(&mut self) -> Target {
        loop {
            let error = match Target::open(&self.state.options.target, self.state.options.key.clone()) {
                Ok(target) => return target,
                Err(error) => error,
            };
            self.record_result(&Err(error.into()));
            tokio::time::sleep(MAX_BACKOFF).await;
        }
    }

    /// Probes the target until one probe has succeeded. The archiver runs regardless, since only one of the
    /// probed operations may be failing.
    pub(super) async fn probe(&mut self, target: &Target) {
        let Some(retry) = self.probe_retry.as_mut().filter(|retry| retry.is_due()) else { return };
        let archive = target.location();
        if let Err(error) = target.probe().await {
            tracing::warn!(
                code = "backup_needs_attention",
                %error,
                archive,
                "archive probe failed; the node keeps serving"
            );
            retry.back_off(PROBE_BACKOFF, error.to_string());
        } else {
            tracing::info!(archive, "archive is writable");
            self.probe_retry = None;
        }
        self.publish_errors(None);
    }

    /// Polls the archive's progress if a poll is due.
    pub(super) async fn follow(&mut self, archive: &Archive) -> Option<Result<(), ArchiverError>> {
        self.chain = Chain::Unknown;
        self.abort_base_backup().await;
        // Base backups, pruning and audits are no longer this node's job.
        self.base_retry.failure = None;
        self.prune_retry = Retry::default();
        self.audit = Audit::default();
        // A failure is reported to all members, and only a node that has seen the archive can miss it later, so retry both
        // on every iteration.
        let is_settled = !self.is_failing && self.state.progress.metrics().archived.is_some();
        let is_recent = self.last_poll.is_some_and(|at| at.elapsed() < POLL_INTERVAL);
        if is_settled && is_recent && self.is_known_dir(archive).await {
            return None;
        }
        self.last_poll = Some(Instant::now());
        Some(self.poll_progress(archive).await)
    }

    async fn poll_progress(&mut self, main: &Archive) -> Result<(), ArchiverError> {
        let archive = self.find_timeline_as_follower(main).await?;
        let ArchiveMetrics { archived, timeline, .. } = self.state.progress.metrics();

        // Listing only the new segments is cheap, and accounts for all but the last one.
        let next = if let Some(known) = archived
            && timeline.as_deref() == Some(archive.cluster_id())
        {
            archive.segments(&known).await?.pop().map(|segment| segment.begin)
        } else {
            None
        };
        let end = match next {
            Some(next) => Some(next),
            None => archive.end().await?.map(|end| end.position),
        };

        if let Some(end) = end {
            self.record_archive_seen(archive.dir_identity().await?);
            self.state.progress.update(|metrics| {
                metrics.timeline = Some(archive.cluster_id().to_owned());
                metrics.record_end(end);
                metrics.last_shipped_ms = end.time_ms;
            });
        } else {
            self.state.progress.update(|metrics| metrics.health.missing = self.last_poll);
        }
        Ok(())
    }

    /// Records the result of an iteration and logs state changes. Returns whether it failed.
    pub(super) fn record_result(&mut self, result: &Result<(), ArchiverError>) -> bool {
        let failure = match result {
            // Losing leadership says nothing about the archive.
            Err(ArchiverError::NotLeader) => return false,
            Ok(()) => None,
            Err(error) => Some(error.to_string()),
        };
        let has_failed = failure.is_some();

        // Log only the first failure and the recovery, not every retry.
        let archive = self.state.options.redacted_target();
        match &failure {
            Some(error) if !self.is_failing => {
                tracing::warn!(code = "archiving_failed", error, archive, "archiving failed; retrying");
            }
            None if self.is_failing => {
                tracing::info!(archive, "archiving resumed");
                // A failed probe may succeed now too.
                if let Some(retry) = &mut self.probe_retry {
                    retry.not_before = None;
                }
            }
            Some(_) | None => {}
        }
        self.is_failing = has_failed;

        // Without a base backup to continue from, no log is archived either.
        let lacks_base = matches!(self.chain, Chain::Broken);
        let error = if !has_failed && lacks_base { self.base_retry.failure.clone() } else { failure.clone() };
        self.state.progress.update(|metrics| {
            metrics.failures_total += u64::from(has_failed);
            metrics.health.error = error;
        });
        self.publish_errors(failure);
        has_failed
    }

    /// Publishes the most urgent error, and any error that needs operator action.
    pub(super) fn publish_errors(&self, failure: Option<String>) {
        let blocking_error = self
            .other_timelines
            .as_ref()
            .or(self.probe_retry.as_ref().and_then(|retry| retry.failure.as_ref()));
        let deferred = self.base_retry.failure.as_ref().or(self.prune_retry.failure.as_ref());
        let failure = failure.or_else(|| deferred.or(blocking_error).cloned());
        self.state.progress.update(|metrics| {
            metrics.health.maintenance_error = deferred.filter(|_| metrics.health.error.is_none()).cloned();
            (metrics.last_error, metrics.blocking_error) = (failure, blocking_error.cloned());
        });
    }

    /// Runs one iteration as leader: ships the newly applied log and starts a base backup if one is due.
    /// `main` is the cluster's first timeline.
    pub(super) async fn lead(&mut self, main: &Archive) -> Result<(), ArchiverError> {
        let NodeHandles { read_index, .. } = self.node_handles()?;
        // A deposed leader knows neither what is new nor what may be pruned.
        if read_index.get_as_leader().await.is_err() {
            self.chain = Chain::Unknown;
            return Err(ArchiverError::NotLeader);
        }
        drop(read_index);
        let timeline = self.current_timeline(main).await?;
        self.extend_archive(&timeline).await
    }

    /// Returns the timeline to extend, after finding its end if that is unknown.
    async fn current_timeline(&mut self, main: &Archive) -> Result<Archive, ArchiverError> {
        let vote = self.state.raft_status.borrow().vote;
        let leader_term = (vote, main.dir_identity().await?);
        if self.leader_term.replace(leader_term) != Some(leader_term) {
            // Another node may have led in between, or a different disk is mounted.
            self.chain = Chain::Unknown;
        }
        if matches!(self.chain, Chain::Unknown) {
            self.find_timeline(main).await?;
        } else if !self.is_stopping && self.last_poll.is_none_or(|at| at.elapsed() >= POLL_INTERVAL) {
            self.verify_timeline(main).await?;
        }
        Ok(self.timeline.clone().unwrap_or_else(|| main.clone()))
    }

    async fn extend_archive(&mut self, archive: &Archive) -> Result<(), ArchiverError> {
        self.finish_base_backup(archive).await;
        self.prune(archive).await;

        self.ensure_entry_after_base().await?;
        let seen_ms = self.ship(archive, None).await?;
        if self.is_base_backup_due() {
            self.start_base_backup(archive).await?;
        }
        self.record_predecessor(archive).await?;

        if let Chain::Intact(ChainTail { end, base, .. }) = &self.chain {
            self.state.progress.update(|metrics| {
                metrics.timeline = Some(archive.cluster_id().to_owned());
                metrics.record_end(end.position);
                metrics.base_bytes = base.bytes;
                if let Some(seen_ms) = seen_ms {
                    metrics.last_shipped_ms = seen_ms;
                    metrics.last_advanced = Some(Instant::now());
                }
            });
            self.record_archive_seen(self.dir_id());
        }
        self.audit(archive).await
    }

    /// Records in the archive which cluster this one replaces. A restore of the latest state then picks this
    /// cluster, and asks only if the target also holds unrelated clusters.
    async fn record_predecessor(&mut self, archive: &Archive) -> Result<(), ArchiverError> {
        let NodeHandles { state_machine, .. } = self.node_handles()?;
        let Chain::Intact(tail) = &mut self.chain else { return Ok(()) };
        if !tail.predecessor_recorded {
            if let Some(predecessor) = former_archive(&state_machine.mvcc())? {
                archive.record_predecessor(&predecessor).await?;
            }
            tail.predecessor_recorded = true;
        }
        Ok(())
    }
}
