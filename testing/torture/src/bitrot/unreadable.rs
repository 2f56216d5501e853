//! Measures data loss when nodes fail to repair themselves.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::history::{Operation, Outcome, Step};

/// Maximum number of keys checked.
const MAX_KEYS: usize = 300;
/// Timeout of one read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Describes how many of the keys written by `operations` are unreadable on every node. Nothing else writes
/// these keys.
pub(super) async fn describe_unreadable(cluster: &Cluster, operations: &[Operation]) -> String {
    let done = operations.iter().filter(|operation| matches!(operation.outcome, Outcome::Done { .. }));
    let steps = done.flat_map(|operation| operation.request.steps());
    let keys = steps.filter(|step| matches!(step, Step::Put { .. })).map(Step::key);
    let (mut checked, mut missing) = (0, 0);
    for key in keys.take(MAX_KEYS) {
        checked += 1;
        if !is_readable(cluster, key).await {
            missing += 1;
        }
    }
    format!("{missing} of {checked} acknowledged keys are unreadable on every node")
}

async fn is_readable(cluster: &Cluster, key: &str) -> bool {
    let path = format!("/v1/kv/{key}?consistency=local");
    for node in cluster.nodes().filter(|node| node.is_responsive()) {
        let response = cluster.http.get(node.direct(), &path, READ_TIMEOUT).await;
        if response.is_ok_and(|response| response.status == 200) {
            return true;
        }
    }
    false
}
