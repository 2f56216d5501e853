//! A folder of backups: which there are, and which may go.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kvorum_backup_format::{Fault, ReadError, is_backup, read_header};
use serde_json::json;

use super::create::{EXTENSION, PART};
use super::{COLUMNS, Stored, end, timestamp, unusable};
use crate::failure::Failure;
use crate::output::Io;

/// The backups that are to be kept.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keep {
    /// So many of the newest.
    pub(super) newest: Option<u32>,
    /// The backups of so many days.
    pub(super) days: Option<u32>,
}

impl Keep {
    /// Whether it keeps a backup that has `nth` newer ones.
    fn holds(self, nth: u32, created_ms: u64, now_ms: u64) -> bool {
        match (self.newest, self.days) {
            (Some(newest), _) => nth < newest,
            (None, Some(days)) => created_ms >= now_ms.saturating_sub(u64::from(days) * 86_400_000),
            (None, None) => true,
        }
    }
}

/// The backups in a folder.
struct Listing {
    readable: Vec<Stored>,
    /// Files whose headers can't be read, and why.
    others: Vec<(PathBuf, ReadError)>,
}

impl Listing {
    /// Looks at the one file that is named, or at all in a folder.
    fn at(path: &Path) -> Result<Self, Failure> {
        if !path.is_file() {
            return Self::in_folder(path);
        }
        let header = read_header(path).map_err(|error| unusable(&error))?;
        Ok(Self { readable: vec![Stored::of(path, header)], others: Vec::new() })
    }

    /// Looks at all files that begin as backups do, or are called so. A file that is still being written
    /// is none, and links would count a backup twice.
    fn in_folder(folder: &Path) -> Result<Self, Failure> {
        let cannot = |error: io::Error| Failure::cannot_read(folder, error);
        let mut found = Self { readable: Vec::new(), others: Vec::new() };
        for entry in fs::read_dir(folder).map_err(cannot)? {
            let entry = entry.map_err(cannot)?;
            let path = entry.path();
            let ends_with = |end: &str| path.extension().is_some_and(|extension| extension == end);
            if !entry.file_type().map_err(cannot)?.is_file() || ends_with(PART) {
                continue;
            }
            if !ends_with(EXTENSION) && !is_backup(&path).unwrap_or(false) {
                continue;
            }
            match read_header(&path) {
                Ok(header) => found.readable.push(Stored::of(&path, header)),
                Err(error) => found.others.push((path, error)),
            }
        }
        found.others.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(found)
    }
}

pub(super) fn list(path: &Path, io: &mut Io<'_>) -> Result<(), Failure> {
    let Listing { mut readable, others } = Listing::at(path)?;
    readable.sort_by(|one, other| {
        let order = |backup: &Stored| (backup.header.created_ms, backup.header.revision);
        order(one).cmp(&order(other)).then_with(|| one.path.cmp(&other.path))
    });
    if io.is_json() {
        let others = others
            .iter()
            .map(|(path, error)| json!({ "file": path.display().to_string(), "error": error.to_string() }));
        let backups: Vec<_> = readable.iter().map(Stored::json).chain(others).collect();
        return io.json(&json!({ "backups": backups }));
    }
    let unreadable = others.iter().map(|(path, error)| {
        let is_newer = matches!(error, ReadError::Unusable { fault: Fault::Newer { .. }, .. });
        let cells = [if is_newer { "newer format" } else { "corrupt" }, "-", "-", "-"];
        [path.display().to_string()].into_iter().chain(cells.map(str::to_owned)).collect()
    });
    io.rows(&COLUMNS, readable.iter().map(Stored::row).chain(unreadable))?;
    warn(others.iter().map(|(_, error)| error.to_string()), io);
    Ok(())
}

pub(super) fn prune(folder: &Path, keep: Keep, is_rehearsal: bool, io: &mut Io<'_>) -> Result<(), Failure> {
    let Listing { readable, others } = Listing::in_folder(folder)?;
    let mut warnings: Vec<_> = others.iter().map(|(_, error)| error.to_string()).collect();
    let mut clusters: BTreeMap<String, Vec<Stored>> = BTreeMap::new();
    for backup in readable {
        clusters.entry(backup.header.cluster_id.clone()).or_default().push(backup);
    }
    let now_ms = timestamp::now_ms();
    let mut going = Vec::new();
    for backups in clusters.into_values() {
        let is_whole = |backup: &Stored| {
            let verified = kvorum_backup_format::verify(&backup.path);
            warnings.extend(verified.as_ref().err().map(ToString::to_string));
            verified.is_ok()
        };
        going.extend(superseded(&backups, keep, now_ms, is_whole));
    }
    let (mut removed, mut failures) = (Vec::new(), Vec::new());
    for path in going {
        let outcome = if is_rehearsal { Ok(()) } else { fs::remove_file(&path) };
        match outcome {
            Ok(()) => removed.push(path.display().to_string()),
            // Another run was faster.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                let message = format!("cannot remove {}: {error}", path.display());
                failures.push(Failure::failed("output", message));
            }
        }
    }
    if io.is_json() {
        let done = json!({ "removed": removed, "dry_run": is_rehearsal, "warnings": warnings });
        io.json(&done)?;
    } else {
        let what = if is_rehearsal { "would remove" } else { "removed" };
        removed.iter().try_for_each(|path| io.line(&format!("{what} {path}")))?;
        warn(warnings, io);
    }
    end(&failures, io)
}

