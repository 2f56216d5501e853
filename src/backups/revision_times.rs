//! Maps wall-clock times to revisions, so that users can name a point in history by its time.
//!
//! The node records one sample in each second in which keys, users or roles changed, and thins samples as they age.
//! They are ordered by revision, whatever the wall clock does. Correctness never depends on them, so a
//! missing or corrupt file only means fewer samples.
//!
//! Each sample also says until when its state is known to have been current. That tells a quiet cluster from a time in
//! which this node was down or lagged, or whose samples were thinned.

mod encoding;

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub(crate) use kvorum_archive::{Mark, Sample};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior};

use self::encoding::{Contents, MAGIC, encode, state_of};
use crate::deadline::millis;
use crate::store::data_dir::{ClusterId, write_atomically};
use crate::tasks;

/// Interval between samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of samples. After thinning, two months of them fit.
const MAX_SAMPLES: usize = 10_000;
/// Maximum number of samples left by thinning, so that it runs rarely.
const MAX_SAMPLES_AFTER_THINNING: usize = 8_500;
/// After thinning, adjacent samples are at least their age divided by this apart.
const AGE_TO_GAP_RATIO: u64 = 800;
/// Maximum number of samples for one log segment.
const MAX_SEGMENT_SAMPLES: usize = 4_096;

/// Name of the file in the data directory.
const FILE: &str = "revision-times";
/// The file is rewritten once it would hold more samples than this.
const MAX_SAMPLES_IN_FILE: usize = 2 * MAX_SAMPLES;

/// Samples of this node's revision over time, persisted in the data directory. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct RevisionTimes {
    dir: Arc<Path>,
    samples: Arc<Mutex<Samples>>,
}

#[derive(Debug, Default)]
struct Samples {
    /// The cluster that the revisions belong to.
    cluster: Option<ClusterId>,
    /// Samples in strictly increasing order of [`state_of`].
    entries: VecDeque<Sample>,
    /// Number of trailing samples that the file lacks, or has with an earlier `current_ms`.
    unsaved: usize,
    /// Number of samples in the file; `None` if it must be rewritten.
    in_file: Option<usize>,
}

