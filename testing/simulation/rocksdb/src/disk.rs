//! Simulated disks under the databases, and the effect of crashes on them.
//!
//! A database's persisted contents are kept here, under a number stored in the `CURRENT` file of its
//! directory, so directories can be renamed and removed like real ones. A crash permanently invalidates the
//! open databases under a directory: remaining handles can neither read nor write, as if their process had
//! died.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::content::{Change, Content};
use crate::db::{Error, crashed_error};

/// Source of the random decisions that the simulated disks make.
pub trait DiskRandomness {
    /// Returns a random number below `bound`.
    fn random_below(&mut self, bound: usize) -> usize;

    /// Returns the probability, in percent, of a background flush after a batch.
    fn flush_percent(&self) -> usize;
}

/// The kind of a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Only the process dies: its writes are in the OS page cache and survive.
    Process,
    /// The machine loses power: unsynced writes may be lost.
    Machine,
}

/// The part of a database that survives a crash, and the part that may.
#[derive(Debug, Default)]
pub(crate) struct Persisted {
    /// Contents of the synced files.
    pub(crate) flushed: Content,
    /// WAL batches written since; the first `synced` of them are synced.
    pub(crate) wal: Vec<Vec<Change>>,
    pub(crate) synced: usize,
}

/// An open database, as the disk sees it.
#[derive(Debug)]
pub(crate) struct OpenDb {
    pub(crate) dir: PathBuf,
    pub(crate) memory: Content,
    pub(crate) persisted: Persisted,
    /// Cleared by a crash.
    pub(crate) is_alive: bool,
    /// Whether the next sync fails.
    pub(crate) fail_next_sync: bool,
    /// Whether syncs are acknowledged without being performed.
    pub(crate) ignores_syncs: bool,
}

/// A crash that is due after some more steps.
#[derive(Default)]
enum Countdown {
    #[default]
    Off,
    /// The steps that still succeed, and what then crashes the machine.
    Running(usize, Box<dyn FnOnce()>),
    Crashed,
}

#[derive(Default)]
struct Disks {
    countdown: Countdown,
    next: u64,
    closed: BTreeMap<u64, Persisted>,
    open: BTreeMap<u64, Arc<Mutex<OpenDb>>>,
    randomness: Option<Box<dyn DiskRandomness>>,
    ignore_syncs: bool,
}

thread_local! {
    static DISKS: RefCell<Disks> = RefCell::default();
}

/// Starts a run with empty disks.
pub fn begin(randomness: impl DiskRandomness + 'static) {
    DISKS.set(Disks { randomness: Some(Box::new(randomness)), ..Disks::default() });
}

/// Makes all disks acknowledge syncs without performing them, which no real disk may do.
pub fn ignore_syncs() {
    DISKS.with_borrow_mut(|disks| disks.ignore_syncs = true);
}

pub(crate) fn random_below(limit: usize) -> usize {
    DISKS.with_borrow_mut(|disks| {
        disks.randomness.as_mut().map_or(0, |randomness| randomness.random_below(limit))
    })
}

/// Decides whether a background flush happens now.
pub(crate) fn should_flush_in_background() -> bool {
    DISKS.with_borrow_mut(|disks| {
        disks
            .randomness
            .as_mut()
            .is_some_and(|randomness| randomness.random_below(100) < randomness.flush_percent())
    })
}

/// Crashes the databases under `root`.
pub fn crash(root: &Path, crash: Crash) {
    let open: Vec<_> = DISKS.with_borrow(|disks| {
        let below = disks.open.iter().filter(|(_, open)| open.lock().dir.starts_with(root));
        below.map(|(number, open)| (*number, Arc::clone(open))).collect()
    });
    for (number, open) in open {
        let mut open = open.lock();
        open.is_alive = false;
        let mut persisted = std::mem::take(&mut open.persisted);
        if crash == Crash::Machine {
            let unsynced = persisted.wal.len() - persisted.synced;
            let kept = persisted.synced + random_below(unsynced + 1);
            persisted.wal.truncate(kept);
        }
        persisted.synced = persisted.wal.len();
        release(number, persisted);
    }
}

/// Lets `steps` more [steps](step) succeed, on whichever machine. The next one calls `crash`, and fails like all later ones.
pub fn crash_after(steps: usize, crash: impl FnOnce() + 'static) {
    DISKS.with_borrow_mut(|disks| disks.countdown = Countdown::Running(steps, Box::new(crash)));
}

/// Ends what [`crash_after`] has begun, and returns whether it came to the crash.
pub fn end_countdown() -> bool {
    matches!(DISKS.with_borrow_mut(|disks| std::mem::take(&mut disks.countdown)), Countdown::Crashed)
}

/// Counts one step that changes a disk: a write, a flush, or the sync of a directory.
pub fn step() -> Result<(), Error> {
    let (next, result) = match DISKS.with_borrow_mut(|disks| std::mem::take(&mut disks.countdown)) {
        Countdown::Off => return Ok(()),
        Countdown::Running(0, crash) => {
            crash();
            (Countdown::Crashed, Err(crashed_error()))
        }
        Countdown::Running(steps, crash) => (Countdown::Running(steps - 1, crash), Ok(())),
        Countdown::Crashed => (Countdown::Crashed, Err(crashed_error())),
    };
    DISKS.with_borrow_mut(|disks| disks.countdown = next);
    result
}

/// Makes the next sync or flush of each open database under `root` fail. Returns whether there is such a
/// database.
pub fn fail_next_sync(root: &Path) -> bool {
    let open: Vec<_> = DISKS.with_borrow(|disks| disks.open.values().map(Arc::clone).collect());
    let mut found = false;
    for open in open {
        let mut open = open.lock();
        if open.dir.starts_with(root) {
            open.fail_next_sync = true;
            found = true;
        }
    }
    found
}

/// Takes exclusive ownership of the contents stored under `number`. Returns `None` if they are in use or
/// unknown.
pub(crate) fn acquire(number: u64) -> Option<Persisted> {
    DISKS.with_borrow_mut(|disks| disks.closed.remove(&number))
}

/// Returns a copy of the contents stored under `number`.
pub(crate) fn peek(number: u64) -> Option<Content> {
    DISKS.with_borrow(|disks| {
        let persisted = disks.closed.get(&number)?;
        let mut content = persisted.flushed.clone();
        persisted.wal.iter().for_each(|batch| content.apply(batch));
        Some(content)
    })
}

/// Allocates a number for a new database.
pub(crate) fn new_number() -> u64 {
    DISKS.with_borrow_mut(|disks| {
        disks.next += 1;
        disks.next
    })
}

pub(crate) fn register(number: u64, open: OpenDb) -> Arc<Mutex<OpenDb>> {
    DISKS.with_borrow_mut(|disks| {
        let open = Arc::new(Mutex::new(OpenDb { ignores_syncs: disks.ignore_syncs, ..open }));
        disks.open.insert(number, Arc::clone(&open));
        open
    })
}

/// Closes an open database and stores its persisted contents.
pub(crate) fn release(number: u64, persisted: Persisted) {
    DISKS.with_borrow_mut(|disks| {
        disks.open.remove(&number);
        disks.closed.insert(number, persisted);
    });
}
