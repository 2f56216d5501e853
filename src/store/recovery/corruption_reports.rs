//! Damage that a node has met in its own files since it started.
//!
//! Readers of the log and the state take note of it here, whatever else becomes of their read. The
//! consequences are the business of `upkeep/integrity.rs`.
//!
//! `StorageError::is_damage` tells damage from a disk that refuses, from files that can't be opened, and from
//! what a newer release wrote. If damage ends Raft or a start, the next start is the second look at it.

use std::io;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::error::StorageError;

/// Reads that go wrong within this time count once: they may all have met one error on the way from the disk.
const APART: Duration = Duration::from_secs(1);
/// After this time without any more of it, damage was such an error, and is forgotten.
const FORGOTTEN: Duration = Duration::from_secs(24 * 3_600);

/// The findings so far.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    /// How often damage was met, at different times.
    pub times: u64,
    /// How it showed first.
    pub first: Option<StorageError>,
    /// When it was met last, as far as that counts.
    last: Option<Instant>,
}

impl Findings {
    /// Counts `error`, which was met at `now`. Answers whether that says anything new.
    fn add(&mut self, error: &StorageError, now: Instant) -> bool {
        let since = self.last.map(|last| now.duration_since(last));
        if since.is_some_and(|since| since < APART) {
            return false;
        }
        if since.is_some_and(|since| since > FORGOTTEN) {
            *self = Self::default();
        }
        self.times += 1;
        self.first.get_or_insert_with(|| error.clone());
        self.last = Some(now);
        true
    }
}

/// Notes of damage; clones share them.
#[derive(Debug, Clone)]
pub(in crate::store) struct Damage(watch::Sender<Findings>);

impl Damage {
    /// No damage yet.
    pub(in crate::store) fn none() -> Self {
        Self(watch::Sender::new(Findings::default()))
    }

    /// Takes note of `error` if it [tells of damage](StorageError::is_damage). Answers whether it does.
    pub(in crate::store) fn note(&self, error: &StorageError) -> bool {
        let is_damage = error.is_damage();
        if is_damage {
            self.0.send_if_modified(|found| found.add(error, Instant::now()));
        }
        is_damage
    }

    /// The same for an error on its way through Raft.
    pub(in crate::store) fn note_within(&self, error: &io::Error) -> bool {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>());
        inner.is_some_and(|error| self.note(error))
    }

    /// How damage showed first, if there is any.
    pub(in crate::store) fn first(&self) -> Option<StorageError> {
        self.0.borrow().first.clone()
    }

    /// The findings, to wait for.
    pub(in crate::store) fn watch(&self) -> watch::Receiver<Findings> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::DecodeError;

    fn database(reason: &str) -> StorageError {
        StorageError::Database { action: "reading a key", reason: reason.to_owned() }
    }

    fn of_version(found: u8) -> StorageError {
        let source = DecodeError::Version { what: "record", found, known: 2 };
        StorageError::Corrupt { what: "a record", source }
    }

    #[test]
    fn damage_is_told_from_a_disk_that_refuses_and_from_a_newer_release() {
        let unknown = DecodeError::UnknownTag { field: "kind of a change", tag: 9 };
        for harmless in [
            database("IO error: No space left on device"),
            database("Corruption: IO error: No such file or directory: while opening 000012.sst"),
            database("Corruption: VersionEdit: unknown tag"),
            StorageError::Corrupt { what: "a change", source: unknown },
            of_version(3),
        ] {
            let damage = Damage::none();
            damage.note(&harmless);
            damage.note_within(&harmless.into());
            damage.note_within(&io::Error::other("Corruption: of something else"));
            assert!(damage.first().is_none() && damage.watch().borrow().times == 0);
        }
        let rotten = database("Corruption: block checksum mismatch");
        let poisoned = StorageError::Poisoned(Box::new(rotten.clone()));
        for error in [rotten, poisoned, of_version(0)] {
            let damage = Damage::none();
            damage.note_within(&error.clone().into());
            assert_eq!(damage.first().unwrap().to_string(), error.to_string());
        }
    }

    #[test]
    fn reads_that_go_wrong_together_count_once_and_what_never_comes_again_is_forgotten() {
        let (mut found, begun) = (Findings::default(), Instant::now());
        let [first, second] = ["first", "second"].map(|block| database(&format!("Corruption: {block}")));
        for (error, after, times) in [
            (&first, Duration::ZERO, 1),
            (&second, APART / 2, 1),
            (&second, APART, 2),
            (&second, APART + 2 * FORGOTTEN, 1),
        ] {
            found.add(error, begun + after);
            assert_eq!(found.times, times, "{after:?}");
        }
        assert_eq!(found.first.unwrap().to_string(), second.to_string());
    }
}
