//! Point-in-time restores from a run's archive, performed as an operator would: `kvorum restore` creates the
//! data directory of a new cluster, whose node is then started and read.
//!
//! Some restores run during fault injection, the others after it. The restored states go into the history,
//! where the checkers compare them with the event order. This module itself reports any restore that fails
//! although the archive claims to cover its target. A time that the archive cannot resolve precisely is restored with
//! `--allow-incomplete`, as the manual says.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use kvorum_harness::dial::Dialer;
use kvorum_harness::http::Pool;
use kvorum_harness::rng::SeededRng;
use serde::Deserialize;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Settings, clean_command, log_tail, read_records};
use crate::history::{Nanos, Record, RestoreTarget, RestoredState};
use crate::record::Clock;

/// Timeout of a command, and for a restored node to serve its data.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a restored node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed for the archive to catch up after healing. A base backup that failed twice is retried after
/// two minutes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(240);
/// Interval at which the archive is polled.
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of concurrent restores after the run.
const CONCURRENCY: usize = 2;
/// One in this many restores targets a time instead of a revision.
const BY_TIME: u64 = 4;

/// Restores states from a run's archive.
#[derive(Debug)]
pub struct Restorer {
    binary: PathBuf,
    archive: PathBuf,
    http: Pool,
    clock: Clock,
    slots: [Slot; CONCURRENCY],
}

/// The directory and address used by one restore at a time.
#[derive(Debug)]
struct Slot {
    dir: PathBuf,
    /// The address of the restored node.
    address: String,
}

/// The result of a restore: the state, `None` if the restore failed for a target that the archive does not
/// claim to cover, or an error, which is a violation.
pub type RestoreResult = Result<Option<RestoredState>>;

/// A restore target, as passed to `kvorum restore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Revision(i64),
    /// Unix time in milliseconds.
    Time(u64),
}

/// The fields of `kvorum backup status` that the harness needs.
#[derive(Debug, Deserialize)]
struct BackupStatus {
    clusters: Vec<ArchivedCluster>,
}

#[derive(Debug, Deserialize)]
struct ArchivedCluster {
    windows: Vec<Window>,
}

/// A recovery window: a range of history in which every point is restorable.
#[derive(Debug, Clone, Copy, Deserialize)]
struct Window {
    from: WindowBound,
    to: WindowBound,
}

#[derive(Debug, Clone, Copy, Deserialize)]
struct WindowBound {
    revision: i64,
    time_ms: u64,
}

/// The fields of `kvorum restore`'s report that the harness needs.
#[derive(Debug, Deserialize)]
struct Report {
    revision: i64,
    /// The revision at which the new cluster starts; all restored data is visible at it.
    bumped_revision: i64,
}

impl Restorer {
    /// Creates a restorer for the cluster's archive.
    ///
    /// # Errors
    /// An `anyhow::Error` if no port is free or the run's directory cannot be resolved.
    pub fn new(cluster: &mut Cluster, clock: Clock) -> Result<Self> {
        let Settings { binary, archive, dir, .. } = cluster.settings.clone();
        let root = dir.canonicalize().with_context(|| format!("resolving {}", dir.display()))?;
        let mut slot = |name| cluster.spare_address().map(|address| Slot { dir: root.join(name), address });
        let slots = [slot("restored-1")?, slot("restored-2")?];
        let http = Pool::new(cluster.settings.secret(), &Dialer::default());
        Ok(Self { binary, archive: archive.unwrap_or_default(), http, clock, slots })
    }

    /// Restores `count` random revisions one after the other, spread over `time`.
    pub async fn restore_during_run(
        self: Arc<Self>,
        count: u64,
        time: Duration,
        mut rng: SeededRng,
    ) -> Vec<RestoreResult> {
        let interval = time / u32::try_from(count).unwrap_or(u32::MAX).saturating_add(1);
        let mut restores = Vec::new();
        for _ in 0..count {
            sleep(interval).await;
            let windows = self.windows().await;
            if let Some(target) = random_target(&windows, false, &mut rng) {
                restores.push(self.restore(&self.slots[0], target, &windows).await);
            }
        }
        restores
    }

    /// Restores the last revision and further random targets, which include times only if `has_times`.
    pub async fn restore_after_run(
        &self,
        count: u64,
        last: i64,
        has_times: bool,
        rng: &mut SeededRng,
    ) -> Vec<RestoreResult> {
        let windows = self.windows().await;
        let by_time = |n: u64| has_times && n.is_multiple_of(BY_TIME);
        let random = (1..count).filter_map(|n| random_target(&windows, by_time(n), rng));
        let targets: Vec<_> =
            (count > 0).then_some(Target::Revision(last)).into_iter().chain(random).collect();
        let slots = self.slots.iter().enumerate().map(|(number, slot)| {
            let targets = stream::iter(targets.iter().skip(number).step_by(CONCURRENCY));
            targets.then(|target| self.restore(slot, *target, &windows)).collect::<Vec<_>>()
        });
        join_all(slots).await.into_iter().flatten().collect()
    }

