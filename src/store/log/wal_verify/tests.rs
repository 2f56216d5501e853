//! Tests WAL verification on logs written by RocksDB, then deliberately corrupted or torn as by a power loss.
//!
//! The tests compute each fragment's position themselves, independently of the code under test. Corruption
//! within the last batch looks like a torn write, so it is accepted and the batch is dropped, unless the sync
//! watermark shows that the batch was fsynced.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt as _;

use kvorum_core::command::Proposal;
use openraft::vote::RaftLeaderId as _;
use proptest::collection::vec;
use proptest::prelude::*;

use super::super::codec::{Entry, LeaderId, LogId, Payload, Vote};
use super::super::db::{LogBatch, LogDb, flushed};
use super::super::sync_watermark::{SyncWatermark, read_watermark};
use super::*;

const BUFFER: usize = 64 * 1024;

/// The location of a batch: its file, and the start and end offset of each fragment.
#[derive(Debug, Clone)]
struct Batch {
    file: PathBuf,
    fragments: Vec<(usize, usize)>,
}

impl Batch {
    /// Returns the number of its WAL file.
    fn number(&self) -> u64 {
        self.file.file_stem().unwrap().to_str().unwrap().parse().unwrap()
    }

    fn start(&self) -> usize {
        self.fragments[0].0
    }

    fn end(&self) -> usize {
        self.fragments[self.fragments.len() - 1].1
    }

    fn bytes(&self) -> usize {
        self.fragments.iter().map(|(start, end)| end - start).sum()
    }

    /// Maps the offset `at` within its fragments to a file offset.
    fn position(&self, mut at: usize) -> usize {
        for (start, end) in &self.fragments {
            if at < end - start {
                return start + at;
            }
            at -= end - start;
        }
        panic!("offset is past the end of the batch")
    }
}

/// An open log that records the location of each batch.
struct Log {
    db: LogDb,
    dir: tempfile::TempDir,
    locations: Vec<Batch>,
    /// The sync watermark before the last batch.
    synced_before: u64,
}

fn entry(index: u64, payload: Vec<u8>) -> Entry {
    let log_id = LogId::new(LeaderId::new(1, 1), index);
    Entry { log_id, payload: Payload::Normal(Proposal::from_bytes(payload.into())) }
}

/// Returns incompressible bytes that differ per batch.
fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(2).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..size).map(|_| next()).collect()
}

fn wals(dir: &Path) -> Vec<PathBuf> {
    files(dir).unwrap().into_iter().map(|(_, path)| path).collect()
}

impl Log {
    fn new(write_buffer_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let db = LogDb::open(dir.path(), write_buffer_bytes).unwrap();
        Self { db, dir, locations: Vec::new(), synced_before: 0 }
    }

    fn with_batches(sizes: &[usize], write_buffer_bytes: usize) -> Self {
        let mut log = Self::new(write_buffer_bytes);
        for size in sizes {
            log.write(noise(log.locations.len() as u64, *size));
        }
        log
    }

    fn write(&mut self, payload: Vec<u8>) {
        let mut batch = LogBatch::default();
        batch.append(&self.db, &entry(self.locations.len() as u64, payload));
        // The meta column family is rarely flushed, so writing to it keeps old WAL files alive.
        batch.vote(&self.db, &Vote::new(1, 1));
        let bytes = batch.bytes();
        self.synced_before = read_watermark(self.dir.path()).unwrap().unwrap();
        self.db.write(batch).unwrap();
        let file = wals(self.dir.path()).pop().unwrap();
        let file = PathBuf::from(file.file_name().unwrap());
        let at = self.locations.last().filter(|last| last.file == file).map_or(0, Batch::end);
        self.locations.push(Batch { file, fragments: lay_out(at, bytes) });
    }

    fn last(&self) -> Batch {
        self.locations.last().unwrap().clone()
    }

    /// Returns the batches that recovery would read.
    fn needed(&self, image: &DiskImage) -> Vec<Batch> {
        let oldest = PathBuf::from(format!("{:06}.log", image.flushed.unwrap().oldest));
        self.locations.iter().filter(|location| location.file >= oldest).cloned().collect()
    }

    /// Returns the disk image of a power loss before the last batch was fsynced.
    fn image(&self) -> DiskImage {
        let image = self.image_after_sync();
        SyncWatermark::open(image.path()).unwrap().advance(self.synced_before).unwrap();
        image
    }

