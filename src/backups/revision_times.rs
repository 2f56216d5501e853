//! Notes of the revision that this node had reached at a time, by which people name moments.
//!
//! One is taken in each second in which the revision has changed, and those that grow old are thinned. They
//! are in the order of revisions whatever the wall clock does. Nothing that has to be right rests on them,
//! so that a file which is missing or damaged only means fewer of them.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kvorum_archive::Mark;
use parking_lot::Mutex;

use crate::deadline::millis;
use crate::store::data_dir::{ClusterId, write_atomically};
use crate::tasks;

/// The time between two notes at least.
const PAUSE: Duration = Duration::from_secs(1);
/// The most notes that there are. Thinned, those of two months take fewer.
const MOST: usize = 10_000;
/// The notes that thinning leaves at most, so that it is rarely done.
const THINNED: usize = 8_500;
/// Two notes that are left are apart by one part in so many of their age at least.
const FINENESS: u64 = 800;
/// The most marks that are given at once.
const MOST_MARKS: usize = 4_096;

/// The file in the data folder.
const FILE: &str = "revision-times";
const MAGIC: [u8; 8] = *b"KVMOMENT";
const HEADER_BYTES: usize = MAGIC.len() + 8;
const NOTE_BYTES: usize = 8 + 8 + 4;
/// From so many notes in the file on, it is written anew.
const MOST_IN_FILE: usize = 2 * MOST;

/// This node's notes of the revision that it had reached at a time, kept in the data folder; clones share
/// them.
#[derive(Debug, Clone)]
pub(crate) struct Moments {
    folder: Arc<Path>,
    notes: Arc<Mutex<Notes>>,
}

#[derive(Debug, Default)]
struct Notes {
    /// The cluster whose revisions they are.
    cluster: Option<ClusterId>,
    /// In the order of their revisions, each of which is there once.
    taken: VecDeque<Mark>,
    /// How many of the last ones are not in the file yet.
    unsaved: usize,
    /// How many notes the file has; `None` if it has to be written anew.
    in_file: Option<usize>,
}

impl Moments {
    /// The notes in the data folder `folder`, or none.
    pub(super) fn open(folder: &Path) -> Self {
        let notes = match fs::read(folder.join(FILE)) {
            Ok(bytes) => Notes::read(&bytes),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%error, dir = %folder.display(), "the notes of times can't be read; new ones are taken");
                }
                Notes::default()
            }
        };
        Self { folder: folder.into(), notes: Arc::new(Mutex::new(notes)) }
    }

    /// The last revision that had been reached by a Unix time in milliseconds; `None` if the notes do not
    /// reach back so far. Of a time that the clock has shown more than once, the last one counts.
    pub(crate) fn revision_at(&self, time_ms: u64) -> Option<i64> {
        let notes = self.notes.lock();
        notes.taken.iter().rev().find(|note| note.time_ms <= time_ms).map(|note| note.revision)
    }

    /// The first Unix time in milliseconds at which `revision` is known to have been there; `None` for one
    /// from before the first note, or that is not noted yet.
    pub(crate) fn time_of(&self, revision: i64) -> Option<u64> {
        let notes = self.notes.lock();
        notes.taken.front().filter(|first| first.revision <= revision)?;
        let at = notes.taken.partition_point(|note| note.revision < revision);
        notes.taken.get(at).map(|note| note.time_ms)
    }

    /// The first note of `revision` or a later one.
    pub(crate) fn first_from(&self, revision: i64) -> Option<Mark> {
        self.notes.lock().taken.iter().find(|note| note.revision >= revision).copied()
    }

    /// The notes of times after `after_ms` and of revisions up to `up_to_revision`, in the order of both: at
    /// most 4,096, evenly thinned. If the clock was set back, only notes from after that are left.
    pub(super) fn marks(&self, after_ms: u64, up_to_revision: i64) -> Vec<Mark> {
        let notes = self.notes.lock();
        let is_wanted = |note: &&Mark| note.time_ms > after_ms && note.revision <= up_to_revision;
        let mut marks: Vec<Mark> = Vec::new();
        for note in notes.taken.iter().rev().filter(is_wanted) {
            if marks.last().is_none_or(|later| note.time_ms <= later.time_ms) {
                marks.push(*note);
            }
        }
        let step = marks.len().div_ceil(MOST_MARKS).max(1);
        let mut marks: Vec<Mark> = marks.into_iter().step_by(step).collect();
        marks.reverse();
        marks
    }

    /// Takes note that `cluster` had reached a revision by a time; false if that is nothing new.
    fn take(&self, cluster: ClusterId, note: Mark) -> bool {
        let mut notes = self.notes.lock();
        if notes.cluster != Some(cluster) {
            // The notes of another cluster say nothing of this one.
            *notes = Notes { cluster: Some(cluster), ..Notes::default() };
        }
        // After a crash, a state begins somewhat earlier than it had ended.
        if notes.taken.back().is_some_and(|last| last.revision >= note.revision) {
            return false;
        }
        notes.taken.push_back(note);
        notes.unsaved += 1;
        if notes.taken.len() > MOST {
            notes.taken = thinned(&notes.taken, note.time_ms);
        }
        true
    }

    /// Writes what is not in the file yet, without the sync that a power loss would ask for. One call at a
    /// time.
    fn save(&self) -> io::Result<()> {
        let Self { folder, notes } = self;
        let (bytes, in_file) = notes.lock().take_unsaved();
        let saved = if in_file.is_some() {
            let file = OpenOptions::new().append(true).open(folder.join(FILE));
            file.and_then(|mut file| file.write_all(&bytes))
        } else {
            write_atomically(folder, FILE, &bytes).map_err(io::Error::other)
        };
        if saved.is_err() {
            notes.lock().in_file = None;
        }
        saved
    }
}

