//! The source of a restore: a backup, an etcd snapshot or an archive, and the point to restore it to.

use std::path::Path;

use kvorum_archive::{Mark, Target};
use kvorum_backup_format::Header;
use kvorum_core::command::FEATURE_LEVEL;
use kvorum_core::error::StorageError;
use kvorum_mvcc::{OLDEST_REVISION, Store};

use super::from_archive::{ArchiveSource, Progress, Replay};
use super::input_file::Input;
use super::spec::SourceSpec;
use crate::backups::etcd_import::ENGINE_OPTIONS;
use crate::backups::etcd_import::{self, ChecksumPolicy, ImportSummary};
use crate::recovery::error::{RecoveryError, source_error};
use crate::store::apply::load_auth_store;
use crate::store::data_dir::create_dir;
use crate::store::repair::verify_state::verify_state_offline;
use crate::store::replay::{Replayed, Times, Until};

/// Identifies the source, and rejects what it can before anything is created. An etcd snapshot is held to `checksum`,
/// unless that check is skipped.
pub(super) fn inspect(spec: &SourceSpec, checksum: ChecksumPolicy) -> Result<Source, RecoveryError> {
    let from = &spec.from;
    if Target::is_target(from) {
        ensure_not_keeping_revisions(spec, from)?;
        return Ok(Source::Archive(ArchiveSource::open(spec)?));
    }

    // A file that is not a backup is taken for an etcd snapshot.
    let file = Input::open(from)?;
    let is_backup = kvorum_backup_format::is_backup(&file.path)
        .map_err(|error| source_error(format!("cannot read {from}: {error}")))?;
    ensure_no_archive_options(spec, from)?;
    let to_revision = if let Until::Revision(revision) = spec.until { Some(revision) } else { None };
    if !is_backup {
        let checksum = if spec.skip_hash_check { ChecksumPolicy::Skipped } else { checksum };
        return Ok(Source::Etcd { file, to_revision, checksum, keeps_history: spec.keep_revisions });
    }

    ensure_not_keeping_revisions(spec, from)?;
    let header = kvorum_backup_format::read_header(&file.path).map_err(source_error)?;
    let oldest = header.compacted.max(OLDEST_REVISION);
    let newest = header.revision;
    match to_revision {
        Some(revision) if !(oldest..=newest).contains(&revision) => {
            let available = format!("{from} has revisions from {oldest} to {newest}");
            Err(source_error(format!("cannot restore revision {revision}: {available}")))
        }
        Some(_) | None => Ok(Source::Backup { file, header, to_revision }),
    }
}

/// Rejects `--keep-revisions` for anything but an etcd snapshot: clients remember later revisions, and
/// there is no cluster to mirror them from.
fn ensure_not_keeping_revisions(spec: &SourceSpec, from: &str) -> Result<(), RecoveryError> {
    if !spec.keep_revisions {
        return Ok(());
    }
    let message = format!("{from} is not an etcd snapshot, and --keep-revisions works only with those");
    Err(source_error(message).hint("omit it, or specify a snapshot saved by `kvorum migrate --save`"))
}

/// Rejects archive-only options for a single file.
fn ensure_no_archive_options(spec: &SourceSpec, file: &str) -> Result<(), RecoveryError> {
    if matches!(spec.until, Until::Time(_)) {
        let message = format!("{file} is a single file and does not support point-in-time recovery");
        let hint = "specify a revision instead of a time (`restore` takes --to-revision; `kvorum backup \
                        list` shows each backup's), or use the archive at the nodes' --archive-url, which \
                        can be restored to any time";
        return Err(source_error(message).hint(hint));
    }
    if spec.cluster.is_some() || spec.key_file.is_some() {
        let message = format!("{file} is a single file, and --cluster and --key-file are for archives");
        return Err(source_error(message).hint("omit them, or specify an archive"));
    }
    Ok(())
}

/// An identified source.
#[derive(derive_more::Display)]
pub(super) enum Source {
    /// A backup that contains the requested revision.
    #[display("{file}")]
    Backup { file: Input, header: Header, to_revision: Option<i64> },
    /// A file that may be an etcd snapshot.
    #[display("{file}")]
    Etcd { file: Input, to_revision: Option<i64>, checksum: ChecksumPolicy, keeps_history: bool },
    /// An archive.
    Archive(ArchiveSource),
}

/// Metadata about the source of a restored state.
pub enum Origin {
    /// A backup file.
    Backup(Header),
    /// An etcd snapshot.
    Etcd(ImportSummary),
    /// An archive.
    Archive(Box<Replay>),
}

impl Origin {
    /// Returns the latest revision in the source.
    pub fn newest(&self) -> i64 {
        match self {
            Self::Backup(header) => header.revision,
            Self::Etcd(summary) => summary.last_revision,
            Self::Archive(replay) => replay.replayed.newest.revision,
        }
    }

    /// Returns the source's cluster id (for an archive, its timeline name), or `None` for an etcd snapshot.
    pub fn cluster_id(&self) -> Option<&str> {
        match self {
            Self::Backup(header) => Some(&header.cluster_id),
            Self::Etcd(_) => None,
            Self::Archive(replay) => Some(&replay.replayed.cluster_id),
        }
    }

