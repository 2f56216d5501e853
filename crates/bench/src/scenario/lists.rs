//! List scenario: latency of count-only, keys-only and paginated ranges over many keys, and the write
//! amplification of loading them.

use std::time::Duration;

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::{Results, ScenarioError, Servers, all_keys, at_least_one};
use crate::plan::seconds;
use crate::process;

/// Options of `lists`.
#[derive(Debug, Clone, clap::Args)]
pub struct Lists {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Number of keys to write first.
    #[arg(long, default_value_t = 40_000, value_name = "N")]
    keys: u64,
    /// Bytes per value.
    #[arg(long, default_value_t = 10_000, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    value_size: usize,
    /// Number of times each key is written.
    #[arg(long, default_value_t = 3, value_name = "N")]
    writes: u32,
    /// Number of times each list is requested.
    #[arg(long, default_value_t = 5, value_name = "N")]
    rounds: usize,
    /// Keys per page.
    #[arg(long, default_value_t = 500, value_name = "N")]
    page: i64,
    /// How long to let the servers settle after the writes.
    #[arg(long, default_value = "3", value_name = "SECONDS", value_parser = seconds)]
    settle: Duration,
}

impl Lists {
    /// Runs the scenario. Lists are read from the first endpoint.
    pub(super) async fn execute(&self) -> Result<Results, ScenarioError> {
        let page = u64::try_from(self.page).unwrap_or_default();
        let options = [("--keys", self.keys), ("--writes", self.writes.into()), ("--page", page)];
        at_least_one(&options)?;
        at_least_one(&[("--rounds", self.rounds as u64)])?;
        let mut results = Results::new("lists");
        results.add("keys", self.keys);
        results.add("value_bytes", self.value_size);
        self.fill(&mut results).await?;

        let channel = self.servers.channel(0).await?;
        let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let all = all_keys();
        let (mut count, mut keys, mut pages) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            count.push(
                self.time_range(&mut client, pb::RangeRequest { count_only: true, ..all.clone() }).await?,
            );
            keys.push(
                self.time_range(&mut client, pb::RangeRequest { keys_only: true, ..all.clone() }).await?,
            );
            pages.push(
                self.time_range(&mut client, pb::RangeRequest { limit: self.page, ..all.clone() }).await?,
            );
        }
        results.add_times("count_only", count);
        results.add_times("keys_only", keys);
        results.add_times("all_by_page", pages);
        Ok(results)
    }

    /// Writes the keys, and records the disk writes and peak memory that took.
    async fn fill(&self, results: &mut Results) -> Result<(), ScenarioError> {
        let written =
            || self.servers.pids.iter().map(|pid| process::bytes_written(*pid)).sum::<Option<u64>>();
        let before = written();
        for _ in 0..self.writes {
            self.servers.fill(self.keys, self.value_size).await?;
        }
        sleep(self.settle).await;
        if let (Some(before), Some(after)) = (before, written())
            && !self.servers.pids.is_empty()
        {
            let payload_bytes = self.keys as f64 * f64::from(self.writes) * self.value_size as f64;
            let nodes = self.servers.pids.len() as f64;
            let amplification = after.saturating_sub(before) as f64 / nodes / payload_bytes;
            results.add("disk_bytes_for_each_byte", (amplification * 100.0).round() / 100.0);
        }
        if let Some(peak) = self.servers.pids.iter().filter_map(|pid| process::peak(*pid)).max() {
            results.add("resident_bytes_peak", peak);
        }
        Ok(())
    }

    /// Returns the time to read a whole range, paginating if the request has a limit.
    async fn time_range(
        &self,
        client: &mut KvClient<Channel>,
        mut request: pb::RangeRequest,
    ) -> Result<Duration, ScenarioError> {
        let began = Instant::now();
        let mut seen = 0;
        loop {
            let response = timeout(self.servers.timeout, client.range(request.clone())).await;
            let response = response.map_err(|_| ScenarioError::Timeout("for a list"))??.into_inner();
            seen += if request.count_only { response.count as u64 } else { response.kvs.len() as u64 };
            match response.kvs.last().filter(|_| response.more) {
                // The smallest key after the last one.
                Some(last) => request.key = [&last.key[..], b"\0"].concat().into(),
                None => break,
            }
        }
        if seen != self.keys {
            return Err(ScenarioError::Wrong(format!("a list had {seen} keys instead of {}", self.keys)));
        }
        Ok(began.elapsed())
    }
}