/// The backups of one cluster that may go, the oldest first: those that are not to be kept, but for
/// the newest whole one. If there is none, all stay, for a part of one may be all that is left.
///
/// One is new by its revision or by its time. Clocks of nodes differ, and revisions begin at an earlier
/// one where an old copy of a data folder has taken its place: by revisions alone, each backup from then
/// on would go at once.
fn superseded(
    backups: &[Stored],
    keep: Keep,
    now_ms: u64,
    mut is_whole: impl FnMut(&Stored) -> bool,
) -> Vec<PathBuf> {
    let mut by_revision: Vec<_> = backups.iter().collect();
    by_revision.sort_by_key(|backup| Reverse((backup.header.revision, backup.header.created_ms)));
    let mut by_time = by_revision.clone();
    by_time.sort_by_key(|backup| Reverse(backup.header.created_ms));

    let mut staying = BTreeSet::new();
    for order in [&by_revision, &by_time] {
        let numbered = (0..).zip(order);
        let kept = numbered.filter(|(nth, backup)| keep.holds(*nth, backup.header.created_ms, now_ms));
        staying.extend(kept.map(|(_, backup)| &backup.path));
    }
    if staying.len() < backups.len() {
        // Each is read once.
        let mut looked_at = BTreeMap::new();
        for order in [&by_revision, &by_time] {
            let newest = order
                .iter()
                .find(|backup| *looked_at.entry(&backup.path).or_insert_with(|| is_whole(backup)));
            let Some(newest) = newest else { return Vec::new() };
            staying.insert(&newest.path);
        }
    }
    let going = by_revision.iter().rev().filter(|backup| !staying.contains(&backup.path));
    going.map(|backup| backup.path.clone()).collect()
}

/// Tells what is wrong with backups that nothing is done to.
pub(super) fn warn(warnings: impl IntoIterator<Item = String>, io: &mut Io<'_>) {
    // After the output. If that can't be written, the command says so at its end.
    let _ = io.out.flush();
    for warning in warnings {
        io.note(&format!("warning: {warning}"));
    }
}

#[cfg(test)]
mod tests {
    use kvorum_backup_format::Header;

    use super::*;

    const DAY: u64 = 86_400_000;
    const NOW: u64 = 100 * DAY;

    /// Backups called by their revisions, each with its age in days.
    fn backups(of: &[(i64, u64)]) -> Vec<Stored> {
        let backup = |(revision, age): &(i64, u64)| Stored {
            path: revision.to_string().into(),
            bytes: 1,
            header: Header {
                cluster_id: String::new(),
                node_id: 1,
                revision: *revision,
                compacted: 0,
                state_hash: 0,
                created_ms: NOW - age * DAY,
                release: String::new(),
            },
        };
        of.iter().map(backup).collect()
    }

    /// The revisions of those that go, where `damaged` ones are not whole.
    fn going(of: &[(i64, u64)], keep: Keep, damaged: &[i64]) -> Vec<String> {
        let is_whole = |backup: &Stored| !damaged.contains(&backup.header.revision);
        let going = superseded(&backups(of), keep, NOW, is_whole);
        going.into_iter().map(|path| path.display().to_string()).collect()
    }

    const ALL: [(i64, u64); 4] = [(30, 2), (10, 9), (40, 1), (20, 5)];

    #[test]
    fn the_newest_stay() {
        let newest = |newest| Keep { newest: Some(newest), days: None };
        assert_eq!(going(&ALL, newest(1), &[]), ["10", "20", "30"]);
        assert_eq!(going(&ALL, newest(3), &[]), ["10"]);
        assert!(going(&ALL, newest(4), &[]).is_empty() && going(&ALL, newest(u32::MAX), &[]).is_empty());
    }

    #[test]
    fn new_is_what_is_by_its_revision_or_by_its_time() {
        let newest = |newest| Keep { newest: Some(newest), days: None };
        // One clock is a week behind.
        assert!(going(&[(1, 0), (2, 7)], newest(1), &[]).is_empty());
        // After the third, an old copy of the data folder took its place.
        let rolled_back = [(70, 5), (80, 4), (90, 3), (40, 2), (50, 1), (60, 0)];
        assert_eq!(going(&rolled_back, newest(1), &[]), ["40", "50", "70", "80"]);
        assert_eq!(going(&rolled_back, newest(2), &[]), ["40", "70"]);
        assert_eq!(going(&rolled_back, newest(1), &[60]), ["40", "70", "80"], "another one takes its place");
    }

    #[test]
    fn those_of_the_last_days_stay_and_always_the_newest() {
        let days = |days| Keep { newest: None, days: Some(days) };
        assert_eq!(going(&ALL, days(5), &[]), ["10"]);
        assert_eq!(going(&[(10, 90), (20, 80)], days(30), &[]), ["10"]);
        assert!(going(&ALL, Keep { newest: None, days: None }, &[]).is_empty());
    }

    #[test]
    fn a_damaged_one_does_not_take_the_place_of_the_newest_whole_one() {
        let one = Keep { newest: Some(1), days: None };
        assert_eq!(going(&ALL, one, &[40]), ["10", "20"]);
        assert_eq!(going(&ALL, one, &[40, 30, 20]), ["20", "30"]);
        assert!(going(&ALL, one, &[10, 20, 30, 40]).is_empty(), "none is whole");
    }
}
