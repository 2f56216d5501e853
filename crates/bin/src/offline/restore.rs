//! `kvorum restore`: creates a new cluster's data directory from a backup, an etcd snapshot or an archive.

use std::path::{Path, PathBuf};

use clap::builder::RangedU64ValueParser;
use kvorum::recovery::leases::retire_leases;
use kvorum::recovery::leases::{LeasedKeys, bump_revision, leased_keys};
use kvorum::store::apply::load_auth_store;
use kvorum::store::generation::{complete_state, initial_store_dir};
use kvorum::store::lineage::set_former_archive;
use kvorum::store::repair::verify_state::count_keys;
use kvorum::store::replay::Replayed;
use kvorum_backup_format::Header;
use kvorum_cli::{Format, OutputArgs};
use kvorum_core::NodeId;
use kvorum_core::command::Alarm;
use kvorum_mvcc::ScanBudget;
use kvorum_units::format_time;
use kvorum_units::pluralize;
use serde_json::{Value, json};

use super::report::{Failure, Report};
use super::revision_bump::{revision_warnings, unseen_revision};
use super::source::{Origin, RestoredState, Source, SourceArgs};
use super::staging_dir::StagingDir;

/// Text at the end of the command's help.
pub(crate) const HELP: &str = "Examples:
  kvorum restore --from kv.backup --data-dir /var/lib/kvorum
  kvorum restore --from kv.backup --data-dir /var/lib/kvorum --to-revision 1204
  kvorum restore --from etcd.db --data-dir /var/lib/kvorum
  kvorum restore --from s3://backups/kvorum --data-dir /var/lib/kvorum --at '2026-12-12 14:03'
  kvorum restore --from s3://backups/kvorum --at '10m ago' --dry-run    verify only

An archive (the nodes' --archive-url) supports point-in-time recovery. A dry run reports what
would be lost, and verifies the hashes of what it reads.

The command works offline and contacts no cluster. Afterwards, start the node with its usual
configuration, and the others on empty data directories. The revision is bumped far above all
previous ones, so that clients that remember a later revision resynchronize. Leases run out their
TTL and cannot be renewed, so that the holders of lost locks step down.

With --keep-revisions, revisions are preserved, for a cluster that mirrors the etcd that the
snapshot came from: see `kvorum migrate`.

To restore keys into a running cluster, see `kvorum undo`.

Exit codes:
  0  success
  1  failure; no data directory was created
  2  invalid command line
  141  output pipe closed
";

/// What must happen before a restored or recovered cluster starts, or a lock can have a holder in each cluster.
pub(super) const STOP_OLD_CLUSTER: &str = "Before you start this node, stop all nodes of the old cluster, which would go on \
     accepting writes and renewing leases. Then stop the clients that hold locks, or wait until they have stepped down.";

/// Required options are checked here rather than by Clap, so that the error can include a hint.
const USAGE: &str = "kvorum restore --from <FILE-OR-TARGET> --data-dir <DIR> [OPTIONS]";

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
#[command(override_usage = USAGE)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(super) source: SourceArgs,
    /// Data directory to create; must be empty or not exist
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Id of the restored node, as in its configuration
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = RangedU64ValueParser::<u64>::new().range(1..=i64::MAX as u64)
    )]
    id: NodeId,
    /// Restore and verify everything, then remove the result; works in --data-dir if given, else in a
    /// temporary directory
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl RestoreArgs {
    pub(super) fn form(&self) -> Format {
        self.output.format
    }

    /// Rejects a command line that lacks a source or a destination.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let (message, hint) = match (&self.source.from, &self.data_dir) {
            (None, _) => (
                "--from is missing",
                "`kvorum restore --from FILE-OR-TARGET --data-dir DIR` creates a new cluster from a \
                 backup or an archive; `kvorum undo` restores keys into the running one"
                    .to_owned(),
            ),
            (Some(_), None) if !self.dry_run => (
                "--data-dir is missing",
                "specify the new cluster's data directory with --data-dir DIR, or add --dry-run to verify \
                 only; `kvorum undo` restores keys into the running cluster"
                    .to_owned(),
            ),
            (Some(_), _) => return Ok(()),
        };
        Err(Failure::new("invalid_input", message).hint(hint))
    }
}

/// Creates the data directory. A dry run leaves nothing behind.
pub(super) fn restore(args: &RestoreArgs) -> Result<Report, Failure> {
    // Validate the source before creating anything or reading much.
    let source = args.source.inspect()?;
    let staging = args.data_dir.as_deref().map_or_else(StagingDir::temporary, StagingDir::open)?;
    let restored = Restored::build(args, &source, &staging.state())?;
    if !args.dry_run {
        staging.finish(args.id)?;
    }
    Ok(restored.report(args, &source))
}

/// Summary of a restored state.
struct Restored {
    origin: Origin,
    /// Its revision in the source.
    revision: i64,
    keys: u64,
    leased: LeasedKeys,
    /// Number of keys that differ from the source's latest state, if known.
    keys_omitted: Option<u64>,
    /// Number of changes verified, if verification was requested.
    verified: Option<u64>,
    /// The revision from which the new cluster continues.
    bumped: i64,
    auth_enabled: bool,
    alarms: Vec<Alarm>,
    /// Warnings for the operator.
    warnings: Vec<String>,
}

