//! Selects the cluster to restore when a target holds several.
//!
//! A restored or recovered cluster records in the archive which cluster it replaces, and is then selected. No
//! other evidence is safe: if all disks are lost and the nodes start on empty ones, they bootstrap a new,
//! empty cluster whose archive is the newest. So the operator must choose, unless only one cluster covers the
//! requested point in time.
//!
//! Two timelines with the same cluster id are resolved the same way, once an operator has confirmed one of
//! them.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use kvorum_archive::{Archive, Position, Target};
use kvorum_units::{format_time, pluralize, shell_quote, shell_quote_path};

use super::spec::SourceSpec;
use crate::recovery::error::{RecoveryError, source_error};
use crate::store::replay::{self, Until};

/// Hint for an unreadable archive, which may not be the one wanted.
const SELECT_CLUSTER_HINT: &str =
    "to restore a different cluster, specify it with --cluster; the others are then not read";
/// How long a cluster may keep running after its successor was restored from it, in milliseconds.
const MAX_OVERLAP_MS: u64 = 3_600_000;

/// One of several cluster archives in the target.
struct Candidate {
    archive: Archive,
    /// Its earliest restorable position.
    begin: Position,
    end: Position,
    /// The archives that it claims to replace.
    replaced: Vec<String>,
}

/// Selects the archive to restore from.
pub(super) async fn select_cluster(
    target: &Target,
    args: &SourceSpec,
    until: Until,
) -> Result<Archive, RecoveryError> {
    let location = target.location();
    let clusters = target.clusters().await.map_err(source_error)?;
    let Some(first) = clusters.first() else {
        let hint = "pass the nodes' --archive-url, or a single backup file in that directory";
        return Err(source_error(format!("there is no archive in {location}")).hint(hint));
    };

    if let Some(named) = &args.cluster {
        if clusters.contains(named) {
            return Ok(target.archive(named));
        }
        let message = format!("{location} has no archive of cluster {named}; it has {}", clusters.join(", "));
        return Err(source_error(message).hint("specify one of them with --cluster"));
    }
    if clusters.len() == 1 {
        return Ok(target.archive(first));
    }

    // There are several clusters and the operator named none, so compare their histories.
    let mut all = Vec::new();
    for cluster in &clusters {
        all.extend(Candidate::load(target.archive(cluster)).await?);
    }
    all.sort_by_key(|candidate| candidate.end.time_ms);
    if all.is_empty() {
        // All are empty, which the restore itself will report.
        return Ok(target.archive(first));
    }

    if let Some(chosen) = select_unambiguous(&all, args.running.as_deref(), until).await {
        return Ok(chosen.archive.clone());
    }
    Err(ambiguity_error(&all, args, location).await)
}

/// Selects a cluster if that is unambiguous.
///
/// For example, B was restored from A, and C was later bootstrapped on empty disks after B was lost. The heads are B
/// and C, with the lineages B, A and C. Without C, any point is found in the lineage of B. With C, a point is found
/// only if exactly one of the lineages covers it, so the newest state is ambiguous.
async fn select_unambiguous<'a>(
    all: &'a [Candidate],
    running: Option<&str>,
    until: Until,
) -> Option<&'a Candidate> {
    // A head is a cluster that no other supersedes.
    let superseded: BTreeSet<_> = all.iter().flat_map(|it| it.superseded(all)).map(Candidate::id).collect();
    let heads: Vec<_> = all.iter().filter(|it| !superseded.contains(it.id())).collect();

    if let Some(running) = running
        && let Some(chosen) = select_from_running(all, &heads, running, until).await
    {
        return Some(chosen);
    }
    match heads[..] {
        [head] => select_from_only_lineage(all, head, until).await,
        _ => select_among_lineages(all, &heads, until).await,
    }
}

/// Selects from the lineage of the cluster with the ID `running`, if that covers the requested point.
async fn select_from_running<'a>(
    all: &'a [Candidate],
    heads: &[&Candidate],
    running: &str,
    until: Until,
) -> Option<&'a Candidate> {
    let is_running = |it: &&Candidate| it.archive.has_same_cluster_id(running) && !it.is_fork(all);
    let same_id: Vec<_> = all.iter().filter(is_running).collect();
    let [running] = same_id[..] else { return None };

    // It may have been bootstrapped by mistake in place of a lost cluster, which ended before it began.
    if heads.iter().any(|head| head.end.time_ms <= running.begin.time_ms) {
        return None;
    }

    let chosen = covering(&running.lineage(all), until)?;
    chosen.covers(until).await.then_some(chosen)
}

/// Selects from the lineage of the only `head`. If no cluster covers the requested point, the restore reports that.
async fn select_from_only_lineage<'a>(
    all: &'a [Candidate],
    head: &'a Candidate,
    until: Until,
) -> Option<&'a Candidate> {
    let chosen = covering(&head.lineage(all), until)?;
    if chosen.covers(until).await {
        return Some(chosen);
    }

    // Another timeline with the same id may reach back to before the fork.
    for fork in all.iter().filter(|it| it.is_fork(all)) {
        if fork.covers(until).await {
            return None;
        }
    }
    Some(chosen)
}

/// Selects from the lineages of several `heads`, if exactly one of them covers the requested point.
async fn select_among_lineages<'a>(
    all: &'a [Candidate],
    heads: &[&'a Candidate],
    until: Until,
) -> Option<&'a Candidate> {
    let mut found = Vec::new();
    for head in heads {
        // Overlapping clusters within one lineage are ambiguous too.
        let chosen = covering(&head.lineage(all), until)?;
        if until != Until::Newest && chosen.covers(until).await {
            found.push(chosen);
        }
    }
    if let [chosen] = found[..] { Some(chosen) } else { None }
}

