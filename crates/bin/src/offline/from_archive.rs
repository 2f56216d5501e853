//! States out of an archive, and what to say if it does not have the moment.

use std::fs;
use std::path::Path;

use kvorum::error::StorageError;
use kvorum::mvcc::Store;
use kvorum::store::data_dir::create_dir;
use kvorum::store::replay::{self, Object, ReplayError, Replayed, Until};
use kvorum_archive::{Archive, Key, Position, Target, Window};
use kvorum_cli::time_spec::{passed, written_time};
use tokio::runtime::Runtime;

use super::OPTIONS;
use super::progress::Progress;
use super::report::{Failure, unusable};
use super::select_cluster;
use super::source::SourceArgs;

/// The archive of one cluster, and the moment that is wanted of it.
#[derive(derive_more::Display)]
#[display("{location}: cluster {}", archive.cluster_id())]
pub(super) struct Archived {
    archive: Archive,
    location: String,
    until: Until,
    /// The time up to which parts are taken without a seal, although there is a key.
    unsealed_until_ms: Option<u64>,
    runtime: Runtime,
}

/// A state that was made of an archive.
pub(super) struct Replay {
    pub(super) made: Replayed,
    /// The objects that could not be used, and were gone around.
    pub(super) obstacles: Vec<String>,
    /// The time that was asked for, if the archive ends before it.
    missed_ms: Option<u64>,
    unsealed_until_ms: Option<u64>,
}

impl Replay {
    /// Says how old the state is, if a later one was wanted than the archive has.
    pub(super) fn age(&self) -> Option<String> {
        let end_ms = self.made.newest.time_ms;
        let age = passed(self.missed_ms?.saturating_sub(end_ms));
        Some(format!(
            "the archive ends at {}, {age} before the time that was asked for",
            written_time(end_ms)
        ))
    }

    /// Sentences for the operator.
    pub(super) fn remarks(&self) -> Vec<String> {
        let around =
            self.obstacles.iter().map(|obstacle| format!("{obstacle}; the restore worked around it"));
        let Replayed { base, revision, end_fault, .. } = &self.made;
        let users = (base.revision > *revision).then(|| {
            let time = written_time(base.time_ms);
            format!("users, roles and leases are those of {time}: the log before that can't be had")
        });
        let end = end_fault.iter().map(|fault| format!("the end of the archive can't be read: {fault}"));
        let unsealed = self.unsealed_until_ms.map(|time_ms| {
            format!("parts up to {} needed no seal: nothing proves who wrote them", written_time(time_ms))
        });
        self.age().into_iter().chain(around).chain(users).chain(end).chain(unsealed).collect()
    }
}

impl Archived {
    /// Opens the archive at `location` that `args` means.
    pub(super) fn open(location: &str, args: &SourceArgs) -> Result<Self, Failure> {
        let key = args.key_file.as_deref().map(Key::read).transpose();
        let key = key.map_err(|error| Failure::new("key_file", error))?;
        let key = key.map(|key| key.unsealed_until(args.unencrypted_until));
        let until = match (args.at, args.to_revision) {
            (Some(time_ms), _) => Until::Time(time_ms),
            (None, Some(revision)) => Until::Revision(revision),
            (None, None) => Until::Newest,
        };
        let runtime = Runtime::new().map_err(unusable)?;
        let archive = runtime.block_on(async {
            let target = Target::open(location, key).map_err(unusable)?;
            select_cluster::choose(&target, args, until).await
        })?;
        Ok(Self {
            archive,
            location: location.to_owned(),
            until,
            unsealed_until_ms: args.unencrypted_until,
            runtime,
        })
    }

    /// Makes the state in the empty folder `place`, and opens it.
    pub(super) fn replay(&self, place: &Path) -> Result<(Replay, Store), Failure> {
        let progress = Progress::new("replaying the archive");
        let tell = |read, of| progress.show(read, of);
        let replaying = replay::replay_around(&self.archive, self.until, place, &OPTIONS, &tell);
        let (made, store, obstacles) = self.runtime.block_on(replaying).map_err(|error| explained(&error))?;
        let missed_ms = match self.until {
            Until::Time(time_ms) if time_ms > made.newest.time_ms => Some(time_ms),
            Until::Time(_) | Until::Revision(_) | Until::Newest => None,
        };
        let obstacles = obstacles.iter().map(ToString::to_string).collect();
        Ok((Replay { made, obstacles, missed_ms, unsealed_until_ms: self.unsealed_until_ms }, store))
    }

    /// How many keys hold something else at the revision `end` than at `revision`; `None` if the history does
    /// not go back so far. Makes that state in the folder `place` in place of what is there.
    pub(super) fn keys_changed_between(
        &self,
        revision: i64,
        end: i64,
        place: &Path,
    ) -> Result<Option<u64>, ReplayError> {
        fs::remove_dir_all(place)
            .map_err(|error| StorageError::file("removing the folder", place, &error))?;
        create_dir(place)?;
        self.runtime.block_on(replay::keys_changed_between(&self.archive, revision, end, place, &OPTIONS))
    }
}

/// A failure with what can be done about it.
fn explained(error: &ReplayError) -> Failure {
    let hint = match error {
        ReplayError::Outside { windows, .. } if !windows.is_empty() => {
            format!("{}; the newest state is taken unless a moment is named", times_in(windows))
        }
        ReplayError::Spoiled { object: Object::Segment(Position { revision, time_ms, .. }), .. } => {
            let until = written_time(*time_ms);
            format!("everything up to {until} can still be restored, with --to-revision {revision}")
        }
        ReplayError::Empty(_) => "restore a single backup; see `kvorum backup status`".to_owned(),
        ReplayError::Outside { .. }
        | ReplayError::Spoiled { .. }
        | ReplayError::Archive(_)
        | ReplayError::Skipped { .. }
        | ReplayError::Unpack(_)
        | ReplayError::Storage(_) => return unusable(error),
    };
    unusable(error).hint(hint)
}

/// The times that can be restored.
fn times_in(windows: &[Window]) -> String {
    let spans = windows.iter().map(|window| {
        let [from, to] = [window.from, window.to].map(|end| written_time(end.time_ms));
        format!("{from} to {to}")
    });
    format!("it has every moment from {}", spans.collect::<Vec<_>>().join(", and from "))
}
