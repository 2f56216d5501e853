//! `backup status`: which times can be restored from the archive, and whether that has been tested.
//!
//! By default it queries a node, which knows more than the archive itself records. If no node is left, it
//! reads the archive directly.

use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_archive::{Archive, ArchiveError, Key, Position, Target, TestRestoreRecord, Window};
use kvorum_client::{ArchivePoint, ArchiveStatus, ArchiveWindow, Error, Mismatch, TestRestore};
use serde_json::json;

use super::{BACKUP_ERROR, finish};
use crate::args::ClientArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Io, human_size, pluralize};
use crate::time_spec::{format_elapsed, format_time, now_ms, parse_time};

/// Maximum acceptable archive lag.
const MAX_LAG_MS: u64 = 5 * 60_000;
/// Maximum acceptable age of the last daily test restore.
const MAX_TEST_RESTORE_AGE_MS: u64 = 2 * 86_400_000;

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
    pub(super) client: ClientArgs,
}

pub(super) async fn status(args: &StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    // Without an archive to read directly, ask the running cluster about its own.
    let Some(from) = &args.from else {
        let status = args.client.client()?.archive_status().await.map_err(request_error)?;
        print_statuses(std::slice::from_ref(&status), &json!(status), io)?;
        for other in status.mismatches.iter().filter(|mismatch| !affects_backup(mismatch)) {
            if !io.is_json() {
                io.line(&format!("warning: {}", other.message))?;
            }
        }

        let problems = problems(&status, now_ms());
        if problems.is_empty() && status.target.is_none() {
            io.out.flush()?;
            return Err(Failure::new(
                Exit::NotFound,
                "no_archive",
                "nothing can be restored without an archive",
            ));
        }
        return finish(&problems, io);
    };

    let found = read(&open(from, args.key_file.as_deref(), args.unencrypted_until)?).await?;
    print_statuses(&found, &json!({ "clusters": found }), io)?;

    // Ignore lag: the archive of a cluster without nodes is expected to be stale.
    let mut problems: Vec<_> = found.iter().filter_map(restore_problem).collect();
    if problems.is_empty() && found.iter().all(|status| status.windows.is_empty()) {
        problems.push(empty_archive());
    }
    finish(&problems, io)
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
        if status.stopped.is_some() || status.mismatches.iter().any(affects_backup) {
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
    let Some(newest) = status.windows.last() else { return vec!["restorable: nothing yet".to_owned()] };
    // The state may have been unchanged since the last entry.
    let end = format_time(status.latest_restorable_ms.unwrap_or_default().max(newest.to.time_ms));
    let age = status.lag_ms.map_or_else(String::new, |lag| format!(" ({} ago)", format_elapsed(lag)));
    let mut next = status.windows.iter().skip(1);
    let mut lines = Vec::new();
    for window in &status.windows {
        let from = format_time(window.from.time_ms);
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

fn affects_backup(mismatch: &Mismatch) -> bool {
    mismatch.setting.starts_with("archive_")
}

/// Returns the reasons why an active archive cannot be relied on.
fn problems(status: &ArchiveStatus, now_ms: u64) -> Vec<Failure> {
    let mut problems = Vec::new();
    if let Some(reason) = &status.stopped {
        problems.push(Failure::failed("backup_stopped", format!("continuous backup has stopped: {reason}")));
    }
    for Mismatch { message, advice, .. } in status.mismatches.iter().filter(|it| affects_backup(it)) {
        problems.push(Failure::failed("config_mismatch", message.as_str()).hint(advice.as_str()));
    }
    if let Some(blocking_error) = &status.blocking_error {
        problems.push(Failure::failed("backup_needs_attention", blocking_error.as_str()));
    }

    // A lagging archive lacks the latest writes. An error that the node reports is the best hint at the cause.
    if let Some(lag) = status.lag_ms.filter(|lag| *lag > MAX_LAG_MS) {
        let message = match status.latest_restorable_ms {
            Some(_) => format!("the archive is lagging: it ends {} ago", format_elapsed(lag)),
            None => format!("nothing has been archived for {}", format_elapsed(lag)),
        };
        let hint = "see the leader's log for details; `kvorum status` shows which node that is";
        let hint = status.last_error.as_deref().or(status.stopped.as_deref()).unwrap_or(hint);
        problems.push(Failure::failed("backup_late", message).hint(hint));
    }

    // Only a recent, successful test restore shows that the archive is usable.
    let age = status.last_test_restore.as_ref().map(|check| now_ms.saturating_sub(check.finished_ms));
    match (restore_problem(status), age) {
        (Some(failure), _) => problems.push(failure),
        (None, Some(age)) if age > MAX_TEST_RESTORE_AGE_MS => {
            let message = format!("the last test restore was {} ago", format_elapsed(age));
            let hint = "a follower runs one every day; check the followers' logs";
            problems.push(Failure::failed("backup_unverified", message).hint(hint));
        }
        (None, Some(_) | None) => {}
    }

    // An empty archive is reported only if no other problem may explain it.
    if problems.is_empty() && status.target.is_some() && status.windows.is_empty() {
        problems
            .push(empty_archive().hint("a new archive is restorable once its first base backup is complete"));
    }
    problems
}

fn empty_archive() -> Failure {
    Failure::failed("backup_empty", "nothing can be restored from the archive")
}

/// Returns an error if the last test restore failed or the archive is unreadable.
fn restore_problem(status: &ArchiveStatus) -> Option<Failure> {
    let id = status.cluster_id.as_deref().unwrap_or_default();
    let check = status.last_test_restore.as_ref().and_then(|check| check.error.as_ref());
    if let Some(failure) = check {
        let message = format!("the last test restore of cluster {id} failed: {failure}");
        let hint = "take backups with `kvorum backup create` until this is fixed";
        return Some(Failure::failed("backup_unverified", message).hint(hint));
    }

    let is_unreadable = status.windows.is_empty() && status.lag_ms.is_none();
    if is_unreadable && let Some(failure) = &status.last_error {
        return Some(Failure::failed(BACKUP_ERROR, failure.as_str()));
    }
    None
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
            status.windows = catalog.windows.iter().map(window).collect();
            status.latest_restorable_ms = status.windows.last().map(|window| window.to.time_ms);
            status.lag_ms = status.latest_restorable_ms.map(|last| now_ms().saturating_sub(last));
            (status.bases, status.segments, status.bytes) = (catalog.bases, catalog.segments, catalog.bytes);
        }
    }
    match archive.last_test_restore().await {
        Ok(check) => status.last_test_restore = check.and_then(test_restore),
        Err(error) => status.last_error = status.last_error.or_else(|| Some(error.to_string())),
    }
    status
}

fn window(Window { from, to }: &Window) -> ArchiveWindow {
    ArchiveWindow { from: archive_point(from), to: archive_point(to) }
}

fn archive_point(position: &Position) -> ArchivePoint {
    ArchivePoint { revision: position.revision, time_ms: position.time_ms }
}

fn test_restore(check: TestRestoreRecord) -> Option<TestRestore> {
    Some(TestRestore {
        node_id: check.node_id,
        finished_ms: check.finished_ms?,
        restored: check.end.as_ref().map(archive_point),
        keys: check.keys,
        bytes: check.bytes,
        error: check.error,
    })
}

#[cfg(test)]
mod tests;