    /// Returns the disk image of a power loss now. Retries if background work changes the files meanwhile.
    fn image_after_sync(&self) -> DiskImage {
        let list = || -> BTreeSet<(PathBuf, u64)> {
            let files = fs::read_dir(self.dir.path()).unwrap().filter_map(Result::ok);
            files.filter_map(|file| Some((file.path(), file.metadata().ok()?.len()))).collect()
        };
        loop {
            let (before, dir) = (list(), tempfile::tempdir().unwrap());
            let copy = |file: &Path| fs::copy(file, dir.path().join(file.file_name().unwrap()));
            if before.iter().all(|(file, _)| copy(file).is_ok()) && list() == before {
                let flushed = flushed(dir.path()).unwrap();
                return DiskImage { dir, flushed };
            }
        }
    }
}

/// Splits a batch into fragments as RocksDB does.
fn lay_out(mut at: usize, mut bytes: usize) -> Vec<(usize, usize)> {
    let mut fragments = Vec::new();
    loop {
        if BLOCK - at % BLOCK < HEADER {
            at = at.next_multiple_of(BLOCK);
        }
        let taken = bytes.min(BLOCK - at % BLOCK - HEADER);
        fragments.push((at, at + HEADER + taken));
        at += HEADER + taken;
        bytes -= taken;
        if bytes == 0 {
            return fragments;
        }
    }
}

fn flip(file: &Path, at: usize, bit: u8) {
    let file = File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, at as u64).unwrap();
}

/// A copy of the log directory.
struct DiskImage {
    dir: tempfile::TempDir,
    /// The flushed part, for which recovery reads no WAL file.
    flushed: Option<Flushed>,
}

impl DiskImage {
    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn verify(&self) -> Result<(), StorageError> {
        verify_wal(self.path(), self.flushed, read_watermark(self.path())?)
    }

    /// Asserts that the log is rejected because `location` is corrupt.
    fn assert_rejected(&self, location: &Batch, what: &str) {
        assert_corrupt(&self.verify(), location, what);
    }
}

fn assert_corrupt(result: &Result<(), StorageError>, location: &Batch, what: &str) {
    let Err(StorageError::CorruptLog { path, at, .. }) = result else {
        panic!("{what} was not detected: {result:?}, {location:?}")
    };
    assert_eq!(path.file_name(), location.file.file_name(), "{what}");
    // The batch may be preceded by a block trailer too short for a header.
    let (start, at) = (location.start().saturating_sub(HEADER), *at as usize);
    assert!((start..location.end()).contains(&at), "{what}: {at}, {location:?}");
}

/// Opens the log and returns its number of entries.
fn entries(dir: &Path) -> u64 {
    LogDb::open(dir, BUFFER).unwrap().load().unwrap().last.map_or(0, |last| last.index() + 1)
}

const SIZES: [usize; 14] = [50, 3_000, 40_000, 100, 0, 100, 200_000, 700, 20, 33_000, 90, 17, 1_000, 600];

#[test]
fn intact_log_is_accepted_and_matches_computed_layout() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    image.verify().unwrap();
    let file = image.path().join(&log.last().file);
    let scan = FileScan::from_file(&file, 4).unwrap();
    assert_eq!(scan.stop as usize, log.last().end(), "{file:?}");
    assert_eq!(fs::metadata(&file).unwrap().len() as usize, log.last().end());
    assert_eq!(scan.next.unwrap() - scan.first.unwrap(), 2 * SIZES.len() as u64);
    assert_eq!(entries(image.path()), SIZES.len() as u64);
    assert!(!image.path().join("no-wal").exists());
}

#[test]
fn bit_flips_in_headers_and_payloads_are_detected() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    let (last, earlier) = log.locations.split_last().unwrap();
    let file = image.path().join(&last.file);
    for location in earlier {
        for (start, end) in &location.fragments {
            let headers = (*start..start + HEADER).flat_map(|at| (0..8).map(move |bit| (at, bit)));
            let payload = [(start + HEADER).min(end - 1), start.midpoint(*end), end - 1].map(|at| (at, 3));
            for (at, bit) in headers.chain(payload) {
                flip(&file, at, bit);
                image.assert_rejected(location, &format!("bit {bit} of byte {at}"));
                flip(&file, at, bit);
            }
        }
    }
    image.verify().unwrap();
}

