//! Rebuilding a damaged data folder: the note that it is to be done, and the beginning of it.
//!
//! A node that finds itself damaged writes the note and starts again. The start reads what there is, and sets
//! aside what has to go. Mostly that is the state alone, which is made anew out of snapshot and log
//! (`state_recovery.rs`). If the log is damaged, all goes, and only if the others suffice then
//! (`upkeep/integrity/others.rs`). The folder is then that of a member that has lost its log: a leader lets it
//! in again and has it sent everything, and until then it neither votes nor stands
//! (`openraft_network/suffrage.rs`). Every step may be repeated, so that a crash at any time only delays the
//! rest.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::rebuild_state::{Ground, begin_anew};
use crate::error::StorageError;
use crate::store::data_dir::{DataDir, create_dir, sync_dir, write_atomically};
use crate::store::disk_space::Space;
use crate::store::snapshot::remove_dir;

/// The file with the note. It stays as long as no other takes its place, for it says when that was.
const NOTE: &str = "repair.json";
/// The folder for what was damaged.
const COPY: &str = "corrupt";
/// How often what is set aside has to fit into the free space, so that it may stay: what comes in its
/// place grows, and is merged by writing it anew.
const TIMES_FREE: u64 = 2;
/// Rebuildings count together if no more time than this lies between them.
const TOGETHER_MS: u64 = 3_600_000;
/// After so many together it is the hardware that is broken, and to do it again would help nobody.
const MOST_TOGETHER: u32 = 3;
/// The folder that a file system has for itself.
const LOST_AND_FOUND: &str = "lost+found";

/// How far a rebuilding has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Damage has ended the node once, and the next start looks again.
    Suspected,
    /// The damage is certain, and the folder still holds it.
    Confirmed,
    /// The folder was emptied.
    Repaired,
}

/// The last time that damage was found in the folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuilding {
    /// The cluster that the folder belonged to, 16 hexadecimal digits.
    pub cluster_id: String,
    /// How the damage showed.
    pub corruption: String,
    /// When it was found, in milliseconds of Unix time.
    pub time_ms: u64,
    /// The step that comes next, or that was the last.
    pub stage: Stage,
    /// True if it is the log that lost something, whatever of it can still be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub log_corrupt: bool,
    /// The snapshot that a peer has sent for it, and the only one of which the state may be made then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// How many rebuildings there were shortly after each other by now.
    #[serde(default)]
    pub recent_repairs: u32,
}

/// The part of the folder that is made anew.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// The state, of this and the log.
    State(&'a Ground),
    /// Log, state and snapshots, which the others send.
    Everything,
}

impl Rebuilding {
    /// The note of `damage` in the folder, which was found at `time_ms` of Unix time.
    pub fn over(data: &DataDir, stage: Stage, damage: &str, time_ms: u64) -> Self {
        let last = Self::last(data).filter(|last| last.time_ms.abs_diff(time_ms) < TOGETHER_MS);
        Self {
            cluster_id: cluster_of(data).unwrap_or_default(),
            corruption: damage.to_owned(),
            time_ms,
            stage,
            log_corrupt: false,
            snapshot: None,
            recent_repairs: last.map_or(0, |last| last.recent_repairs),
        }
    }

    /// True if the folder was rebuilt so often lately that its hardware must be broken.
    pub fn is_in_vain(&self) -> bool {
        self.recent_repairs >= MOST_TOGETHER
    }

    /// The last one of the folder, if there ever was any.
    pub fn last(data: &DataDir) -> Option<Self> {
        let path = data.root().join(NOTE);
        let understood = match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(error) => Err(error),
        };
        // If it was due, the damage is found again.
        understood
            .inspect_err(|error| {
                tracing::warn!(%error, path = %path.display(), "a note of damage can't be read, and counts as missing");
            })
            .ok()
    }

    /// Writes the note. Durable when this returns.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn note(&self, data: &DataDir) -> Result<(), StorageError> {
        if self.stage == Stage::Confirmed {
            // The one of now is what somebody may want to look at.
            remove_dir(&copy_in(data))?;
        }
        self.write(data)
    }

    fn write(&self, data: &DataDir) -> Result<(), StorageError> {
        let text = serde_json::to_string_pretty(self).expect("a note has a JSON form");
        write_atomically(data.root(), NOTE, text.as_bytes())
    }

    /// False once the folder was recovered by hand, or joined another cluster.
    pub fn concerns(&self, data: &DataDir) -> bool {
        cluster_of(data).as_ref() == Some(&self.cluster_id)
    }

    /// True if the data in the folder is certainly damaged, and the others are to send it anew.
    pub fn is_due(&self, data: &DataDir) -> bool {
        self.stage == Stage::Confirmed && self.concerns(data)
    }
}

fn cluster_of(data: &DataDir) -> Option<String> {
    data.belonging().map(|it| it.cluster_id.to_string())
}

