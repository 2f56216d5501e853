//! The reports on a node to whoever supervises its process.
//!
//! The supervisor is told that a long start or end goes on, when the node serves, and then every ten seconds
//! how it is. That comes only if Raft answers, so that a node whose Raft hangs is started again. A node
//! counts as started once it answers reads; one that needs `kvorum init` first says so at once, and one
//! without a majority after 30 seconds.

use std::sync::Arc;
use std::time::Duration;

use crate::consensus::Consensus;
use crate::node::sd_notify::{self, News};

/// How long the supervisor waits for a node that does not serve yet. Without a majority none does, so that
/// somebody who starts one node after the other would wait for ever.
const PATIENCE: Duration = Duration::from_secs(30);
/// Pause between two looks until then.
const POLL: Duration = Duration::from_millis(100);

/// Tells the supervisor when the node serves, and from then on how it is, as long as Raft answers.
/// `finds_cluster` is true for a node that comes to a cluster without its operator.
pub(super) async fn run(consensus: Arc<Consensus>, finds_cluster: bool) {
    if !sd_notify::is_there() {
        return;
    }
    let _ = tokio::time::timeout(PATIENCE, sd_notify::attend(served(&consensus, finds_cluster))).await;
    loop {
        let trouble = consensus.ready().await.err().map(|error| error.to_string());
        // Only Raft itself can answer this, so that nothing is heard of a node whose Raft hangs.
        if consensus.node.is_initialized().await.is_ok() {
            sd_notify::tell(News::Up(trouble.as_deref().unwrap_or("serving")));
        }
        tokio::time::sleep(sd_notify::pause()).await;
    }
}

/// Waits until the node answers reads. For one whose operator has still to make or enlarge a cluster, nobody
/// should wait: it may have to run before that.
async fn served(consensus: &Consensus, finds_cluster: bool) {
    loop {
        let has_cluster = finds_cluster || consensus.node.is_initialized().await.unwrap_or(false);
        if !has_cluster || consensus.ready().await.is_ok() {
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}
