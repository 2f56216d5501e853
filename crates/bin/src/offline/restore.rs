//! `kvorum restore`: the data folder of a new cluster, made of a backup, a snapshot of etcd or an archive.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::RangedU64ValueParser;
use kvorum::NodeId;
use kvorum::command::Alarm;
use kvorum::mvcc::Meter;
use kvorum::store::apply::stored_rules;
use kvorum::store::recovery::force_new_cluster::{
    complete_state, count_keys, leap, note_former, place_of_store,
};
use kvorum::store::replay::Replayed;
use kvorum_backup_format::Header;
use kvorum_cli::history::undo_line;
use kvorum_cli::time_spec::written_time;
use kvorum_cli::{Format, OutputArgs, counted};
use serde_json::{Value, json};

use super::report::{Failure, Report};
use super::revision_bump::unseen_revision;
use super::source::{Laid, Origin, Source, SourceArgs};
use super::staging_dir::Site;

/// The end of the command's help.
pub(crate) const HELP: &str = "Examples:
  kvorum restore --from kv.backup --data-dir /var/lib/kvorum
  kvorum restore --from kv.backup --data-dir /var/lib/kvorum --to-revision 1204
  kvorum restore --from etcd.db --data-dir /var/lib/kvorum
  kvorum restore --from s3://backups/kvorum --data-dir /var/lib/kvorum --at '2026-12-12 14:03'
  kvorum restore --from s3://backups/kvorum --at '10m ago' --dry-run    look, and keep nothing

An archive is the target that nodes have as --archive-url: it has every moment. A dry run tells
what would be lost, and proves the hashes of what it has read.

It speaks to no node and touches no cluster: `kvorum serve --data-dir DIR` then starts the first
node of a new one. Revisions go on far above all that were there, so that programs which remember
later ones read everything anew. With --keep-revisions they stay as they are, for a cluster that
follows the etcd of which the snapshot is: see `kvorum migrate`.

To bring keys back into a cluster that is running, see `kvorum undo`.

Exit codes:
  0  done
  1  failed; there is no data folder then
  2  the command line is wrong
  141  whoever read the output has gone
";

/// The options that are needed are checked here and not by Clap, so that a refusal can say how to go on.
const USAGE: &str = "kvorum restore --from <FILE-OR-TARGET> --data-dir <DIR> [OPTIONS]";

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
#[command(override_usage = USAGE)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) source: SourceArgs,
    /// The data folder to make: empty, or not there yet
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The id of the node
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = RangedU64ValueParser::<u64>::new().range(1..=i64::MAX as u64)
    )]
    id: NodeId,
    /// Restore and prove all of it in a folder that is removed afterwards: in --data-dir, or else where the
    /// system keeps temporary files
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
    /// Refused, with the line of `kvorum undo` that is meant
    #[arg(long, hide = true)]
    prefix: Option<OsString>,
    /// Comes with --prefix
    #[arg(long, hide = true, requires = "prefix")]
    yes: bool,
}

impl RestoreArgs {
    pub(super) fn form(&self) -> Format {
        self.output.format
    }

    /// Refuses a command line that does not say what is to come back, or where.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let SourceArgs { from, at, to_revision, .. } = &self.source;
        let (message, hint) = match (&self.prefix, from, &self.data_dir) {
            (Some(prefix), ..) => {
                let since = to_revision.map(|revision| revision.to_string()).or(at.map(written_time));
                let since = since.or_else(|| from.is_none().then(|| "10m ago".to_owned()));
                let options = [("--since", since), ("--archive", from.clone())];
                let words = options.into_iter().filter_map(|(name, value)| Some([name.to_owned(), value?]));
                let line = undo_line(&prefix.to_string_lossy(), words.flatten());
                ("`restore` makes a data folder; `undo` brings keys back", format!("run `{line}`"))
            }
            (None, None, _) => (
                "--from is missing",
                "`kvorum restore --from FILE-OR-TARGET --data-dir DIR` makes a new cluster out of a backup \
                 or an archive; `kvorum undo` brings keys back into the running one"
                    .to_owned(),
            ),
            (None, Some(_), None) if !self.dry_run => (
                "--data-dir is missing",
                "name the new cluster's folder with --data-dir DIR, or add --dry-run to look and keep \
                 nothing; `kvorum undo` brings keys back into the running cluster"
                    .to_owned(),
            ),
            (None, Some(_), _) => return Ok(()),
        };
        Err(Failure::new("invalid_input", message).hint(hint))
    }
}