/// Returns the cluster of `lineage` (newest first) that covers the requested point, or `None` if two do.
fn covering<'a>(lineage: &[&'a Candidate], until: Until) -> Option<&'a Candidate> {
    let has_begun = |it: &&&Candidate| match until {
        Until::Newest => true,
        Until::Revision(revision) => it.begin.revision <= revision,
        Until::Time(time_ms) => it.begin.time_ms <= time_ms,
    };
    let nth = lineage.iter().position(|it| has_begun(&it)).unwrap_or(lineage.len().saturating_sub(1));
    let (chosen, before) = lineage.get(nth..)?.split_first()?;
    let overlaps = |it: &&Candidate| matches!(until, Until::Time(time_ms) if it.end.time_ms >= time_ms);
    (!before.iter().any(overlaps)).then_some(*chosen)
}

impl Candidate {
    /// Reads an archive's extent; `None` if it is still empty.
    async fn load(archive: Archive) -> Result<Option<Self>, RecoveryError> {
        let failed = |error| source_error(error).hint(SELECT_CLUSTER_HINT);
        let begin = archive.earliest_position().await.map_err(failed)?;
        // Tolerate a corrupt end, since the operator may want a different cluster.
        let (end, _) = replay::end_of(&archive).await.map_err(failed)?;
        let replaced = archive.predecessors().await.map_err(failed)?;
        Ok(begin.zip(end).map(|(begin, end)| Self { archive, begin, end, replaced }))
    }

    fn id(&self) -> &str {
        self.archive.cluster_id()
    }

    /// Returns the candidates that this one supersedes: its predecessors, and timelines over which it was
    /// confirmed.
    fn superseded<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        let mut superseded = self.predecessors(all);
        let is_fork = |it: &&Self| self.archive.has_same_cluster_id(it.id()) && self.replaces(it);
        superseded.extend(all.iter().filter(is_fork));
        superseded
    }

    /// Returns whether another timeline with the same cluster id was confirmed over this one, which then counts as a
    /// different cluster.
    fn is_fork(&self, all: &[Self]) -> bool {
        all.iter().any(|other| other.archive.has_same_cluster_id(self.id()) && other.replaces(self))
    }

    /// Returns whether this cluster claims to replace `other`.
    fn replaces(&self, other: &Self) -> bool {
        self.replaced.iter().any(|predecessor| predecessor == other.id())
    }

    /// Returns the candidates whose history this one continues. A cluster that kept running long afterwards
    /// is not a predecessor: the restore was only a trial.
    fn predecessors<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        let cutoff_ms = self.begin.time_ms.saturating_add(MAX_OVERLAP_MS);
        let is_predecessor = |it: &&Self| {
            self.replaces(it) && !self.archive.has_same_cluster_id(it.id()) && it.end.time_ms <= cutoff_ms
        };
        all.iter().filter(is_predecessor).collect()
    }

    /// Returns this cluster and all its ancestors, newest first.
    fn lineage<'a>(&'a self, all: &'a [Self]) -> Vec<&'a Self> {
        let mut lineage = vec![self];
        let mut next = 0;
        while let Some(it) = lineage.get(next).copied() {
            next += 1;
            for predecessor in it.predecessors(all) {
                if lineage.iter().all(|known| known.id() != predecessor.id()) {
                    lineage.push(predecessor);
                }
            }
        }
        if let Some(replaced) = lineage.get_mut(1..) {
            replaced.sort_by_key(|it| std::cmp::Reverse(it.begin.time_ms));
        }
        lineage
    }

    /// Returns whether the requested point is within this cluster's history or, for a time, after its end.
    async fn covers(&self, until: Until) -> bool {
        match until {
            Until::Newest => true,
            Until::Time(time_ms) => self.begin.time_ms <= time_ms,
            Until::Revision(revision) => {
                let oldest = replay::oldest_revision(&self.archive).await.ok().flatten();
                (oldest.unwrap_or(self.begin.revision)..=self.end.revision).contains(&revision)
            }
        }
    }

    /// Returns a one-line summary.
    async fn describe(&self) -> String {
        let mut summary = format!(
            "{}: from {} to {}, revision {}",
            self.id(),
            format_time(self.begin.time_ms),
            format_time(self.end.time_ms),
            self.end.revision
        );
        if let Ok(Some(check)) = self.archive.last_test_restore().await
            && check.error.is_none()
        {
            let _ = write!(summary, ", {} at its last test restore", pluralize(check.keys, "key"));
        }
        summary
    }
}

/// Builds the error that asks the operator to choose, listing the candidates and a command to inspect one.
async fn ambiguity_error(all: &[Candidate], args: &SourceSpec, location: &str) -> RecoveryError {
    let mut message = format!("{location} has several clusters, and none was selected:");
    for candidate in all {
        let _ = write!(message, "\n  {}", candidate.describe().await);
    }
    // The cluster that ended first is usually the lost one.
    let id = all.first().map_or_default(Candidate::id);
    let mut dry_run = format!("kvorum restore --from {} --cluster {id} --dry-run", shell_quote(location));
    if let Some(key_file) = &args.key_file {
        let _ = write!(dry_run, " --key-file {}", shell_quote_path(key_file));
    }
    let hint = format!(
        "repeat the command with --cluster ID; `{dry_run}` shows a cluster's contents without restoring it"
    );
    RecoveryError { is_multiline: true, ..source_error(message).hint(hint) }
}
