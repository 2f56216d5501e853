//! Corruption that this node has detected in its own files since startup.
//!
//! Readers of the Raft log and the state report it here, regardless of how their read ends. The `integrity`
//! module acts on it.
//!
//! `StorageError::is_corruption` distinguishes corruption from I/O errors, files that cannot be opened, and data
//! written by a newer release. If corruption stops Raft or aborts startup, the next startup rechecks it.

use std::io;
use std::time::{Duration, Instant};

use kvorum_core::error::StorageError;
use tokio::sync::watch;

/// Failed reads within this window count once, because one transient I/O fault may have caused them all.
const IDEMPOTENCY_WINDOW: Duration = Duration::from_secs(1);
/// Corruption that does not recur within this time is assumed to have been transient, and is forgotten.
const REPORT_TTL: Duration = Duration::from_secs(24 * 3_600);

/// The corruption reported so far.
#[derive(Debug, Clone, Default)]
pub struct CorruptionReports {
    /// Number of separate occurrences.
    pub count: u64,
    /// The first error.
    pub first: Option<StorageError>,
    /// Time of the last counted occurrence.
    last: Option<Instant>,
}

impl CorruptionReports {
    /// Records `error`, seen at `now`. Returns whether it counts as a new occurrence.
    fn add(&mut self, error: &StorageError, now: Instant) -> bool {
        let since = self.last.map(|last| now.duration_since(last));
        if since.is_some_and(|since| since < IDEMPOTENCY_WINDOW) {
            return false;
        }
        if since.is_some_and(|since| since > REPORT_TTL) {
            *self = Self::default();
        }
        self.count += 1;
        self.first.get_or_insert_with(|| error.clone());
        self.last = Some(now);
        true
    }
}

/// Collects corruption reports. Clones share them.
#[derive(Debug, Clone)]
pub(in crate::store) struct CorruptionTracker(watch::Sender<CorruptionReports>);

impl CorruptionTracker {
    /// Creates an empty tracker.
    pub(in crate::store) fn new() -> Self {
        Self(watch::Sender::new(CorruptionReports::default()))
    }

    /// Records `error` if it [indicates corruption](StorageError::is_corruption), and returns whether it does.
    pub(in crate::store) fn record(&self, error: &StorageError) -> bool {
        let is_corruption = error.is_corruption();
        if is_corruption {
            self.0.send_if_modified(|reports| reports.add(error, Instant::now()));
        }
        is_corruption
    }

    /// Like [`Self::record`], for an error that is wrapped in an `io::Error` on its way through Raft.
    pub(in crate::store) fn record_io(&self, error: &io::Error) -> bool {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>());
        inner.is_some_and(|error| self.record(error))
    }

    /// Returns the first corruption error, if any.
    pub(in crate::store) fn first(&self) -> Option<StorageError> {
        self.0.borrow().first.clone()
    }

    /// Subscribes to the reports.
    pub(in crate::store) fn watch(&self) -> watch::Receiver<CorruptionReports> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::codec::DecodeError;

    use super::*;

    fn database(reason: &str) -> StorageError {
        StorageError::Database { action: "reading a key", reason: reason.to_owned() }
    }

    fn version_error(reports: u8) -> StorageError {
        let source = DecodeError::Version { what: "record", found: reports, known: 2 };
        StorageError::Corrupt { what: "a record", source }
    }

    #[test]
    fn corruption_is_distinguished_from_io_errors_and_newer_formats() {
        let unknown = DecodeError::UnknownTag { field: "kind of a change", tag: 9 };
        for harmless in [
            database("IO error: No space left on device"),
            database("Corruption: IO error: No such file or directory: while opening 000012.sst"),
            database("Corruption: VersionEdit: unknown tag"),
            StorageError::Corrupt { what: "a change", source: unknown },
            version_error(3),
        ] {
            let tracker = CorruptionTracker::new();
            tracker.record(&harmless);
            tracker.record_io(&harmless.into());
            tracker.record_io(&io::Error::other("Corruption: of something else"));
            assert!(tracker.first().is_none() && tracker.watch().borrow().count == 0);
        }
        let corrupt = database("Corruption: block checksum mismatch");
        let poisoned = StorageError::Poisoned(Box::new(corrupt.clone()));
        for error in [corrupt, poisoned, version_error(0)] {
            let tracker = CorruptionTracker::new();
            tracker.record_io(&error.clone().into());
            assert_eq!(tracker.first().unwrap().to_string(), error.to_string());
        }
    }

    #[test]
    fn concurrent_failures_count_once_and_old_ones_expire() {
        let (mut reports, start) = (CorruptionReports::default(), Instant::now());
        let [first, second] = ["first", "second"].map(|block| database(&format!("Corruption: {block}")));
        for (error, after, count) in [
            (&first, Duration::ZERO, 1),
            (&second, IDEMPOTENCY_WINDOW / 2, 1),
            (&second, IDEMPOTENCY_WINDOW, 2),
            (&second, IDEMPOTENCY_WINDOW + 2 * REPORT_TTL, 1),
        ] {
            reports.add(error, start + after);
            assert_eq!(reports.count, count, "{after:?}");
        }
        assert_eq!(reports.first.unwrap().to_string(), second.to_string());
    }
}
