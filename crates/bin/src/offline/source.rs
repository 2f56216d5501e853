//! The source of a restore: a backup, an etcd snapshot or an archive, and the point to restore it to.

use std::path::{Path, PathBuf};

use clap::builder::RangedI64ValueParser;
use kvorum::backups::etcd_import::{self, ChecksumPolicy, ImportSummary};
use kvorum::store::data_dir::create_dir;
use kvorum::store::repair::verify_state::verify_state_offline;
use kvorum::store::replay::{Replayed, Times};
use kvorum_archive::{Mark, Target};
use kvorum_backup_format::Header;
use kvorum_cli::time_spec::parse_time;
use kvorum_core::command::FEATURE_LEVEL;
use kvorum_mvcc::{OLDEST_REVISION, Store};

use super::ENGINE_OPTIONS;
use super::from_archive::{ArchiveSource, Replay};
use super::input_file::Input;
use super::report::{Failure, source_error};

/// The source to restore from, and the point in time to restore to.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SourceArgs {
    /// Backup file, etcd snapshot, or archive (a directory or `s3://BUCKET/PREFIX`)
    #[arg(long, value_name = "FILE-OR-TARGET")]
    pub(super) from: Option<String>,
    /// Restore to this time, such as '2026-12-12 14:03' (UTC) or '2h ago'; archives only
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "to_revision")]
    pub(super) at: Option<u64>,
    /// Restore to this revision [default: the latest]
    #[arg(long, value_name = "N", value_parser = RangedI64ValueParser::<i64>::new().range(1..))]
    pub(super) to_revision: Option<i64>,
    /// Cluster to restore, if the archive has several [default: the newest, if they share one restore
    /// lineage]
    #[arg(long, value_name = "ID")]
    pub(super) cluster: Option<String>,
    /// File with the archive's encryption key
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
    /// Accept unencrypted objects from before this time, when the archive had no key yet
    #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "key_file")]
    pub(super) unencrypted_until: Option<u64>,
    /// Accept an etcd snapshot with a missing or wrong checksum, such as a copy of etcd's database file or
    /// one that `etcdutl hashkv` has written to
    #[arg(long)]
    pub(super) skip_hash_check: bool,
    /// Keep the revisions and history of an etcd snapshot, for a cluster that mirrors that etcd with
    /// `kvorum migrate`
    #[arg(long, conflicts_with = "at")]
    pub(super) keep_revisions: bool,
    /// Whether the state is only read, not turned into a data directory. A snapshot then needs no checksum.
    #[arg(skip)]
    pub(super) is_read_only: bool,
    /// Id of the running cluster, if keys are being restored into it.
    #[arg(skip)]
    pub(super) running: Option<String>,
}

impl SourceArgs {
    /// Identifies the source, and rejects what it can before anything is created.
    pub(super) fn inspect(&self) -> Result<Source, Failure> {
        let Some(from) = &self.from else {
            let hint = "specify a backup, an etcd snapshot or an archive with --from";
            return Err(source_error("there is nothing to restore from").hint(hint));
        };
        if Target::is_target(from) {
            self.ensure_not_keeping_revisions(from)?;
            return Ok(Source::Archive(ArchiveSource::open(from, self)?));
        }

        // A file that is not a backup is taken for an etcd snapshot.
        let file = Input::open(from)?;
        let is_backup = kvorum_backup_format::is_backup(&file.path)
            .map_err(|error| source_error(format!("cannot read {from}: {error}")))?;
        self.ensure_no_archive_options(from)?;
        let to_revision = self.to_revision;
        if !is_backup {
            let checksum = match (self.skip_hash_check, self.is_read_only) {
                (true, _) => ChecksumPolicy::Skipped,
                (false, true) => ChecksumPolicy::Optional,
                (false, false) => ChecksumPolicy::Required,
            };
            return Ok(Source::Etcd { file, to_revision, checksum, keeps_history: self.keep_revisions });
        }

        self.ensure_not_keeping_revisions(from)?;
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
    fn ensure_not_keeping_revisions(&self, from: &str) -> Result<(), Failure> {
        if !self.keep_revisions {
            return Ok(());
        }
        let message = format!("{from} is not an etcd snapshot, and --keep-revisions works only with those");
        Err(source_error(message).hint("omit it, or specify a snapshot saved by `kvorum migrate --save`"))
    }

    /// Rejects archive-only options for a single file.
    fn ensure_no_archive_options(&self, file: &str) -> Result<(), Failure> {
        if self.at.is_some() {
            let message = format!("{file} is a single file and does not support point-in-time recovery");
            let hint = "specify a revision instead of a time (`restore` takes --to-revision; `kvorum backup \
                        list` shows each backup's), or use the archive at the nodes' --archive-url, which \
                        can be restored to any time";
            return Err(source_error(message).hint(hint));
        }
        if self.cluster.is_some() || self.key_file.is_some() {
            let message = format!("{file} is a single file, and --cluster and --key-file are for archives");
            return Err(source_error(message).hint("omit them, or specify an archive"));
        }
        Ok(())
    }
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
pub(super) enum Origin {
    Backup(Header),
    Etcd(ImportSummary),
    Archive(Replay),
}

impl Origin {
    /// Returns the latest revision in the source.
    pub(super) fn newest(&self) -> i64 {
        match self {
            Self::Backup(header) => header.revision,
            Self::Etcd(summary) => summary.last_revision,
            Self::Archive(replay) => replay.replayed.newest.revision,
        }
    }

    /// Returns the source's cluster id (for an archive, its timeline name), or `None` for an etcd snapshot.
    pub(super) fn cluster_id(&self) -> Option<&str> {
        match self {
            Self::Backup(header) => Some(&header.cluster_id),
            Self::Etcd(_) => None,
            Self::Archive(replay) => Some(&replay.replayed.cluster_id),
        }
    }

    /// Returns whether the source may have more data at its end that cannot be read.
    pub(super) fn is_truncated(&self) -> bool {
        self.replayed().is_some_and(|made| made.end_error.is_some())
    }

    /// Returns the replay result, if the source is an archive.
    pub(super) fn replayed(&self) -> Option<&Replayed> {
        if let Self::Archive(replay) = self { Some(&replay.replayed) } else { None }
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
    pub(super) fn time_ms(&self, revision: i64) -> Option<u64> {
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
    pub(super) fn stage(&self, dir: &Path, verify: bool) -> Result<RestoredState, Failure> {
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
                let (replay, store) = archived.replay(dir)?;
                (Origin::Archive(replay), None, store)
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
    fn check(&self, store: &Store, origin: &Origin) -> Result<(), Failure> {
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
