//! Keeps `kvorum recover` from dropping writes that the archive has.

use kvorum::recovery::archive_check::{ArchiveComparison, LaterState, compare_archive};
use kvorum::recovery::{Plan, RecoveryError};
use kvorum::store::data_dir::ArchiveLocation;
use kvorum_config::{ArchiveConfig, ETCD_NODE_DIR, etcd_data_dir};
use kvorum_units::{format_time, shell_quote, shell_quote_path};

use super::progress::with_progress;
use super::runtime::block_on;

/// An archive, and what it has that the survivors lack.
pub(super) struct ArchiveFinding {
    location: ArchiveLocation,
    comparison: ArchiveComparison,
}

impl ArchiveFinding {
    /// Compares `plan` with the `configured` archive, or else with the one that a survivor has recorded. A later state is
    /// restored for a test if it `may_object`.
    pub(super) fn gather(
        plan: &Plan,
        configured: Option<&ArchiveConfig>,
        may_object: bool,
    ) -> Result<Option<Self>, RecoveryError> {
        let mut nodes = [plan.chosen()].into_iter().chain(&plan.survivors);
        let recorded = nodes.find_map(|node| ArchiveLocation::load(&node.data));
        let Some(mut location) = configured.map(ArchiveLocation::of).or(recorded.clone()) else {
            return Ok(None);
        };
        // The variable with the URL may come without the one for the key.
        if let Some(recorded) = recorded.filter(|it| it.url == location.url) {
            location.key_file = location.key_file.or(recorded.key_file);
        }

        let comparison = match block_on(compare_archive(&location, plan))? {
            ArchiveComparison::Ahead(later) if may_object => {
                with_progress(|progress| block_on(later.test_restore(plan, progress)))?
            }
            comparison @ (ArchiveComparison::Ahead(_)
            | ArchiveComparison::LaterEntries
            | ArchiveComparison::NotAhead
            | ArchiveComparison::Unrestorable(_)
            | ArchiveComparison::Unreadable(_)) => comparison,
        };
        Ok(Some(Self { location, comparison }))
    }

    /// Returns whether the archive has a later revision, if it is readable.
    pub(super) fn is_ahead(&self) -> Option<bool> {
        match self.comparison {
            ArchiveComparison::Ahead(_) => Some(true),
            ArchiveComparison::LaterEntries | ArchiveComparison::NotAhead => Some(false),
            ArchiveComparison::Unrestorable(_) | ArchiveComparison::Unreadable(_) => None,
        }
    }

    /// Returns whether the archive proves that the survivors lack committed entries.
    pub(super) fn has_later_entries(&self) -> bool {
        self.comparison.has_later_entries()
    }

    /// Returns a line for the report.
    pub(super) fn line(&self) -> String {
        let url = &self.location.url;
        match &self.comparison {
            ArchiveComparison::Ahead(LaterState { end, .. }) => format!(
                "The archive is ahead: it ends at entry {}, with revision {} of {}.",
                end.index - 1,
                end.revision,
                format_time(end.time_ms)
            ),
            ArchiveComparison::LaterEntries => format!(
                "The archive in {url} has no later revision. Its later entries can only concern leases, users, roles and members."
            ),
            ArchiveComparison::NotAhead => format!("The archive in {url} has no later entries."),
            ArchiveComparison::Unrestorable(error) => {
                format!("The archive in {url} has later entries, but they cannot be restored: {error}.")
            }
            ArchiveComparison::Unreadable(error) => format!(
                "The archive in {url} may have later writes, but cannot be read: {error}. If it only lacks credentials or a mount, provide those, and check with `kvorum restore --dry-run` before you start this node."
            ),
        }
    }

    /// Returns the refusal to execute `plan`, if a later revision can be restored.
    pub(super) fn objection(&self, plan: &Plan) -> Option<RecoveryError> {
        let ArchiveComparison::Ahead(LaterState { timeline, end, is_truncated, shared_revision }) =
            &self.comparison
        else {
            return None;
        };
        let data = &plan.chosen().data;
        let dir = shell_quote_path(etcd_data_dir(data.root()));

        let mut command = vec![format!(
            "kvorum restore --from {} --cluster {}",
            shell_quote(&self.location.url),
            timeline.cluster_id()
        )];
        command.extend(
            self.location.key_file.as_deref().map(|file| format!("--key-file {}", shell_quote(file))),
        );
        command.extend(is_truncated.then(|| format!("--to-revision {}", end.revision)));
        command.push(format!("--id {} --data-dir {dir}", data.node_id()));

        let message = format!(
            "a recovery would lose the writes after revision {shared_revision}, but the archive can be restored to revision {}",
            end.revision
        );
        let has_etcd_flags = data.root().ends_with(ETCD_NODE_DIR);
        let hint = format!(
            "move {dir} aside, and run `{}`{}. To recover without those writes, add --ignore-archive",
            command.join(" "),
            if has_etcd_flags { "; then start the member once with --force-new-cluster" } else { "" }
        );
        Some(RecoveryError::new("archive_ahead", message).hint(hint))
    }
}
