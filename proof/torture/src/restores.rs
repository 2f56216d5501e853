//! Restores out of the archive of a run, as an operator makes them: `kvorum restore` makes the folder of a
//! new cluster as of some moment, whose node is then started and read.
//!
//! Some are made while faults go on, the others after the end. The states go into the history, where the
//! checkers hold them to what had happened. A restore that fails although the archive says that it has the
//! moment is found here: a promise that is broken, whatever the reason.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use kvorum_rig::dial::Dialer;
use kvorum_rig::http::Pool;
use kvorum_rig::rng::Dice;
use serde::Deserialize;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Settings, clean_command, end_of_log, read_records};
use crate::history::{Moment, Nanos, Record, RestoredState};
use crate::record::Clock;

/// How long a command may take, and a node until it shows what was restored.
const LIMIT: Duration = Duration::from_secs(60);
/// How often the node is asked.
const LOOK: Duration = Duration::from_millis(20);
/// How long the archive may take to have everything, once all is whole: a copy of the state that failed twice
/// is tried again after two minutes.
const ARCHIVE_LIMIT: Duration = Duration::from_secs(240);
/// How often it is looked at.
const ARCHIVE_LOOK: Duration = Duration::from_millis(200);
/// Restores that are made at once after the end.
const LANES: usize = 2;
/// One in so many goes back to a time instead of a revision.
const BY_TIME: u64 = 4;

/// Restores states out of the archive of a run.
#[derive(Debug)]
pub struct Restorer {
    binary: PathBuf,
    archive: PathBuf,
    http: Pool,
    clock: Clock,
    lanes: [Lane; LANES],
}

/// The folder and the address that one restore at a time has for itself.
#[derive(Debug)]
struct Lane {
    folder: PathBuf,
    /// The address of the restored node.
    address: String,
}

/// The outcome of a restore: the state; `None` if a moment was refused that the archive does not say it has;
/// or a failure, which is a broken promise.
pub type Attempt = Result<Option<RestoredState>>;

/// A moment that is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    Revision(i64),
    /// In milliseconds of Unix time.
    Time(u64),
}

/// The parts of `kvorum backup status` that are needed.
#[derive(Debug, Deserialize)]
struct Listing {
    clusters: Vec<Archived>,
}

#[derive(Debug, Deserialize)]
struct Archived {
    windows: Vec<Window>,
}

/// A stretch of history of which the archive has every moment.
#[derive(Debug, Clone, Copy, Deserialize)]
struct Window {
    from: Mark,
    to: Mark,
}

#[derive(Debug, Clone, Copy, Deserialize)]
struct Mark {
    revision: i64,
    time_ms: u64,
}

/// The parts of what `kvorum restore` tells that are needed.
#[derive(Debug, Deserialize)]
struct Report {
    revision: i64,
    /// The revision at which the new cluster goes on: everything that was restored is there at it.
    bumped_revision: i64,
}

impl Restorer {
    /// Restores out of the archive of this cluster.
    ///
    /// # Errors
    /// When there are no ports left.
    pub fn of(cluster: &mut Cluster, clock: Clock) -> Result<Self> {
        let Settings { binary, archive, folder, .. } = cluster.settings.clone();
        let root = folder.canonicalize().with_context(|| format!("finding {}", folder.display()))?;
        let mut lane =
            |name| cluster.spare_address().map(|address| Lane { folder: root.join(name), address });
        let lanes = [lane("restored-1")?, lane("restored-2")?];
        let http = Pool::new(cluster.settings.secret(), &Dialer::default());
        Ok(Self { binary, archive: archive.unwrap_or_default(), http, clock, lanes })
    }

    /// Restores so many random revisions, one after the other, in the given time.
    pub async fn meanwhile(self: Arc<Self>, count: u64, time: Duration, mut dice: Dice) -> Vec<Attempt> {
        let pause = time / u32::try_from(count).unwrap_or(u32::MAX).saturating_add(1);
        let mut restores = Vec::new();
        for _ in 0..count {
            sleep(pause).await;
            let windows = self.windows().await;
            if let Some(wish) = draw(&windows, false, &mut dice) {
                restores.push(self.restore(&self.lanes[0], wish, &windows).await);
            }
        }
        restores
    }

    /// Restores the last revision, and random moments besides; times only if they can be relied on.
    pub async fn afterwards(&self, count: u64, last: i64, has_times: bool, dice: &mut Dice) -> Vec<Attempt> {
        let windows = self.windows().await;
        let by_time = |n: u64| has_times && n.is_multiple_of(BY_TIME);
        let random = (1..count).filter_map(|n| draw(&windows, by_time(n), dice));
        let wishes: Vec<_> = (count > 0).then_some(Wish::Revision(last)).into_iter().chain(random).collect();
        let lanes = self.lanes.iter().enumerate().map(|(number, lane)| {
            let wishes = stream::iter(wishes.iter().skip(number).step_by(LANES));
            wishes.then(|wish| self.restore(lane, *wish, &windows)).collect::<Vec<_>>()
        });
        join_all(lanes).await.into_iter().flatten().collect()
    }

