//! Inspection: whether the latest state can be restored, as far as listings and earlier findings show.
//!
//! A listing shows a lost segment, but only a read shows most corrupt objects. Whoever reads one leaves a [`Finding`] in the
//! archive, so that every node, and the catalog, knows of it from then on. Restores ignore findings, and verify
//! everything themselves.
//!
//! A test restore that reads the object successfully removes the finding, and checks the log for gaps only after the
//! last finding. Retention deletes findings with their objects.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::finding::Finding;
use crate::position::{Position, StoredObject};

/// The state of the latest base backup and the log after it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspection {
    /// The oldest base backup; `None` if there is none.
    pub oldest_base: Option<Position>,
    /// What is missing or unusable, if anything.
    pub damage: Option<String>,
    /// An unusable object that has no finding yet.
    pub new_finding: Option<Finding>,
    /// The latest base backup that was taken as a repair.
    pub last_repair: Option<Position>,
    /// The latest base backup, and the segments after it.
    pub objects: Arc<[StoredObject]>,
}

impl Archive {
    /// Checks that the log after the latest base backup is complete, and that none of it is known to be unusable. Only
    /// `known_end`, a position that the archive has had, reveals the loss of its last segments, and only the `known_objects`
    /// of an earlier inspection reveal that one has been truncated.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn inspect(
        &self,
        known_end: Option<Position>,
        known_objects: &[StoredObject],
    ) -> Result<Inspection, ArchiveError> {
        let first = self.inspect_once(known_end, known_objects).await?;
        // Listings of a growing archive may lack an object but show its successor.
        if first.damage.is_some() { self.inspect_once(known_end, known_objects).await } else { Ok(first) }
    }

    async fn inspect_once(
        &self,
        known_end: Option<Position>,
        known_objects: &[StoredObject],
    ) -> Result<Inspection, ArchiveError> {
        let bases = self.bases().await?;
        let Some(latest) = bases.last() else {
            let damage = known_end.map(|_| "all its base backups are missing".to_owned());
            return Ok(Inspection { damage, ..Inspection::default() });
        };
        let base = latest.begin;
        let mut findings = self.findings().await?;
        let segments = self.segments(&base).await?;
        let objects: Arc<[_]> = iter::once(*latest).chain(segments.iter().copied()).collect();

        let unreadable = self.read_ends(latest, &segments).await?;
        let new_finding =
            truncated(&objects, known_objects).chain(unreadable).find(|found| !findings.contains(found));
        findings.extend(new_finding);
        let is_bad = |begin| findings.contains(&Finding::BadSegment(begin));
        let damage = if findings.contains(&Finding::BadBase(base)) {
            Some(format!("{} is unusable", self.base_name(&base)))
        } else {
            self.damage_of_log(base, &segments, known_end, is_bad)
        };

        let mut positions = bases.iter().map(|base| base.begin);
        Ok(Inspection {
            oldest_base: positions.clone().next(),
            damage,
            new_finding,
            last_repair: positions.rfind(|begin| findings.contains(&Finding::Repair(*begin))),
            objects,
        })
    }

    /// Reads what the catalog does: the start of `base` if it is encrypted, and the preamble of the last of `segments`.
    async fn read_ends(
        &self,
        base: &StoredObject,
        segments: &[StoredObject],
    ) -> Result<Option<Finding>, ArchiveError> {
        let Some(last) = segments.last() else { return Ok(None) };
        Ok(match (self.authenticate_base(base).await, self.preamble(last).await) {
            (Err(error @ ArchiveError::Store { .. }), _) | (_, Err(error @ ArchiveError::Store { .. })) => {
                return Err(error);
            }
            // An object that does not match the key is at fault only if the other one does.
            (Err(ArchiveError::Corrupt { .. }), _)
            | (Err(ArchiveError::Unencrypted { .. } | ArchiveError::WrongKey { .. }), Ok(_)) => {
                Some(Finding::BadBase(base.begin))
            }
            (_, Err(ArchiveError::Corrupt { .. })) => Some(Finding::BadSegment(last.begin)),
            _ => None,
        })
    }

    /// Describes the first place at which a replay of the `segments` after `base` would end early.
    fn damage_of_log(
        &self,
        base: Position,
        segments: &[StoredObject],
        known_end: Option<Position>,
        is_bad: impl Fn(Position) -> bool,
    ) -> Option<String> {
        let lacks = |from: u64, next: Position| {
            let log = self.subdir("log");
            (next.index > from).then(|| format!("{log} lacks the log entries {from} to {}", next.index - 1))
        };

        let mut reached = base.index;
        for segment in segments {
            if let Some(hole) = lacks(reached, segment.begin) {
                return Some(hole);
            }
            if is_bad(segment.begin) {
                return Some(format!("{} is unusable", self.segment_name(segment)));
            }
            reached = reached.max(segment.link.map_or(0, |link| link.end));
        }
        lacks(reached, known_end?)
    }

    /// Lists the findings.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn findings(&self) -> Result<Vec<Finding>, ArchiveError> {
        let mut listing = self.objects.list(&self.subdir("finding"), None);
        let mut findings = Vec::new();
        while let Some((name, _)) = listing.next().await? {
            findings.extend(Finding::from_name(&name));
        }
        Ok(findings)
    }

    /// Stores a finding. Idempotent.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be written.
    pub async fn record_finding(&self, finding: Finding) -> Result<(), ArchiveError> {
        let name = self.finding_name(finding);
        // Only the name matters, but some stores do not keep empty objects.
        self.objects.replace(&name, self.objects.encrypt(&name, finding.name().into_bytes())).await
    }

    /// Removes the findings for which `is_obsolete` holds.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if listing or deleting fails.
    pub async fn remove_findings(&self, is_obsolete: impl Fn(Finding) -> bool) -> Result<(), ArchiveError> {
        let mut findings = self.findings().await?;
        findings.retain(|finding| is_obsolete(*finding));
        let names: Vec<_> = findings.into_iter().map(|finding| (self.finding_name(finding), 0)).collect();
        self.objects.remove(&names).await.map(drop)
    }

    fn finding_name(&self, finding: Finding) -> String {
        format!("{}/{}", self.subdir("finding"), finding.name())
    }
}

/// Returns a finding for each of `objects` that is empty, or smaller than among the `known` ones. Objects never change.
fn truncated(objects: &[StoredObject], known: &[StoredObject]) -> impl Iterator<Item = Finding> {
    let sizes: BTreeMap<_, _> = known.iter().map(|it| ((it.begin, it.link), it.bytes)).collect();
    let is_truncated =
        move |it: &&StoredObject| it.bytes < sizes.get(&(it.begin, it.link)).copied().unwrap_or(1);
    let finding = |it: &StoredObject| {
        if it.link.is_some() { Finding::BadSegment(it.begin) } else { Finding::BadBase(it.begin) }
    };
    objects.iter().filter(is_truncated).map(finding)
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::assert_encoding;

    use super::*;

    #[test]
    fn finding_keeps_its_name() {
        let position = Position { index: 7, revision: 5, time_ms: 1_700_000_000_000 };
        let findings = [Finding::BadBase, Finding::BadSegment, Finding::Repair].map(|kind| kind(position));
        assert_encoding("archive-finding", 1, findings.map(|finding| finding.name().into_bytes()));

        for finding in findings {
            assert_eq!(Finding::from_name(&finding.name()), Some(finding));
        }
        assert_eq!(Finding::from_name(&format!("{}-other", position.name())), None);
    }
}
