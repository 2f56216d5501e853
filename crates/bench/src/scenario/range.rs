//! Range scenario: the server's memory usage for one response that contains every key.

use std::time::Duration;

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::{Results, ScenarioError, Servers, all_keys, at_least_one, invalid};
use crate::plan::seconds;
use crate::process;

/// Options of `range-stream`.
#[derive(Debug, Clone, clap::Args)]
pub struct Stream {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of keys to write and then read back.
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    keys: u64,
    /// Bytes per value.
    #[arg(long, default_value_t = 256, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    value_size: usize,
    /// Number of times all keys are read.
    #[arg(long, default_value_t = 5, value_name = "N")]
    rounds: usize,
    /// Use a single `Range` response instead of `RangeStream` chunks.
    #[arg(long)]
    unary: bool,
    /// Skip writing the keys, because they already exist.
    #[arg(long)]
    no_fill: bool,
    /// How long to let the server settle before each read.
    #[arg(long, default_value = "3", value_name = "SECONDS", value_parser = seconds)]
    settle: Duration,
}

/// Statistics of one read.
#[derive(Debug, Default)]
struct ReadStats {
    keys: u64,
    bytes: u64,
    messages: u64,
    first: Duration,
    whole: Duration,
}

impl ReadStats {
    fn record(&mut self, began: Instant, response: &pb::RangeResponse) {
        if self.messages == 0 {
            self.first = began.elapsed();
        }
        self.messages = self.messages.saturating_add(1);
        self.keys = self.keys.saturating_add(response.kvs.len() as u64);
        let bytes: usize = response.kvs.iter().map(|kv| kv.key.len().saturating_add(kv.value.len())).sum();
        self.bytes = self.bytes.saturating_add(bytes as u64);
        self.whole = began.elapsed();
    }
}

impl Stream {
    /// Runs the scenario. Reads from the first endpoint, which must be served by the first process in
    /// `--pids`.
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        at_least_one(&[("--keys", self.keys), ("--rounds", self.rounds as u64)])?;
        if !self.no_fill {
            self.servers.fill(self.keys, self.value_size).await?;
        }
        let channel = self.servers.channel(0).await?;
        let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let pid = self.servers.pids.first().copied();
        let (mut first, mut whole, mut grown, mut peaks, mut before) =
            (Vec::new(), Vec::new(), Vec::new(), Vec::new(), 0);
        let mut last = ReadStats::default();
        for _ in 0..self.rounds {
            sleep(self.settle).await;
            if let Some(pid) = pid {
                before = process::reset_peak(pid).ok_or(ScenarioError::Memory(pid))?;
            }
            let read = timeout(self.servers.timeout, self.read(&mut client)).await;
            let read = read.map_err(|_| ScenarioError::Timeout("for the keys"))??;
            if read.keys != self.keys {
                let message = format!("received {} keys instead of {}", read.keys, self.keys);
                return Err(ScenarioError::Wrong(message));
            }
            if let Some(pid) = pid {
                let peak = process::peak(pid).ok_or(ScenarioError::Memory(pid))?;
                peaks.push(peak);
                grown.push(peak.saturating_sub(before));
            }
            first.push(read.first);
            whole.push(read.whole);
            last = read;
        }

        let mut results = Results::new("range-stream");
        results.add("call", if self.unary { "Range" } else { "RangeStream" });
        results.add("rounds", self.rounds);
        results.add("keys", last.keys);
        results.add("key_and_value_bytes", last.bytes);
        results.add("messages", last.messages);
        results.add_times("first_message", first);
        results.add_times("whole", whole);
        grown.sort_unstable();
        if let (Some(median), Some(max)) = (grown.get(grown.len() / 2), grown.last()) {
            results.add("resident_bytes_grown_median", *median);
            results.add("resident_bytes_grown_max", *max);
        }
        if let Some(peak) = peaks.iter().max() {
            results.add("resident_bytes_peak", *peak);
        }
        Ok(results)
    }

    async fn read(
        &self,
        client: &mut KvClient<tonic::transport::Channel>,
    ) -> Result<ReadStats, ScenarioError> {
        let request = all_keys();
        let mut read = ReadStats::default();
        let began = Instant::now();
        if self.unary {
            let response = client.range(request).await?.into_inner();
            read.record(began, &response);
            return Ok(read);
        }
        let failed = |status: Status| {
            if status.code() == Code::Unimplemented {
                invalid("the server does not implement RangeStream; use --unary")
            } else {
                status.into()
            }
        };
        let mut responses = client.range_stream(request).await.map_err(failed)?.into_inner();
        while let Some(response) = responses.message().await.map_err(failed)? {
            read.record(began, &response.range_response.unwrap_or_default());
        }
        Ok(read)
    }
}
