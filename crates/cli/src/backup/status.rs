//! `backup status`: what the archive can give back, and whether that is proven.
//!
//! A node is asked, which knows more of the archive than that says of itself. If no node is left, the
//! archive is read.

use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_archive::{Archive, ArchiveError, Check, Key, Position, Target, Window};
use kvorum_client::{ArchiveMoment, ArchiveStatus, ArchiveWindow, Error, Mismatch, TestRestore};
use serde_json::json;

use super::{UNUSABLE, end};
use crate::args::ClientArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Io, counted, human_size};
use crate::time_spec::{now_ms, parse_moment, passed, written_time};

/// How late an archive may be, in milliseconds.
const LATEST_MS: u64 = 5 * 60_000;
/// How old the last test restore may be, of which there is one a day.
const OLDEST_CHECK_MS: u64 = 2 * 86_400_000;

/// Arguments of `backup status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Read this archive, a folder or `s3://BUCKET/PREFIX`, and ask no node: for when none is left
    #[arg(long, value_name = "TARGET")]
    pub(super) from: Option<String>,
    /// The file with the key with which that archive is sealed
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
    /// Take what that archive has from before this time without a seal: it had no key until then
    #[arg(long, value_name = "TIME", value_parser = parse_moment, requires = "key_file")]
    unencrypted_until: Option<u64>,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

pub(super) async fn status(args: &StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let Some(from) = &args.from else {
        let status = args.client.client()?.archive_status().await.map_err(untold)?;
        tell(std::slice::from_ref(&status), &json!(status), io)?;
        for other in status.mismatches.iter().filter(|mismatch| !affects_backup(mismatch)) {
            if !io.is_json() {
                io.line(&format!("warning: {}", other.message))?;
            }
        }
        return end(&troubles(&status, now_ms()), io);
    };
    let found = read(&open(from, args.key_file.as_deref(), args.unencrypted_until)?).await?;
    tell(&found, &json!({ "clusters": found }), io)?;
    // The archive of a cluster without nodes gets nothing any more: that it is late is no news.
    end(&found.iter().filter_map(spoiled).collect::<Vec<_>>(), io)
}

/// The failure to hear of a node, with the way around it where none is there.
fn untold(error: Error) -> Failure {
    let is_alone = matches!(error, Error::Transport { tls: None, .. });
    let hint = "name other nodes with --endpoints; if none is left, --from TARGET reads the archive itself";
    Failure::hinted(error, is_alone.then_some(hint))
}

/// Prints what is known of each cluster.
fn tell(found: &[ArchiveStatus], json: &serde_json::Value, io: &mut Io<'_>) -> Result<(), Failure> {
    if io.is_json() {
        return io.json(json);
    }
    for (n, status) in found.iter().enumerate() {
        if n > 0 {
            io.line("")?;
        }
        lines(status).iter().try_for_each(|line| io.line(line))?;
    }
    Ok(())
}

/// The same for people.
fn lines(status: &ArchiveStatus) -> Vec<String> {
    let Some(target) = &status.target else {
        if status.stopped.is_some() || status.mismatches.iter().any(affects_backup) {
            return vec!["this node has no archive_url; ask another node what can be restored".to_owned()];
        }
        return vec!["there is no archive; start the nodes with --archive-url TARGET to have one".to_owned()];
    };
    let cluster = status.cluster_id.as_deref().unwrap_or("of no id yet");
    let mut lines = vec![format!("cluster {cluster}: archived in {target}")];
    lines.extend(restorable(status));
    let (size, bases, segments) = (human_size(status.bytes), status.bases, status.segments);
    lines.push(format!("size: {size} (copies of the state: {bases}, segments of the log: {segments})"));
    let check = status.last_test_restore.as_ref().map_or_else(|| "none yet".to_owned(), outcome);
    lines.push(format!("last test restore: {check}"));
    // A fault is told as an error behind all this.
    let passing = status.last_error.iter().filter(|failure| status.blocking_error.as_ref() != Some(failure));
    lines.extend(passing.map(|failure| format!("trouble: {failure}")));
    lines
}

/// The stretches of time of which each moment can be restored, and the gaps between them.
fn restorable(status: &ArchiveStatus) -> Vec<String> {
    let Some(newest) = status.windows.last() else { return vec!["restorable: nothing yet".to_owned()] };
    // Nothing may have changed since the last entry.
    let end = written_time(status.latest_restorable_ms.unwrap_or_default().max(newest.to.time_ms));
    let age = status.lag_ms.map_or_else(String::new, |lag| format!(" ({} ago)", passed(lag)));
    let mut next = status.windows.iter().skip(1);
    let mut lines = Vec::new();
    for window in &status.windows {
        let from = written_time(window.from.time_ms);
        if let Some(next) = next.next() {
            let (to, next) = (written_time(window.to.time_ms), written_time(next.from.time_ms));
            lines.push(format!("restorable from {from} to {to}"));
            lines.push(format!("gap: nothing between {to} and {next} can be restored"));
        } else {
            lines.push(format!("restorable from {from} to {end}{age}"));
        }
    }
    lines
}

/// The outcome of a test restore.
fn outcome(check: &TestRestore) -> String {
    let TestRestore { node_id, finished_ms, restored, keys, bytes, error: failure } = check;
    let made = format!("{} on node {node_id}", written_time(*finished_ms));
    if let Some(failure) = failure {
        return format!("{made}, failed: {failure}");
    }
    let revision = restored.map_or_else(String::new, |moment| format!("revision {}, ", moment.revision));
    format!("{made}, good: {revision}{}, from {}", counted(*keys, "key"), human_size(*bytes))
}

fn affects_backup(mismatch: &Mismatch) -> bool {
    mismatch.setting.starts_with("archive_")
}

