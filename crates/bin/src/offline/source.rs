//! The source of a state: a backup, a snapshot of etcd, or an archive, each at a moment of its own.

use std::path::{Path, PathBuf};

use clap::builder::RangedI64ValueParser;
use kvorum::backups::etcd_import::{self, Built, Checksum};
use kvorum::command::FEATURE_LEVEL;
use kvorum::mvcc::{OLDEST_REVISION, Store};
use kvorum::store::data_dir::create_dir;
use kvorum::store::replay::{Replayed, Times};
use kvorum_archive::{Mark, Target};
use kvorum_backup_format::Header;
use kvorum_cli::time_spec::parse_moment;

use super::OPTIONS;
use super::from_archive::{Archived, Replay};
use super::input_file::Input;
use super::report::{Failure, unusable};

/// The place that a state comes from, and the moment that is wanted of it.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SourceArgs {
    /// The backup, the snapshot of etcd, or the archive: a folder or `s3://BUCKET/PREFIX`
    #[arg(long, value_name = "FILE-OR-TARGET")]
    pub(super) from: Option<String>,
    /// Go back to this time, as in '2026-12-12 14:03', which is UTC, or '2h ago'; for an archive
    #[arg(long, value_name = "TIME", value_parser = parse_moment, conflicts_with = "to_revision")]
    pub(super) at: Option<u64>,
    /// Go back to this revision [default: the last one]
    #[arg(long, value_name = "N", value_parser = RangedI64ValueParser::<i64>::new().range(1..))]
    pub(super) to_revision: Option<i64>,
    /// The cluster, if the archive has several [default: the last one of those that were restored from each
    /// other]
    #[arg(long, value_name = "ID")]
    pub(super) cluster: Option<String>,
    /// The file with the key with which the archive is sealed
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
    /// Take what that archive has from before this time without a seal: it had no key until then
    #[arg(long, value_name = "TIME", value_parser = parse_moment, requires = "key_file")]
    pub(super) unencrypted_until: Option<u64>,
    /// Take a snapshot of etcd whose checksum is missing or wrong: a copy of the file in its data folder, or
    /// one that `etcdutl hashkv` has written to
    #[arg(long)]
    pub(super) skip_hash_check: bool,
    /// Let revisions stay as they are in a snapshot of etcd, and keep its history: for a cluster that follows
    /// the etcd by `kvorum migrate`
    #[arg(long, conflicts_with = "at")]
    pub(super) keep_revisions: bool,
    /// Whether no data folder is made of it. A snapshot needs no checksum then.
    #[arg(skip)]
    pub(super) is_read_only: bool,
    /// The running cluster, if the keys come back into that.
    #[arg(skip)]
    pub(super) running: Option<String>,
}

impl SourceArgs {
    /// Looks at the source and refuses what can be refused before anything is made.
    pub(super) fn look(&self) -> Result<Source, Failure> {
        let Some(from) = &self.from else {
            let hint = "name a backup, a snapshot of etcd or an archive with --from";
            return Err(unusable("there is nothing to restore from").hint(hint));
        };
        if Target::is_target(from) {
            self.refuse_to_keep_revisions(from)?;
            return Ok(Source::Archive(Archived::open(from, self)?));
        }
        let file = Input::open(from)?;
        let is_backup = kvorum_backup_format::is_backup(&file.path)
            .map_err(|error| unusable(format!("cannot read {from}: {error}")))?;
        self.refuse_for_archives(from)?;
        let to_revision = self.to_revision;
        if !is_backup {
            let checksum = match (self.skip_hash_check, self.is_read_only) {
                (true, _) => Checksum::Skipped,
                (false, true) => Checksum::Optional,
                (false, false) => Checksum::Needed,
            };
            return Ok(Source::Etcd { file, to_revision, checksum, keeps_history: self.keep_revisions });
        }
        self.refuse_to_keep_revisions(from)?;
        let header = kvorum_backup_format::read_header(&file.path).map_err(unusable)?;
        let (oldest, newest) = (header.compacted.max(OLDEST_REVISION), header.revision);
        match to_revision {
            Some(revision) if !(oldest..=newest).contains(&revision) => {
                let has = format!("{from} has those from {oldest} to {newest}");
                Err(unusable(format!("cannot restore revision {revision}: {has}")))
            }
            Some(_) | None => Ok(Source::Backup { file, header, to_revision }),
        }
    }

    /// Refuses to let revisions stay as they are in anything but a snapshot of etcd: clients remember later
    /// ones, and there is no cluster that could be followed to them.
    fn refuse_to_keep_revisions(&self, from: &str) -> Result<(), Failure> {
        if !self.keep_revisions {
            return Ok(());
        }
        let message = format!("{from} is not an etcd snapshot, and --keep-revisions works only with those");
        Err(unusable(message).hint("leave it out, or name what `kvorum migrate --save` made"))
    }

    /// Refuses for a single file what only an archive can do.
    fn refuse_for_archives(&self, file: &str) -> Result<(), Failure> {
        if self.at.is_some() {
            let message = format!("{file} is a single file, which knows no times but its own");
            let hint = "name a revision in place of the time (`restore` takes it as --to-revision; `kvorum \
                        backup list` shows each backup's), or the archive that nodes have as --archive-url, \
                        which has every moment";
            return Err(unusable(message).hint(hint));
        }
        if self.cluster.is_some() || self.key_file.is_some() {
            let message = format!("{file} is a single file, and --cluster and --key-file are for archives");
            return Err(unusable(message).hint("leave them out, or name an archive"));
        }
        Ok(())
    }
}

