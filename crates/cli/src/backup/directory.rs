//! `backup list` and `backup prune`: operations on a directory of backups.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kvorum_backup_format::{FormatError, ReadError, is_backup, read_header};
use serde_json::json;

use super::create::{EXTENSION, PART};
use super::{BackupFile, COLUMNS, backup_error, finish, timestamp};
use crate::failure::Failure;
use crate::output::Io;

/// The retention policy of `backup prune`.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetentionPolicy {
    /// Keep this many of the newest backups.
    pub(super) newest: Option<u32>,
    /// Keep the backups of this many days.
    pub(super) days: Option<u32>,
}

impl RetentionPolicy {
    /// Returns whether to keep a backup that has `nth` newer ones.
    fn keeps(self, nth: u32, created_ms: u64, now_ms: u64) -> bool {
        match (self.newest, self.days) {
            (Some(newest), _) => nth < newest,
            (None, Some(days)) => created_ms >= now_ms.saturating_sub(u64::from(days) * 86_400_000),
            (None, None) => true,
        }
    }
}

/// The backups in a directory.
struct Listing {
    readable: Vec<BackupFile>,
    /// Files whose header cannot be read, with the error.
    others: Vec<(PathBuf, ReadError)>,
}

impl Listing {
    /// Lists a single file, or all backups in a directory.
    fn at(path: &Path) -> Result<Self, Failure> {
        if !path.is_file() {
            return Self::in_dir(path);
        }
        let header = read_header(path).map_err(|error| backup_error(&error))?;
        Ok(Self { readable: vec![BackupFile::new(path, header)], others: Vec::new() })
    }

    /// Lists all files with the backup magic or extension. Skips partial files, and symbolic links, which
    /// would count a backup twice.
    fn in_dir(dir: &Path) -> Result<Self, Failure> {
        let read_error = |error: io::Error| Failure::cannot_read(dir, error);
        let mut found = Self { readable: Vec::new(), others: Vec::new() };
        for entry in fs::read_dir(dir).map_err(read_error)? {
            let entry = entry.map_err(read_error)?;
            let path = entry.path();
            let ends_with = |end: &str| path.extension().is_some_and(|extension| extension == end);
            if !entry.file_type().map_err(read_error)?.is_file() || ends_with(PART) {
                continue;
            }
            if !ends_with(EXTENSION) && !is_backup(&path).unwrap_or(false) {
                continue;
            }
            match read_header(&path) {
                Ok(header) => found.readable.push(BackupFile::new(&path, header)),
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
        let order = |backup: &BackupFile| (backup.header.created_ms, backup.header.revision);
        order(one).cmp(&order(other)).then_with(|| one.path.cmp(&other.path))
    });
    if io.is_json() {
        let others = others
            .iter()
            .map(|(path, error)| json!({ "file": path.display().to_string(), "error": error.to_string() }));
        let backups: Vec<_> = readable.iter().map(BackupFile::json).chain(others).collect();
        return io.json(&json!({ "backups": backups }));
    }
    let unreadable = others.iter().map(|(path, error)| {
        let is_newer = matches!(error, ReadError::Unusable { reason: FormatError::Newer { .. }, .. });
        let cells = [if is_newer { "newer format" } else { "corrupt" }, "-", "-", "-"];
        [path.display().to_string()].into_iter().chain(cells.map(str::to_owned)).collect()
    });
    io.rows(&COLUMNS, readable.iter().map(BackupFile::row).chain(unreadable))?;
    warn(others.iter().map(|(_, error)| error.to_string()), io);
    Ok(())
}

pub(super) fn prune(
    dir: &Path,
    keep: RetentionPolicy,
    dry_run: bool,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Listing { readable, others } = Listing::in_dir(dir)?;
    let mut warnings: Vec<_> = others.iter().map(|(_, error)| error.to_string()).collect();

    // The retention policy applies to each cluster's backups separately.
    let mut clusters: BTreeMap<String, Vec<BackupFile>> = BTreeMap::new();
    for backup in readable {
        clusters.entry(backup.header.cluster_id.clone()).or_default().push(backup);
    }
    let now_ms = timestamp::now_ms();
    let mut pruned = Vec::new();
    for backups in clusters.into_values() {
        let is_intact = |backup: &BackupFile| {
            let verified = kvorum_backup_format::verify(&backup.path);
            warnings.extend(verified.as_ref().err().map(ToString::to_string));
            verified.is_ok()
        };
        pruned.extend(superseded(&backups, keep, now_ms, is_intact));
    }

    // A file that cannot be removed does not keep the others from being removed.
    let mut removed = Vec::new();
    let mut failures = Vec::new();
    for path in pruned {
        let outcome = if dry_run { Ok(()) } else { fs::remove_file(&path) };
        match outcome {
            Ok(()) => removed.push(path.display().to_string()),
            // A concurrent run removed it first.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                let message = format!("cannot remove {}: {error}", path.display());
                failures.push(Failure::failed("output", message));
            }
        }
    }

    if io.is_json() {
        let done = json!({ "removed": removed, "dry_run": dry_run, "warnings": warnings });
        io.json(&done)?;
    } else {
        let what = if dry_run { "would remove" } else { "removed" };
        for path in &removed {
            io.line(&format!("{what} {path}"))?;
        }
        warn(warnings, io);
    }
    finish(&failures, io)
}

