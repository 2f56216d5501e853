//! Deletes a prefix in several revisions: a page of keys in each, or a single key.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_client::{Client, Deleted, Error, ErrorCode, Item, ListOptions, Range};
use serde_json::json;

use super::delete_range;
use crate::failure::Failure;
use crate::history::ReusableOptions;
use crate::one_per_revision::SplitKeys;
use crate::output::Io;
use crate::signals::{StopSignal, StopSignals};

/// Number of single keys whose deletions are in flight, and so can share an fsync.
const MAX_KEYS_IN_FLIGHT: usize = 32;
/// Number of revisions after which `--compact` first compacts, so that a full disk is freed within seconds. It then
/// doubles, because each compaction rewrites files.
const FIRST_COMPACTION_REVISIONS: u64 = 4_096;
/// Number of compactions in a row after which `--compact` gives up if it can still delete nothing.
const MAX_SPACE_ATTEMPTS: u32 = 30;
/// The members measure their disks at this interval.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of times that a request with an unknown outcome is sent again.
const MAX_RETRIES: u32 = 3;

/// The deletion of the keys that have a prefix.
pub(super) struct ChunkedDeletion<'a> {
    pub(super) client: &'a Client,
    pub(super) prefix: &'a Bytes,
    pub(super) split: SplitKeys,
    /// Whether to free the keys' disk space on the way.
    pub(super) compacts: bool,
}

/// What a deletion has done so far.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) deleted: u64,
    /// From the first to the last revision that has deleted a key.
    pub(super) revisions: Option<RangeInclusive<i64>>,
    /// The latest revision in any response.
    pub(super) store_revision: i64,
    completed_chunks: u64,
    /// Number of chunks that were sent, and may or may not have been deleted.
    unresolved_chunks: usize,
    has_compacted: bool,
}

impl Progress {
    /// Records a response. They arrive in any order.
    fn record(&mut self, Deleted { revision, deleted }: Deleted) {
        self.deleted += deleted;
        self.completed_chunks += 1;
        self.store_revision = self.store_revision.max(revision);
        if deleted > 0 {
            let (first, last) =
                self.revisions.take().map_or((revision, revision), RangeInclusive::into_inner);
            self.revisions = Some(first.min(revision)..=last.max(revision));
        }
    }
}

/// Why a scan of the prefix has ended before its last key.
enum Halt {
    Interrupted,
    CompactionDue,
    Failed(Error),
}

