//! `backup status`: which times can be restored from the archive, and whether that has been tested.
//!
//! By default it queries a node, which knows more than the archive itself records. If no node is left, it
//! reads the archive directly.

use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_api::{ArchiveState, BackupVerdict, judge_archive};
use kvorum_archive::{Archive, ArchiveError, Key, Target};
use kvorum_client::{Advice, ArchiveStatus, BackupHealth, Error, Severity, TestRestore};
use serde_json::json;

use super::{BACKUP_ERROR, finish};
use crate::args::ClientArgs;
use crate::failure::{Exit, Failure};
use crate::history::ReusableOptions;
use crate::output::{Io, human_size, pluralize};
use crate::status::Placeholders;
use crate::time_spec::{format_elapsed, format_time, now_ms, parse_time};

/// Arguments of `backup status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Read this archive (a directory or `s3://BUCKET/PREFIX`) directly, for when no node is left
    #[arg(long, value_name = "TARGET")]
    pub(super) from: Option<String>,
    /// The file with that archive's encryption key
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
    /// Accept unencrypted objects up to this time, before which the archive had no key
    #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "key_file")]
    unencrypted_until: Option<u64>,
    #[command(flatten)]
    repeated: ReusableOptions,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

pub(super) async fn status(args: &StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    // Without an archive to read directly, ask the running cluster about its own.
    let Some(from) = &args.from else { return status_of_cluster(args, io).await };

    let found = read(&open(from, args.key_file.as_deref(), args.unencrypted_until)?).await?;
    print_statuses(&found, &json!({ "clusters": found }), io)?;

    // An empty archive matters only if there is no other.
    let is_failing = |status: &&ArchiveStatus| status.health == BackupHealth::Failing;
    let has_healthy = found.iter().any(|status| status.health == BackupHealth::Healthy);
    let mut problems = Vec::new();
    for status in found.iter().filter(|status| is_failing(status) || !has_healthy) {
        let cluster = status.cluster_id.as_deref().unwrap_or_default();
        let reasons = status.advice.iter();
        problems.extend(
            reasons.map(|it| Failure::failed(it.code.as_str(), format!("cluster {cluster}: {}", it.message))),
        );
    }
    finish(&problems, io)
}

/// Prints a node's status of the archive, and fails unless its verdict is healthy.
async fn status_of_cluster(args: &StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let mut status = client.archive_status().await.map_err(request_error)?;
    if status.health == BackupHealth::Unknown {
        status.advice.push(Advice::unknown_verdict());
    }
    print_statuses(std::slice::from_ref(&status), &json!(status), io)?;

    // Warnings are the reasons for a verdict only if nothing worse is known.
    let is_reason = |advice: &&Advice| match status.health {
        BackupHealth::Healthy | BackupHealth::Disabled => false,
        BackupHealth::Failing => advice.severity != Severity::Warning,
        BackupHealth::Pending | BackupHealth::Unknown | _ => true,
    };
    let (reasons, warnings): (Vec<_>, Vec<_>) = status.advice.iter().partition(is_reason);
    if !io.is_json() {
        warnings.iter().try_for_each(|advice| io.line(&format!("warning: {}", advice.message)))?;
    }
    if status.health == BackupHealth::Disabled {
        io.out.flush()?;
        return Err(Failure::new(Exit::NotFound, "no_archive", "nothing can be restored without an archive"));
    }

    let cluster = args.repeated.with_cluster(&args.client.connection, &client).text();
    let placeholders = Placeholders { cluster: &cluster, ..Placeholders::default() };
    let to_failure = |advice: &Advice| {
        let steps = placeholders.steps(advice);
        let hint: Vec<_> = steps.lines().map(|line| line.trim_start_matches("# ")).collect();
        Failure::failed(advice.code.as_str(), advice.message.as_str()).multiline_hint(hint.join("\n  "))
    };
    finish(&reasons.into_iter().map(to_failure).collect::<Vec<_>>(), io)
}

/// Converts a request error, suggesting `--from` if no node is reachable.
fn request_error(error: Error) -> Failure {
    let is_unreachable = matches!(error, Error::Transport { tls: None, .. });
    let hint =
        "specify other nodes with --endpoints; if none is running, --from TARGET reads the archive directly";
    Failure::from_client_error(error, is_unreachable.then_some(hint))
}

/// Prints the status of each cluster's archive.
fn print_statuses(found: &[ArchiveStatus], json: &serde_json::Value, io: &mut Io<'_>) -> Result<(), Failure> {
    if io.is_json() {
        return io.json(json);
    }
    for (n, status) in found.iter().enumerate() {
        if n > 0 {
            io.line("")?;
        }
        for line in text(status) {
            io.line(&line)?;
        }
    }
    Ok(())
}

/// Formats the status of one archive as text.
fn text(status: &ArchiveStatus) -> Vec<String> {
    let Some(target) = &status.target else {
        if status.health != BackupHealth::Disabled {
            return vec![
                "this node has no archive_url; query another node for what can be restored".to_owned(),
            ];
        }
        return vec![
            "no archive is configured; start the nodes with --archive-url TARGET to enable one".to_owned(),
        ];
    };

    let cluster = status.cluster_id.as_deref().unwrap_or("(no ID yet)");
    let mut text = vec![format!("cluster {cluster}: archived in {target}")];
    text.extend(restorable(status));
    let size = human_size(status.bytes);
    let ArchiveStatus { bases, segments, .. } = status;
    text.push(format!("size: {size} (base backups: {bases}, log segments: {segments})"));
    let check = status.last_test_restore.as_ref().map_or_else(|| "none yet".to_owned(), format_test_restore);
    text.push(format!("last test restore: {check}"));

    // A blocking error is printed as an error at the end.
    let transient =
        status.last_error.iter().filter(|failure| status.blocking_error.as_ref() != Some(failure));
    text.extend(transient.map(|failure| format!("last error: {failure}")));
    text
}

