//! Point-in-time restore from an archive, with hints when the requested point is unavailable.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kvorum_archive::{Archive, Key, Position, Target, Window};
use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;
use kvorum_units::{format_elapsed, format_time};
use tokio::runtime::Runtime;

use super::select_cluster;
use super::spec::SourceSpec;
use crate::backups::etcd_import::ENGINE_OPTIONS;
use crate::recovery::error::{RecoveryError, source_error};
use crate::recovery::revision_bump::unix_time;
use crate::store::data_dir::create_dir;
use crate::store::replay::{self, Object, ReplayError, Replayed, Until, UntimedInterval};

/// How far the clock of whoever names a time may be ahead of this machine's.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// Receives the bytes that have been read from an archive, and their total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// One cluster's archive and the point in time to restore.
#[derive(derive_more::Display)]
#[display("{location}: cluster {}", archive.cluster_id())]
pub(super) struct ArchiveSource {
    archive: Archive,
    location: String,
    until: Until,
    /// Unencrypted objects up to this time are accepted even though a key was given.
    unencrypted_until_ms: Option<u64>,
    runtime: Runtime,
}

/// A state restored from an archive.
pub struct Replay {
    /// What the replay has read and reached.
    pub replayed: Replayed,
    /// Errors for the unusable objects that the restore worked around.
    pub(super) skipped: Vec<String>,
    /// The latest base backup among them that precedes the target.
    skipped_base: Option<Position>,
    /// The requested time, if the target is one.
    requested_ms: Option<u64>,
    unencrypted_until_ms: Option<u64>,
}

impl Replay {
    /// Describes why the state may be older than the requested time, if it may.
    pub(super) fn staleness_warning(&self) -> Option<String> {
        let Replayed { revision, untimed, newest, .. } = &self.replayed;
        if let Some(interval) = untimed {
            return Some(describe_untimed(*interval, *revision));
        }
        let requested_ms = self.requested_ms.filter(|time_ms| *time_ms > newest.time_ms)?;
        let age = format_elapsed(requested_ms - newest.time_ms);
        Some(format!("the archive ends at {}, {age} before the requested time", format_time(newest.time_ms)))
    }

    /// Describes the changes that may precede the target and are missing, given the restored `auth_version`. An interval
    /// without times hides none if it has no changes.
    pub(super) fn shortfall(&self, auth_version: u64) -> Option<String> {
        let Replayed { revision, untimed, .. } = self.replayed;
        if let Some(base) = self.skipped_base.filter(|base| base.revision > revision) {
            return Some(format!(
                "the base backup at revision {} is unusable, and the log before it ends at revision {revision}",
                base.revision
            ));
        }

        let interval = untimed?;
        let has_changes = interval.last_revision > revision || interval.last_auth_version > auth_version;
        has_changes.then(|| describe_untimed(interval, revision))
    }

    /// Returns warnings for the operator.
    pub(super) fn warnings(&self) -> Vec<String> {
        let Replayed { base, revision, end_error, .. } = &self.replayed;
        let mut warnings = Vec::from_iter(self.staleness_warning());
        warnings
            .extend(self.skipped.iter().map(|error| format!("{error}; the restore bypassed this object")));

        // Changes to users and roles take no revision, so even a base backup at the same revision may be too new.
        if base.revision > *revision || self.requested_ms.is_some_and(|time_ms| time_ms < base.time_ms) {
            let time = format_time(base.time_ms);
            warnings
                .push(format!("users, roles and leases are as of {time}: the earlier log is unavailable"));
        }
        if let Some(error) = end_error {
            warnings.push(format!("cannot read the end of the archive: {error}"));
        }
        if let Some(time_ms) = self.unencrypted_until_ms {
            warnings.push(format!(
                "unencrypted objects up to {} were accepted: their origin is not authenticated",
                format_time(time_ms)
            ));
        }
        warnings
    }
}

impl ArchiveSource {
    /// Opens the archive that `args` selects.
    pub(super) fn open(args: &SourceSpec) -> Result<Self, RecoveryError> {
        let location = &args.from;
        let key = args.key_file.as_deref().map(Key::read).transpose();
        let key = key.map_err(|error| RecoveryError::new("key_file", error))?;
        let key = key.map(|key| key.unencrypted_until(args.unencrypted_until));
        let until = args.until;
        let runtime = Runtime::new().map_err(source_error)?;
        let archive = runtime.block_on(async {
            let target = Target::open(location, key).map_err(source_error)?;
            let archive = select_cluster::select_cluster(&target, args, until).await?;
            if let Until::Time(time_ms) = until {
                ensure_not_in_future(&archive, time_ms).await?;
            }
            Ok::<_, RecoveryError>(archive)
        })?;
        Ok(Self {
            archive,
            location: location.clone(),
            until,
            unencrypted_until_ms: args.unencrypted_until,
            runtime,
        })
    }