/// A source that was looked at.
#[derive(derive_more::Display)]
pub(super) enum Source {
    /// A backup that has the wanted revision.
    #[display("{file}")]
    Backup { file: Input, header: Header, to_revision: Option<i64> },
    /// A file that may be a snapshot of etcd.
    #[display("{file}")]
    Etcd { file: Input, to_revision: Option<i64>, checksum: Checksum, keeps_history: bool },
    /// An archive.
    Archive(Archived),
}

/// The facts about a source, once a state was made of it.
pub(super) enum Origin {
    Backup(Header),
    Etcd(Built),
    Archive(Replay),
}

impl Origin {
    /// The last revision that the source has.
    pub(super) fn newest(&self) -> i64 {
        match self {
            Self::Backup(header) => header.revision,
            Self::Etcd(built) => built.last_revision,
            Self::Archive(replay) => replay.made.newest.revision,
        }
    }

    /// The cluster whose state it was, which etcd does not have; of an archive, the name that this has there.
    pub(super) fn cluster_id(&self) -> Option<&str> {
        match self {
            Self::Backup(header) => Some(&header.cluster_id),
            Self::Etcd(_) => None,
            Self::Archive(replay) => Some(&replay.made.cluster_id),
        }
    }

    /// Whether it may have had more, which can't be read.
    pub(super) fn is_cut(&self) -> bool {
        self.replayed().is_some_and(|made| made.end_fault.is_some())
    }

    /// How an archive was replayed.
    pub(super) fn replayed(&self) -> Option<&Replayed> {
        if let Self::Archive(replay) = self { Some(&replay.made) } else { None }
    }

    /// Sentences for the operator, on how the state differs from the one that was there.
    pub(super) fn remarks(&self) -> Vec<String> {
        match self {
            Self::Backup(_) => Vec::new(),
            Self::Etcd(built) => built.remarks(),
            Self::Archive(replay) => replay.remarks(),
        }
    }

    /// A time at which `revision`, which was made, had been reached, if that is known.
    pub(super) fn time_ms(&self, revision: i64) -> Option<u64> {
        match self {
            Self::Backup(header) => (header.revision == revision).then_some(header.created_ms),
            Self::Etcd(_) => None,
            Self::Archive(replay) => replay.made.time_ms,
        }
    }

    /// The same for `revision`, which was made, and all before it.
    pub(super) fn into_times(self, revision: i64) -> Times {
        let known = self.time_ms(revision).map(|time_ms| Mark { time_ms, revision });
        let mut times = if let Self::Archive(replay) = self { replay.made.times } else { Times::default() };
        times.note(known);
        times
    }
}

/// A state that was made of a source.
pub(super) struct Laid {
    /// Open, and at the wanted moment.
    pub(super) store: Store,
    pub(super) origin: Origin,
    /// How many changes were proven, if that was asked for.
    pub(super) proven: Option<u64>,
    /// How many keys differ from the last state of the source, if that is known.
    pub(super) keys_left_out: Option<u64>,
    /// Whether later changes were taken back.
    pub(super) is_rewound: bool,
}

impl Source {
    /// Makes the state in the folder `place`, which is not there yet, and proves its history if that is
    /// wanted.
    pub(super) fn lay(&self, place: &Path, with_proof: bool) -> Result<Laid, Failure> {
        create_dir(place)?;
        let (origin, wanted, mut store) = match self {
            Self::Backup { file, header, to_revision } => {
                kvorum_backup_format::unpack(&file.path, place).map_err(unusable)?;
                (Origin::Backup(header.clone()), *to_revision, Store::open(place, &OPTIONS)?)
            }
            Self::Etcd { file, to_revision, checksum, keeps_history } => {
                let built =
                    etcd_import::build(&file.path, place, *to_revision, *checksum, *keeps_history, &OPTIONS);
                let built = built.map_err(unusable)?;
                (Origin::Etcd(built), *to_revision, Store::open(place, &OPTIONS)?)
            }
            Self::Archive(archived) => {
                let (replay, store) = archived.replay(place)?;
                (Origin::Archive(replay), None, store)
            }
        };
        self.check(&store, &origin)?;
        let proven = with_proof.then(|| store.prove()).transpose()?;
        let mut is_rewound = matches!(&origin, Origin::Archive(replay) if replay.made.is_rewound);
        let mut keys_left_out = None;
        if let Some(revision) = wanted.filter(|revision| store.revision() > *revision) {
            keys_left_out = Some(store.keys_changed_since(revision)?);
            store.rewind(revision)?;
            store.close()?;
            store = Store::open(place, &OPTIONS)?;
            is_rewound = true;
        } else if store.revision() == origin.newest() && !origin.is_cut() {
            keys_left_out = Some(0);
        }
        Ok(Laid { store, origin, proven, keys_left_out, is_rewound })
    }

    /// Refuses a state that is not the one that was announced, or that no node of this release takes.
    fn check(&self, store: &Store, origin: &Origin) -> Result<(), Failure> {
        let (level, found) = (store.feature_level(), store.revision());
        if level > FEATURE_LEVEL {
            let known = format!("this release understands up to {FEATURE_LEVEL}");
            let message = format!("{self} is of a cluster with feature level {level}, and {known}");
            let hint = "restore it with the release that made it, or a newer one";
            return Err(unusable(message).hint(hint));
        }
        match origin {
            Origin::Backup(header) if header.revision != found => {
                let said = header.revision;
                let message = format!("{self} says that it has revision {said}, and has {found}");
                Err(unusable(message).hint("take another backup"))
            }
            Origin::Backup(_) | Origin::Etcd(_) | Origin::Archive(_) => Ok(()),
        }
    }
}
