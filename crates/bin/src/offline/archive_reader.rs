//! Read access to stored states for client commands.
//!
//! With `--archive`, `kvorum history`, `diff` and `undo` read a backup, an etcd snapshot or an archive. The
//! client knows none of these formats, so this module restores the requested state into a temporary directory
//! and hands it over open.

use bytes::Bytes;
use kvorum::recovery::RecoveryError;
use kvorum::recovery::restore::{PastState, SourceSpec};
use kvorum::store::replay::Until;
use kvorum_cli::history::{ArchiveArgs, Author, History, HistorySource, Item, KeyVersion, StoredState};
use kvorum_cli::time_spec::PointInTime;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{KeyValue, RangeQuery, ReadError, Record, ScanBudget, Versions, VersionsQuery};

use super::progress::with_progress;

/// Maximum bytes of keys and values per page.
const PAGE_BYTES: usize = 4 << 20;
/// Maximum bytes per page of a key's versions.
const HISTORY_BYTES: usize = 64 << 20;

/// Restores the state that `spec` names for reading. Its directory is removed on drop.
pub(super) fn open(spec: &SourceSpec) -> Result<StoredState, RecoveryError> {
    ArchiveReader::open(spec).map(StoredState::new)
}

/// Returns the source that a client command names, at `point` or else at its latest state.
pub(super) fn source_spec(archive: &ArchiveArgs, point: Option<PointInTime>) -> SourceSpec {
    let until = match point {
        None => Until::Newest,
        Some(PointInTime::Time(time_ms)) => Until::Time(time_ms),
        Some(PointInTime::Revision(revision)) => Until::Revision(revision),
    };
    SourceSpec {
        from: archive.archive.clone().unwrap_or_default(),
        until,
        cluster: archive.cluster.clone(),
        key_file: archive.key_file.clone(),
        unencrypted_until: archive.unencrypted_until,
        running: archive.running.clone(),
        ..SourceSpec::default()
    }
}

/// A historical state, as the client commands read it.
#[derive(derive_more::Deref)]
pub(super) struct ArchiveReader(PastState);

impl ArchiveReader {
    pub(super) fn open(spec: &SourceSpec) -> Result<Self, RecoveryError> {
        with_progress(|progress| PastState::open(spec, progress)).map(Self)
    }

    fn read_error(&self, error: &ReadError) -> String {
        format!("cannot read the state of {}: {error}", self.origin)
    }
}

impl HistorySource for ArchiveReader {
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
            // The smallest key after the last one returned.
            start: after.map_or_else(|| keys.start().clone(), |after| [after, b"\0"].concat().into()),
            end: keys.end(),
            max_bytes: PAGE_BYTES,
            ..RangeQuery::ALL
        };
        let page =
            self.store.range(&query, &ScanBudget::unlimited()).map_err(|error| self.read_error(&error))?;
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
        let found =
            self.store.versions(&query, &ScanBudget::unlimited()).map_err(|error| self.read_error(&error))?;
        let Versions { revision, compacted, items, more } = found;
        let versions = items.into_iter().map(|version| {
            let item = version.record.map(|record| item(key.clone(), record));
            let author = version.author.map(|author| match author {
                kvorum_mvcc::Author::User(name) => Author::User { name },
                kvorum_mvcc::Author::Operator => Author::Operator,
                kvorum_mvcc::Author::LeaseExpiry => Author::LeaseExpiry,
            });
            KeyVersion::new(version.revision, item, self.times.time_of(version.revision), author)
        });
        Ok(History::new(revision, compacted, versions.collect(), more))
    }
}

fn item(key: Bytes, record: Record) -> Item {
    let Record { value, create_revision, mod_revision, version, lease } = record;
    let lease = Some(lease).filter(|lease| *lease != 0);
    Item::new(key, Some(value), create_revision, mod_revision, version).with_lease(lease)
}