fn copy_in(data: &DataDir) -> PathBuf {
    data.root().join(COPY)
}

/// True if the folder has nothing left to lose: a start that was interrupted has emptied it, or somebody.
pub fn is_empty(data: &DataDir) -> bool {
    let is_own = |entry: fs::DirEntry| entry.file_name() == LOST_AND_FOUND;
    let has_nothing = |part: &Path| {
        fs::read_dir(part).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_own)))
    };
    has_nothing(&data.log()) && has_nothing(&data.state()) && has_nothing(&data.snapshots())
}

/// True if the log has a disk of its own, so that somebody may have mounted the wrong one.
pub fn has_log_elsewhere(data: &DataDir) -> bool {
    let disk = |folder: &Path| fs::metadata(folder).map(|about| about.dev()).ok();
    disk(&data.log()) != disk(data.root())
}

/// Makes `scope` of the folder anew, as `note` says: before anything in it is opened. Of everything, it is only
/// emptied, and the other members must suffice without the node. The old content stays beside it if there is
/// `space` enough.
///
/// # Errors
/// When the file system refuses; the next start tries again.
pub fn begin(data: &DataDir, space: &Space, note: Rebuilding, scope: Scope<'_>) -> Result<(), StorageError> {
    let parts = match scope {
        Scope::State(_) => vec![data.state()],
        Scope::Everything => vec![data.log(), data.state(), data.snapshots()],
    };
    let copy = copy_in(data);
    // A start that was interrupted has decided it, and moved a part.
    let is_kept = copy.exists() || has_room(data, space);
    if is_kept {
        create_dir(&copy)?;
    }
    for part in parts {
        if !is_kept || !set_aside(&part, &copy)? {
            empty(&part)?;
        }
    }
    if is_kept {
        sync_dir(&copy)?;
    }
    sync_dir(data.root())?;
    let damage = &note.corruption;
    let rest = if is_kept {
        format!("what was damaged is set aside in {}", copy.display())
    } else {
        "what was damaged is removed, as the disk has no room for a second copy".to_owned()
    };
    if let Scope::State(ground) = scope {
        begin_anew(data, ground)?;
        tracing::warn!(
            corruption = damage,
            "this node's state is damaged, and is rebuilt from snapshot and log; {rest}"
        );
    } else {
        tracing::warn!(
            corruption = damage,
            "this node's log is damaged, and the others are sending it a full copy; {rest}"
        );
    }
    Rebuilding { stage: Stage::Repaired, snapshot: None, recent_repairs: note.recent_repairs + 1, ..note }
        .write(data)
}

/// Whether what the folder holds may stay beside what is to come.
fn has_room(data: &DataDir, space: &Space) -> bool {
    let free = space.room().free.saturating_sub(space.reserve());
    let held = bytes_in(&data.state()).saturating_add(data.log_bytes());
    free / TIMES_FREE >= held
}

fn bytes_in(folder: &Path) -> u64 {
    // Nothing that can't be read is moved either.
    let Ok(entries) = fs::read_dir(folder) else { return 0 };
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(about) if about.is_dir() => bytes_in(&entry.path()),
        Ok(about) => about.len(),
        Err(_) => 0,
    };
    entries.filter_map(Result::ok).map(bytes).sum()
}

/// Moves the folder `part` into `copy`, and leaves an empty one in its place. Answers false if it can't be
/// moved, for it may be a disk of its own.
fn set_aside(part: &Path, copy: &Path) -> Result<bool, StorageError> {
    // A link leads to where its files are to stay.
    let is_folder = fs::symlink_metadata(part).is_ok_and(|about| about.is_dir());
    let Some(name) = part.file_name().filter(|_| is_folder) else { return Ok(false) };
    if fs::rename(part, copy.join(name)).is_err() {
        return Ok(false);
    }
    create_dir(part)?;
    Ok(true)
}

/// Removes all that is in a folder.
fn empty(folder: &Path) -> Result<(), StorageError> {
    let failed = |error: io::Error| StorageError::file("emptying the folder", folder, &error);
    for entry in fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == LOST_AND_FOUND {
            continue;
        }
        let is_folder = entry.file_type().map_err(failed)?.is_dir();
        let removed =
            if is_folder { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) };
        removed.map_err(failed)?;
    }
    // It may be on a disk of its own, and must not come back after the note that it is gone.
    sync_dir(folder)
}