    /// Waits until the archive has everything up to `revision`, and looks after the cluster meanwhile.
    ///
    /// # Errors
    /// When it does not get there: whatever its target did, nothing may be lost.
    pub async fn wait_for(&self, revision: i64, cluster: &mut Cluster) -> Result<()> {
        let begun = Instant::now();
        loop {
            let newest = self.windows().await.last().map(|window| window.to.revision);
            if newest >= Some(revision) {
                return Ok(());
            }
            ensure!(
                begun.elapsed() <= ARCHIVE_LIMIT,
                "the nodes are at revision {revision}, and {ARCHIVE_LIMIT:?} after all was whole the archive \
                 ends at {newest:?}"
            );
            cluster.tend(ARCHIVE_LOOK).await?;
        }
    }

    /// The moments that the archive says it has; none while it is empty.
    async fn windows(&self) -> Vec<Window> {
        let mut command = command(&self.binary);
        command.args(["backup", "status", "--json", "--from"]).arg(&self.archive);
        // Its exit code tells of other things too, such as test restores of the nodes.
        let Ok(output) = run(command).await else { return Vec::new() };
        let listing = serde_json::from_slice::<Listing>(&output.stdout).ok();
        let archived = listing.and_then(|mut listing| listing.clusters.pop());
        archived.map(|archived| archived.windows).unwrap_or_default()
    }

    /// Restores a file of `kvorum backup create`.
    pub async fn file(&self, file: &Path) -> Result<RestoredState> {
        let failed = || format!("{} was not restored", file.display());
        let report = self.lay(&self.lanes[0], file, &[]).await.with_context(failed)?;
        let records = self.show(&self.lanes[0], &report).await.with_context(failed)?;
        Ok(RestoredState { wanted: Moment::Revision(report.revision), revision: report.revision, records })
    }

    async fn restore(&self, lane: &Lane, wish: Wish, windows: &[Window]) -> Attempt {
        let failed = || format!("the state of {wish:?} was not restored");
        let (flag, value) = match wish {
            Wish::Revision(revision) => ("--to-revision", revision.to_string()),
            Wish::Time(time_ms) => ("--at", time_ms.to_string()),
        };
        let report = match self.lay(lane, &self.archive, &[flag, &value]).await {
            Err(_) if !is_promised(wish, windows) => return Ok(None),
            laid => laid.with_context(failed)?,
        };
        let records = self.show(lane, &report).await.with_context(failed)?;
        Ok(Some(RestoredState { wanted: self.moment(wish), revision: report.revision, records }))
    }

    /// Makes the folder of a node, by further arguments of `kvorum restore`.
    async fn lay(&self, lane: &Lane, from: &Path, more: &[&str]) -> Result<Report> {
        // Of the restore before, of which nothing is needed any more.
        let _ = tokio::fs::remove_dir_all(&lane.folder).await;
        let made = tokio::fs::create_dir_all(&lane.folder).await;
        made.with_context(|| format!("creating {}", lane.folder.display()))?;
        let mut command = command(&self.binary);
        command.args(["restore", "--json"]).args(more).arg("--from").arg(from);
        command.arg("--data-dir").arg(lane.data());
        let output = run(command).await?;
        if output.status.success() {
            return Ok(serde_json::from_slice(&output.stdout)?);
        }
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("`kvorum restore {}` ended with {}: {}", more.join(" "), output.status, said.trim())
    }

    /// Starts the node of that folder, and reads what it has.
    async fn show(&self, lane: &Lane, report: &Report) -> Result<BTreeMap<String, Record>> {
        let log = std::fs::File::create(lane.log());
        let log = log.with_context(|| format!("creating {}", lane.log().display()))?;
        let mut command = command(&self.binary);
        command.args(["serve", "--http-addr", &lane.address, "--raft-workers", "1", "--http-workers", "1"]);
        command.args(["--disk-reserve-bytes", "0", "--data-dir"]).arg(lane.data());
        command.envs(self.http.secret.iter().map(|secret| ("KVORUM_CLUSTER_SECRET", secret)));
        let node = command.stdout(Stdio::null()).stderr(log).spawn();
        let mut node = node.with_context(|| format!("starting {}", self.binary.display()))?;
        // By which the next run finds it, should this one be killed.
        let pid = node.id().map(|id| id.to_string()).unwrap_or_default();
        let noted = std::fs::write(lane.folder.join("pid"), pid);
        let read = self.read(&mut node, &lane.address, report.bumped_revision).await;
        // It may have ended by itself, which was seen then.
        let _ = node.kill().await;
        noted.context("noting a process's id")?;
        read.map_err(|error| anyhow!("{error:#}; {}", end_of_log(&lane.log())))
    }

