//! Background write load that records acknowledged writes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvorum_harness::rng::SeededRng;
use tokio::task::JoinHandle;

use super::http::Http;
use super::{POLL_INTERVAL, WAIT_TIMEOUT, eventually};

/// Delay between a writer's requests. Without it, the load would use all available CPU and leave too many
/// keys to verify.
const WRITE_INTERVAL: Duration = Duration::from_millis(4);

/// A write that the cluster acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Acknowledged {
    pub(crate) value: String,
    pub(crate) revision: i64,
}

/// A set of writers, each putting a sequence of new keys.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
    writers: Vec<JoinHandle<BTreeMap<String, Acknowledged>>>,
}

impl Load {
    /// Starts `writers` tasks that write to `addrs`. After a failed write, a writer moves on to the next node
    /// and never retries the key.
    pub(crate) fn start(addrs: &[String], writers: usize) -> Self {
        Self::start_with(&Http::new(), addrs, 0..writers)
    }

    /// Starts the writers with the given IDs, using `http`. Keys contain the writer ID, so a second load
    /// needs different IDs.
    pub(crate) fn start_with(http: &Http, addrs: &[String], writers: Range<usize>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicU64::new(0));
        let writers = writers.map(|writer| {
            let (stop, count, addrs) = (Arc::clone(&stop), Arc::clone(&count), addrs.to_vec());
            let http = http.with_timeout(Duration::from_secs(3));
            tokio::spawn(async move { write(&http, writer, &addrs, &stop, &count).await })
        });
        Self { writers: writers.collect(), stop, count }
    }

    /// Waits until `more` additional writes are acknowledged.
    pub(crate) async fn progress(&self, more: u64) {
        let target = self.count.load(Ordering::Relaxed) + more;
        eventually("more writes are acknowledged", async || {
            let count = self.count.load(Ordering::Relaxed);
            if count >= target { Ok(()) } else { Err(format!("{count} of {target}")) }
        })
        .await;
    }

    /// Stops the writers and returns the acknowledged writes by key.
    pub(crate) async fn stop(self) -> BTreeMap<String, Acknowledged> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = BTreeMap::new();
        for writer in self.writers {
            all.append(&mut tokio::time::timeout(WAIT_TIMEOUT, writer).await.unwrap().unwrap());
        }
        all
    }
}

async fn write(
    http: &Http,
    writer: usize,
    addrs: &[String],
    stop: &AtomicBool,
    count: &AtomicU64,
) -> BTreeMap<String, Acknowledged> {
    let mut acknowledged = BTreeMap::new();
    let mut node_index = writer;
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("load-{writer}-{number:06}");
        let value = format!("value of {key}");
        let addr = &addrs[node_index % addrs.len()];
        match http.send("PUT", addr, &format!("/v1/kv/{key}"), &[], value.clone()).await {
            Ok(response) if response.status == 201 => {
                let revision = response.json()["revision"].as_i64().unwrap();
                acknowledged.insert(key, Acknowledged { value, revision });
                count.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok(_) | Err(_) => {
                node_index += 1;
                // Avoid busy-looping while the cluster has no leader.
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
    acknowledged
}

/// Returns 1 MB of incompressible data.
pub(crate) fn noise(seed: u64) -> Vec<u8> {
    let mut rng = SeededRng::new(seed);
    (0..125_000).flat_map(|_| rng.next().to_le_bytes()).collect()
}
