//! Benchmark of durable appends. Run it manually: `cargo test --release throughput -- --ignored --nocapture
//! --test-threads 1`.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "benchmark"]
async fn throughput_of_durable_appends() {
    for in_flight in [1, 64, 1024] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let payload = Payload::Normal(Proposal::from_bytes(vec![7; 256].into()));
        let mut flushed = VecDeque::new();
        let mut times = Vec::new();
        let started = Instant::now();
        let mut index = 0;
        while started.elapsed() < Duration::from_secs(4) {
            while flushed.len() < in_flight {
                let entry = Entry { log_id: log_id(1, index), payload: payload.clone() };
                flushed.push_back((Instant::now(), append(&store, vec![entry]).await));
                index += 1;
            }
            let (sent_at, done) = flushed.pop_front().unwrap();
            done.await.unwrap().unwrap();
            times.push(sent_at.elapsed());
        }
        let took = started.elapsed();
        times.sort_unstable();
        let metrics = store.metrics();
        println!(
            "{in_flight} in flight: {:.0} appends/s, p50 {:?}, p99 {:?}, {:.0} fsyncs/s of {} us, {:.1} entries each",
            times.len() as f64 / took.as_secs_f64(),
            times[times.len() / 2],
            times[times.len() * 99 / 100],
            metrics.syncs.count() as f64 / took.as_secs_f64(),
            metrics.syncs.sum().as_micros() / u128::from(metrics.syncs.count()),
            metrics.appended_entries as f64 / metrics.syncs.count() as f64,
        );
        store.close().await.unwrap();
    }
}
