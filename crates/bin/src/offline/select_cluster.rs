//! The cluster that is meant, where an archive has several.
//!
//! One that was restored or recovered notes in the archive whose place it has taken, and is the one that is
//! meant then. Nothing else tells: where all disks are lost and the nodes start with empty ones, they make a
//! new, empty cluster beside the lost one, whose archive is the newest. So somebody has to say which it is,
//! unless only one of them had the moment that is wanted.
//!
//! Two clusters with one id are told from each other in the same way, once somebody has confirmed one of
//! them.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use kvorum::store::replay::{self, Until};
use kvorum_archive::{Archive, Position, Target};
use kvorum_cli::counted;
use kvorum_cli::time_spec::written_time;

use super::report::{Failure, unusable};
use super::source::SourceArgs;

/// The way past a cluster that can't be read, if it is another one that is meant.
const THE_ONE_ALONE: &str = "if another cluster is meant, name it with --cluster, and only that one is read";
/// How long a cluster may go on beside the one that was restored from it, in milliseconds.
const LONGEST_HANDOVER_MS: u64 = 3_600_000;

/// The archive of a cluster, of which there are several.
struct Candidate {
    archive: Archive,
    /// The first moment that it has.
    begun: Position,
    end: Position,
    /// The archives whose place it has taken, by what it says itself.
    formers: Vec<String>,
}

/// Finds the cluster that is meant.
pub(super) async fn choose(target: &Target, args: &SourceArgs, until: Until) -> Result<Archive, Failure> {
    let (location, clusters) = (target.location(), target.clusters().await.map_err(unusable)?);
    let Some(first) = clusters.first() else {
        let hint = "name the target that the nodes have as --archive-url, or a single backup in that folder";
        return Err(unusable(format!("there is no archive in {location}")).hint(hint));
    };
    if let Some(named) = &args.cluster {
        if clusters.contains(named) {
            return Ok(target.archive(named));
        }
        let message = format!("{location} has no archive of cluster {named}, but of {}", clusters.join(", "));
        return Err(unusable(message).hint("name one of them with --cluster"));
    }
    if clusters.len() == 1 {
        return Ok(target.archive(first));
    }
    let mut all = Vec::new();
    for cluster in &clusters {
        all.extend(Candidate::of(target.archive(cluster)).await?);
    }
    all.sort_by_key(|candidate| candidate.end.time_ms);
    if all.is_empty() {
        // It says by itself that it is.
        return Ok(target.archive(first));
    }
    if let Some(chosen) = choose_of(&all, args.running.as_deref(), until).await {
        return Ok(chosen.archive.clone());
    }
    Err(refusal(&all, args, location).await)
}

/// The one that is meant, if nobody has to be asked. Of a cluster that is `running`, keys of its own past
/// come back, unless it may have been made by mistake in the place of a lost one.
async fn choose_of<'a>(all: &'a [Candidate], running: Option<&str>, until: Until) -> Option<&'a Candidate> {
    let succeeded: BTreeSet<_> = all.iter().flat_map(|it| it.succeeded(all)).map(Candidate::id).collect();
    // Of two with its id, the one that was not confirmed is another cluster.
    let is_copy =
        |it: &Candidate| all.iter().any(|other| other.archive.has_id_of(it.id()) && other.names(it));
    let is_running =
        |it: &&Candidate| running.is_some_and(|running| it.archive.has_id_of(running)) && !is_copy(it);
    let of_its_id: Vec<_> = all.iter().filter(is_running).collect();
    if let [running] = of_its_id[..] {
        let line = running.line(all);
        let is_lost = |other: &&Candidate| {
            !succeeded.contains(other.id()) && other.end.time_ms <= running.begun.time_ms
        };
        if !all.iter().any(|other| is_lost(&other))
            && let Some(chosen) = at(&line, until)
            && chosen.had(until).await
        {
            return Some(chosen);
        }
    }
    let last: Vec<_> = all.iter().filter(|it| !succeeded.contains(it.id())).collect();
    if let [last] = last[..] {
        let chosen = at(&last.line(all), until)?;
        if chosen.had(until).await {
            return Some(chosen);
        }
        // Of two with one id, the other one may have begun earlier, before both went their own ways.
        for other in all.iter().filter(|it| is_copy(it)) {
            if other.had(until).await {
                return None;
            }
        }
        return Some(chosen);
    }
    let mut found = Vec::new();
    for last in last {
        // One that had the time twice is as good as two.
        let chosen = at(&last.line(all), until)?;
        if until != Until::Newest && chosen.had(until).await {
            found.push(chosen);
        }
    }
    if let [chosen] = found[..] { Some(chosen) } else { None }
}