impl RevisionTimes {
    /// Loads the samples from the data directory `dir`, or starts empty.
    pub(super) fn open(dir: &Path) -> Self {
        let samples = match fs::read(dir.join(FILE)) {
            Ok(bytes) => Samples::read(&bytes),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(
                        code = "metadata_unreadable",
                        %error,
                        dir = %dir.display(),
                        "failed to read revision times; starting empty"
                    );
                }
                Samples::default()
            }
        };
        Self { dir: dir.into(), samples: Arc::new(Mutex::new(samples)) }
    }

    /// Returns the last revision reached by `time_ms` (Unix milliseconds), or `None` if the samples do not go
    /// back that far. If the clock passed that time more than once, the last pass counts.
    pub(crate) fn revision_at(&self, time_ms: u64) -> Option<i64> {
        let samples = self.samples.lock();
        samples.entries.iter().rev().find(|sample| sample.time_ms <= time_ms).map(|sample| sample.revision)
    }

    /// Returns the earliest time, in Unix milliseconds, at which `revision` is known to have existed; `None`
    /// if it predates the first sample or has not been sampled yet.
    pub(crate) fn time_of(&self, revision: i64) -> Option<u64> {
        self.time_of_state(revision, 0)
    }

    /// Returns the same for the state that has `revision`, and the users and roles of `auth_version`. Those may have
    /// changed long after the revision was reached.
    pub(super) fn time_of_state(&self, revision: i64, auth_version: u64) -> Option<u64> {
        let samples = self.samples.lock();
        samples.entries.front().filter(|first| first.revision <= revision)?;
        let at = samples.entries.partition_point(|sample| state_of(sample) < (revision, auth_version));
        samples.entries.get(at).map(|sample| sample.time_ms)
    }

    /// Returns the first sample at or after `revision`.
    pub(crate) fn first_from(&self, revision: i64) -> Option<Mark> {
        self.samples.lock().entries.iter().find(|sample| sample.revision >= revision).map(Sample::mark)
    }

    /// Returns all samples in revision order, or none if they are not those of `cluster`.
    pub(crate) fn all(&self, cluster: ClusterId) -> Vec<Mark> {
        let samples = self.samples.lock();
        if samples.cluster == Some(cluster) {
            samples.entries.iter().map(Sample::mark).collect()
        } else {
            Vec::new()
        }
    }

    /// Returns the samples from the last one at or before `begin` up to `up_to_revision`, ordered by both time and
    /// revision. Older ones are evenly thinned, so that at most 4,096 are left. If the clock was set back, samples that
    /// would break the order are dropped.
    pub(super) fn samples(&self, begin: Mark, up_to_revision: i64) -> Vec<Sample> {
        let samples = self.samples.lock();
        let mut found: Vec<Sample> = Vec::new();
        for sample in samples.entries.iter().rev().filter(|sample| sample.revision <= up_to_revision) {
            if found.last().is_none_or(|later| sample.time_ms <= later.time_ms) {
                found.push(*sample);
            }
            if sample.time_ms <= begin.time_ms && sample.revision <= begin.revision {
                break;
            }
        }

        // The newest are usually the segment's own, and the others only the history of a base backup.
        let half = MAX_SEGMENT_SAMPLES / 2;
        let older = found.split_off(half.min(found.len()));
        let step = older.len().div_ceil(half).max(1);
        found.extend(older.into_iter().step_by(step));
        found.reverse();
        found
    }

    /// Records a sample for `cluster`. Returns false if the state has not advanced.
    fn record(&self, cluster: ClusterId, sample: Sample) -> bool {
        let mut samples = self.samples.lock();
        if samples.cluster != Some(cluster) {
            // Another cluster's samples do not apply to this one.
            *samples = Samples { cluster: Some(cluster), ..Samples::default() };
        }

        // After a crash, the state restarts from a slightly earlier revision.
        if let Some(last) = samples.entries.back_mut()
            && state_of(last) >= state_of(&sample)
        {
            // A quiet node writes nothing, so this is saved with the next change.
            if sample.current_ms > last.current_ms {
                last.current_ms = sample.current_ms;
                samples.unsaved = samples.unsaved.max(1);
            }
            return false;
        }

        samples.entries.push_back(sample);
        samples.unsaved += 1;
        if samples.entries.len() > MAX_SAMPLES {
            samples.entries = thinned(&samples.entries, sample.time_ms);
        }
        true
    }

    /// Writes the unsaved samples. Appends are not fsynced, so a power loss may drop them. Must not be called
    /// concurrently.
    fn save(&self) -> io::Result<()> {
        let Self { dir, samples } = self;
        let (bytes, in_file) = samples.lock().take_unsaved();
        let saved = if in_file.is_some() {
            let file = OpenOptions::new().append(true).open(dir.join(FILE));
            file.and_then(|mut file| file.write_all(&bytes))
        } else {
            write_atomically(dir, FILE, &bytes).map_err(io::Error::other)
        };
        if saved.is_err() {
            samples.lock().in_file = None;
        }
        saved
    }
}

impl Samples {
    /// Decodes a file up to its first corrupt or truncated record.
    fn read(file: &[u8]) -> Self {
        let Some(Contents { cluster, entries, in_file }) = encoding::read(file) else {
            return Self::default();
        };
        Self { cluster: Some(ClusterId(cluster)), entries, unsaved: 0, in_file }
    }

    /// Returns the bytes to write and the file's sample count: `Some` if they are to be appended, `None` if
    /// they replace the file.
    fn take_unsaved(&mut self) -> (Vec<u8>, Option<usize>) {
        let in_file = self.in_file.filter(|count| count + self.unsaved <= MAX_SAMPLES_IN_FILE);
        let mut bytes = Vec::new();
        let skipped = if in_file.is_some() {
            self.entries.len().saturating_sub(self.unsaved)
        } else {
            bytes.extend_from_slice(&MAGIC);
            bytes.extend_from_slice(&self.cluster.map_or(0, |cluster| cluster.0).to_le_bytes());
            0
        };
        for sample in self.entries.iter().skip(skipped) {
            encode(&mut bytes, sample);
        }
        self.in_file = Some(in_file.unwrap_or(0) + self.entries.len() - skipped);
        self.unsaved = 0;
        (bytes, in_file)
    }
}

