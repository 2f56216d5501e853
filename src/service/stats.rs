//! The figures that the service keeps itself: of what it was asked for, and of what lies above it.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Instant;

use parking_lot::Mutex;

use super::hot_prefixes::Heat;
use super::metrics_history::Timeline;
use super::security_warnings::Reach;
use crate::admission::request_tracker::SlowRequests;
use crate::config::LoggingConfig;
use crate::error::Error;
use crate::metrics::{Counter, Figures, Histogram};

/// The figures of a service.
pub(super) struct Stats {
    pub(super) started: Instant,
    pub(super) writes: Counter,
    pub(super) write_times: Histogram,
    pub(super) write_failures: Failures,
    pub(super) txns: Counter,
    pub(super) reads: Reads,
    pub(super) slow: SlowRequests,
    /// The keys that reads and writes are for.
    pub(super) heat: Heat,
    /// The last hour of all members.
    pub(super) timeline: Timeline,
    /// Figures of what lies above the service.
    pub(super) more_figures: OnceLock<MoreFigures>,
    /// Tells the days until a certificate of the node ends.
    pub(super) cert_expires_in_days: OnceLock<CertificateDays>,
    /// The places at which the node listens.
    pub(super) reach: OnceLock<Reach>,
}

/// The reads of keys that never went through the log.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Keys and ranges that were read or compared.
    pub(super) ranges: Counter,
    /// Transactions with more than one of them.
    pub(super) txns: Counter,
}

/// Adds figures to those of the service.
type MoreFigures = Box<dyn Fn(&mut Figures) + Send + Sync>;

/// The days until the first certificate of this node ends.
type CertificateDays = Box<dyn Fn() -> i64 + Send + Sync>;

/// How many writes failed, by the stable code of their error.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeMap<&'static str, u64>>);

impl Failures {
    pub(super) fn add(&self, error: &Error) {
        *self.0.lock().entry(error.code()).or_default() += 1;
    }

    /// All codes that there were, and those of the cluster's own troubles in any case:
    /// only of a figure that was there before does a scraper see the first increase.
    pub(super) fn read(&self) -> BTreeMap<&'static str, u64> {
        let mut counts: BTreeMap<_, _> = TROUBLES.into_iter().map(|code| (code, 0)).collect();
        counts.extend(self.0.lock().iter());
        counts
    }

    /// The count of those that were not the clients' fault.
    pub(super) fn troubles(&self) -> u64 {
        let counts = self.0.lock();
        TROUBLES.iter().filter_map(|code| counts.get(code)).sum()
    }
}

/// The codes of writes that were in order, and that the cluster did not carry out or does
/// not know the fate of.
const TROUBLES: [&str; 6] =
    ["internal", "no_space", "not_leader", "outcome_unknown", "overloaded", "unavailable"];

impl Stats {
    pub(super) fn new(logging: &LoggingConfig) -> Self {
        Self {
            started: Instant::now(),
            writes: Counter::default(),
            write_times: Histogram::default(),
            write_failures: Failures::default(),
            txns: Counter::default(),
            reads: Reads::default(),
            slow: SlowRequests::new(logging),
            heat: Heat::new(tokio::time::Instant::now()),
            timeline: Timeline::default(),
            more_figures: OnceLock::new(),
            cert_expires_in_days: OnceLock::new(),
            reach: OnceLock::new(),
        }
    }

    /// Counts a write that was refused before it began.
    pub(super) fn refuse_write(&self, refusal: &Error) {
        self.writes.increment();
        self.write_failures.add(refusal);
    }
}
