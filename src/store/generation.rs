//! Generations of the state directory, and the atomic switch from one to the next.
//!
//! The file `CURRENT` names the generation in use. It is replaced atomically, so a crash leaves either the
//! old or the new generation intact; any others are removed at the next start. This module does not interpret
//! the state.
//!
//! Installing a snapshot is therefore a single rename. Readers of the old generation finish on it, and it is
//! deleted in the background when the last one drops it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use kvorum_core::error::StorageError;
use kvorum_mvcc::Store;
use kvorum_mvcc::engine::EngineOptions;
use parking_lot::Mutex;

use super::data_dir::{sync_dir, write_atomically};
use super::snapshot::{SnapshotDir, link_files, remove_dir, sync_files};

/// The number of the first generation.
pub(super) const FIRST: u64 = 1;

/// One generation of the state: an open store and its directory, which is deleted on drop if retired.
#[derive(Debug)]
pub(crate) struct Generation {
    /// Taken by `drop`, which must close RocksDB before it removes files.
    store: Option<Store>,
    number: u64,
    path: PathBuf,
    retired: AtomicBool,
    removals: Arc<Removals>,
}

impl Generation {
    /// Opens the generation `number`, as named in `CURRENT`.
    fn open(state: &Path, number: u64, options: &EngineOptions) -> Result<Self, StorageError> {
        let path = dir(state, number);
        let store = Store::open(&path, options)?;
        let retired = AtomicBool::new(false);
        let removals = Arc::default();
        Ok(Self { store: Some(store), number, path, retired, removals })
    }

    /// Creates a generation from `snapshot` to replace this one. It is durable on return, and is deleted on
    /// drop unless it is [kept](Self::keep).
    pub(super) fn successor(
        &self,
        state: &Path,
        number: u64,
        snapshot: &SnapshotDir,
        options: &EngineOptions,
    ) -> Result<Self, StorageError> {
        let path = dir(state, number);
        let retired = AtomicBool::new(true);
        let removals = Arc::clone(&self.removals);
        let mut generation = Self { store: None, number, path, retired, removals };
        link_files(snapshot, &generation.path)?;
        generation.store = Some(Store::open(&generation.path, options)?);
        // The directory entry must be durable before `CURRENT` refers to it.
        sync_dir(state)?;
        Ok(generation)
    }

    /// Returns the generation number, which increases monotonically.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Keeps the directory when this is dropped.
    pub(super) fn keep(&self) {
        self.retired.store(false, Ordering::Release);
    }

    /// Deletes the directory when the last reader drops this.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    pub(crate) fn mvcc(&self) -> &Store {
        self.store.as_ref().expect("an open generation has its store until drop")
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        let store = self.store.take();
        if self.retired.load(Ordering::Acquire) {
            if let Some(store) = &store {
                store.abandon();
            }
            self.removals.remove(store, std::mem::take(&mut self.path));
        }
    }
}

