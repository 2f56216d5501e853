//! Watches the keys of a lock for their deletion.
//!
//! Invariant: a holder's key counts as gone only if a watch has reported its deletion, or a linearizable read has
//! not found it with its create revision. No error counts, because the lease decides how long a holder may go on
//! without the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::select_all;

use super::Ownership;
use crate::request::{INITIAL_BACKOFF, MAX_BACKOFF, jittered};
use crate::{Client, Error, EventKind, ListOptions, Range, WatchMessage, WatchOptions};

/// How long a holder relies on one watch before it reads its key again. This bounds the delay if all watches are
/// silent, as behind one load balancer, and spreads out the watches that a failover has moved to the same node.
const WATCH_LIFETIME: Duration = Duration::from_secs(15);

/// Returns the indices of a majority of the endpoints, starting with the preferred one.
///
/// A frozen node keeps a watch open and silent. Any majority includes a node of the quorum that deletes a key.
fn majority(client: &Client) -> impl Iterator<Item = usize> {
    let count = client.endpoints.len();
    let first = client.preferred.load(Ordering::Relaxed);
    (0..=count / 2).map(move |offset| (first + offset) % count)
}

/// Returns a client that tries the endpoint at `index` first.
fn starting_at(client: &Client, index: usize) -> Client {
    Client { preferred: Arc::new(AtomicUsize::new(index)), ..client.clone() }
}

/// Waits until a key in `range` is deleted after `revision`.
pub(super) async fn wait_for_deletion(client: &Client, range: Range, revision: i64) -> Result<(), Error> {
    let watch = |index| Box::pin(watch_for_deletion(starting_at(client, index), range.clone(), revision));
    let (outcome, ..) = select_all(majority(client).map(watch)).await;
    outcome
}

/// Like [`wait_for_deletion`], with a single watch.
async fn watch_for_deletion(client: Client, range: Range, revision: i64) -> Result<(), Error> {
    let mut watch = client.watch(WatchOptions {
        range,
        from_revision: Some(revision + 1),
        only: Some(EventKind::Delete),
        ..WatchOptions::default()
    });
    while !matches!(watch.message().await?, WatchMessage::Change { .. }) {}
    Ok(())
}

/// Waits until the key of `held` is gone.
pub(super) async fn wait_until_gone(client: &Client, held: &Ownership) {
    select_all(majority(client).map(|index| Box::pin(wait_on_endpoint(client, index, held)))).await;
}

/// Waits until the key of `held` is gone, on the endpoint at `index` whenever that one responds.
async fn wait_on_endpoint(client: &Client, index: usize, held: &Ownership) {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        match tokio::time::timeout(WATCH_LIFETIME, read_and_watch(starting_at(client, index), held)).await {
            Ok(Ok(())) => return,
            // The next read shows what the watch has missed, also after a compaction or a restore.
            Ok(Err(_)) => {
                tokio::time::sleep(jittered(backoff)).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            }
            Err(_) => backoff = INITIAL_BACKOFF,
        }
    }
}

/// Returns `Ok` once the key of `held` is gone.
async fn read_and_watch(client: Client, held: &Ownership) -> Result<(), Error> {
    let range = Range::Key(held.key.clone());
    let options = ListOptions { range: range.clone(), keys_only: true, ..ListOptions::default() };
    let page = client.list(&options, None).await?;

    // A key that was deleted and written again has lost its place in the queue.
    if page.items.iter().any(|item| item.key == held.key && item.create_revision == held.revision) {
        watch_for_deletion(client, range, page.revision).await?;
    }
    Ok(())
}