#[test]
fn corrupt_log_error_names_location_and_remedy() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    let location = &log.locations[3];
    flip(&image.path().join(&location.file), location.start() + 20, 0);
    let before = fs::read(image.path().join(&location.file)).unwrap();
    for _ in 0..2 {
        let error = LogDb::open(image.path(), BUFFER).err().unwrap().to_string();
        let wanted = format!("{} at byte {}:", location.file.display(), location.start());
        assert!(error.contains(&wanted), "{error}");
        assert!(
            error.contains("intact at byte") && error.contains("docs/how-to/disaster-recovery.md"),
            "{error}"
        );
    }
    assert!(fs::read(image.path().join(&location.file)).unwrap() == before);
}

#[test]
fn zeroed_batch_in_middle_is_corruption() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    let file = image.path().join(&log.last().file);
    let mut bytes = fs::read(&file).unwrap();
    let location = &log.locations[6];
    bytes[location.start()..location.end()].fill(0);
    fs::write(&file, bytes).unwrap();
    image.assert_rejected(location, "a hole");
}

#[test]
fn corrupt_unsynced_last_batch_is_torn_write() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let last = log.last();
    for at in [0, 5, 6, 8, 30, 400] {
        let image = log.image();
        flip(&image.path().join(&last.file), last.position(at), 2);
        assert_eq!(entries(image.path()), SIZES.len() as u64 - 1);
    }
}

#[test]
fn corrupt_synced_last_batch_is_rejected() {
    // Includes batches written right after a switch to a new WAL file.
    let mut log = Log::with_batches(&SIZES, BUFFER);
    for _ in 0..80 {
        let (last, image) = (log.last(), log.image_after_sync());
        let file = image.path().join(&last.file);
        image.verify().unwrap();
        if image.flushed.unwrap().oldest <= last.number() {
            for at in [0, 5, 6, 8, 30, last.bytes() - 1] {
                flip(&file, last.position(at), 2);
                image.assert_rejected(&last, &format!("byte {at}"));
                flip(&file, last.position(at), 2);
            }
            File::options().write(true).open(&file).unwrap().set_len(last.start() as u64).unwrap();
            assert!(LogDb::open(image.path(), BUFFER).is_err(), "the synced tail is missing");
        }
        log.write(noise(log.locations.len() as u64, 3_000));
    }
}

#[test]
fn truncated_last_batch_is_accepted() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    let last = log.last();
    let file = image.path().join(&last.file);
    for length in (last.start()..last.end()).rev() {
        File::options().write(true).open(&file).unwrap().set_len(length as u64).unwrap();
        image.verify().unwrap();
    }
    assert_eq!(entries(image.path()), SIZES.len() as u64 - 1);
}

/// Returns a log in recycled files, which end in leftovers of older logs. It has just switched to a new file
/// and still needs the previous one.
fn recycled() -> (Log, DiskImage) {
    let mut log = Log::with_batches(&[3_000; 150], BUFFER);
    for _ in 0..200 {
        let before = (log.last().file, log.image());
        log.write(noise(log.locations.len() as u64, 3_000));
        let file = log.last().file;
        if before.0 == file {
            continue;
        }
        let new = fs::read(log.image().path().join(&file)).unwrap();
        if new.len() > log.last().end() + 8_192 {
            fs::write(before.1.path().join(&file), new).unwrap();
            return (log, before.1);
        }
    }
    panic!("no file was recycled")
}

#[test]
fn recycled_file_rejects_corruption_but_accepts_torn_tail() {
    let (log, image) = recycled();
    image.verify().unwrap();
    let needed = log.needed(&image);
    let (last, earlier) = needed.split_last().unwrap();
    // The last batches of an older file are not followed by another batch in the same file.
    for location in earlier {
        let file = image.path().join(&location.file);
        for at in [0, 4, 5, 6, 7, 10, 11, 500, location.bytes() - 1] {
            flip(&file, location.position(at), 1);
            image.assert_rejected(location, &format!("byte {at}"));
            flip(&file, location.position(at), 1);
        }
    }
    flip(&image.path().join(&last.file), last.start() + 100, 1);
    assert_eq!(entries(image.path()), log.locations.len() as u64 - 1);
}

