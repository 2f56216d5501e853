//! The data that is left when nodes do not mend themselves.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::history::{Operation, Outcome, Step};

/// Keys that are looked for at most.
const KEYS: usize = 300;
/// How long a node may take to answer.
const LIMIT: Duration = Duration::from_secs(2);

/// Says how many of the keys that these calls wrote can be read on no node. Nothing else writes them.
pub(super) async fn unreadable(cluster: &Cluster, operations: &[Operation]) -> String {
    let done = operations.iter().filter(|operation| matches!(operation.outcome, Outcome::Done { .. }));
    let steps = done.flat_map(|operation| operation.call.steps());
    let keys = steps.filter(|step| matches!(step, Step::Put { .. })).map(Step::key);
    let (mut looked, mut missing) = (0, 0);
    for key in keys.take(KEYS) {
        looked += 1;
        if !is_readable(cluster, key).await {
            missing += 1;
        }
    }
    format!("{missing} of {looked} acknowledged keys can be read on no node")
}

async fn is_readable(cluster: &Cluster, key: &str) -> bool {
    let path = format!("/v1/kv/{key}?consistency=local");
    for node in cluster.nodes().filter(|node| node.is_responsive()) {
        let answer = cluster.http.get(node.direct(), &path, LIMIT).await;
        if answer.is_ok_and(|answer| answer.status == 200) {
            return true;
        }
    }
    false
}