    /// Supervises the cluster until the archive has reached `revision`.
    ///
    /// # Errors
    /// An `anyhow::Error` on timeout. No data may be lost, whatever faults the archive had.
    pub async fn wait_for(&self, revision: i64, cluster: &mut Cluster) -> Result<()> {
        let started = Instant::now();
        loop {
            let newest = self.windows().await.last().map(|window| window.to.revision);
            if newest >= Some(revision) {
                return Ok(());
            }
            ensure!(
                started.elapsed() <= ARCHIVE_TIMEOUT,
                "the nodes are at revision {revision}, but {ARCHIVE_TIMEOUT:?} after healing the archive \
                 ends at {newest:?}"
            );
            cluster.supervise_for(ARCHIVE_POLL_INTERVAL).await?;
        }
    }

    /// Returns the archive's recovery windows; none while it is empty.
    async fn windows(&self) -> Vec<Window> {
        let mut command = command(&self.binary);
        command.args(["backup", "status", "--json", "--from"]).arg(&self.archive);
        // Ignore the exit code, which also reflects other things such as the nodes' test restores.
        let Ok(output) = run(command).await else { return Vec::new() };
        let listing = serde_json::from_slice::<BackupStatus>(&output.stdout).ok();
        let archived = listing.and_then(|mut listing| listing.clusters.pop());
        archived.map_or_default(|archived| archived.windows)
    }

    /// Restores a file written by `kvorum backup create`.
    pub async fn restore_file(&self, file: &Path) -> Result<RestoredState> {
        let failed = || format!("failed to restore {}", file.display());
        let report = self.run_restore(&self.slots[0], file, &[]).await.with_context(failed)?;
        let records = self.start_and_read(&self.slots[0], &report).await.with_context(failed)?;
        Ok(RestoredState {
            wanted: RestoreTarget::Revision(report.revision),
            revision: report.revision,
            records,
        })
    }

    async fn restore(&self, slot: &Slot, target: Target, windows: &[Window]) -> RestoreResult {
        let failed = || format!("failed to restore to {target:?}");
        let (flag, value) = match target {
            Target::Revision(revision) => ("--to-revision", revision.to_string()),
            Target::Time(time_ms) => ("--at", time_ms.to_string()),
        };
        let mut outcome = self.run_restore(slot, &self.archive, &[flag, &value]).await;

        // Faults leave intervals without times. The state at the start of one must still be restorable and exact.
        if outcome.as_ref().is_err_and(is_untimed) {
            outcome = self.run_restore(slot, &self.archive, &[flag, &value, "--allow-incomplete"]).await;
        }
        let report = match outcome {
            Err(_) if !is_covered(target, windows) => return Ok(None),
            result => result.with_context(failed)?,
        };
        let records = self.start_and_read(slot, &report).await.with_context(failed)?;
        Ok(Some(RestoredState { wanted: self.to_run_clock(target), revision: report.revision, records }))
    }