#[test]
fn gap_between_wal_files_is_rejected() {
    let (log, image) = recycled();
    let needed = log.needed(&image);
    let first = needed[0].file.clone();
    assert_ne!(first, log.last().file);
    let lost = needed.iter().rev().find(|location| location.file == first).unwrap();
    let file = image.path().join(&first);
    for length in [lost.start() as u64, 0] {
        File::options().write(true).open(&file).unwrap().set_len(length).unwrap();
        let error = image.verify().unwrap_err().to_string();
        assert!(error.contains("the log continues in"), "{length}: {error}");
    }
}

#[test]
fn missing_oldest_wal_file_is_rejected() {
    let mut log = Log::with_batches(&SIZES, BUFFER);
    // After a restart, the oldest file has another number than the one that RocksDB reports.
    let DiskImage { dir, .. } = log.image_after_sync();
    log = Log { db: LogDb::open(dir.path(), BUFFER).unwrap(), dir, locations: Vec::new(), synced_before: 0 };
    let mut deleted = BTreeSet::new();
    while deleted.len() < 3 {
        log.write(noise(log.locations.len() as u64, 9_000));
        let image = log.image_after_sync();
        image.verify().unwrap();
        let oldest = log.needed(&image)[0].file.clone();
        if oldest != log.last().file {
            fs::remove_file(image.path().join(&oldest)).unwrap();
            let Err(StorageError::CorruptLog { path, .. }) = image.verify() else { panic!("{oldest:?}") };
            assert_eq!(path, image.path().join(&oldest));
            deleted.insert(oldest);
        }
    }
}

#[test]
fn crash_before_first_wal_file_is_recorded_is_recoverable() {
    let image = Log::with_batches(&SIZES, 1 << 20).image_after_sync();
    let record = image.path().join("first-wal");
    let earlier = fs::read(&record).unwrap();
    for _ in 0..3 {
        assert_eq!(entries(image.path()), SIZES.len() as u64);
        fs::write(&record, &earlier).unwrap();
    }
}

/// Each start creates a WAL file, which stays empty if the node writes nothing.
#[test]
fn empty_wal_files_from_earlier_starts_are_no_gap() {
    let mut log = Log::new(BUFFER);
    for _ in 0..3 {
        let DiskImage { dir, .. } = log.image_after_sync();
        let idle_wal = wals(dir.path()).pop().unwrap();
        let db = LogDb::open(dir.path(), BUFFER).unwrap();
        // The crash also undoes the deletion of the previous file.
        File::create(idle_wal).unwrap();
        log = Log { db, dir, ..log };
    }
    log.write(noise(0, 100));
    assert_eq!(entries(log.image_after_sync().path()), 1);
}

#[test]
fn crash_during_recovery_of_torn_log_is_recoverable() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let (last, torn) = (log.last(), log.image());
    flip(&torn.path().join(&last.file), last.start() + 100, 0);
    let opened = log.image();
    flip(&opened.path().join(&last.file), last.start() + 100, 0);
    drop(LogDb::open(opened.path(), BUFFER).unwrap());
    // The new WAL file exists, but the MANIFEST does not list it yet.
    let new = wals(opened.path()).pop().unwrap();
    let bytes = fs::read(&new).unwrap();
    assert!(!bytes.is_empty(), "recovery wrote no marker batch to the new log");
    for length in 0..=bytes.len() {
        fs::write(torn.path().join(new.file_name().unwrap()), &bytes[..length]).unwrap();
        torn.verify().unwrap();
    }
    assert_eq!(entries(torn.path()), SIZES.len() as u64 - 1);
}

#[test]
fn obsolete_wal_file_may_be_corrupt() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    let location = &log.locations[2];
    let file = image.path().join(&location.file);
    let bytes = fs::read(&file).unwrap();
    // Recovery flushes the WAL to SST files and starts a new one.
    assert_eq!(entries(image.path()), SIZES.len() as u64);
    fs::write(&file, bytes).unwrap();
    flip(&file, location.start() + 50, 0);
    let flushed = Flushed { oldest: 0, sequence: 0 };
    assert_corrupt(&verify_wal(image.path(), Some(flushed), None), location, "corruption");
    assert_eq!(entries(image.path()), SIZES.len() as u64);
}