    async fn read(&self, node: &mut Child, address: &str, revision: i64) -> Result<BTreeMap<String, Record>> {
        // At exactly that revision: leases that end from now on change nothing of it.
        let at = format!("&revision={revision}");
        let end = Instant::now() + LIMIT;
        loop {
            let seen = match read_records(&self.http, address, &at, revision).await {
                Ok(Some(records)) => return Ok(records),
                Ok(None) => "it did not answer".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            if let Ok(Some(status)) = node.try_wait() {
                bail!("the restored node ended by itself with {status}");
            }
            ensure!(Instant::now() < end, "the restored node shows nothing within {LIMIT:?}: {seen}");
            sleep(LOOK).await;
        }
    }

    /// The moment by the clock of the run.
    fn moment(&self, wish: Wish) -> Moment {
        match wish {
            Wish::Revision(revision) => Moment::Revision(revision),
            Wish::Time(time_ms) => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                let ago = now.saturating_sub(Duration::from_millis(time_ms));
                Moment::Time(self.clock.now().saturating_sub(ago.as_nanos() as Nanos))
            }
        }
    }
}

impl Lane {
    /// The data folder. A node under torture has its own at the same place in a folder, so that leftovers are
    /// found alike.
    fn data(&self) -> PathBuf {
        self.folder.join("disk")
    }

    fn log(&self) -> PathBuf {
        self.folder.join("log.txt")
    }
}

/// Draws a revision from the first one in the archive to the last, or a time in its last stretch.
fn draw(windows: &[Window], by_time: bool, dice: &mut Dice) -> Option<Wish> {
    let (first, last) = (windows.first()?, windows.last()?);
    if by_time {
        let span = last.to.time_ms.saturating_sub(last.from.time_ms);
        return Some(Wish::Time(last.from.time_ms + dice.below(span as usize + 1) as u64));
    }
    let span = last.to.revision.saturating_sub(first.from.revision).max(0);
    Some(Wish::Revision(first.from.revision + dice.below(span as usize + 1) as i64))
}

/// True if the archive says that it has the moment. A moment in a gap may be there all the same, in the
/// history of a later copy of the state.
fn is_promised(wish: Wish, windows: &[Window]) -> bool {
    windows.iter().any(|Window { from, to }| match wish {
        Wish::Revision(revision) => (from.revision..=to.revision).contains(&revision),
        Wish::Time(time_ms) => (from.time_ms..=to.time_ms).contains(&time_ms),
    })
}

/// The binary, without anything that the caller's environment would tell it.
pub(crate) fn command(binary: &Path) -> Command {
    let mut command = Command::from(clean_command(binary));
    command.kill_on_drop(true);
    command
}

/// Runs a command to its end, which must not take for ever.
pub(crate) async fn run(mut command: Command) -> Result<Output> {
    let Ok(output) = timeout(LIMIT, command.output()).await else { bail!("it did not end within {LIMIT:?}") };
    output.context("running the server's binary")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(from: (i64, u64), to: (i64, u64)) -> Window {
        let mark = |(revision, time_ms)| Mark { revision, time_ms };
        Window { from: mark(from), to: mark(to) }
    }

    #[test]
    fn moments_are_drawn_from_all_of_the_archive_and_promised_outside_of_its_gaps() {
        let windows = [window((3, 1_000), (7, 1_500)), window((11, 2_000), (12, 2_003))];
        let mut dice = Dice::new(1);
        let mut drawn: Vec<_> = (0..500).filter_map(|_| draw(&windows, false, &mut dice)).collect();
        drawn.sort_by_key(|wish| if let Wish::Revision(revision) = wish { *revision } else { 0 });
        drawn.dedup();
        assert_eq!(drawn, (3..=12).map(Wish::Revision).collect::<Vec<_>>());
        let promised = drawn.into_iter().filter(|wish| is_promised(*wish, &windows));
        assert_eq!(promised.count(), 7, "three lie in the gap");
        for _ in 0..50 {
            let wish = draw(&windows, true, &mut dice).expect("there are times");
            assert!(is_promised(wish, &windows) && matches!(wish, Wish::Time(2_000..=2_003)), "{wish:?}");
        }
        assert_eq!(draw(&[], false, &mut dice), None);
    }

    #[test]
    fn the_account_of_an_archive_is_read() {
        let text = r#"{"clusters":[{"cluster_id":"a","bases":1,"windows":[{"from":{"revision":2,"time_ms":3},
            "to":{"revision":4,"time_ms":5}}]}]}"#;
        let listing: Listing = serde_json::from_str(text).expect("it is one");
        assert_eq!(listing.clusters[0].windows[0].to.revision, 4);
    }
}