/// Makes the data folder; a dry run leaves nothing.
pub(super) fn restore(args: &RestoreArgs) -> Result<Report, Failure> {
    // Before anything is made, and before much is read.
    let source = args.source.look()?;
    let site = args.data_dir.as_deref().map_or_else(Site::temporary, Site::open)?;
    let restored = Restored::make(args, &source, &site.state())?;
    if !args.dry_run {
        site.finish(args.id)?;
    }
    Ok(restored.report(args, &source))
}

/// A state that was restored.
struct Restored {
    origin: Origin,
    /// Its revision in the source.
    revision: i64,
    keys: u64,
    /// How many keys differ from the last state in the source, if it tells.
    keys_left_out: Option<u64>,
    /// How many changes were proven, if that was asked for.
    proven: Option<u64>,
    /// The revision at which it goes on.
    bumped: i64,
    asks_callers: bool,
    alarms: Vec<Alarm>,
    /// Sentences for the operator.
    remarks: Vec<String>,
}

impl Restored {
    /// Makes the folder `state` out of the source.
    fn make(args: &RestoreArgs, source: &Source, state: &Path) -> Result<Self, Failure> {
        let place = place_of_store(state);
        let laid = source.lay(&place, args.dry_run)?;
        let Laid { store, origin, proven, mut keys_left_out, is_rewound } = laid;
        let (revision, keys) = (store.revision(), count_keys(&store, &Meter::unlimited())?);
        let bumped = if args.source.keep_revisions {
            revision
        } else {
            leap(&store, unseen_revision(origin.newest()), is_rewound)?
        };
        let (asks_callers, alarms) = (stored_rules(&store)?.is_enabled(), store.alarms());
        // The source may tell of an earlier one.
        note_former(&store, origin.cluster_id().unwrap_or_default())?;
        store.close()?;
        complete_state(state)?;
        let mut remarks = origin.remarks();
        if let (Source::Archive(archived), None, true) = (source, keys_left_out, args.dry_run) {
            match archived.keys_changed_between(revision, origin.newest(), &place) {
                Ok(keys) => keys_left_out = keys,
                Err(error) => remarks.push(format!("the newest state can't be restored: {error}")),
            }
        }
        Ok(Self { origin, revision, keys, keys_left_out, proven, bumped, asks_callers, alarms, remarks })
    }

    fn report(&self, args: &RestoreArgs, source: &Source) -> Report {
        let Self { origin, revision, keys, bumped, asks_callers, alarms, remarks, .. } = self;
        let newest = origin.newest();
        let mut lines = vec![match origin {
            Origin::Backup(header) => {
                let Header { cluster_id, node_id, created_ms, release, .. } = header;
                let made = written_time(*created_ms);
                let by = format!("node {node_id} of cluster {cluster_id}, release {release}");
                format!("{source}: revision {newest}, made {made} by {by}")
            }
            Origin::Etcd(_) => format!("{source}: revision {newest}, a snapshot of etcd"),
            Origin::Archive(replay) => {
                format!("{source}, revision {newest} at {}", written_time(replay.made.newest.time_ms))
            }
        }];
        let time_ms = origin.replayed().and_then(|made| made.time_ms);
        let at = time_ms.map(|time_ms| format!(" at {}", written_time(time_ms))).unwrap_or_default();
        lines.push(format!("restored: revision {revision}{at}, {}", counted(*keys, "key")));
        lines.push(self.loss());
        lines.extend(remarks.iter().map(|remark| format!("note: {remark}")));
        lines.extend(alarms.iter().map(|alarm| format!("note: the alarm {alarm} is raised, as it was then")));
        lines.extend(self.proof());
        match &args.data_dir {
            Some(folder) if !args.dry_run => {
                let clients = if args.source.keep_revisions {
                    "let nobody write to it but `kvorum migrate`, which lets it follow the old cluster"
                } else {
                    "clients read everything anew"
                };
                lines.push(format!("goes on: at revision {bumped}; {clients}"));
                lines.extend(next_steps(folder, args.id, *asks_callers, matches!(origin, Origin::Etcd(_))));
            }
            Some(_) | None => lines.push("nothing was kept of it, as this was a dry run".to_owned()),
        }
        Report { lines, json: self.json(args) }
    }