impl Notes {
    /// Reads a file, as far as it is whole.
    fn read(file: &[u8]) -> Self {
        let Some((header, notes)) = file.split_at_checked(HEADER_BYTES) else { return Self::default() };
        let Some(cluster) = header.strip_prefix(&MAGIC).and_then(number) else { return Self::default() };
        let mut taken: VecDeque<Mark> = VecDeque::new();
        let (mut left, mut count) = (notes, 0);
        while let Some((note, rest)) = left.split_at_checked(NOTE_BYTES)
            && let Some(note) = decode(note)
            && taken.back().is_none_or(|last| last.revision < note.revision)
        {
            taken.push_back(note);
            (left, count) = (rest, count + 1);
        }
        // Nothing can be added behind what is damaged.
        let in_file = left.is_empty().then_some(count);
        Self { cluster: Some(ClusterId(cluster)), taken, unsaved: 0, in_file }
    }

    /// The bytes that are to be written: behind those of the file, or without one all of a new file.
    fn take_unsaved(&mut self) -> (Vec<u8>, Option<usize>) {
        let in_file = self.in_file.filter(|count| count + self.unsaved <= MOST_IN_FILE);
        let mut bytes = Vec::new();
        let skipped = if in_file.is_some() {
            self.taken.len().saturating_sub(self.unsaved)
        } else {
            bytes.extend_from_slice(&MAGIC);
            bytes.extend_from_slice(&self.cluster.map_or(0, |cluster| cluster.0).to_le_bytes());
            0
        };
        for note in self.taken.iter().skip(skipped) {
            encode(&mut bytes, note);
        }
        self.in_file = Some(in_file.unwrap_or(0) + self.taken.len() - skipped);
        self.unsaved = 0;
        (bytes, in_file)
    }
}

/// Takes notes for as long as `state` tells a cluster, if there is one yet, and its revision here. It is
/// asked anew each time, so that a task which waits keeps nothing open.
pub(super) async fn run(moments: Moments, state: impl Fn() -> Option<(Option<ClusterId>, i64)> + Send) {
    let mut is_saved = true;
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some((cluster, revision)) = state() else { return };
        let Some(cluster) = cluster else { continue };
        // The clock after the state, which had been reached by then.
        if !moments.take(cluster, Mark { time_ms: unix_ms(), revision }) {
            continue;
        }
        let notes = moments.clone();
        // The disk may take its time.
        let Ok(saved) = tasks::spawn_blocking(move || notes.save()).await else { return };
        if let Err(error) = &saved
            && is_saved
        {
            tracing::warn!(%error, "the notes of times can't be written; a restart forgets them");
        }
        is_saved = saved.is_ok();
    }
}

