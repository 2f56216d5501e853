//! `export --dir`: writes the keys under a prefix, at one revision, as one file each.
//!
//! The keys are read twice: first their names, to check that each can be a file, and then their values, of which
//! one page is in memory. No file changes until all values have been read.

use std::path::Path;

use bytes::Bytes;
use kvorum_client::{Client, ListOptions, Range, Scan};
use serde_json::json;

use super::directory_plan::Plan;
use super::directory_writer::Writer;
use crate::failure::Failure;
use crate::key_files::check_directory;
use crate::output::{Io, Object, escape, key_json, pluralize};
use crate::signals::StopSignals;

/// What to export, and where.
pub(super) struct DirectoryExport<'a> {
    pub(super) prefix: Bytes,
    pub(super) revision: Option<i64>,
    pub(super) dir: &'a Path,
    pub(super) prune: bool,
}

impl<'a> DirectoryExport<'a> {
    pub(super) async fn run(&self, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
        // A prefix that is cut short would rename every file, and prune the old ones.
        if self.prune && !self.prefix.is_empty() && !self.prefix.ends_with(b"/") {
            return Err(Failure::usage("--prune needs a prefix that ends in /"));
        }
        check_directory(self.dir)?;

        // Dropping the writer removes its temporary files. A signal does not interrupt the commit.
        let mut stop = StopSignals::new()?;
        io.stage_on_terminal("exporting");
        let staged = tokio::select! {
            staged = self.stage(client, io) => staged,
            _ = stop.next() => Err(Failure::failed("interrupted", "interrupted; no file was changed")),
        };
        io.clear_progress();
        let (plan, writer, revision) = staged?;
        let written = writer.count();
        writer.commit(&plan).map_err(|failure| failure.with_context("some files may have changed"))?;

        report(&plan, written, revision, io)
    }

    /// Checks all keys, and writes those that differ to temporary files. Also returns the revision.
    async fn stage(&self, client: &Client, io: &mut Io<'_>) -> Result<(Plan<'a>, Writer<'a>, i64), Failure> {
        let mut plan = Plan::new(self.dir, self.prefix.clone());
        let mut names = self.scan(client, self.revision, true);
        while let Some(page) = names.next_page().await? {
            for item in &page {
                plan.add(item);
            }
        }
        let revision = names.revision().unwrap_or_default();

        plan.check_names()?;
        if self.prune && plan.count() == 0 {
            let message = format!(
                "\"{}\" has no keys to export, so --prune would delete all files",
                escape(&self.prefix)
            );
            return Err(Failure::failed("input", message).hint("check the prefix and the cluster"));
        }

        let mut writer = Writer::open(self.dir).map_err(|error| Failure::cannot_write(self.dir, error))?;
        if self.prune {
            plan.find_stale()?;
        }
        plan.check_directory(self.prune)?;

        let mut values = self.scan(client, Some(revision), false);
        let mut keys = 0;
        while let Some(page) = values.next_page().await? {
            for item in &page {
                let Some(file) = plan.file_of(&item.key) else { continue };
                let value = item.value.as_deref().unwrap_or_default();
                writer
                    .stage(file, value)
                    .map_err(|error| Failure::cannot_write(&self.dir.join(file), error))?;
                keys += 1;
            }
            io.detail(&pluralize(keys, "key"));
        }
        Ok((plan, writer, revision))
    }

    fn scan(&self, client: &Client, revision: Option<i64>, keys_only: bool) -> Scan {
        let range = if self.prefix.is_empty() { Range::All } else { Range::Prefix(self.prefix.clone()) };
        client.scan(ListOptions { range, revision, keys_only, ..ListOptions::default() })
    }
}

fn report(plan: &Plan<'_>, written: u64, revision: i64, io: &mut Io<'_>) -> Result<(), Failure> {
    let exported = plan.count();
    let removed = plan.stale.values().filter(|kind| !kind.is_dir()).count();
    if io.is_json() {
        let done =
            json!({ "exported": exported, "revision": revision, "written": written, "removed": removed });
        let leased: Vec<_> = plan.leased.iter().map(key_json).collect();
        return io.json(&Object::new(done).with("leased_skipped", leased));
    }

    for key in &plan.leased {
        io.notice(&format!("skipped {}: it has a lease", escape(key)));
    }
    for (path, _) in plan.stale.iter().filter(|(_, kind)| !kind.is_dir()) {
        io.notice(&format!("removed {}", path.display()));
    }
    let keys = pluralize(exported, "key");
    let files = pluralize(written, "file");
    io.line(&format!("exported {keys} at revision {revision}: {files} written, {removed} removed"))
}
