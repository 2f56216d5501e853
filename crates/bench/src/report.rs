//! Output of a run's results as JSON, text or a CSV timeline.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use kvorum_atomic_file::{ORDINARY, replace};
use serde::Serialize;

use crate::process::ProcessMonitor;
use crate::run::Outcome;
use crate::stats::{SLOT, Slot};

/// The JSON report. Fields are only ever added.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    workload: String,
    api: &'static str,
    endpoints: Vec<String>,
    leader_only: bool,
    clients: usize,
    connections: usize,
    keys: u64,
    key_size: usize,
    value_size: usize,
    /// Time from the start of measurement to the last response.
    seconds: f64,
    /// Operations that succeeded.
    operations: u64,
    operations_per_second: f64,
    kinds: Vec<OperationStats>,
    /// Reads of keys that did not exist. Included in `operations`.
    absent: u64,
    errors: Errors,
    /// Null when the workload only reads.
    writes: Option<Writes>,
    client: Client,
    servers: Vec<Server>,
    /// Total CPU time of the monitored servers per operation, in microseconds.
    servers_cpu_us_per_operation: Option<f64>,
    aborted: bool,
}

#[derive(Debug, Serialize)]
struct OperationStats {
    #[serde(rename = "kind")]
    name: &'static str,
    operations: u64,
    operations_per_second: f64,
    latency_us: Latency,
}

#[derive(Debug, Serialize)]
struct Latency {
    mean: f64,
    p50: f64,
    p90: f64,
    p99: f64,
    p99_9: f64,
    max: f64,
}

#[derive(Debug, Serialize)]
struct Errors {
    total: u64,
    by_kind: Vec<ErrorKind>,
    samples: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ErrorKind {
    kind: String,
    count: u64,
}

#[derive(Debug, Serialize)]
struct Writes {
    /// The longest gap between acknowledged writes.
    longest_gap_ms: f64,
    /// When that gap began, relative to the start of measurement.
    gap_began_at_seconds: f64,
}

#[derive(Debug, Serialize)]
struct Client {
    cpu_us_per_operation: Option<f64>,
}

#[derive(Debug, Serialize)]
struct Server {
    pid: u32,
    cpu_seconds: f64,
    cpu_us_per_operation: Option<f64>,
    resident_bytes_before: u64,
    resident_bytes_max: u64,
    resident_bytes_after: u64,
}

impl Report {
    pub(crate) fn new(outcome: &Outcome) -> Self {
        let Outcome { plan, stats, elapsed, client, servers, aborted } = outcome;
        let operations = stats.operations();
        let rate = |count: u64| {
            if elapsed.is_zero() { 0.0 } else { count as f64 / elapsed.as_secs_f64() }
        };

        // The histograms count nanoseconds, and the report has microseconds.
        let kinds = stats.latencies().map(|(operation, latencies)| {
            let at = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
            OperationStats {
                name: operation.name(),
                operations: latencies.len(),
                operations_per_second: rate(latencies.len()),
                latency_us: Latency {
                    mean: latencies.mean() / 1e3,
                    p50: at(0.5),
                    p90: at(0.9),
                    p99: at(0.99),
                    p99_9: at(0.999),
                    max: latencies.max() as f64 / 1e3,
                },
            }
        });

        let by_kind =
            stats.errors.iter().map(|(kind, &count)| ErrorKind { kind: kind.clone(), count }).collect();
        let errors = Errors { total: stats.error_count(), by_kind, samples: stats.samples.clone() };

        // CPU time per operation is undefined for a run without operations.
        let per_operation =
            |cpu: Duration| (operations > 0).then(|| cpu.as_secs_f64() * 1e6 / operations as f64);
        let servers_cpu_us_per_operation = if servers.is_empty() {
            None
        } else {
            per_operation(servers.iter().map(ProcessMonitor::cpu).sum())
        };
        let server = |process: &ProcessMonitor| Server {
            pid: process.pid,
            cpu_seconds: process.cpu().as_secs_f64(),
            cpu_us_per_operation: per_operation(process.cpu()),
            resident_bytes_before: process.before.resident_bytes,
            resident_bytes_max: process.max_resident_bytes,
            resident_bytes_after: process.last.resident_bytes,
        };

        Self {
            workload: plan.workload_name(),
            api: plan.args.api.name(),
            endpoints: plan.args.endpoints.clone(),
            leader_only: plan.args.leader_only,
            clients: plan.args.clients,
            connections: plan.connections,
            keys: plan.args.keys,
            key_size: plan.args.key_size,
            value_size: plan.args.value_size,
            seconds: elapsed.as_secs_f64(),
            operations,
            operations_per_second: rate(operations),
            kinds: kinds.collect(),
            absent: stats.absent,
            errors,
            writes: plan.writes().then_some(Writes {
                longest_gap_ms: stats.longest_gap.length.as_secs_f64() * 1e3,
                gap_began_at_seconds: stats.longest_gap.began.as_secs_f64(),
            }),
            client: Client { cpu_us_per_operation: client.and_then(|process| per_operation(process.cpu())) },
            servers: servers.iter().map(server).collect(),
            servers_cpu_us_per_operation,
            aborted: *aborted,
        }
    }