/// The reasons for which an archive that is being written is not to be relied on.
fn troubles(status: &ArchiveStatus, now_ms: u64) -> Vec<Failure> {
    let mut troubles = Vec::new();
    if let Some(reason) = &status.stopped {
        troubles.push(Failure::failed("backup_stopped", format!("continuous backup has stopped: {reason}")));
    }
    for Mismatch { message, advice, .. } in status.mismatches.iter().filter(|it| affects_backup(it)) {
        troubles.push(Failure::failed("config_mismatch", message.as_str()).hint(advice.as_str()));
    }
    if let Some(fault) = &status.blocking_error {
        troubles.push(Failure::failed("backup_needs_attention", fault.as_str()));
    }
    if let Some(lag) = status.lag_ms.filter(|lag| *lag > LATEST_MS) {
        let message = match status.latest_restorable_ms {
            Some(_) => format!("the archive is late: it ends {} ago", passed(lag)),
            None => format!("nothing has been archived for {}", passed(lag)),
        };
        let hint = "the log of the leader says more; `kvorum status` names that node";
        let hint = status.last_error.as_deref().or(status.stopped.as_deref()).unwrap_or(hint);
        troubles.push(Failure::failed("backup_late", message).hint(hint));
    }
    let age = status.last_test_restore.as_ref().map(|check| now_ms.saturating_sub(check.finished_ms));
    match (spoiled(status), age) {
        (Some(failure), _) => troubles.push(failure),
        (None, Some(age)) if age > OLDEST_CHECK_MS => {
            let message = format!("the last test restore was {} ago", passed(age));
            let hint = "the nodes that do not lead make one each day; look at their logs";
            troubles.push(Failure::failed("backup_unverified", message).hint(hint));
        }
        (None, Some(_) | None) => {}
    }
    troubles
}

/// The failure of the last test restore, or that of an archive which can't be read.
fn spoiled(status: &ArchiveStatus) -> Option<Failure> {
    let id = status.cluster_id.as_deref().unwrap_or_default();
    let check = status.last_test_restore.as_ref().and_then(|check| check.error.as_ref());
    if let Some(failure) = check {
        let message = format!("the last test restore of cluster {id} failed: {failure}");
        let hint = "store a backup with `kvorum backup create` until it is mended";
        return Some(Failure::failed("backup_unverified", message).hint(hint));
    }
    let is_unreadable = status.windows.is_empty() && status.lag_ms.is_none();
    let failure = status.last_error.as_ref().filter(|_| is_unreadable)?;
    Some(Failure::failed(UNUSABLE, failure.as_str()))
}

/// Opens a target that is there.
pub(super) fn open(
    location: &str,
    key_file: Option<&Path>,
    unencrypted_until: Option<u64>,
) -> Result<Target, Failure> {
    let key = key_file.map(Key::read).transpose();
    let key = key.map_err(|error| Failure::new(Exit::Usage, "key_file", error.to_string()))?;
    // To open a folder that is missing would make it.
    if !Target::is_target(location) {
        return Err(nothing(format!("{location} is neither a folder nor a bucket")));
    }
    Target::open(location, key.map(|key| key.unsealed_until(unencrypted_until)))
        .map_err(|error| unusable(&error))
}

fn nothing(message: String) -> Failure {
    let hint = "name the target as it is in `archive_url` of the nodes";
    Failure::new(Exit::NotFound, UNUSABLE, message).hint(hint)
}

/// All clusters in an archive, the one that was alive last at the end.
async fn read(target: &Target) -> Result<Vec<ArchiveStatus>, Failure> {
    let mut found = Vec::new();
    for cluster in target.clusters().await.map_err(|error| unusable(&error))? {
        found.push(look(&target.archive(&cluster), target.location()).await);
    }
    if found.is_empty() {
        return Err(nothing(format!("there is no cluster in {}", target.location())));
    }
    found.sort_by_key(|status| status.latest_restorable_ms);
    Ok(found)
}

fn unusable(error: &ArchiveError) -> Failure {
    Failure::failed(UNUSABLE, error.to_string())
}

/// The archive of one cluster. A part that can't be read hides neither the rest nor the other clusters.
async fn look(archive: &Archive, target: &str) -> ArchiveStatus {
    let mut status = ArchiveStatus {
        cluster_id: Some(archive.cluster_id().to_owned()),
        target: Some(target.to_owned()),
        ..ArchiveStatus::default()
    };
    match archive.survey().await {
        Err(error) => status.last_error = Some(error.to_string()),
        Ok(survey) => {
            status.windows = survey.windows.iter().map(window).collect();
            status.latest_restorable_ms = status.windows.last().map(|window| window.to.time_ms);
            status.lag_ms = status.latest_restorable_ms.map(|last| now_ms().saturating_sub(last));
            (status.bases, status.segments, status.bytes) = (survey.bases, survey.segments, survey.bytes);
        }
    }
    match archive.last_check().await {
        Ok(check) => status.last_test_restore = check.and_then(test_restore),
        Err(error) => status.last_error = status.last_error.or_else(|| Some(error.to_string())),
    }
    status
}

fn window(Window { from, to }: &Window) -> ArchiveWindow {
    ArchiveWindow { from: moment(from), to: moment(to) }
}

fn moment(position: &Position) -> ArchiveMoment {
    ArchiveMoment { revision: position.revision, time_ms: position.time_ms }
}

fn test_restore(check: Check) -> Option<TestRestore> {
    Some(TestRestore {
        node_id: check.node_id,
        finished_ms: check.finished_ms?,
        restored: check.end.as_ref().map(moment),
        keys: check.keys,
        bytes: check.bytes,
        error: check.error,
    })
}

#[cfg(test)]
mod tests;