    /// Restores the state into the empty directory `dir`, and opens it.
    pub(super) fn replay(
        &self,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<(Replay, Store), RecoveryError> {
        let replaying =
            replay::replay_with_fallback(&self.archive, self.until, dir, &ENGINE_OPTIONS, progress);
        let (replayed, store, skipped) =
            self.runtime.block_on(replaying).map_err(|error| with_hint(&error))?;
        let requested_ms = match self.until {
            Until::Time(time_ms) => Some(time_ms),
            Until::Revision(_) | Until::Newest => None,
        };
        let skipped_base = skipped.iter().filter_map(|error| self.base_before_target(error)).max();
        let skipped = skipped.iter().map(ToString::to_string).collect();
        Ok((
            Replay {
                replayed,
                skipped,
                skipped_base,
                requested_ms,
                unencrypted_until_ms: self.unencrypted_until_ms,
            },
            store,
        ))
    }

    /// Returns the base backup that `error` concerns, if the target includes it.
    fn base_before_target(&self, error: &ReplayError) -> Option<Position> {
        let ReplayError::BadObject { object: Object::Base(base), .. } = *error else { return None };
        match self.until {
            Until::Newest => Some(base),
            Until::Revision(revision) => (base.revision <= revision).then_some(base),
            Until::Time(time_ms) => (base.time_ms <= time_ms).then_some(base),
        }
    }

    /// Returns how many keys differ between `revision` and `end`, or `None` if the history does not go back
    /// that far. Uses `dir` as scratch space, replacing its contents.
    pub(super) fn keys_changed_between(
        &self,
        revision: i64,
        end: i64,
        dir: &Path,
    ) -> Result<Option<u64>, ReplayError> {
        fs::remove_dir_all(dir).map_err(|error| StorageError::file("removing the directory", dir, &error))?;
        create_dir(dir)?;
        self.runtime.block_on(replay::keys_changed_between(
            &self.archive,
            revision,
            end,
            dir,
            &ENGINE_OPTIONS,
        ))
    }
}

/// Rejects a time that has not come yet, such as a local time east of Greenwich. It would select the latest state, with
/// the damage that the restore is meant to undo. A time within the archive has come, whatever this machine's clock says.
async fn ensure_not_in_future(archive: &Archive, time_ms: u64) -> Result<(), RecoveryError> {
    if u128::from(time_ms) <= (unix_time() + MAX_CLOCK_SKEW).as_millis() {
        return Ok(());
    }
    let (end, _) = replay::end_of(archive).await.map_err(source_error)?;
    if end.is_some_and(|end| time_ms <= end.time_ms) {
        return Ok(());
    }
    let hint = "times are UTC unless followed by an offset such as +01:00; `restore` takes a revision as --to-revision, and restores the latest state without either";
    Err(RecoveryError::new("invalid_input", format!("{} is in the future", format_time(time_ms))).hint(hint))
}

/// Warns that the state at `revision` may lack the changes of `interval`, and says how to get them.
fn describe_untimed(interval: UntimedInterval, revision: i64) -> String {
    let UntimedInterval { from_ms, to_ms, last_revision, .. } = interval;
    let from = format_time(from_ms);
    let to = format_time(to_ms.next_multiple_of(1_000));
    let by_revision = if last_revision > revision {
        format!("choose by revision, from {revision} to {last_revision}, with --to-revision, or")
    } else {
        "they have no revisions that --to-revision could tell apart, so".to_owned()
    };
    format!(
        "the archive has no times for the changes between {from} and {to}, so keys, users and roles may be older than \
         requested; {by_revision} name the end of that interval to get all its changes"
    )
}

/// Converts a replay error into a failure with a hint.
fn with_hint(error: &ReplayError) -> RecoveryError {
    let hint = match error {
        ReplayError::OutOfRange { windows, .. } if !windows.is_empty() => {
            format!("{}; by default the latest state is restored", describe_windows(windows))
        }
        ReplayError::BadObject { intact_until: Some(Position { revision, time_ms, .. }), .. } => {
            let until = format_time(*time_ms);
            format!(
                "everything up to {until} can still be restored, with --at; for the last keys, but the users and roles \
                 of their revision, use --to-revision {revision}"
            )
        }
        ReplayError::Empty(_) => {
            "restore from a backup file instead; `kvorum backup status` shows the progress of archiving"
                .to_owned()
        }
        ReplayError::OutOfRange { .. }
        | ReplayError::BadObject { .. }
        | ReplayError::Archive(_)
        | ReplayError::Skipped { .. }
        | ReplayError::Unpack(_)
        | ReplayError::Storage(_) => return source_error(error),
    };
    source_error(error).hint(hint)
}

/// Describes the restorable time windows.
fn describe_windows(windows: &[Window]) -> String {
    let spans = windows.iter().map(|window| {
        let [from, to] = [window.from, window.to].map(|end| format_time(end.time_ms));
        format!("{from} to {to}")
    });
    format!("it can be restored to any time from {}", spans.collect::<Vec<_>>().join(", and from "))
}
