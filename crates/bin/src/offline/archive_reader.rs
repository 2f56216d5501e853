//! Stored states as the client's commands read them.
//!
//! `kvorum history`, `diff` and `undo` with `--archive` read a backup, a snapshot of etcd or an archive. The
//! client knows none of these formats: the wanted state is made among temporary files here, and handed to it
//! open.

use bytes::Bytes;
use kvorum::keyspace::KeyRange;
use kvorum::mvcc::{KeyValue, Meter, RangeQuery, ReadError, Record, Store, Versions, VersionsQuery};
use kvorum::store::recovery::force_new_cluster::place_of_store;
use kvorum::store::replay::Times;
use kvorum_cli::history::{ArchiveArgs, History, Item, KeyVersion, Past, Stored};
use kvorum_cli::time_spec::Moment;

use super::report::Failure;
use super::source::{Laid, Origin, SourceArgs};
use super::staging_dir::Site;

/// Bytes of keys and values that are read at once.
const PAGE_BYTES: usize = 4 << 20;
/// Bytes of the versions of a key that are read at once.
const HISTORY_BYTES: usize = 64 << 20;

/// Makes the state that `source` names, for a command to read. Its folder goes with it.
pub(super) fn open(source: &SourceArgs) -> Result<Stored, Failure> {
    Opened::of(source).map(Stored::new)
}

/// The source that a client's command names, at a moment, or else as it was last.
pub(super) fn source_of(archive: &ArchiveArgs, moment: Option<Moment>) -> SourceArgs {
    let (at, to_revision) = match moment {
        None => (None, None),
        Some(Moment::Time(time_ms)) => (Some(time_ms), None),
        Some(Moment::Revision(revision)) => (None, Some(revision)),
    };
    SourceArgs {
        from: archive.archive.clone(),
        at,
        to_revision,
        cluster: archive.cluster.clone(),
        key_file: archive.key_file.clone(),
        unencrypted_until: archive.unencrypted_until,
        skip_hash_check: false,
        is_read_only: true,
        keep_revisions: false,
        running: archive.running.clone(),
    }
}

/// A state of the past, in a folder that goes when this is dropped.
pub(super) struct Opened {
    /// Open, and at the wanted moment. First, so that it is closed before its folder goes.
    pub(super) store: Store,
    /// A time at which its revision had been reached, in milliseconds of Unix time, if it is known.
    time_ms: Option<u64>,
    /// The times of this and of earlier revisions, as far as they are known.
    pub(super) times: Times,
    /// The place that it comes from, for people.
    origin: String,
    _site: Site,
}

impl Opened {
    /// Makes the state that `source` names in a folder among temporary files, and opens it. Blocks until it
    /// is there, and must not be called by an asynchronous task.
    ///
    /// # Errors
    /// When there is no such state, or it can't be read or written.
    pub(super) fn of(source: &SourceArgs) -> Result<Self, Failure> {
        let source = source.look()?;
        let site = Site::temporary()?;
        let Laid { store, origin, .. } = source.lay(&place_of_store(&site.state()), false)?;
        let revision = store.revision();
        let age = if let Origin::Archive(replay) = &origin { replay.age() } else { None };
        let from = age.map_or_else(|| source.to_string(), |age| format!("{source} ({age})"));
        let (time_ms, times) = (origin.time_ms(revision), origin.into_times(revision));
        Ok(Self { store, time_ms, times, origin: from, _site: site })
    }

    fn failed(&self, error: &ReadError) -> String {
        format!("cannot read the state of {}: {error}", self.origin)
    }
}

impl Past for Opened {
    fn origin(&self) -> &str {
        &self.origin
    }

    fn revision(&self) -> i64 {
        self.store.revision()
    }

    fn time_ms(&self) -> Option<u64> {
        self.time_ms
    }

    fn items(&self, prefix: &[u8], after: Option<&[u8]>) -> Result<Vec<Item>, String> {
        let keys = KeyRange::prefix(Bytes::copy_from_slice(prefix));
        let query = RangeQuery {
            // The least key after the last one.
            start: after.map_or_else(|| keys.start().clone(), |after| [after, b"\0"].concat().into()),
            end: keys.end(),
            max_bytes: PAGE_BYTES,
            ..RangeQuery::ALL
        };
        let page = self.store.range(&query, &Meter::unlimited()).map_err(|error| self.failed(&error))?;
        Ok(page.items.into_iter().map(|KeyValue { key, record }| item(key, record)).collect())
    }

    fn versions(&self, key: &[u8], before: Option<i64>, limit: u64) -> Result<History, String> {
        let key = Bytes::copy_from_slice(key);
        let query = VersionsQuery {
            key: key.clone(),
            before,
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            max_bytes: HISTORY_BYTES,
            without_values: false,
        };
        let found = self.store.versions(&query, &Meter::unlimited()).map_err(|error| self.failed(&error))?;
        let Versions { revision, compacted, items, more } = found;
        let versions = items.into_iter().map(|version| KeyVersion {
            revision: version.revision,
            item: version.record.map(|record| item(key.clone(), record)),
            time_ms: self.times.of(version.revision),
        });
        Ok(History { revision, compacted_revision: compacted, versions: versions.collect(), more })
    }
}

fn item(key: Bytes, record: Record) -> Item {
    let Record { value, create_revision, mod_revision, version, lease } = record;
    let lease = Some(lease).filter(|lease| *lease != 0);
    Item { key, value: Some(value), create_revision, mod_revision, version, lease }
}
