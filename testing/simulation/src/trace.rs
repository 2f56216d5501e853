//! The trace of a run: hashed to check determinism, and optionally printed.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::system;

/// Running summary of the trace.
#[derive(Default)]
struct Trace {
    hash: u64,
    steps: u64,
}

/// Process-wide rather than thread-local, because the run has its own thread.
static PRINT_ENABLED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static TRACE: RefCell<Trace> = RefCell::default();
}

/// Enables printing of the trace.
pub(crate) fn show() {
    PRINT_ENABLED.store(true, Ordering::Relaxed);
}

fn mix(hash: u64, word: u64) -> u64 {
    (hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95)
}

/// Records one step of a task.
pub(crate) fn step(node: u64, task: u64) {
    TRACE.with_borrow_mut(|trace| {
        trace.steps += 1;
        trace.hash = mix(mix(mix(trace.hash, node), task), system::now());
    });
}

/// Records an event, and prints it if enabled.
pub(crate) fn record(message: impl FnOnce() -> String) {
    let message = message();
    TRACE.with_borrow_mut(|trace| {
        trace.hash = message.bytes().fold(trace.hash, |hash, byte| mix(hash, u64::from(byte)));
    });
    if PRINT_ENABLED.load(Ordering::Relaxed) {
        let now = system::now();
        eprintln!("{:>6}.{:03} {message}", now / 1_000_000_000, now / 1_000_000 % 1_000);
    }
}

/// Returns the trace hash and the number of steps.
pub(crate) fn summary() -> (u64, u64) {
    TRACE.with_borrow(|trace| (trace.hash, trace.steps))
}