    /// Formats the report as human-readable text.
    pub(crate) fn text(&self) -> Result<String, std::fmt::Error> {
        let mut out = String::new();
        writeln!(
            out,
            "{} over {}: {} clients on {} connections to {}{}, {:.1} s",
            self.workload,
            self.api,
            self.clients,
            self.connections,
            self.endpoints.join(", "),
            if self.leader_only { " (leader only)" } else { "" },
            self.seconds
        )?;
        self.write_latencies(&mut out)?;
        self.write_failures(&mut out)?;
        self.write_resource_usage(&mut out)?;
        if self.aborted {
            writeln!(out, "aborted: no operation succeeded within --abort-after")?;
        }
        Ok(out)
    }

    /// Writes a table with the rate and the latencies of each kind of operation.
    fn write_latencies(&self, out: &mut String) -> std::fmt::Result {
        writeln!(
            out,
            "\n{:<10}{:>12}{:>11}{:>11}{:>11}{:>11}{:>11}{:>11}{:>11}",
            "operation", "count", "per s", "mean ms", "p50", "p90", "p99", "p99.9", "max"
        )?;
        for kind in &self.kinds {
            write!(out, "{:<10}{:>12}{:>11.0}", kind.name, kind.operations, kind.operations_per_second)?;
            let Latency { mean, p50, p90, p99, p99_9, max } = kind.latency_us;
            for micros in [mean, p50, p90, p99, p99_9, max] {
                write!(out, "{:>11.3}", micros / 1e3)?;
            }
            writeln!(out)?;
        }
        writeln!(out)
    }

    /// Writes the absent keys, the errors and the longest gap between acknowledged writes.
    fn write_failures(&self, out: &mut String) -> std::fmt::Result {
        if self.absent > 0 {
            writeln!(out, "reads of absent keys: {}", self.absent)?;
        }

        writeln!(out, "errors: {}", self.errors.total)?;
        for ErrorKind { kind, count } in &self.errors.by_kind {
            writeln!(out, "  {count:>8}  {kind}")?;
        }
        for sample in &self.errors.samples {
            writeln!(out, "  example: {sample}")?;
        }

        if let Some(Writes { longest_gap_ms, gap_began_at_seconds }) = &self.writes {
            writeln!(
                out,
                "longest time without an acknowledged write: {longest_gap_ms:.1} ms, starting at {gap_began_at_seconds:.1} s"
            )?;
        }
        Ok(())
    }

    /// Writes the CPU time of the load generator, and the CPU time and memory of the servers.
    fn write_resource_usage(&self, out: &mut String) -> std::fmt::Result {
        if let Some(cpu) = self.client.cpu_us_per_operation {
            writeln!(out, "load generator: {cpu:.1} µs of CPU per operation")?;
        }
        if let Some(cpu) = self.servers_cpu_us_per_operation {
            writeln!(out, "servers: {cpu:.1} µs of CPU per operation")?;
        }

        for server in &self.servers {
            let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
            writeln!(
                out,
                "  process {}: {:.1} µs per operation, {:.0} MiB resident before, {:.0} peak, {:.0} after",
                server.pid,
                server.cpu_us_per_operation.unwrap_or_default(),
                mib(server.resident_bytes_before),
                mib(server.resident_bytes_max),
                mib(server.resident_bytes_after)
            )?;
        }
        Ok(())
    }
}

/// Writes the timeline: one line per 100 ms.
pub(crate) fn write_timeline(path: &Path, slots: &[Slot]) -> io::Result<()> {
    let mut file = Vec::<u8>::new();
    writeln!(file, "seconds,operations,max_latency_ms,errors")?;
    let mut began = Duration::ZERO;
    for Slot { operations, errors, max_latency } in slots {
        let seconds = began.as_secs_f64();
        let max_ms = max_latency.as_secs_f64() * 1e3;
        writeln!(file, "{seconds:.1},{operations},{max_ms:.3},{errors}")?;
        began = began.saturating_add(SLOT);
    }
    replace(path, &file, ORDINARY)
}