impl Restored {
    /// Builds the state directory `state` from the source.
    fn build(args: &RestoreArgs, source: &Source, state: &Path) -> Result<Self, Failure> {
        let store_dir = initial_store_dir(state);
        let staged = source.stage(&store_dir, args.dry_run)?;
        let RestoredState { store, origin, verified, mut keys_omitted } = staged;
        let revision = store.revision();
        let keys = count_keys(&store, &ScanBudget::unlimited())?;

        // Clients may have seen later revisions in the old cluster, which the new one must not reuse, and may hold locks
        // that it lacks.
        let bumped = if args.source.keep_revisions {
            revision
        } else {
            retire_leases(&store)?;
            bump_revision(&store, 0, unseen_revision(origin.newest()))?
        };
        let leased = leased_keys(&store)?;
        let auth_enabled = load_auth_store(&store)?.is_enabled();
        let alarms = store.alarms();

        // Always overwrite it: the source may record a predecessor of its own.
        set_former_archive(&store, origin.cluster_id().unwrap_or_default(), None)?;
        store.close()?;
        complete_state(state)?;

        let mut warnings = origin.warnings();
        warnings.extend(revision_warnings(bumped));

        // Counting the omitted keys of an archive takes a second restore, so only a dry run does it.
        if let (Source::Archive(archived), None, true) = (source, keys_omitted, args.dry_run) {
            match archived.keys_changed_between(revision, origin.newest(), &store_dir) {
                Ok(keys) => keys_omitted = keys,
                Err(error) => warnings.push(format!("cannot restore the latest state: {error}")),
            }
        }

        Ok(Self {
            origin,
            revision,
            keys,
            leased,
            keys_omitted,
            verified,
            bumped,
            auth_enabled,
            alarms,
            warnings,
        })
    }

    fn report(&self, args: &RestoreArgs, source: &Source) -> Report {
        let Self { origin, revision, keys, bumped, auth_enabled, alarms, warnings, .. } = self;
        let newest = origin.newest();
        let mut lines = vec![match origin {
            Origin::Backup(header) => {
                let Header { cluster_id, node_id, created_ms, release, .. } = header;
                let created = format_time(*created_ms);
                let by = format!("node {node_id} of cluster {cluster_id}, release {release}");
                format!("{source}: revision {newest}, created {created} by {by}")
            }
            Origin::Etcd(_) => format!("{source}: revision {newest}, an etcd snapshot"),
            Origin::Archive(replay) => {
                format!("{source}, revision {newest} at {}", format_time(replay.replayed.newest.time_ms))
            }
        }];

        let time_ms = origin.replayed().and_then(|created| created.time_ms);
        let at = time_ms.map_or_default(|time_ms| format!(" at {}", format_time(time_ms)));
        lines.push(format!("restored: revision {revision}{at}, {}", pluralize(*keys, "key")));
        lines.push(self.loss_summary());
        lines.extend(self.lease_summary(args.source.keep_revisions));
        lines.extend(warnings.iter().map(|warning| format!("note: {warning}")));
        lines.extend(
            alarms.iter().map(|alarm| format!("note: the alarm {alarm} is active, as it was in the source")),
        );
        lines.extend(self.verification_summary());

        match &args.data_dir {
            Some(dir) if !args.dry_run => {
                if args.source.keep_revisions {
                    lines.push(format!("revision kept at {bumped}; only `kvorum migrate` may write to this cluster until the cutover"));
                } else {
                    lines.push(format!("revision bumped to {bumped}; clients must resynchronize, and those that held locks must restart"));
                    lines.push(STOP_OLD_CLUSTER.to_owned());
                }
                lines.extend(next_steps(
                    dir,
                    args.id,
                    args.id,
                    *auth_enabled,
                    matches!(origin, Origin::Etcd(_)),
                ));
            }
            Some(_) | None => lines.push("dry run: no data directory was created".to_owned()),
        }
        Report { lines, json: self.json(args) }
    }

    /// Describes what the source has that the restored state lacks.
    fn loss_summary(&self) -> String {
        let later = self.origin.newest() - self.revision;
        if later == 0 {
            // The source cannot know what its cluster acknowledged later.
            let lost = match self.origin {
                Origin::Archive(_) if self.origin.is_truncated() => "the unreadable end of the archive",
                Origin::Archive(_) => "nothing that was archived; any later writes are lost",
                Origin::Backup(_) | Origin::Etcd(_) => {
                    "nothing that is in the file; any later writes are lost"
                }
            };
            return format!("omitted: {lost}");
        }

        let mut loss = format!("omitted: {}", pluralize(later.unsigned_abs(), "later revision"));
        if let Some(Replayed { time_ms: Some(from), newest, .. }) = self.origin.replayed() {
            let [from, to] = [*from, newest.time_ms].map(format_time);
            loss = format!("{loss}, from {from} to {to}");
        }
        match self.keys_omitted {
            Some(1) => format!("{loss}, in which 1 key differs"),
            Some(keys) => format!("{loss}, in which {keys} keys differ"),
            None => loss,
        }
    }