/// Returns the backups of one cluster that may be removed, oldest first: those outside the retention policy,
/// except the newest intact one. If none is intact, all are kept, because a partial backup may be all that is
/// left.
///
/// A backup is kept if it is recent by either revision or time. Node clocks differ, and the revision goes
/// backwards when a data directory is replaced with an old copy; by revision alone, every later backup would
/// then be removed immediately.
fn superseded(
    backups: &[BackupFile],
    keep: RetentionPolicy,
    now_ms: u64,
    mut is_intact: impl FnMut(&BackupFile) -> bool,
) -> Vec<PathBuf> {
    let mut by_revision: Vec<_> = backups.iter().collect();
    by_revision.sort_by_key(|backup| Reverse((backup.header.revision, backup.header.created_ms)));
    let mut by_time = by_revision.clone();
    by_time.sort_by_key(|backup| Reverse(backup.header.created_ms));

    let mut retained = BTreeSet::new();
    for order in [&by_revision, &by_time] {
        let numbered = (0..).zip(order);
        let kept = numbered.filter(|(nth, backup)| keep.keeps(*nth, backup.header.created_ms, now_ms));
        retained.extend(kept.map(|(_, backup)| &backup.path));
    }
    if retained.len() < backups.len() {
        // Verify each backup at most once.
        let mut verified = BTreeMap::new();
        for order in [&by_revision, &by_time] {
            let newest = order
                .iter()
                .find(|backup| *verified.entry(&backup.path).or_insert_with(|| is_intact(backup)));
            let Some(newest) = newest else { return Vec::new() };
            retained.insert(&newest.path);
        }
    }
    let pruned = by_revision.iter().rev().filter(|backup| !retained.contains(&backup.path));
    pruned.map(|backup| backup.path.clone()).collect()
}

/// Prints warnings about backups that are left untouched.
pub(super) fn warn(warnings: impl IntoIterator<Item = String>, io: &mut Io<'_>) {
    // Warnings follow the output. A write error is reported when the command ends.
    let _ = io.out.flush();
    for warning in warnings {
        io.notice(&format!("warning: {warning}"));
    }
}

#[cfg(test)]
mod tests {
    use kvorum_backup_format::Header;

    use super::*;

    const DAY: u64 = 86_400_000;
    const NOW: u64 = 100 * DAY;

    /// Returns backups named by their revision, given each one's revision and age in days.
    fn backups(specs: &[(i64, u64)]) -> Vec<BackupFile> {
        let backup = |(revision, age): &(i64, u64)| BackupFile {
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
        specs.iter().map(backup).collect()
    }

    /// Returns the revisions of the backups that are pruned, if those in `corrupt` fail verification.
    fn pruned(specs: &[(i64, u64)], keep: RetentionPolicy, corrupt: &[i64]) -> Vec<String> {
        let is_intact = |backup: &BackupFile| !corrupt.contains(&backup.header.revision);
        let pruned = superseded(&backups(specs), keep, NOW, is_intact);
        pruned.into_iter().map(|path| path.display().to_string()).collect()
    }

    const ALL: [(i64, u64); 4] = [(30, 2), (10, 9), (40, 1), (20, 5)];

    #[test]
    fn keep_retains_the_newest() {
        let newest = |newest| RetentionPolicy { newest: Some(newest), days: None };
        assert_eq!(pruned(&ALL, newest(1), &[]), ["10", "20", "30"]);
        assert_eq!(pruned(&ALL, newest(3), &[]), ["10"]);
        assert!(pruned(&ALL, newest(4), &[]).is_empty() && pruned(&ALL, newest(u32::MAX), &[]).is_empty());
    }

    #[test]
    fn backup_is_kept_if_recent_by_revision_or_time() {
        let newest = |newest| RetentionPolicy { newest: Some(newest), days: None };
        // One clock is a week behind.
        assert!(pruned(&[(1, 0), (2, 7)], newest(1), &[]).is_empty());
        // After the third backup, the data directory was replaced with an old copy.
        let rolled_back = [(70, 5), (80, 4), (90, 3), (40, 2), (50, 1), (60, 0)];
        assert_eq!(pruned(&rolled_back, newest(1), &[]), ["40", "50", "70", "80"]);
        assert_eq!(pruned(&rolled_back, newest(2), &[]), ["40", "70"]);
        assert_eq!(
            pruned(&rolled_back, newest(1), &[60]),
            ["40", "70", "80"],
            "the next intact one is kept instead"
        );
    }

    #[test]
    fn keep_days_always_keeps_the_newest() {
        let days = |days| RetentionPolicy { newest: None, days: Some(days) };
        assert_eq!(pruned(&ALL, days(5), &[]), ["10"]);
        assert_eq!(pruned(&[(10, 90), (20, 80)], days(30), &[]), ["10"]);
        assert!(pruned(&ALL, RetentionPolicy { newest: None, days: None }, &[]).is_empty());
    }

    #[test]
    fn corrupt_backup_does_not_displace_newest_intact_one() {
        let one = RetentionPolicy { newest: Some(1), days: None };
        assert_eq!(pruned(&ALL, one, &[40]), ["10", "20"]);
        assert_eq!(pruned(&ALL, one, &[40, 30, 20]), ["20", "30"]);
        assert!(pruned(&ALL, one, &[10, 20, 30, 40]).is_empty(), "none is intact");
    }
}