/// Closes and deletes generations on background threads, so that the request or Raft task that drops the last
/// reference does not block. Dropping this joins the threads, so that the state directory can be reopened.
#[derive(Debug, Default)]
struct Removals {
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Removals {
    fn remove(&self, store: Option<Store>, path: PathBuf) {
        // The simulation has no threads.
        if cfg!(feature = "simulation") {
            close_and_remove(store, &path);
            return;
        }

        let work = move || close_and_remove(store, &path);
        match std::thread::Builder::new().name("kvorum-remove".to_owned()).spawn(work) {
            Ok(thread) => {
                let mut threads = self.threads.lock();
                threads.retain(|thread| !thread.is_finished());
                threads.push(thread);
            }
            Err(error) => {
                tracing::warn!(
                    code = "cleanup_failed",
                    %error,
                    "failed to spawn a thread to remove an old state generation; will retry at the next start"
                );
            }
        }
    }
}

impl Drop for Removals {
    fn drop(&mut self) {
        for thread in self.threads.get_mut().drain(..) {
            if thread.join().is_err() {
                tracing::error!(code = "task_panicked", "thread removing an old state generation panicked");
            }
        }
    }
}

fn close_and_remove(store: Option<Store>, path: &Path) {
    drop(store);
    if let Err(error) = remove_dir(path) {
        tracing::warn!(
            code = "cleanup_failed",
            %error,
            "failed to remove an old state generation; will retry at the next start"
        );
    }
}

fn name_of(number: u64) -> String {
    format!("gen-{number:06}")
}

/// Returns the directory of the generation `number` under `state`.
pub(crate) fn dir(state: &Path, number: u64) -> PathBuf {
    state.join(name_of(number))
}

/// Returns the directory in which to create the initial store of the state directory `state`.
pub fn initial_store_dir(state: &Path) -> PathBuf {
    dir(state, FIRST)
}

/// Finalizes the state directory `state`, whose store has been created and closed. Durable on return.
///
/// # Errors
/// [`StorageError`] on I/O errors.
pub fn complete_state(state: &Path) -> Result<(), StorageError> {
    sync_files(&initial_store_dir(state))?;
    set_current(state, FIRST)
}

/// Opens the current generation, creating the first one on first start, and removes the leftovers of an
/// interrupted snapshot installation.
pub(crate) fn open_current(state: &Path, options: &EngineOptions) -> Result<Generation, StorageError> {
    let others = names(state)?;
    let Some(number) = current(state)? else {
        // This is the first start, possibly after an interrupted one. Any other generation means that
        // `CURRENT` was lost, and guessing could lose the state too.
        if let Some(name) = others.iter().find(|name| **name != name_of(FIRST)) {
            return Err(StorageError::Inconsistent {
                action: "opening the state",
                reason: format!(
                    "{} contains {name}, but CURRENT, which names the state in use, is missing",
                    state.display()
                ),
            });
        }

        let generation = Generation::open(state, FIRST, options)?;
        sync_dir(state)?;
        set_current(state, FIRST)?;
        return Ok(generation);
    };

    let current = name_of(number);
    // Creating an empty state instead would lose acknowledged writes.
    if !others.contains(&current) {
        return Err(StorageError::Inconsistent {
            action: "opening the state",
            reason: format!("{} is missing, but CURRENT names it", state.join(current).display()),
        });
    }

    // Remove the other generations only once the current one has opened.
    let generation = Generation::open(state, number, options)?;
    for name in others.into_iter().filter(|name| *name != current) {
        remove_dir(&state.join(name))?;
    }
    Ok(generation)
}

/// Opens an empty placeholder generation for a node whose state is unreadable. It never becomes current, and
/// is deleted on drop.
pub(super) fn open_placeholder(state: &Path, options: &EngineOptions) -> Result<Generation, StorageError> {
    let path = state.join("no-state");
    remove_dir(&path)?;
    let store = Store::open(&path, options)?;
    let retired = AtomicBool::new(true);
    let removals = Arc::default();
    Ok(Generation { store: Some(store), number: 0, path, retired, removals })
}

/// Returns the generation named in `CURRENT`, or `None` if the file does not exist.
pub(crate) fn current(state: &Path) -> Result<Option<u64>, StorageError> {
    let path = state.join("CURRENT");
    let text = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StorageError::file("reading", &path, &error)),
    };
    let number = text.trim().strip_prefix("gen-").and_then(|number| number.parse().ok());
    number.map(Some).ok_or_else(|| StorageError::Inconsistent {
        action: "opening the state",
        reason: format!("{} contains {text:?}, which is not a generation name", path.display()),
    })
}

/// Atomically makes the generation `number` the one that the next start opens.
pub(crate) fn set_current(state: &Path, number: u64) -> Result<(), StorageError> {
    write_atomically(state, "CURRENT", name_of(number).as_bytes())
}

/// Lists the generations in `state`.
fn names(state: &Path) -> Result<Vec<String>, StorageError> {
    let failed = |error: io::Error| StorageError::file("reading the directory", state, &error);
    let mut found = Vec::new();
    for entry in fs::read_dir(state).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if name.starts_with("gen-") {
            found.push(name);
        }
    }
    Ok(found)
}

/// Returns a number above `current` that no directory uses. After a switch with an unknown outcome, `CURRENT`
/// on disk may already name the next one.
pub(crate) fn unused(state: &Path, current: u64) -> u64 {
    let mut number = current + 1;
    while state.join(name_of(number)).exists() {
        number += 1;
    }
    number
}