/// Of a `line` of clusters that have followed each other, the last one first, the one that had the moment;
/// `None` if two had it.
fn at<'a>(line: &[&'a Candidate], until: Until) -> Option<&'a Candidate> {
    let is_begun = |it: &&&Candidate| match until {
        Until::Newest => true,
        Until::Revision(revision) => it.begun.revision <= revision,
        Until::Time(time_ms) => it.begun.time_ms <= time_ms,
    };
    let nth = line.iter().position(|it| is_begun(&it)).unwrap_or(line.len().saturating_sub(1));
    let (chosen, before) = line.get(nth..)?.split_first()?;
    let is_double = |it: &&Candidate| matches!(until, Until::Time(time_ms) if it.end.time_ms >= time_ms);
    (!before.iter().any(is_double)).then_some(*chosen)
}

impl Candidate {
    /// `None` if there is nothing in the archive yet.
    async fn of(archive: Archive) -> Result<Option<Self>, Failure> {
        let failed = |error| unusable(error).hint(THE_ONE_ALONE);
        let begun = archive.begin().await.map_err(failed)?;
        // An end that is damaged must not be in the way: another cluster may be meant.
        let (end, _) = replay::end_of(&archive).await.map_err(failed)?;
        let formers = archive.formers().await.map_err(failed)?;
        Ok(begun.zip(end).map(|(begun, end)| Self { archive, begun, end, formers }))
    }

    fn id(&self) -> &str {
        self.archive.cluster_id()
    }

    /// The ones of `all` that are not meant, if this one may be: those before it, and others with its id.
    fn succeeded<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        let mut succeeded = self.predecessors(all);
        let is_copy = |it: &&Self| self.archive.has_id_of(it.id()) && self.names(it);
        succeeded.extend(all.iter().filter(is_copy));
        succeeded
    }

    /// Whether it says that it has taken the place of another one.
    fn names(&self, other: &Self) -> bool {
        self.formers.iter().any(|former| former == other.id())
    }

    /// The ones of `all` whose past is its own too. One that went on for long is no former cluster: somebody
    /// has tried out what was restored.
    fn predecessors<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        let handed_over_ms = self.begun.time_ms.saturating_add(LONGEST_HANDOVER_MS);
        let is_former = |it: &&Self| {
            self.names(it) && !self.archive.has_id_of(it.id()) && it.end.time_ms <= handed_over_ms
        };
        all.iter().filter(is_former).collect()
    }

    /// This one and all that it has come from, the last one first.
    fn line<'a>(&'a self, all: &'a [Self]) -> Vec<&'a Self> {
        let mut line = vec![self];
        let mut next = 0;
        while let Some(it) = line.get(next).copied() {
            next += 1;
            for former in it.predecessors(all) {
                if line.iter().all(|known| known.id() != former.id()) {
                    line.push(former);
                }
            }
        }
        if let Some(formers) = line.get_mut(1..) {
            formers.sort_by_key(|it| std::cmp::Reverse(it.begun.time_ms));
        }
        line
    }

    /// Whether the moment is one of this cluster, or comes after its last one.
    async fn had(&self, until: Until) -> bool {
        match until {
            Until::Newest => true,
            Until::Time(time_ms) => self.begun.time_ms <= time_ms,
            Until::Revision(revision) => {
                let oldest = replay::oldest_revision(&self.archive).await.ok().flatten();
                (oldest.unwrap_or(self.begun.revision)..=self.end.revision).contains(&revision)
            }
        }
    }

    /// Its contents, in a line.
    async fn described(&self) -> String {
        let mut line = format!(
            "{}: from {} to {}, revision {}",
            self.id(),
            written_time(self.begun.time_ms),
            written_time(self.end.time_ms),
            self.end.revision
        );
        if let Ok(Some(check)) = self.archive.last_check().await
            && check.error.is_none()
        {
            let _ = write!(line, ", {} at its last test restore", counted(check.keys, "key"));
        }
        line
    }
}

/// The question which one is meant, with all that there are and a command that shows one of them.
async fn refusal(all: &[Candidate], args: &SourceArgs, location: &str) -> Failure {
    let mut message = format!("{location} has several clusters, and none was chosen:");
    for candidate in all {
        let _ = write!(message, "\n  {}", candidate.described().await);
    }
    // The one that ended first is mostly the one that was lost.
    let id = all.first().map(Candidate::id).unwrap_or_default();
    let mut look = format!("kvorum restore --from {location} --cluster {id} --dry-run");
    if let Some(key_file) = &args.key_file {
        let _ = write!(look, " --key-file {}", key_file.display());
    }
    let hint =
        format!("repeat the command with --cluster ID; `{look}` shows what is in one, and keeps nothing");
    unusable(message).hint(hint)
}