    /// Runs `kvorum restore` with extra arguments to create a node's data directory.
    async fn run_restore(&self, slot: &Slot, from: &Path, extra_args: &[&str]) -> Result<Report> {
        // Remove the leftovers of the previous restore.
        let _ = tokio::fs::remove_dir_all(&slot.dir).await;
        let created = tokio::fs::create_dir_all(&slot.dir).await;
        created.with_context(|| format!("creating {}", slot.dir.display()))?;
        let mut command = command(&self.binary);
        command.args(["restore", "--json"]).args(extra_args).arg("--from").arg(from);
        command.arg("--data-dir").arg(slot.data());
        let output = run(command).await?;
        if output.status.success() {
            return Ok(serde_json::from_slice(&output.stdout)?);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("`kvorum restore {}` exited with {}: {}", extra_args.join(" "), output.status, stderr.trim())
    }

    /// Starts a node on the restored directory and reads all its keys.
    async fn start_and_read(&self, slot: &Slot, report: &Report) -> Result<BTreeMap<String, Record>> {
        let log = std::fs::File::create(slot.log());
        let log = log.with_context(|| format!("creating {}", slot.log().display()))?;
        let mut command = command(&self.binary);
        command.args(["serve", "--http-addr", &slot.address, "--raft-workers", "1", "--http-workers", "1"]);
        command.args(["--disk-reserve-bytes", "0", "--data-dir"]).arg(slot.data());
        command.envs(self.http.secret.iter().map(|secret| ("KVORUM_CLUSTER_SECRET", secret)));
        let node = command.stdout(Stdio::null()).stderr(log).spawn();
        let mut node = node.with_context(|| format!("starting {}", self.binary.display()))?;
        // The pid file lets the next run find this process if the harness is killed.
        let pid = node.id().map_or_default(|id| id.to_string());
        let pid_written = std::fs::write(slot.dir.join("pid"), pid);
        let read = self.read(&mut node, &slot.address, report.bumped_revision).await;
        // The node may have exited already, which `read` has then reported.
        let _ = node.kill().await;
        pid_written.context("writing the pid file")?;
        read.map_err(|error| anyhow!("{error:#}; {}", log_tail(&slot.log())))
    }

    async fn read(&self, node: &mut Child, address: &str, revision: i64) -> Result<BTreeMap<String, Record>> {
        // Read at exactly that revision, so that leases that expire meanwhile have no effect.
        let at = format!("&revision={revision}");
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let last_error = match read_records(&self.http, address, &at, revision).await {
                Ok(Some(records)) => return Ok(records),
                Ok(None) => "no response".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            if let Ok(Some(status)) = node.try_wait() {
                bail!("the restored node exited unexpectedly with {status}");
            }
            ensure!(
                Instant::now() < deadline,
                "the restored node did not serve its data within {TIMEOUT:?}: {last_error}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Converts a target to the run's clock.
    fn to_run_clock(&self, target: Target) -> RestoreTarget {
        match target {
            Target::Revision(revision) => RestoreTarget::Revision(revision),
            Target::Time(time_ms) => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                let ago = now.saturating_sub(Duration::from_millis(time_ms));
                RestoreTarget::Time(self.clock.now().saturating_sub(ago.as_nanos() as Nanos))
            }
        }
    }
}

impl Slot {
    /// Returns the data directory. Its path resembles that of a node under test, so that the same cleanup
    /// finds leftover processes.
    fn data(&self) -> PathBuf {
        self.dir.join("disk")
    }

    fn log(&self) -> PathBuf {
        self.dir.join("log.txt")
    }
}

/// Picks a random revision between the archive's first and last, or a random time in its last window.
fn random_target(windows: &[Window], by_time: bool, rng: &mut SeededRng) -> Option<Target> {
    let (first, last) = (windows.first()?, windows.last()?);
    if by_time {
        let span = last.to.time_ms.saturating_sub(last.from.time_ms);
        return Some(Target::Time(last.from.time_ms + rng.below(span as usize + 1) as u64));
    }
    let span = last.to.revision.saturating_sub(first.from.revision).max(0);
    Some(Target::Revision(first.from.revision + rng.below(span as usize + 1) as i64))
}

/// Returns whether a recovery window covers the target. A target in a gap may still be restorable, from the
/// history in a later base backup.
fn is_covered(target: Target, windows: &[Window]) -> bool {
    windows.iter().any(|Window { from, to }| match target {
        Target::Revision(revision) => (from.revision..=to.revision).contains(&revision),
        Target::Time(time_ms) => (from.time_ms..=to.time_ms).contains(&time_ms),
    })
}

/// Returns whether a restore was rejected because the archive cannot place the changes around its target in time.
fn is_untimed(error: &anyhow::Error) -> bool {
    error.to_string().contains("the restore would be incomplete: the archive has no times")
}

/// Builds a command for the binary, with a clean environment.
pub(crate) fn command(binary: &Path) -> Command {
    let mut command = Command::from(clean_command(binary));
    command.kill_on_drop(true);
    command
}

/// Runs a command to completion, with a timeout.
pub(crate) async fn run(mut command: Command) -> Result<Output> {
    let Ok(output) = timeout(TIMEOUT, command.output()).await else {
        bail!("the command timed out after {TIMEOUT:?}")
    };
    output.context("running the server binary")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(from: (i64, u64), to: (i64, u64)) -> Window {
        let bound = |(revision, time_ms)| WindowBound { revision, time_ms };
        Window { from: bound(from), to: bound(to) }
    }

    #[test]
    fn random_targets_span_archive_and_gaps_are_not_covered() {
        let windows = [window((3, 1_000), (7, 1_500)), window((11, 2_000), (12, 2_003))];
        let mut rng = SeededRng::new(1);
        let mut targets: Vec<_> = (0..500).filter_map(|_| random_target(&windows, false, &mut rng)).collect();
        targets.sort_by_key(|target| if let Target::Revision(revision) = target { *revision } else { 0 });
        targets.dedup();
        assert_eq!(targets, (3..=12).map(Target::Revision).collect::<Vec<_>>());
        let covered = targets.into_iter().filter(|target| is_covered(*target, &windows));
        assert_eq!(covered.count(), 7, "three revisions are in the gap");
        for _ in 0..50 {
            let target = random_target(&windows, true, &mut rng).expect("the archive has a window");
            assert!(
                is_covered(target, &windows) && matches!(target, Target::Time(2_000..=2_003)),
                "{target:?}"
            );
        }
        assert_eq!(random_target(&[], false, &mut rng), None);
    }

    #[test]
    fn backup_status_json_parses() {
        let text = r#"{"clusters":[{"cluster_id":"a","bases":1,"windows":[{"from":{"revision":2,"time_ms":3},
            "to":{"revision":4,"time_ms":5}}]}]}"#;
        let listing: BackupStatus = serde_json::from_str(text).expect("the listing parses");
        assert_eq!(listing.clusters[0].windows[0].to.revision, 4);
    }
}
