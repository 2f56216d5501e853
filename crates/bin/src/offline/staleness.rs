//! Tells the operator of `kvorum recover` how old a survivor's data is, and whether the archive has more.

use std::path::Path;
use std::time::Duration;

use kvorum::backups::last_revision_time;
use kvorum::store::data_dir::ClusterId;
use kvorum::store::replay;
use kvorum_archive::{Position, Target};
use kvorum_config::ArchiveConfig;
use kvorum_units::format_time;

/// How long to wait for the archive, which may have been lost with the cluster.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Describes when the member of `cluster` in `dir` last had a write, if it has recorded that.
pub(super) fn last_write(dir: &Path, cluster: ClusterId) -> Option<String> {
    let mark = last_revision_time(dir, cluster)?;
    Some(format!("  last recorded write: revision {} at {}", mark.revision, format_time(mark.time_ms)))
}

/// Compares the archive of `cluster` with a log that ends at `last_index`. Returns whether the archive is ahead, if it
/// is readable, and a line for the report.
pub(super) fn compare_archive(
    config: &ArchiveConfig,
    cluster: ClusterId,
    last_index: u64,
) -> (Option<bool>, String) {
    let location = Target::redact(&config.target);
    match archive_end(config, cluster) {
        // A position has the index of the next entry.
        Ok(Position { index, revision, time_ms }) if index > last_index + 1 => {
            let last = index - 1;
            let time = format_time(time_ms);
            let line = format!(
                "The archive is ahead: it ends at entry {last}, with revision {revision} of {time}. If that is after the last write above, use `kvorum restore --from {location}` instead."
            );
            (Some(true), line)
        }
        Ok(_) => (Some(false), format!("The archive in {location} has no later entries.")),
        Err(error) => {
            (None, format!("The archive in {location} may have later writes, but cannot be read: {error}"))
        }
    }
}

fn archive_end(config: &ArchiveConfig, cluster: ClusterId) -> Result<Position, Box<dyn std::error::Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let end = runtime.block_on(async {
        let archive = Target::open(&config.target, config.key.clone())?.archive(&cluster.to_string());
        let read = tokio::time::timeout(ARCHIVE_TIMEOUT, replay::end_of(&archive)).await;
        let found = read.map_err(|_| format!("it did not respond within {ARCHIVE_TIMEOUT:?}"))?;
        match found? {
            (Some(end), None) => Ok(end),
            (_, error) => Err(error.unwrap_or_else(|| "it has no backup of this cluster".to_owned()).into()),
        }
    });
    // Do not wait for a name lookup or a file system that hangs.
    runtime.shutdown_background();
    end
}