    /// Describes what becomes of the leased keys.
    fn lease_summary(&self, are_renewable: bool) -> Vec<String> {
        let LeasedKeys { live, expired, first_expired } = &self.leased;
        let mut lines = Vec::new();
        if *expired > 0 {
            let named: Vec<_> = first_expired.iter().map(|key| key.escape_ascii().to_string()).collect();
            let more = if *expired > named.len() as u64 { ", …" } else { "" };
            lines.push(format!(
                "expired: {} whose lease has ended, to be deleted when the cluster starts: {}{more}",
                pluralize(*expired, "key"),
                named.join(", ")
            ));
        }
        if *live > 0 {
            let renewals = if are_renewable { " unless renewed" } else { "; their leases cannot be renewed" };
            lines.push(format!("leased: {}, to expire after a full TTL{renewals}", pluralize(*live, "key")));
        }
        lines
    }

    /// Describes what was verified, if anything.
    fn verification_summary(&self) -> Option<String> {
        // etcd's changes have no hashes.
        let changes = if matches!(self.origin, Origin::Etcd(_)) { None } else { self.verified };
        let changes = changes.map(|changes| match changes {
            1 => "the hash of 1 change".to_owned(),
            _ => format!("the hashes of {changes} changes"),
        });

        let segments =
            self.origin.replayed().map(|made| made.verified_segments).filter(|segments| *segments > 0);
        let log = segments.map(|segments| match segments {
            1 => "the state after 1 log segment".to_owned(),
            _ => format!("the state after each of {segments} log segments"),
        });

        match (changes, log) {
            (Some(changes), Some(log)) => Some(format!("verified: {changes}, and {log}")),
            (Some(changes), None) => Some(format!("verified: {changes}")),
            // A base backup's recorded state hash does not verify its contents.
            (None, Some(log)) => Some(format!("compared: the checksums of all files, and {log}")),
            (None, None) => None,
        }
    }

    fn json(&self, args: &RestoreArgs) -> Value {
        let Self {
            origin,
            revision,
            keys,
            leased,
            keys_omitted,
            verified,
            bumped,
            auth_enabled,
            alarms,
            warnings,
        } = self;
        let (source, header) = match origin {
            Origin::Backup(header) => ("backup", Some(header)),
            Origin::Etcd(_) => ("etcd", None),
            Origin::Archive(_) => ("archive", None),
        };
        let replayed = origin.replayed();

        json!({
            "file": args.source.from,
            "source": source,
            "created_ms": header.map(|header| header.created_ms),
            "cluster_id": origin.cluster_id(),
            "node_id": header.map(|header| header.node_id),
            "last_revision": origin.newest(),
            "last_time_ms": replayed.map(|replayed| replayed.newest.time_ms),
            "revision": revision,
            "time_ms": origin.time_ms(*revision),
            "keys": keys,
            "keys_leased": leased.live,
            "keys_expired": leased.expired,
            "first_expired_keys": leased.first_expired.iter().map(|key| key.escape_ascii().to_string()).collect::<Vec<_>>(),
            "revisions_omitted": origin.newest() - revision,
            "keys_omitted": keys_omitted,
            "bumped_revision": bumped,
            "verified_changes": verified,
            "verified_segments": replayed.map(|replayed| replayed.verified_segments),
            "auth_enabled": auth_enabled,
            "alarms": alarms.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "warnings": warnings,
            "dry_run": args.dry_run,
        })
    }
}

/// Returns instructions for starting a cluster from the directory of node `id`. One imported from etcd needs a gRPC
/// port for etcd's clients. New nodes get ids above `last_id`, the highest one that is or was in use.
pub(super) fn next_steps(
    dir: &Path,
    id: NodeId,
    last_id: NodeId,
    auth_enabled: bool,
    was_etcd: bool,
) -> Vec<String> {
    let grpc = if was_etcd { ", and with grpc_addr for etcd's clients" } else { "" };
    let dir = dir.display();
    let other = last_id.saturating_add(1);
    let mut lines = vec![
        String::new(),
        format!("Start this node with its usual configuration, as node {id} on this data directory{grpc}:"),
        "  sudo systemctl start kvorum   # or: kvorum serve --config kvorum.toml".to_owned(),
        "Then start the other nodes with theirs, each on an empty data directory. To replace lost ones:"
            .to_owned(),
        format!(
            "  kvorum setup --nodes NAME=HOST --remove LOST-NAME   # or: kvorum serve --id {other} --join PEER-ADDRESS …"
        ),
        "If it replaces an etcd member, start it with that member's options and add more nodes with"
            .to_owned(),
        "`etcdctl member add`.".to_owned(),
    ];

    if auth_enabled {
        lines.push(
            "Run `kvorum login` again. If you no longer have the password, run this on the node's machine:"
                .to_owned(),
        );
        lines.push(format!(
            "  sudo kvorum user passwd root --cacert /etc/kvorum/ca.crt --token-file {dir}/operator-token"
        ));
    }
    lines
}