impl ChunkedDeletion<'_> {
    /// Deletes the keys. After a signal, it waits for the deletions in flight, unless a second signal arrives.
    ///
    /// # Errors
    /// A [`Failure`] that says what was deleted. The command that undoes that has then been printed, if there is one.
    pub(super) async fn run(
        &self,
        signals: &mut StopSignals,
        undo_options: &ReusableOptions,
        io: &mut Io<'_>,
    ) -> Result<Progress, Failure> {
        let mut progress = Progress::default();
        let is_interrupted = AtomicBool::new(false);
        let has_terminal = io.err_is_terminal;
        let second_signal = async {
            // Under `nohup`, the command has no terminal, and is meant to outlive it.
            while signals.next().await == StopSignal::Hangup && !has_terminal {}
            is_interrupted.store(true, Ordering::Relaxed);
            signals.next().await;
        };
        let result = tokio::select! {
            biased;
            () = second_signal => Err(interrupted()),
            result = self.delete_all(&mut progress, &is_interrupted) => result,
        };
        let Err(failure) = result else { return Ok(progress) };

        // A compaction removes the history that an undo needs.
        if !progress.has_compacted
            && let Some(revisions) = progress.revisions.clone()
        {
            undo_options.print_undo_hint(self.prefix, revisions, false, io)?;
        }
        Err(with_progress(failure, &progress))
    }

    async fn delete_all(&self, progress: &mut Progress, is_interrupted: &AtomicBool) -> Result<(), Failure> {
        let mut fruitless_scans = 0;
        loop {
            let deleted_before = progress.deleted;
            let scanned = self.delete_pages(progress, is_interrupted).await;
            fruitless_scans = if progress.deleted > deleted_before { 0 } else { fruitless_scans + 1 };
            let may_free_space = self.compacts && fruitless_scans <= MAX_SPACE_ATTEMPTS;
            match scanned {
                Ok(()) if !self.compacts => return Ok(()),
                // A compaction cannot be undone, so none begins after a signal.
                _ if is_interrupted.load(Ordering::Relaxed) => return Err(interrupted()),
                Ok(()) => return self.compact(progress).await,
                Err(Halt::Interrupted) => return Err(interrupted()),
                Err(Halt::CompactionDue) => self.compact(progress).await?,
                // A compaction has overtaken the scan, as kube-apiserver's does every five minutes.
                Err(Halt::Failed(error)) if error.code() == ErrorCode::Compacted && fruitless_scans == 0 => {}
                Err(Halt::Failed(error)) if lacks_space(&error) && may_free_space => {
                    self.compact(progress).await?;
                    tokio::time::sleep(SPACE_RETRY_INTERVAL).await;
                }
                Err(Halt::Failed(error)) => return Err(error.into()),
            }
        }
    }

    async fn compact(&self, progress: &mut Progress) -> Result<(), Failure> {
        let had_compacted = std::mem::replace(&mut progress.has_compacted, true);
        let mut result = self.client.compact(progress.store_revision, true).await;
        let was_unknown = result.as_ref().is_err_and(is_unknown);
        for _ in 0..MAX_RETRIES {
            if result.as_ref().is_err_and(is_unknown) {
                result = self.client.compact(progress.store_revision, true).await;
            }
        }
        match result {
            // The space is then freed in the background.
            Ok(_) | Err(Error::Timeout { .. }) => Ok(()),
            Err(error) if error.code() == ErrorCode::Compacted => Ok(()),
            Err(error) => {
                progress.has_compacted = had_compacted || was_unknown;
                Err(error.into())
            }
        }
    }

    /// Deletes the keys that have the prefix now.
    async fn delete_pages(&self, progress: &mut Progress, is_interrupted: &AtomicBool) -> Result<(), Halt> {
        let range = Range::Prefix(self.prefix.clone());
        let mut scan = self.client.scan(ListOptions { range, keys_only: true, ..ListOptions::default() });
        let deleted_before = progress.deleted;
        let compact_at = FIRST_COMPACTION_REVISIONS + 2 * progress.completed_chunks;
        let should_halt = |progress: &Progress| {
            if is_interrupted.load(Ordering::Relaxed) {
                return Some(Halt::Interrupted);
            }
            (self.compacts && progress.completed_chunks >= compact_at).then_some(Halt::CompactionDue)
        };
        loop {
            let page = scan.next_page().await.map_err(Halt::Failed)?;
            progress.store_revision = progress.store_revision.max(scan.revision().unwrap_or_default());
            let Some(page) = page else { return Ok(()) };
            self.delete_page(&page, progress, deleted_before, should_halt).await?;
        }
    }

    /// Deletes the keys of `page`, and leaves no request in flight. `deleted_before` is the count at the scan's start.
    async fn delete_page(
        &self,
        page: &[Item],
        progress: &mut Progress,
        deleted_before: u64,
        should_halt: impl Fn(&Progress) -> Option<Halt>,
    ) -> Result<(), Halt> {
        // Send the keys that need their own revision singly and concurrently, and each run of others as one chunk.
        let is_split = |item: &Item| self.split.contains(&item.key);
        let max_in_flight = if page.iter().any(is_split) { MAX_KEYS_IN_FLIGHT } else { 1 };
        let mut unsent: Vec<_> = page.chunk_by(|one, next| !is_split(one) && !is_split(next)).rev().collect();
        let mut in_flight = FuturesUnordered::new();
        let mut halt = None;

        loop {
            // After a halt, send nothing more, but still wait for the requests in flight.
            halt = halt.or_else(|| should_halt(progress));
            while halt.is_none()
                && in_flight.len() < max_in_flight
                && let Some(chunk) = unsent.pop()
            {
                progress.unresolved_chunks += 1;
                in_flight.push(async move { (chunk, self.delete_chunk(chunk).await) });
            }

            // A chunk whose outcome is unknown stays unresolved, because it may still be deleted.
            let Some((chunk, result)) = in_flight.next().await else { return halt.map_or(Ok(()), Err) };
            if !result.as_ref().is_err_and(is_unknown) {
                progress.unresolved_chunks -= 1;
            }

            // Once there is something to compact, the last of the disk space is left to that.
            let should_compact = self.compacts && progress.deleted > deleted_before;
            let needs_smaller_chunk = |error: &Error| {
                error.code() == ErrorCode::DeletionTooLarge
                    || (error.code() == ErrorCode::InsufficientSpace && !should_compact)
            };
            match result {
                Ok(deleted) => progress.record(deleted),
                Err(error) if needs_smaller_chunk(&error) && chunk.len() > 1 => {
                    let (front, back) = chunk.split_at(chunk.len() / 2);
                    unsent.extend([back, front]);
                }
                Err(error) => halt = halt.or(Some(Halt::Failed(error))),
            }
        }
    }

    /// Deletes from the first to the last key of `chunk`. A retry has the same idempotency key, so it is counted once,
    /// and does not delete a key that was created again meanwhile.
    async fn delete_chunk(&self, chunk: &[Item]) -> Result<Deleted, Error> {
        let (first, last) = chunk.first().zip(chunk.last()).expect("no chunk is empty");
        let after_last = [last.key.as_ref(), &[0]].concat();
        let range = Range::Between { start: Some(first.key.clone()), end: Some(after_last.into()) };
        let mut result = delete_range(self.client, range.clone(), None).await;
        for _ in 0..MAX_RETRIES {
            let Err(Error::OutcomeUnknown { idempotency_key: Some(key), .. }) = &result else { break };
            let retried = delete_range(self.client, range.clone(), Some(key.clone())).await;
            // Any other error leaves the outcome unknown. After this one, the next scan shows which keys are left.
            if retried.as_ref().err().is_none_or(|error| self.compacts && lacks_space(error)) {
                result = retried;
            }
        }
        result
    }
}