    /// Tells how much the source has that the state does not.
    fn loss(&self) -> String {
        let later = self.origin.newest() - self.revision;
        if later == 0 {
            let lost = if self.origin.is_cut() { "what can't be read at the end" } else { "nothing" };
            return format!("left out: {lost}");
        }
        let mut loss = format!("left out: {}", counted(later.unsigned_abs(), "later revision"));
        if let Some(Replayed { time_ms: Some(from), newest, .. }) = self.origin.replayed() {
            let [from, to] = [*from, newest.time_ms].map(written_time);
            loss = format!("{loss}, of the time from {from} to {to}");
        }
        match self.keys_left_out {
            Some(1) => format!("{loss}, by which 1 key differs"),
            Some(keys) => format!("{loss}, by which {keys} keys differ"),
            None => loss,
        }
    }

    /// Tells how much was proven, if anything was.
    fn proof(&self) -> Option<String> {
        // The changes of an etcd have no hashes.
        let changes = self.proven.filter(|_| !matches!(self.origin, Origin::Etcd(_)));
        let changes = changes.map(|changes| match changes {
            1 => "the hash of 1 change".to_owned(),
            _ => format!("the hashes of {changes} changes"),
        });
        let segments = self.origin.replayed().map(|made| made.proven).filter(|segments| *segments > 0);
        let log = segments.map(|segments| match segments {
            1 => "the state after 1 part of the log".to_owned(),
            _ => format!("the state after each of {segments} parts of the log"),
        });
        match (changes, log) {
            (Some(changes), Some(log)) => Some(format!("proven: {changes}, and {log}")),
            (Some(changes), None) => Some(format!("proven: {changes}")),
            // The hash that a copy has of itself says nothing of the rest of it.
            (None, Some(log)) => Some(format!("compared: the checksums of all files, and {log}")),
            (None, None) => None,
        }
    }

    fn json(&self, args: &RestoreArgs) -> Value {
        let Self { origin, revision, keys, keys_left_out, proven, bumped, asks_callers, alarms, remarks } =
            self;
        let (source, header) = match origin {
            Origin::Backup(header) => ("backup", Some(header)),
            Origin::Etcd(_) => ("etcd", None),
            Origin::Archive(_) => ("archive", None),
        };
        let made = origin.replayed();
        json!({
            "file": args.source.from,
            "source": source,
            "created_ms": header.map(|header| header.created_ms),
            "cluster_id": origin.cluster_id(),
            "node_id": header.map(|header| header.node_id),
            "last_revision": origin.newest(),
            "last_time_ms": made.map(|made| made.newest.time_ms),
            "revision": revision,
            "time_ms": origin.time_ms(*revision),
            "keys": keys,
            "revisions_omitted": origin.newest() - revision,
            "keys_omitted": keys_left_out,
            "bumped_revision": bumped,
            "verified_changes": proven,
            "verified_segments": made.map(|made| made.proven),
            "auth_enabled": asks_callers,
            "alarms": alarms.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "warnings": remarks,
            "dry_run": args.dry_run,
        })
    }
}

/// How a cluster is made of the folder. One that comes from an etcd needs a port for etcd's clients.
pub(super) fn next_steps(folder: &Path, id: NodeId, asks_callers: bool, was_etcd: bool) -> Vec<String> {
    let grpc = if was_etcd { " --grpc-addr HOST:2379" } else { "" };
    let (folder, other) = (folder.display(), if id == 2 { 3 } else { 2 });
    let mut lines = vec![
        String::new(),
        "Start the node. Others will call it at the address that it has then:".to_owned(),
        format!("  kvorum serve --data-dir {folder} --http-addr HOST:PORT{grpc}"),
        "Then add others, each with an id of its own and an empty folder:".to_owned(),
        format!("  kvorum serve --id {other} --join HOST:PORT --data-dir DIR{grpc}"),
        "Where it takes the place of an etcd, start it by the options of that one, and add others by"
            .to_owned(),
        "`etcdctl member add`.".to_owned(),
    ];
    if asks_callers {
        lines.push("Users log in as then. If nobody can, on the machine of the node:".to_owned());
        lines.push(format!("  kvorum user passwd root --token-file {folder}/operator-token"));
    }
    lines
}
