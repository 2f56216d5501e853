//! Power loss tests.
//!
//! A killed process loses nothing that has reached the kernel, so killing cannot distinguish an fsync from a
//! write. Here a probe in the writer copies the directory right after each fsync, before any acknowledgment
//! or further write. Since there is a single writer, that image is exactly what a power loss would leave:
//! everything fsynced and nothing later. (The copy reads the page cache, so it does not prove that the fsync
//! happened; RocksDB's own counter in `behaviour` does.)
//!
//! Between two fsyncs, the disk may also write any of the new sectors in any order. The test therefore builds
//! torn images from two consecutive ones: the WAL sectors that differ are taken from the second at random,
//! and the file may end anywhere in between. The recovered log must match the model at a step between the two
//! images: everything acknowledged at the first is present, and the batch being written is complete or
//! absent. Buffers are small, so that WAL files are switched and recycled, and a torn tail may be followed by
//! an older log's records.
//!
//! `TEST_SEED` and `KVORUM_POWER_STEPS` (default 150) configure the run.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use super::*;

const SECTOR: usize = 512;

/// Copies the log directory after each fsync.
struct ImageRecorder {
    log_dir: PathBuf,
    images: PathBuf,
    taken: Arc<AtomicUsize>,
}

impl Probe for ImageRecorder {
    fn after_sync(&mut self) -> Result<(), StorageError> {
        let number = self.taken.load(Ordering::Acquire);
        copy_when_stable(&self.log_dir, &self.images.join(number.to_string()));
        self.taken.store(number + 1, Ordering::Release);
        Ok(())
    }
}

/// Lists the relevant files and their sizes.
fn listing(log_dir: &Path) -> BTreeSet<(PathBuf, u64)> {
    let files = fs::read_dir(log_dir).unwrap().filter_map(Result::ok);
    files
        .filter(|file| !file.file_name().to_string_lossy().starts_with("LOG"))
        .filter_map(|file| Some((file.path(), file.metadata().ok()?.len())))
        .collect()
}

/// Copies a directory, and retries if RocksDB's background threads created, deleted or extended a file
/// meanwhile.
fn copy_when_stable(from: &Path, to: &Path) {
    loop {
        let before = listing(from);
        let _ = fs::remove_dir_all(to);
        fs::create_dir_all(to).unwrap();
        let copied =
            before.iter().all(|(file, _)| fs::copy(file, to.join(file.file_name().unwrap())).is_ok());
        if copied && listing(from) == before {
            return;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn is_wal(file: &Path) -> bool {
    file.extension().is_some_and(|end| end == "log")
}

fn names(log_dir: &Path) -> BTreeSet<std::ffi::OsString> {
    listing(log_dir).iter().map(|(file, _)| file.file_name().unwrap().to_owned()).collect()
}

/// Builds an image of a power loss between two images. Returns `None` if files other than the WAL differ
/// between them.
fn torn(older: &Path, newer: &Path, to: &Path, rng: &mut SplitMix64) -> Option<()> {
    if names(older) != names(newer) {
        return None;
    }
    let _ = fs::remove_dir_all(to);
    fs::create_dir_all(to).unwrap();
    for (file, _) in listing(newer) {
        let name = file.file_name().unwrap();
        let (old, new) = (fs::read(older.join(name)).unwrap(), fs::read(&file).unwrap());
        if name == "synced" {
            // The watermark only advances after the fsync, which did not complete.
            fs::write(to.join(name), old).unwrap();
            continue;
        }
        if !is_wal(&file) {
            if old != new {
                return None;
            }
            fs::write(to.join(name), new).unwrap();
            continue;
        }
        let mut mixed = new.clone();
        let lost = rng.below(101);
        for (number, sector) in mixed.chunks_mut(SECTOR).enumerate() {
            if rng.below(100) < lost {
                let start = number * SECTOR;
                for (at, byte) in sector.iter_mut().enumerate() {
                    *byte = old.get(start + at).copied().unwrap_or(0);
                }
            }
        }
        let grown = (new.len() - old.len().min(new.len())) as u64;
        mixed.truncate(new.len() - rng.below(grown + 1) as usize);
        fs::write(to.join(name), mixed).unwrap();
    }
    Some(())
}

async fn recover(log_dir: &Path) -> Model {
    let options = LogOptions { write_buffer_bytes: 64 * 1024, ..LogOptions::default() };
    let store = RocksLogStore::open(log_dir, options, panicking()).unwrap();
    let model = Model::from_store(&store).await;
    store.close().await.unwrap();
    model
}

#[tokio::test]
async fn power_loss_keeps_synced_batches_and_drops_torn_one() {
    let seed = seed_from_env();
    println!("{SEED}={seed}");
    let steps = std::env::var("KVORUM_POWER_STEPS").map_or(150, |steps| steps.parse().unwrap());
    let mut rng = SplitMix64(seed);
    let dir = tempfile::tempdir().unwrap();
    let (log_dir, images, mixed) =
        (dir.path().join("log"), dir.path().join("album"), dir.path().join("torn"));
    let taken = Arc::new(AtomicUsize::new(0));
    let recorder =
        ImageRecorder { log_dir: log_dir.clone(), images: images.clone(), taken: Arc::clone(&taken) };
    let options = LogOptions { write_buffer_bytes: 64 * 1024, ..LogOptions::default() };
    let store = RocksLogStore::open_with(&log_dir, options, panicking(), recorder).unwrap();

    let mut model = Model::default();
    // The model after each step since the last checked image.
    let mut since = vec![model.clone()];
    let mut last_image: Option<usize> = None;
    let (mut checked, mut torn_count, mut lost) = (0, 0, 0);
    for _ in 0..steps {
        let step = model.choose(rng.random_input());
        execute(&store, &step).await;
        model.apply(&step);
        since.push(model.clone());
        if !step.is_acknowledged() {
            continue;
        }
        // No other request is pending, so the last image is current.
        let image = match taken.load(Ordering::Acquire).checked_sub(1) {
            Some(image) if last_image != Some(image) => image,
            // An empty truncation needs no fsync.
            Some(_) | None => continue,
        };
        let newer = images.join(image.to_string());
        for _ in 0..3 {
            // Use the immediately preceding image, which may be of a purge: a tear cannot reach back past the
            // last fsync.
            let Some(older) = image.checked_sub(1).map(|image| images.join(image.to_string())) else {
                break;
            };
            if torn(&older, &newer, &mixed, &mut rng).is_none() {
                break;
            }
            let found = recover(&mixed).await;
            assert!(since.iter().any(|model| found.agrees_with(model)), "torn: {found:?}\nsince {since:?}");
            torn_count += 1;
            lost += u32::from(!found.agrees_with(&model));
        }
        // Opening modifies the directory, and the next round needs the original.
        copy_when_stable(&newer, &mixed);
        let found = recover(&mixed).await;
        assert!(found.agrees_with(&model), "found {found:?}\nexpected {model:?}");
        assert!(found.committed <= model.committed);
        checked += 1;
        for seen in last_image.replace(image).unwrap_or(0)..image {
            fs::remove_dir_all(images.join(seen.to_string())).unwrap();
        }
        since = vec![model.clone()];
    }
    store.close().await.unwrap();
    println!("opened {checked} images and {torn_count} torn ones, of which {lost} had lost the batch");
    assert!(checked > 0 && lost > 0 && lost < torn_count, "the run covered too few cases");
}