fn lacks_space(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::InsufficientSpace | ErrorCode::NoSpace)
}

fn is_unknown(error: &Error) -> bool {
    matches!(error, Error::OutcomeUnknown { .. })
}

fn interrupted() -> Failure {
    Failure::failed("interrupted", "interrupted")
}

/// Adds to `failure` what was deleted.
fn with_progress(failure: Failure, progress: &Progress) -> Failure {
    let mut context = match &progress.revisions {
        Some(revisions) => {
            format!("deleted {} (revisions {} to {})", progress.deleted, revisions.start(), revisions.end())
        }
        None => "deleted 0".to_owned(),
    };
    if progress.unresolved_chunks > 0 {
        context.push_str(", and possibly more at other revisions");
    }
    if progress.has_compacted {
        context.push_str("; history was compacted, so this cannot be undone");
    }
    let failure = failure.with_context(&context).with_details(json!({ "deleted": progress.deleted }));
    if failure.is_outcome_unknown() || failure.has_code("interrupted") {
        return failure.hint("run the same command again to delete the rest");
    }
    failure
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Request, Step};

    use super::*;
    use crate::testing::{Captured, message};

    /// Starts a node with `keys` keys, at revision 10. `intercept` may answer in its place, given the number of keys
    /// deleted so far.
    async fn node(
        keys: u64,
        mut intercept: impl FnMut(&Request, u64) -> Option<Step> + Send + 'static,
    ) -> MockServer {
        let mut deleted = 0;
        MockServer::start(move |request| {
            if let Some(step) = intercept(request, deleted) {
                return step;
            }
            deleted += u64::from(is_deletion(request));
            let revision = 10 + deleted;
            let body = if is_deletion(request) {
                let results = json!([{"delete": {"revision": revision, "deleted": 1}}]);
                json!({"revision": revision, "succeeded": true, "results": results})
            } else if request.body.is_empty() {
                let item = |n| json!({"key": format!("p/{n:05}"), "create_revision": 2, "mod_revision": 2, "version": 1});
                json!({"revision": revision, "items": (deleted..keys).map(item).collect::<Vec<_>>(), "more": false})
            } else {
                json!({"revision": revision, "compacted_revision": revision})
            };
            Step::reply(200, body.to_string())
        })
        .await
    }

    fn is_deletion(request: &Request) -> bool {
        String::from_utf8_lossy(&request.body).contains("delete")
    }

    /// Deletes 5,000 keys with `--compact`, until a signal after `signal_at`. Returns the number of deletions, the error
    /// and standard error.
    async fn interrupt(signal_at: u64) -> (usize, String, String) {
        let (signal, signals) = tokio::sync::mpsc::channel(1);
        let node = node(5_000, move |_, deleted| {
            if deleted == signal_at {
                signal.try_send(StopSignal::Interrupt).unwrap();
            }
            None
        })
        .await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let deletion =
            ChunkedDeletion { client: &client, prefix: &"p/".into(), split: SplitKeys::ALL, compacts: true };
        let mut captured = Captured::default();
        let result = deletion
            .run(&mut StopSignals::scripted(signals), &ReusableOptions::default(), &mut captured.io())
            .await;
        let deletions = node.requests().into_iter().filter(is_deletion).count();
        (deletions, message(&result.unwrap_err()).to_owned(), captured.err().to_owned())
    }

    #[tokio::test]
    async fn interrupted_deletion_counts_those_in_flight_and_prints_the_undo_command() {
        let (deletions, error, notices) = interrupt(100).await;
        assert!(deletions <= 100 + MAX_KEYS_IN_FLIGHT, "{deletions}");
        let last = 10 + deletions;
        assert_eq!(error, format!("interrupted; deleted {deletions} (revisions 11 to {last})"));
        assert!(notices.contains(&format!("--since 10 --until {last}")), "{notices}");
    }

    #[tokio::test]
    async fn long_deletion_compacts_on_the_way_and_then_offers_no_undo() {
        let (_, error, notices) = interrupt(4_500).await;
        assert!(error.ends_with("cannot be undone"), "{error}");
        assert_eq!(notices, "");
    }

    #[tokio::test]
    async fn deletion_with_an_unknown_outcome_is_retried_with_its_idempotency_key() {
        // The client gives up when its own retry is rejected.
        let mut faults = [Step::error(504, "outcome_unknown"), Step::error(507, "no_space")].into_iter();
        let node = node(1, move |request, _| is_deletion(request).then(|| faults.next())?).await;
        let mut captured = Captured::default();
        captured.run(&node, &["del", "--prefix", "--one-per-revision", "p/"]).await;
        assert_eq!(captured.out(), "deleted 1 (revision 11)\n", "{}", captured.err());
        let deletions = node.requests().into_iter().filter(is_deletion);
        let keys: Vec<_> =
            deletions.map(|request| request.header("idempotency-key").unwrap().to_owned()).collect();
        assert_eq!(keys, [keys[0].as_str(); 3]);
    }
}