/// Removes the data that was set aside, if it has been there for as long as `stays` by now, which is `now_ms`
/// of Unix time. Answers whether there is some afterwards.
///
/// # Errors
/// When the file system refuses.
pub fn remove_old_copy(data: &DataDir, now_ms: u64, stays: Duration) -> Result<bool, StorageError> {
    let copy = copy_in(data);
    if !copy.exists() {
        return Ok(false);
    }
    let since = Rebuilding::last(data).map_or(0, |last| last.time_ms);
    if u128::from(now_ms.abs_diff(since)) < stays.as_millis() {
        return Ok(true);
    }
    remove_dir(&copy)?;
    tracing::info!(copy = %copy.display(), "the damaged data that was set aside is removed");
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::data_dir::{ClusterId, refound_at_start};

    /// A folder of node 3 in a cluster, which holds something.
    fn used(root: &Path) -> DataDir {
        let data = DataDir::open(root, 3).unwrap();
        data.found(ClusterId(7)).unwrap();
        for part in [data.log(), data.state().join("gen-000001"), data.snapshots()] {
            fs::create_dir_all(&part).unwrap();
            fs::write(part.join("CURRENT"), "something").unwrap();
        }
        data
    }

    fn has_nothing(folder: &Path) -> bool {
        fs::read_dir(folder).unwrap().next().is_none()
    }

    #[test]
    fn a_damaged_folder_is_emptied_once_and_its_node_leaves_to_be_let_in_again() {
        let tmp = tempfile::tempdir().unwrap();
        let data = used(tmp.path());
        let space = Space::open(tmp.path(), 0).unwrap();
        Rebuilding::over(&data, Stage::Suspected, "a flipped bit", 4).note(&data).unwrap();
        assert!(!Rebuilding::last(&data).unwrap().is_due(&data), "it is not certain");

        let due = Rebuilding::over(&data, Stage::Confirmed, "a flipped bit", 5);
        due.note(&data).unwrap();
        // As if the first start had ended between two of the parts.
        let copy = copy_in(&data);
        fs::create_dir(&copy).unwrap();
        assert!(set_aside(&data.log(), &copy).unwrap());
        begin(&data, &space, due, Scope::Everything).unwrap();
        for part in [data.log(), data.state(), data.snapshots()] {
            assert!(has_nothing(&part), "{}", part.display());
            assert!(!has_nothing(&copy.join(part.file_name().unwrap())), "{}", part.display());
        }
        assert!(is_empty(&data));
        data.has_lost_its_log().unwrap();
        assert_eq!(data.belonging(), None);
        let last = Rebuilding::last(&data).unwrap();
        assert_eq!(
            (last.corruption.as_str(), last.time_ms, last.stage),
            ("a flipped bit", 5, Stage::Repaired)
        );

        // All that came since stays.
        data.join(ClusterId(7), None).unwrap();
        fs::write(data.log().join("CURRENT"), "new").unwrap();
        assert!(!last.is_due(&data));
        assert!(remove_old_copy(&data, 1_004, Duration::from_secs(1)).unwrap());
        assert!(!has_nothing(&data.log()) && copy.exists());
        assert!(!remove_old_copy(&data, 1_005, Duration::from_secs(1)).unwrap());
        assert!(!copy.exists());
    }

    #[test]
    fn a_folder_that_was_recovered_meanwhile_is_left_alone() {
        let tmp = tempfile::tempdir().unwrap();
        let data = used(tmp.path());
        Rebuilding::over(&data, Stage::Confirmed, "a flipped bit", 5).note(&data).unwrap();
        drop(data);
        refound_at_start(tmp.path(), 3).unwrap();
        let data = DataDir::open(tmp.path(), 3).unwrap();
        assert!(!Rebuilding::last(&data).unwrap().is_due(&data));
    }

    #[test]
    fn rebuildings_shortly_after_each_other_end_and_others_never_do() {
        let tmp = tempfile::tempdir().unwrap();
        let (data, space) = (used(tmp.path()), Space::open(tmp.path(), 0).unwrap());
        let rebuild = |time_ms| {
            let due = Rebuilding::over(&data, Stage::Confirmed, "a flipped bit", time_ms);
            begin(&data, &space, due, Scope::Everything).unwrap();
            Rebuilding::over(&data, Stage::Suspected, "another one", time_ms + 1).is_in_vain()
        };
        assert_eq!([0, 1, 2].map(rebuild), [false, false, true]);
        let hours = [2, 4, 6, 8].map(|hours| hours * TOGETHER_MS);
        assert_eq!(hours.map(rebuild), [false; 4]);
    }

    #[test]
    fn without_room_for_two_copies_nothing_is_kept() {
        let tmp = tempfile::tempdir().unwrap();
        let data = used(tmp.path());
        // More than there is on any disk, and no byte of it is written.
        fs::File::create(data.state().join("gen-000001/000001.sst")).unwrap().set_len(1 << 42).unwrap();
        let due = Rebuilding::over(&data, Stage::Confirmed, "a flipped bit", 5);
        begin(&data, &Space::open(tmp.path(), 0).unwrap(), due, Scope::Everything).unwrap();
        assert!(has_nothing(&data.state()) && !copy_in(&data).exists());
    }
}