    /// Returns whether the source may have more data at its end that cannot be read.
    pub fn is_truncated(&self) -> bool {
        self.replayed().is_some_and(|made| made.end_error.is_some())
    }

    /// Returns the replay result, if the source is an archive.
    pub fn replayed(&self) -> Option<&Replayed> {
        if let Self::Archive(replay) = self { Some(&replay.replayed) } else { None }
    }

    /// Describes what the source has, and the state in `store` lacks although it was requested.
    pub(super) fn shortfall(&self, store: &Store) -> Result<Option<String>, StorageError> {
        Ok(match self {
            Self::Backup(_) => None,
            Self::Etcd(summary) => summary.shortfall(),
            Self::Archive(replay) => replay.shortfall(load_auth_store(store)?.version()),
        })
    }

    /// Returns warnings about how the restored state differs from the original.
    pub(super) fn warnings(&self) -> Vec<String> {
        match self {
            Self::Backup(_) => Vec::new(),
            Self::Etcd(summary) => summary.warnings(),
            Self::Archive(replay) => replay.warnings(),
        }
    }

    /// Returns a time by which the restored `revision` had been reached, if known.
    pub fn time_ms(&self, revision: i64) -> Option<u64> {
        match self {
            Self::Backup(header) => (header.revision == revision).then_some(header.created_ms),
            Self::Etcd(_) => None,
            Self::Archive(replay) => replay.replayed.time_ms,
        }
    }

    /// Returns the known times of the restored `revision` and all earlier ones.
    pub(super) fn into_times(self, revision: i64) -> Times {
        let known = self.time_ms(revision).map(|time_ms| Mark { time_ms, revision });
        let mut times =
            if let Self::Archive(replay) = self { replay.replayed.times } else { Times::default() };
        times.record(known);
        times
    }
}

/// A state built from a source.
pub(super) struct RestoredState {
    /// The open store, at the requested point.
    pub(super) store: Store,
    pub(super) origin: Origin,
    /// Number of changes verified, if verification was requested.
    pub(super) verified: Option<u64>,
    /// Number of keys that differ from the source's latest state, if known.
    pub(super) keys_omitted: Option<u64>,
}

impl Source {
    /// Builds the state in the new directory `dir`. If `verify` is set, also verifies its hash chain.
    pub(super) fn stage(
        &self,
        dir: &Path,
        verify: bool,
        progress: Progress<'_>,
    ) -> Result<RestoredState, RecoveryError> {
        create_dir(dir)?;
        let (origin, wanted, mut store) = match self {
            Self::Backup { file, header, to_revision } => {
                kvorum_backup_format::extract(&file.path, dir).map_err(source_error)?;
                (Origin::Backup(header.clone()), *to_revision, Store::open(dir, &ENGINE_OPTIONS)?)
            }
            Self::Etcd { file, to_revision, checksum, keeps_history } => {
                let summary = etcd_import::build(
                    &file.path,
                    dir,
                    *to_revision,
                    *checksum,
                    *keeps_history,
                    &ENGINE_OPTIONS,
                );
                let summary = summary.map_err(source_error)?;
                (Origin::Etcd(summary), *to_revision, Store::open(dir, &ENGINE_OPTIONS)?)
            }
            Self::Archive(archived) => {
                let (replay, store) = archived.replay(dir, progress)?;
                (Origin::Archive(Box::new(replay)), None, store)
            }
        };
        self.check(&store, &origin)?;

        let verified = if verify {
            store.close()?;
            let changes =
                verify_state_offline(&Store::open_read_only(dir, &ENGINE_OPTIONS.for_full_scan())?, dir)?;
            store = Store::open(dir, &ENGINE_OPTIONS)?;
            Some(changes)
        } else {
            None
        };

        // Rewind a state that is past the requested revision, after counting the keys that this changes.
        let mut keys_omitted = None;
        if let Some(revision) = wanted.filter(|revision| store.revision() > *revision) {
            keys_omitted = Some(store.keys_changed_since(revision)?);
            store.rewind(revision)?;
            store.close()?;
            store = Store::open(dir, &ENGINE_OPTIONS)?;
        } else if store.revision() == origin.newest() && !origin.is_truncated() {
            keys_omitted = Some(0);
        }
        Ok(RestoredState { store, origin, verified, keys_omitted })
    }

    /// Rejects a state that does not match its header, or that this release cannot run.
    fn check(&self, store: &Store, origin: &Origin) -> Result<(), RecoveryError> {
        let level = store.feature_level();
        if level > FEATURE_LEVEL {
            let known = format!("this release supports up to {FEATURE_LEVEL}");
            let message = format!("{self} is from a cluster with feature level {level}, but {known}");
            let hint = "restore it with the release that created it, or a newer one";
            return Err(source_error(message).hint(hint));
        }

        let found = store.revision();
        match origin {
            Origin::Backup(header) if header.revision != found => {
                let claimed = header.revision;
                let message =
                    format!("the header of {self} claims revision {claimed}, but the data has {found}");
                Err(source_error(message).hint("use another backup"))
            }
            Origin::Backup(_) | Origin::Etcd(_) | Origin::Archive(_) => Ok(()),
        }
    }
}