#[test]
fn log_without_current_file_is_rejected() {
    let log = Log::with_batches(&SIZES, 1 << 20);
    let image = log.image();
    fs::remove_file(image.path().join("CURRENT")).unwrap();
    let error = LogDb::open(image.path(), BUFFER).err().unwrap().to_string();
    assert!(error.contains("CURRENT"), "{error}");
}

#[test]
fn client_value_is_never_mistaken_for_batch() {
    // A value full of valid fragments with this log's own number.
    let mut fake = vec![0; HEADER + 20];
    fake[4] = 20;
    fake[6] = Kind::Full.code();
    fake[7] = 4;
    let crc = crc32c::crc32c(&fake[6..]);
    fake[..4].copy_from_slice(&crc.rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes());
    assert!(fragment(&fake, 0, 4).is_some());
    let mut log = Log::with_batches(&SIZES[..5], 1 << 20);
    assert_eq!(log.last().file, Path::new("000004.log"));
    log.write(fake.repeat(3_000));
    let (last, image) = (log.last(), log.image());
    let file = image.path().join(&last.file);
    let whole = fs::read(&file).unwrap();
    for sector in last.start() / 512..last.end().div_ceil(512) {
        let mut bytes = whole.clone();
        let start = (sector * 512).max(last.start());
        bytes[start..((sector + 1) * 512).min(last.end())].fill(0);
        fs::write(&file, bytes).unwrap();
        image.verify().unwrap();
    }
}

/// Returns `new` with the `lost` sectors reverted to `old`, from offset `from` on. `old` is no longer than
/// `new`.
fn tear(old: &[u8], new: &[u8], sector: usize, lost: &[bool], from: usize) -> Vec<u8> {
    let mut mixed = new.to_vec();
    for (number, bytes) in mixed.chunks_mut(sector).enumerate() {
        if lost[number % lost.len()] {
            for (at, byte) in bytes.iter_mut().enumerate() {
                let position = number * sector + at;
                if position >= from {
                    *byte = old.get(position).copied().unwrap_or(0);
                }
            }
        }
    }
    mixed
}

fn sizes() -> impl Strategy<Value = Vec<usize>> {
    let size = prop_oneof![8 => 0..2_000_usize, 3 => 20_000..70_000_usize, 1 => 100_000..3_000_000_usize];
    vec(size, 2..12)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn any_tear_in_last_batch_is_accepted(
        sizes in sizes(),
        reuse in any::<bool>(),
        sector in prop_oneof![Just(512_usize), Just(4096)],
        tears in vec((vec(any::<bool>(), 1..40), 0..1_000_usize), 1..8),
    ) {
        let mut log = if reuse { Log::with_batches(&[9_000; 40], BUFFER) } else { Log::new(16 << 20) };
        let (last_size, first_sizes) = sizes.split_last().unwrap();
        for size in first_sizes {
            log.write(noise(log.locations.len() as u64, *size));
        }
        let older = log.image();
        log.write(noise(log.locations.len() as u64, *last_size));
        let (last, newer) = (log.last(), log.image());
        let file = newer.path().join(&last.file);
        let old = fs::read(older.path().join(&last.file)).unwrap_or_default();
        let new = fs::read(&file).unwrap();
        for (lost, cut) in tears {
            let mut torn = tear(&old, &new, sector, &lost, last.start());
            if old.len() < torn.len() {
                torn.truncate(old.len().max(torn.len() - torn.len().min(cut * 7)));
            }
            fs::write(&file, torn).unwrap();
            if let Err(error) = newer.verify() {
                return Err(TestCaseError::fail(error.to_string()));
            }
        }
        let found = entries(newer.path());
        let whole = log.locations.len() as u64;
        prop_assert!(found == whole || found == whole - 1, "{} of {}", found, whole);
    }

    #[test]
    fn bit_flip_in_earlier_batch_is_always_detected(
        sizes in sizes(),
        flips in vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), 0..8_u8), 1..20),
    ) {
        let log = Log::with_batches(&sizes, 64 << 20);
        let image = log.image();
        let (last, earlier) = log.locations.split_last().unwrap();
        let file = image.path().join(&last.file);
        for (batch, byte, bit) in flips {
            let location = &earlier[batch.index(earlier.len())];
            let at = location.position(byte.index(location.bytes()));
            flip(&file, at, bit);
            image.assert_rejected(location, &format!("bit {bit} of byte {at}"));
            flip(&file, at, bit);
        }
    }
}
