//! `kvorum restore`: creates a new cluster's data directory from a backup, an etcd snapshot or an archive.

use std::path::{Path, PathBuf};

use clap::builder::{RangedI64ValueParser, RangedU64ValueParser};
use kvorum::recovery::leases::LeasedKeys;
use kvorum::recovery::restore::{Destination, Origin, Restored, SourceSpec};
use kvorum::recovery::{self, RecoveryError};
use kvorum::store::replay::{Replayed, Until};
use kvorum_backup_format::Header;
use kvorum_cli::time_spec::parse_time;
use kvorum_cli::{Format, OutputArgs};
use kvorum_core::NodeId;
use kvorum_units::{format_time, pluralize, shell_quote_path};
use serde_json::{Value, json};

use super::progress::with_progress;
use super::report::Report;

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

/// The source to restore from, and the point in time to restore to.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct SourceArgs {
    /// Backup file, etcd snapshot, or archive (a directory or `s3://BUCKET/PREFIX`)
    #[arg(long, value_name = "FILE-OR-TARGET")]
    from: Option<String>,
    /// Restore to this time, such as '2026-12-12 14:03' (UTC) or '2h ago'; archives only
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "to_revision")]
    at: Option<u64>,
    /// Restore to this revision [default: the latest]
    #[arg(long, value_name = "N", value_parser = RangedI64ValueParser::<i64>::new().range(1..))]
    to_revision: Option<i64>,
    /// Cluster to restore, if the archive has several [default: the newest, if they share one restore
    /// lineage]
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// File with the archive's encryption key
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Accept unencrypted objects from before this time, when the archive had no key yet
    #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "key_file")]
    unencrypted_until: Option<u64>,
    /// Accept an etcd snapshot with a missing or wrong checksum, such as a copy of etcd's database file or
    /// one that `etcdutl hashkv` has written to
    #[arg(long)]
    skip_hash_check: bool,
    /// Keep the revisions and history of an etcd snapshot, for a cluster that mirrors that etcd with
    /// `kvorum migrate`
    #[arg(long, conflicts_with = "at")]
    keep_revisions: bool,
}

impl SourceArgs {
    pub(super) fn spec(&self) -> SourceSpec {
        let until = match (self.at, self.to_revision) {
            (Some(time_ms), _) => Until::Time(time_ms),
            (None, Some(revision)) => Until::Revision(revision),
            (None, None) => Until::Newest,
        };
        SourceSpec {
            from: self.from.clone().unwrap_or_default(),
            until,
            cluster: self.cluster.clone(),
            key_file: self.key_file.clone(),
            unencrypted_until: self.unencrypted_until,
            skip_hash_check: self.skip_hash_check,
            keep_revisions: self.keep_revisions,
            running: None,
        }
    }
}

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
    /// Restore even if a key or a lease of an etcd snapshot must be skipped, or the archive has no times
    /// for the changes around --at
    #[arg(long)]
    allow_incomplete: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl RestoreArgs {
    pub(super) fn form(&self) -> Format {
        self.output.format
    }

    /// Rejects a command line that lacks a source or a destination.
    pub(super) fn check(&self) -> Result<(), RecoveryError> {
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
        Err(RecoveryError::new("invalid_input", message).hint(hint))
    }
}

/// Creates the data directory. A dry run leaves nothing behind.
pub(super) fn restore(args: &RestoreArgs) -> Result<Report, RecoveryError> {
    let target = Destination {
        data_dir: args.data_dir.clone(),
        node_id: args.id,
        is_dry_run: args.dry_run,
        allows_incomplete: args.allow_incomplete,
    };
    let restored = with_progress(|progress| recovery::restore(&args.source.spec(), &target, progress))?;
    Ok(report(&restored, args))
}

fn report(restored: &Restored, args: &RestoreArgs) -> Report {
    let Restored { source, origin, revision, keys, bumped, auth_enabled, alarms, warnings, .. } = restored;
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
    lines.push(loss_summary(restored));
    lines.extend(lease_summary(&restored.leased, args.source.keep_revisions));
    lines.extend(warnings.iter().map(|warning| format!("note: {warning}")));
    lines.extend(
        alarms.iter().map(|alarm| format!("note: the alarm {alarm} is active, as it was in the source")),
    );
    lines.extend(verification_summary(restored));

    match &args.data_dir {
        Some(dir) if !args.dry_run => {
            if args.source.keep_revisions {
                lines.push(format!("revision kept at {bumped}; only `kvorum migrate` may write to this cluster until the cutover"));
            } else {
                lines.push(format!("revision bumped to {bumped}; clients must resynchronize, and those that held locks must restart"));
                lines.push(STOP_OLD_CLUSTER.to_owned());
            }
            lines.extend(next_steps(dir, args.id, args.id, *auth_enabled, matches!(origin, Origin::Etcd(_))));
        }
        Some(_) | None => lines.push("dry run: no data directory was created".to_owned()),
    }
    Report { lines, json: json(restored, args) }
}

/// Describes what the source has that the restored state lacks.
fn loss_summary(restored: &Restored) -> String {
    let later = restored.origin.newest() - restored.revision;
    if later == 0 {
        // The source cannot know what its cluster acknowledged later.
        let lost = match restored.origin {
            Origin::Etcd(_) | Origin::Archive(_) if restored.is_incomplete => {
                "what the notes below name; any later writes are lost"
            }
            Origin::Archive(_) if restored.origin.is_truncated() => "the unreadable end of the archive",
            Origin::Archive(_) => "nothing that was archived; any later writes are lost",
            Origin::Backup(_) | Origin::Etcd(_) => "nothing that is in the file; any later writes are lost",
        };
        return format!("omitted: {lost}");
    }

    let mut loss = format!("omitted: {}", pluralize(later.unsigned_abs(), "later revision"));
    if let Some(Replayed { time_ms: Some(from), newest, .. }) = restored.origin.replayed() {
        let [from, to] = [*from, newest.time_ms].map(format_time);
        loss = format!("{loss}, from {from} to {to}");
    }
    match restored.keys_omitted {
        Some(1) => format!("{loss}, in which 1 key differs"),
        Some(keys) => format!("{loss}, in which {keys} keys differ"),
        None => loss,
    }
}

/// Describes what becomes of the leased keys.
fn lease_summary(leased: &LeasedKeys, are_renewable: bool) -> Vec<String> {
    let LeasedKeys { live, expired, first_expired } = leased;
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
fn verification_summary(restored: &Restored) -> Option<String> {
    // etcd's changes have no hashes.
    let changes = if matches!(restored.origin, Origin::Etcd(_)) { None } else { restored.verified };
    let changes = changes.map(|changes| match changes {
        1 => "the hash of 1 change".to_owned(),
        _ => format!("the hashes of {changes} changes"),
    });

    let segments =
        restored.origin.replayed().map(|made| made.verified_segments).filter(|segments| *segments > 0);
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

fn json(restored: &Restored, args: &RestoreArgs) -> Value {
    let Restored {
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
        ..
    } = restored;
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
        "incomplete": restored.is_incomplete,
        "bumped_revision": bumped,
        "verified_changes": verified,
        "verified_segments": replayed.map(|replayed| replayed.verified_segments),
        "auth_enabled": auth_enabled,
        "alarms": alarms.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "warnings": warnings,
        "dry_run": args.dry_run,
    })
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
    let token_file = shell_quote_path(&dir.join("operator-token"));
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
            "  sudo kvorum user passwd root --cacert /etc/kvorum/ca.crt --token-file {token_file}"
        ));
    }
    lines
}
