//! Latency and memory benchmarks. Run with `cargo test --release -- --ignored --nocapture watch::`.

use std::time::{Duration, Instant};

use super::*;
use crate::watch::WatchHub;

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    kib.unwrap_or(0_usize) * 1024
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

fn write(memory: &MemoryHistory, key: &[u8]) {
    let events = memory.state.lock().change(&[(key, Some(&[b'v'; 100]))]);
    memory.recent.push(vec![events]);
}

/// Opens `sessions` sessions with `watchers` watchers each, puts ten times, and prints the time until all
/// watchers have the event.
fn fan_out(sessions: usize, watchers: usize) {
    let runtime = runtime();
    let memory = Arc::new(MemoryHistory::new(16 << 20));
    let hub = WatchHub::start(Arc::clone(&memory), WatchOptions::default(), runtime.handle());
    let (done_tx, mut done_rx) = tokio::sync::mpsc::channel::<Instant>(1024);
    let mut readers = Vec::new();
    for _ in 0..sessions {
        let mut session = hub.session();
        for _ in 0..watchers {
            session.create(one("hot")).unwrap();
        }
        let done_tx = done_tx.clone();
        readers.push(runtime.spawn(async move {
            let mut remaining = watchers;
            loop {
                let message = session.next().await;
                if matches!(message, WatchMessage::Closed) {
                    return;
                }
                remaining -= usize::from(matches!(message, WatchMessage::Events { .. }));
                if remaining == 0 {
                    remaining = watchers;
                    done_tx.send(Instant::now()).await.unwrap();
                }
            }
        }));
    }
    let mut took = Vec::new();
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(20));
        let start = Instant::now();
        write(&memory, b"hot");
        let last = (0..sessions).map(|_| done_rx.blocking_recv().unwrap()).max().unwrap();
        took.push(last - start);
    }
    took.sort();
    println!(
        "{sessions} sessions with {watchers} watchers of one key: {:?} median, {:?} max",
        took[5], took[9]
    );
    runtime.block_on(hub.stop());
}

#[test]
#[ignore = "benchmark"]
fn bench_fan_out() {
    fan_out(1, 1);
    fan_out(1_000, 1);
    fan_out(1, 10_000);
    fan_out(100, 100);
    fan_out(10_000, 1);
}

#[test]
#[ignore = "benchmark"]
fn bench_idle_watchers() {
    let count = 100_000;
    // Keep everything until the end, so that no run reuses memory that another has freed.
    let mut kept = Vec::new();
    for (what, per_session, is_range) in [
        ("keys, one session", count, false),
        ("prefixes, one session", count, true),
        ("keys, one session each", 1, false),
    ] {
        let fixture = Fixture::new(WatchOptions::default());
        let before = resident_bytes();
        let start = Instant::now();
        let mut sessions = Vec::new();
        for number in 0..count {
            if number % per_session == 0 {
                sessions.push(fixture.session());
            }
            let session = sessions.last_mut().unwrap();
            let name = format!("/registry/pods/namespace/{number:08}");
            session.create(if is_range { prefix(&name) } else { one(&name) }).unwrap();
            session.try_next();
        }
        let took = start.elapsed();
        let bytes = resident_bytes().saturating_sub(before) / count;
        println!(
            "{count} idle watchers of {what}: {bytes} bytes each, {:?} to create each",
            took / count as u32
        );

        let key = b"/registry/pods/namespace/00077777/a";
        let events = fixture.memory.state.lock().change(&[(key, Some(b"v"))]);
        let start = Instant::now();
        for revision in 2..100_002 {
            fixture.hub.dispatch(&Arc::new(RevisionEvents { revision, ..events.clone() }));
        }
        println!("  {:?} to dispatch a revision that matches at most one of them", start.elapsed() / 100_000);
        kept.push((fixture, sessions));
    }
    for (_fixture, sessions) in kept {
        let start = Instant::now();
        drop(sessions);
        println!("  {:?} to drop {count} of them", start.elapsed());
    }
}

#[test]
#[ignore = "benchmark"]
fn bench_catch_up() {
    let fixture = Fixture::with_cache(WatchOptions::default(), 0);
    for number in 0..100_000 {
        fixture.put(&format!("{number}"));
    }
    let mut session = fixture.session();
    session.create(WatchRequest { from: Some(2), ..prefix("") }).unwrap();
    let start = Instant::now();
    let mut count = 0;
    while count < 100_000 {
        fixture.catch_up();
        count += delivered(&drain(&mut session)).len();
    }
    println!(
        "catch-up without disk I/O: {:.0} changes/s",
        f64::from(100_000) / start.elapsed().as_secs_f64()
    );
}
