//! Counts how often deferred commits and thrifty replication have acted, so that a report shows whether they were tested.
//!
//! Thrifty replication needs acknowledgements within 4 ms, which a loop device on a disk may never achieve. So
//! `./test.sh torture` has one run with its disks in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use kvorum_harness::http::HttpRequest;

use super::Recorded;
use super::network::Network;
use super::session::Shared;

/// Samples the nodes' metrics until the workload stops. What a node counts just before it dies is lost.
pub(super) async fn count(shared: Arc<Shared>) -> Recorded {
    let (mut network, mut last, mut recorded) =
        (Network::new(Arc::clone(&shared)), BTreeMap::new(), Recorded::default());
    while shared.is_running() {
        let endpoints = Arc::clone(&shared.endpoints.borrow());
        for endpoint in endpoints.iter() {
            let request = HttpRequest::new(Method::GET, "/metrics/prometheus");
            let Ok(response) = network.send_http(endpoint, request).await else { continue };
            let text = String::from_utf8_lossy(&response.body);
            let counters = text.lines().filter_map(|line| {
                let (kind, value) = line.strip_prefix("kvorum_deferred_")?.split_once("_total ")?;
                Some((format!("replication.deferred_{kind}"), value.parse::<u64>().ok()?))
            });
            for (name, value) in counters {
                // A restart resets the counter.
                let before =
                    last.insert((endpoint.node, name.clone()), value).filter(|before| *before <= value);
                *recorded.counts.entry(name).or_default() += value - before.unwrap_or(0);
            }
        }
        shared.sleep(Duration::from_secs(1)).await;
    }
    recorded
}