/// Unix time in milliseconds, by a clock that may jump.
#[expect(clippy::disallowed_methods, reason = "it is told to people, and no command depends on it")]
pub(crate) fn unix_ms() -> u64 {
    millis(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

/// The notes of which each is far enough from the one before for its age, and the last.
fn thinned(taken: &VecDeque<Mark>, now_ms: u64) -> VecDeque<Mark> {
    let mut kept: VecDeque<Mark> = VecDeque::with_capacity(MOST + 1);
    for note in taken {
        let apart = now_ms.abs_diff(note.time_ms) / FINENESS;
        if kept.back().is_none_or(|last| last.time_ms.abs_diff(note.time_ms) >= apart) {
            kept.push_back(*note);
        }
    }
    // A clock that jumps can make all of them seem far apart.
    let excess = kept.len().saturating_sub(THINNED);
    kept.drain(..excess);
    kept
}

fn encode(out: &mut Vec<u8>, note: &Mark) {
    let start = out.len();
    out.extend_from_slice(&note.time_ms.to_le_bytes());
    out.extend_from_slice(&note.revision.to_le_bytes());
    let sum = crc32c::crc32c(out.get(start..).unwrap_or_default());
    out.extend_from_slice(&sum.to_le_bytes());
}

fn decode(note: &[u8]) -> Option<Mark> {
    let (content, sum) = note.split_at_checked(16)?;
    let (time, revision) = content.split_at_checked(8)?;
    let is_whole = crc32c::crc32c(content).to_le_bytes() == sum;
    let mark = Mark { time_ms: number(time)?, revision: number(revision)?.cast_signed() };
    is_whole.then_some(mark)
}

fn number(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn empty() -> (TempDir, Moments) {
        let folder = tempfile::tempdir().unwrap();
        let moments = Moments::open(folder.path());
        (folder, moments)
    }

    fn take(moments: &Moments, notes: &[(u64, i64)]) {
        for (time_ms, revision) in notes {
            moments.take(CLUSTER, Mark { time_ms: *time_ms, revision: *revision });
        }
    }

    #[test]
    fn a_time_names_the_last_revision_by_then_and_a_revision_its_first_time() {
        let (_folder, moments) = empty();
        assert_eq!((moments.revision_at(u64::MAX), moments.time_of(1)), (None, None));
        take(&moments, &[(1_000, 5), (2_000, 5), (3_000, 9)]);
        let at = [999, 1_000, 2_999, 3_000, u64::MAX].map(|time| moments.revision_at(time));
        assert_eq!(at, [None, Some(5), Some(5), Some(9), Some(9)]);
        let times = [4, 5, 6, 9, 10].map(|revision| moments.time_of(revision));
        assert_eq!(times, [None, Some(1_000), Some(3_000), Some(3_000), None]);
        let oldest = [0, 6, 10].map(|compacted| moments.first_from(compacted).map(|note| note.time_ms));
        assert_eq!(oldest, [Some(1_000), Some(3_000), None]);
        assert_eq!(moments.marks(1_000, 9), [Mark { time_ms: 3_000, revision: 9 }]);
        assert_eq!(moments.marks(0, 8), [Mark { time_ms: 1_000, revision: 5 }]);
    }

    #[test]
    fn a_clock_that_jumps_leaves_notes_in_the_order_of_revisions() {
        let (_folder, moments) = empty();
        // Back, and once far ahead.
        take(&moments, &[(9_000, 1), (10_000, 2), (5_000, 3), (900_000, 4), (6_000, 5), (11_000, 6)]);
        let at = [5_500, 6_000, 10_500, 11_000].map(|time| moments.revision_at(time));
        assert_eq!(at, [Some(3), Some(5), Some(5), Some(6)]);
        assert_eq!(moments.time_of(3), Some(5_000));
        let revisions = moments.marks(0, 6).iter().map(|mark| mark.revision).collect::<Vec<_>>();
        assert_eq!(revisions, [3, 5, 6], "times are in order too");
    }

    #[test]
    fn notes_of_weeks_are_few_and_the_fresh_ones_fine() {
        let (_folder, moments) = empty();
        let weeks = 3 * 7 * 24 * 3_600;
        (1..=weeks).for_each(|second| take(&moments, &[(second * 1_000, second as i64)]));
        let count = moments.notes.lock().taken.len();
        assert!(count <= MOST, "{count}");
        for age in [0, 1, 60, 600, 3_600, 24 * 3_600, 20 * 24 * 3_600] {
            let second = weeks - age;
            let found = moments.revision_at(second * 1_000).unwrap() as u64;
            // Thinned again and again, they are a few times as far apart as they need be.
            let apart = 4 * age / FINENESS + 2;
            assert!((second - apart.min(second)..=second).contains(&found), "{age} seconds ago: {found}");
        }
        assert!(moments.marks(0, i64::MAX).len() <= MOST_MARKS);
    }

    #[test]
    fn notes_outlive_a_restart_as_far_as_their_file_is_whole() {
        let (folder, moments) = empty();
        let path = folder.path().join(FILE);
        for (time, revision) in [(1_000, 1), (2_000, 2), (3_000, 3)] {
            take(&moments, &[(time, revision)]);
            moments.save().unwrap();
        }
        let whole = fs::read(&path).unwrap();
        assert_eq!(whole.len(), HEADER_BYTES + 3 * NOTE_BYTES);
        let known = || Moments::open(folder.path()).revision_at(u64::MAX);
        assert_eq!(known(), Some(3));

        for (damage, last) in [(whole.len() - 1, Some(2)), (HEADER_BYTES + 3, None), (3, None)] {
            let mut damaged = whole.clone();
            damaged[damage] ^= 1;
            fs::write(&path, &damaged).unwrap();
            assert_eq!(known(), last, "byte {damage}");
            // Later notes are found again.
            let moments = Moments::open(folder.path());
            take(&moments, &[(9_000, 9)]);
            moments.save().unwrap();
            assert_eq!(known(), Some(9), "byte {damage}");
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(known(), None);
        take(&moments, &[(4_000, 4)]);
        assert!(moments.save().is_err(), "there is no file to add to");
        take(&moments, &[(5_000, 5)]);
        moments.save().unwrap();
        let again = Moments::open(folder.path());
        assert_eq!((again.revision_at(1_500), again.revision_at(4_500)), (Some(1), Some(4)));
    }

    #[test]
    fn another_cluster_has_notes_of_its_own() {
        let (_folder, moments) = empty();
        take(&moments, &[(1_000, 500)]);
        assert!(moments.take(ClusterId(8), Mark { time_ms: 2_000, revision: 3 }));
        assert_eq!((moments.revision_at(1_500), moments.revision_at(2_000)), (None, Some(3)));
    }
}
