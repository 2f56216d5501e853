//! The service's own request metrics, and hooks for metrics from the layers above it.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Instant;

use kvorum_api::ErrorCode;
use kvorum_config::LoggingConfig;
use kvorum_core::error::Error;
use kvorum_core::metrics::{Counter, Histogram, MetricSet};
use parking_lot::Mutex;

use super::load::LoadTracker;
use super::metrics_history::MetricsHistory;
use super::security_warnings::ListenAddrs;
use crate::admission::slow_log::SlowRequests;

/// The service's metrics.
pub(super) struct Stats {
    pub(super) started: Instant,
    pub(super) writes: Counter,
    pub(super) write_latency: Histogram,
    pub(super) write_failures: Failures,
    pub(super) txns: Counter,
    pub(super) reads: Reads,
    pub(super) slow: SlowRequests,
    /// Load by user, address and key prefix.
    pub(super) load: LoadTracker,
    /// The last hour of all members' metrics.
    pub(super) history: MetricsHistory,
    /// Collects the metrics of the layers above the service.
    pub(super) extra_metrics: OnceLock<MetricsCollector>,
    /// Returns the days until one of the node's certificates expires.
    pub(super) cert_expires_in_days: OnceLock<CertExpiryDays>,
    /// The node's listen addresses.
    pub(super) listen_addrs: OnceLock<ListenAddrs>,
}

/// Counters for reads that bypass the Raft log.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Keys and ranges read or compared.
    pub(super) ranges: Counter,
    /// Transactions with more than one read or compare.
    pub(super) txns: Counter,
}

/// Appends metrics to those of the service.
type MetricsCollector = Box<dyn Fn(&mut MetricSet) + Send + Sync>;

/// Returns the days until the first of this node's certificates expires.
type CertExpiryDays = Box<dyn Fn() -> i64 + Send + Sync>;

/// Failed writes, by error code.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<&'static str, u64>>);

impl Failures {
    pub(super) fn add(&self, error: &Error) {
        *self.0.lock().entry(error.code().label()).or_default() += 1;
    }

    /// Returns the count of each code that has occurred. Server error codes are always included, because a
    /// scraper only sees the first increase of a series that already existed.
    pub(super) fn read(&self) -> BTreeMap<&'static str, u64> {
        let mut counts: BTreeMap<_, _> = SERVER_ERROR_CODES.iter().map(|code| (code.label(), 0)).collect();
        counts.extend(self.0.lock().iter());
        counts
    }

    /// Returns the number of failures that were not the client's fault.
    pub(super) fn server_errors(&self) -> u64 {
        let counts = self.0.lock();
        SERVER_ERROR_CODES.iter().filter_map(|code| counts.get(code.label())).sum()
    }
}

/// Error codes of valid writes that the cluster did not execute, or whose outcome is unknown.
const SERVER_ERROR_CODES: [ErrorCode; 7] = [
    ErrorCode::InsufficientSpace,
    ErrorCode::Internal,
    ErrorCode::NoSpace,
    ErrorCode::NotLeader,
    ErrorCode::OutcomeUnknown,
    ErrorCode::Overloaded,
    ErrorCode::Unavailable,
];

impl Stats {
    pub(super) fn new(logging: &LoggingConfig) -> Self {
        Self {
            started: Instant::now(),
            writes: Counter::default(),
            write_latency: Histogram::default(),
            write_failures: Failures::default(),
            txns: Counter::default(),
            reads: Reads::default(),
            slow: SlowRequests::new(logging),
            load: LoadTracker::new(tokio::time::Instant::now()),
            history: MetricsHistory::default(),
            extra_metrics: OnceLock::new(),
            cert_expires_in_days: OnceLock::new(),
            listen_addrs: OnceLock::new(),
        }
    }

    /// Counts a write that was rejected before it was proposed.
    pub(super) fn record_rejected_write(&self, error: &Error) {
        self.writes.increment();
        self.write_failures.add(error);
    }
}