/// Formats the restorable time ranges, and the gaps between them.
fn restorable(status: &ArchiveStatus) -> Vec<String> {
    let Some(newest) = status.windows.last() else { return vec!["restorable: nothing".to_owned()] };
    // The state may have been unchanged since the last entry.
    let end = format_time(status.latest_restorable_ms.unwrap_or_default().max(newest.to.time_ms));
    let age = status.lag_ms.map_or_else(String::new, |lag| format!(" ({} ago)", format_elapsed(lag)));
    let mut next = status.windows.iter().skip(1);
    let mut lines = Vec::new();
    for window in &status.windows {
        // Times are shown in whole seconds, and each must be restorable.
        let from = format_time(window.from.time_ms.next_multiple_of(1_000).min(window.to.time_ms));
        if let Some(next) = next.next() {
            let to = format_time(window.to.time_ms);
            let next = format_time(next.from.time_ms);
            lines.push(format!("restorable from {from} to {to}"));
            lines.push(format!("gap: nothing between {to} and {next} can be restored"));
        } else {
            lines.push(format!("restorable from {from} to {end}{age}"));
        }
    }
    lines
}

/// Formats the result of a test restore.
fn format_test_restore(check: &TestRestore) -> String {
    let TestRestore { node_id, finished_ms, restored, keys, bytes, error: failure } = check;
    let finished = format!("{} on node {node_id}", format_time(*finished_ms));
    if let Some(failure) = failure {
        return format!("{finished}, failed: {failure}");
    }
    let revision = restored.map_or_else(String::new, |point| format!("revision {}, ", point.revision));
    format!("{finished}, succeeded: {revision}{}, from {}", pluralize(*keys, "key"), human_size(*bytes))
}

/// Opens an existing target.
pub(super) fn open(
    location: &str,
    key_file: Option<&Path>,
    unencrypted_until: Option<u64>,
) -> Result<Target, Failure> {
    let key = key_file.map(Key::read).transpose();
    let key = key.map_err(|error| Failure::new(Exit::Usage, "key_file", error.to_string()))?;
    // Opening a missing directory would create it.
    if !Target::is_target(location) {
        return Err(not_found(format!("{location} is neither a directory nor a bucket")));
    }
    Target::open(location, key.map(|key| key.unencrypted_until(unencrypted_until)))
        .map_err(|error| archive_error(&error))
}

fn not_found(message: String) -> Failure {
    let hint = "specify the target as in the nodes' `archive_url`";
    Failure::new(Exit::NotFound, BACKUP_ERROR, message).hint(hint)
}

/// Returns the status of all clusters in a target, with the most recently active one last.
async fn read(target: &Target) -> Result<Vec<ArchiveStatus>, Failure> {
    let mut found = Vec::new();
    for cluster in target.clusters().await.map_err(|error| archive_error(&error))? {
        found.push(read_status(&target.archive(&cluster), target.location()).await);
    }
    if found.is_empty() {
        return Err(not_found(format!("no cluster archive found in {}", target.location())));
    }
    found.sort_by_key(|status| status.latest_restorable_ms);
    Ok(found)
}

fn archive_error(error: &ArchiveError) -> Failure {
    Failure::failed(BACKUP_ERROR, error.to_string())
}

/// Reads the status of one cluster's archive. An unreadable part hides neither the rest nor other clusters.
async fn read_status(archive: &Archive, target: &str) -> ArchiveStatus {
    let mut status = ArchiveStatus {
        cluster_id: Some(archive.cluster_id().to_owned()),
        target: Some(target.to_owned()),
        ..ArchiveStatus::default()
    };
    match archive.catalog().await {
        Err(error) => status.last_error = Some(error.to_string()),
        Ok(catalog) => {
            status.windows = catalog.windows.into_iter().map(Into::into).collect();
            status.latest_restorable_ms = status.windows.last().map(|window| window.to.time_ms);
            status.lag_ms = status.latest_restorable_ms.map(|last| now_ms().saturating_sub(last));
            (status.bases, status.segments, status.bytes) = (catalog.bases, catalog.segments, catalog.bytes);
        }
    }
    let inspection = archive.inspect(None, &[]).await.map_err(|error| error.to_string());
    let unreadable = status.last_error.clone().or_else(|| inspection.as_ref().err().cloned());
    match archive.last_test_restore().await {
        Ok(check) => status.last_test_restore = check.and_then(|check| check.completed()),
        Err(error) => status.last_error = status.last_error.or_else(|| Some(error.to_string())),
    }

    // The archive of a cluster without nodes is expected to be stale, so the state has neither a writer nor an age.
    let BackupVerdict { health, advice } = judge_archive(&ArchiveState {
        is_configured: true,
        unreadable,
        has_base: !status.windows.is_empty(),
        damage: inspection.ok().and_then(|inspection| inspection.damage),
        last_test_restore: status.last_test_restore.clone(),
        ..ArchiveState::default()
    });
    ArchiveStatus { health, advice, ..status }
}

#[cfg(test)]
mod tests;
