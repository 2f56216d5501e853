//! Replaces `base2histogram`, a dependency of Openraft, with a histogram that records nothing.
//!
//! Openraft creates histograms even without its `runtime-stats` feature, although nothing can read them then. The
//! first one makes `base2histogram` 0.2.4 build 28 MiB of lookup tables, as much as the rest of an empty node needs
//! (`findings/openraft-histograms-take-28-mib.sh`). Delete this crate when that script reports a change.
//!
//! It has only the items that Openraft names, so an upgrade that needs more fails to compile.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that stays empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates a histogram.
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a sample.
    pub fn record(&mut self, _value: u64) {}

    /// Discards `_count` equal samples.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns the percentiles of no samples.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The number of samples, and their percentiles from the 0.1th to the 99.9th. All are zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named after their percentiles")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart that stays empty.
#[derive(Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates a chart.
    pub fn new() -> Self {
        Self
    }

    /// Discards a series.
    #[must_use]
    pub fn add(self, _name: &str, _series: Histogram) -> Self {
        self
    }

    /// Returns the chart's text.
    pub fn detailed(&self) -> &'static str {
        ""
    }
}