/// Returns the last sample that the member of `cluster` in the data directory `dir` has saved, if any.
pub fn last_revision_time(dir: &Path, cluster: ClusterId) -> Option<Mark> {
    RevisionTimes::open(dir).all(cluster).pop()
}

/// Records samples until `state` returns `None`. `state` returns the cluster id, if any, and a sample of the local
/// state. It is called for each sample, so that the sleeping task keeps nothing open.
pub(super) async fn run<F>(revision_times: RevisionTimes, state: impl Fn() -> F + Send)
where
    F: Future<Output = Option<(Option<ClusterId>, Sample)>> + Send,
{
    let mut ticks = tokio::time::interval_at(Instant::now() + SAMPLE_INTERVAL, SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_saved = true;
    loop {
        ticks.tick().await;
        let Some((cluster, sample)) = state().await else { return };
        let Some(cluster) = cluster else { continue };
        if !revision_times.record(cluster, sample) {
            continue;
        }

        let samples = revision_times.clone();
        // Disk I/O may block.
        let Ok(saved) = tasks::spawn_blocking(move || samples.save()).await else { return };

        // Warn only of the first failure in a row.
        if let Err(error) = &saved
            && is_saved
        {
            tracing::warn!(
                code = "metadata_write_failed",
                %error,
                "failed to write revision times; unsaved ones are lost on restart"
            );
        }
        is_saved = saved.is_ok();
    }
}

/// Returns the Unix time in milliseconds. The clock may jump.
#[expect(clippy::disallowed_methods, reason = "never called by apply")]
pub(crate) fn unix_ms() -> u64 {
    millis(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

/// Returns the samples that are far enough from their predecessor for their age, including the newest.
fn thinned(entries: &VecDeque<Sample>, now_ms: u64) -> VecDeque<Sample> {
    let mut kept: VecDeque<Sample> = VecDeque::with_capacity(MAX_SAMPLES + 1);
    for sample in entries {
        let gap = now_ms.abs_diff(sample.time_ms) / AGE_TO_GAP_RATIO;
        if kept.back().is_none_or(|last| last.time_ms.abs_diff(sample.time_ms) >= gap) {
            kept.push_back(*sample);
        }
    }
    // A jumping clock can make all samples look far apart.
    let excess = kept.len().saturating_sub(MAX_SAMPLES_AFTER_THINNING);
    kept.drain(..excess);
    kept
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::assert_encoding;
    use tempfile::TempDir;

    use super::encoding::{HEADER_BYTES, SAMPLE_BYTES};
    use super::*;
    use crate::store::data_dir::FORMAT;

    const CLUSTER: ClusterId = ClusterId(7);

    fn empty() -> (TempDir, RevisionTimes) {
        let dir = tempfile::tempdir().unwrap();
        let revision_times = RevisionTimes::open(dir.path());
        (dir, revision_times)
    }

    fn sample(time_ms: u64, revision: i64) -> Sample {
        Sample { time_ms, revision, auth_version: 2, current_ms: 0 }
    }

    fn record(revision_times: &RevisionTimes, samples: &[(u64, i64)]) {
        for (time_ms, revision) in samples {
            revision_times.record(CLUSTER, sample(*time_ms, *revision));
        }
    }

    const START: Mark = Mark { time_ms: 0, revision: 0 };

    #[test]
    fn lookup_by_time_and_by_revision() {
        let (_dir, revision_times) = empty();
        assert_eq!((revision_times.revision_at(u64::MAX), revision_times.time_of(1)), (None, None));
        record(&revision_times, &[(1_000, 5), (2_000, 5), (3_000, 9)]);
        let at = [999, 1_000, 2_999, 3_000, u64::MAX].map(|time| revision_times.revision_at(time));
        assert_eq!(at, [None, Some(5), Some(5), Some(9), Some(9)]);
        let times = [4, 5, 6, 9, 10].map(|revision| revision_times.time_of(revision));
        assert_eq!(times, [None, Some(1_000), Some(3_000), Some(3_000), None]);
        let oldest =
            [0, 6, 10].map(|compacted| revision_times.first_from(compacted).map(|sample| sample.time_ms));
        assert_eq!(oldest, [Some(1_000), Some(3_000), None]);
    }

    #[test]
    fn state_is_not_dated_before_its_change_to_users_and_roles() {
        let (_dir, revision_times) = empty();
        record(&revision_times, &[(1_000, 5)]);
        let times = || [2, 4, 6, 8].map(|auth_version| revision_times.time_of_state(5, auth_version));
        assert_eq!(times(), [Some(1_000), None, None, None]);

        revision_times.record(CLUSTER, Sample { auth_version: 6, ..sample(7_000, 5) });
        assert_eq!(times(), [Some(1_000), Some(7_000), Some(7_000), None]);

        revision_times.record(CLUSTER, Sample { auth_version: 8, ..sample(9_000, 6) });
        assert_eq!(times(), [Some(1_000), Some(7_000), Some(7_000), Some(9_000)]);
        assert_eq!(revision_times.time_of(5), Some(1_000));
    }

    #[test]
    fn segment_gets_its_samples_and_the_last_one_before_it() {
        let (_dir, revision_times) = empty();
        record(&revision_times, &[(1_000, 1), (2_000, 5), (3_000, 9), (4_000, 12)]);
        let revisions = |time_ms, revision, up_to| {
            let samples = revision_times.samples(Mark { time_ms, revision }, up_to);
            samples.iter().map(|sample| sample.revision).collect::<Vec<_>>()
        };
        assert_eq!(revisions(2_500, 5, 11), [5, 9]);
        assert_eq!(revisions(9_000, 12, 12), [12]);
        assert_eq!(revisions(3_000, 7, 12), [5, 9, 12], "a large backlog was split within one second");
    }

    #[test]
    fn quiet_time_extends_the_last_sample_and_is_saved_with_the_next_change() {
        let (dir, revision_times) = empty();
        let current = |time_ms| Sample { current_ms: time_ms - 500, ..sample(time_ms, 5) };
        let user_deleted = Sample { auth_version: 4, ..current(10_000) };
        for (sample, is_change) in
            [(current(1_000), true), (current(8_000), false), (sample(9_000, 5), false), (user_deleted, true)]
        {
            assert_eq!(revision_times.record(CLUSTER, sample), is_change);
            if is_change {
                revision_times.save().unwrap();
            }
        }

        let expected = [Sample { current_ms: 7_500, ..current(1_000) }, user_deleted];
        for times in [revision_times, RevisionTimes::open(dir.path())] {
            assert_eq!(times.samples(START, 5), expected);
            assert_eq!(times.time_of(5), Some(1_000));
        }
    }

    #[test]
    fn clock_jumps_keep_samples_in_revision_order() {
        let (_dir, revision_times) = empty();
        // The clock jumps back, and once far ahead.
        record(
            &revision_times,
            &[(9_000, 1), (10_000, 2), (5_000, 3), (900_000, 4), (6_000, 5), (11_000, 6)],
        );
        let at = [5_500, 6_000, 10_500, 11_000].map(|time| revision_times.revision_at(time));
        assert_eq!(at, [Some(3), Some(5), Some(5), Some(6)]);
        assert_eq!(revision_times.time_of(3), Some(5_000));
        let revisions = revision_times.samples(START, 6).iter().map(|it| it.revision).collect::<Vec<_>>();
        assert_eq!(revisions, [3, 5, 6], "times are in order too");
    }

    #[test]
    fn thinning_bounds_count_and_keeps_recent_samples_precise() {
        let (_dir, revision_times) = empty();
        let weeks = 3 * 7 * 24 * 3_600;
        (1..=weeks).for_each(|second| record(&revision_times, &[(second * 1_000, second as i64)]));
        let count = revision_times.samples.lock().entries.len();
        assert!(count <= MAX_SAMPLES, "{count}");
        for age in [0, 1, 60, 600, 3_600, 24 * 3_600, 20 * 24 * 3_600] {
            let second = weeks - age;
            let found = revision_times.revision_at(second * 1_000).unwrap() as u64;
            // Repeated thinning can leave gaps several times the minimum.
            let gap = 4 * age / AGE_TO_GAP_RATIO + 2;
            assert!((second - gap.min(second)..=second).contains(&found), "{age} seconds ago: {found}");
        }

        let shipped = revision_times.samples(START, i64::MAX);
        assert!(shipped.len() <= MAX_SEGMENT_SAMPLES);
        let last_minute = shipped.iter().filter(|sample| sample.time_ms > (weeks - 60) * 1_000);
        assert_eq!(last_minute.count(), 60);
    }

    #[test]
    fn samples_survive_restart_up_to_first_corruption() {
        let (dir, revision_times) = empty();
        let path = dir.path().join(FILE);
        for (time, revision) in [(1_000, 1), (2_000, 2), (3_000, 3)] {
            record(&revision_times, &[(time, revision)]);
            revision_times.save().unwrap();
        }
        let intact = fs::read(&path).unwrap();
        assert_eq!(intact.len(), HEADER_BYTES + 3 * SAMPLE_BYTES);
        let known = || RevisionTimes::open(dir.path()).revision_at(u64::MAX);
        assert_eq!(known(), Some(3));

        for (offset, last) in [(intact.len() - 1, Some(2)), (HEADER_BYTES + 3, None), (3, None)] {
            let mut corrupt = intact.clone();
            corrupt[offset] ^= 1;
            fs::write(&path, &corrupt).unwrap();
            assert_eq!(known(), last, "byte {offset}");
            // Samples saved afterwards are readable again.
            let revision_times = RevisionTimes::open(dir.path());
            record(&revision_times, &[(9_000, 9)]);
            revision_times.save().unwrap();
            assert_eq!(known(), Some(9), "byte {offset}");
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(known(), None);
        record(&revision_times, &[(4_000, 4)]);
        assert!(revision_times.save().is_err(), "there is no file to append to");
        record(&revision_times, &[(5_000, 5)]);
        revision_times.save().unwrap();
        let again = RevisionTimes::open(dir.path());
        assert_eq!((again.revision_at(1_500), again.revision_at(4_500)), (Some(1), Some(4)));
    }

    #[test]
    fn file_keeps_its_encoding() {
        let (dir, revision_times) = empty();
        for sample in
            [sample(1_000, 5), Sample { time_ms: 3_000, revision: 9, auth_version: 4, current_ms: 2_500 }]
        {
            revision_times.record(CLUSTER, sample);
            revision_times.save().unwrap();
        }
        assert_encoding("revision-times", FORMAT, [fs::read(dir.path().join(FILE)).unwrap()]);
    }

    #[test]
    fn file_of_earlier_layout_keeps_its_times_when_it_is_extended() {
        let mark = |second: u64| {
            let content = [(second * 1_000).to_le_bytes(), second.to_le_bytes()].concat();
            [content.as_slice(), &crc32c::crc32c(&content).to_le_bytes()].concat()
        };
        // Nine marks are as long as five samples, and a crash may have torn the last one.
        for (count, torn) in [(0, 0), (1, 0), (1, 16), (2, 0), (9, 0), (9, 7)] {
            let dir = tempfile::tempdir().unwrap();
            let mut file = [MAGIC, CLUSTER.0.to_le_bytes()].concat();
            file.extend((1..=count).flat_map(mark));
            file.extend(&mark(count + 1)[..torn]);
            fs::write(dir.path().join(FILE), file).unwrap();

            let revision_times = RevisionTimes::open(dir.path());
            record(&revision_times, &[(20_000, 20)]);
            revision_times.save().unwrap();

            let seconds = (1..=count).chain([20]);
            let expected: Vec<_> =
                seconds.map(|it| Mark { time_ms: it * 1_000, revision: it as i64 }).collect();
            assert_eq!(RevisionTimes::open(dir.path()).all(CLUSTER), expected, "{count} marks, {torn} bytes");
        }
    }

    #[test]
    fn cluster_change_resets_samples() {
        let (_dir, revision_times) = empty();
        record(&revision_times, &[(1_000, 500)]);
        assert!(revision_times.record(ClusterId(8), sample(2_000, 3)));
        assert_eq!((revision_times.revision_at(1_500), revision_times.revision_at(2_000)), (None, Some(3)));
        assert_eq!([CLUSTER, ClusterId(8)].map(|cluster| revision_times.all(cluster).len()), [0, 1]);
    }
}
