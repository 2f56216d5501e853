//! Lists of many keys: their number, the keys alone, and pages with values; and the bytes that a
//! server writes to its disk for the keys.

use std::time::Duration;

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::{Figures, ScenarioError, Servers, all_keys, at_least_one};
use crate::plan::seconds;
use crate::process;

/// Options of `lists`.
#[derive(Debug, Clone, clap::Args)]
pub struct Lists {
    #[command(flatten)]
    pub(super) servers: Servers,
    /// Keys to write first.
    #[arg(long, default_value_t = 40_000, value_name = "N")]
    keys: u64,
    /// Bytes per value.
    #[arg(long, default_value_t = 10_000, value_name = "BYTES", value_parser = kvorum_units::size::<usize>)]
    value_size: usize,
    /// How often every key is written.
    #[arg(long, default_value_t = 3, value_name = "N")]
    writes: u32,
    /// How often each list is asked for.
    #[arg(long, default_value_t = 5, value_name = "N")]
    rounds: usize,
    /// Keys on a page.
    #[arg(long, default_value_t = 500, value_name = "N")]
    page: i64,
    /// How long the servers are left alone after the writes.
    #[arg(long, default_value = "3", value_name = "SECONDS", value_parser = seconds)]
    settle: Duration,
}

impl Lists {
    /// The first endpoint is the one that is asked.
    pub(super) async fn carry_out(&self) -> Result<Figures, ScenarioError> {
        let page = u64::try_from(self.page).unwrap_or_default();
        let wanted = [("--keys", self.keys), ("--writes", self.writes.into()), ("--page", page)];
        at_least_one(&wanted)?;
        at_least_one(&[("--rounds", self.rounds as u64)])?;
        let mut figures = Figures::new("lists");
        figures.add("keys", self.keys);
        figures.add("value_bytes", self.value_size);
        self.fill(&mut figures).await?;

        let channel = self.servers.channel(0).await?;
        let mut client = KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let all = all_keys();
        let (mut count, mut keys, mut pages) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            count.push(self.time(&mut client, pb::RangeRequest { count_only: true, ..all.clone() }).await?);
            keys.push(self.time(&mut client, pb::RangeRequest { keys_only: true, ..all.clone() }).await?);
            pages.push(self.time(&mut client, pb::RangeRequest { limit: self.page, ..all.clone() }).await?);
        }
        figures.add_times("count_only", count);
        figures.add_times("keys_only", keys);
        figures.add_times("all_by_page", pages);
        Ok(figures)
    }

    /// Writes the keys, and tells what that took of disk and memory.
    async fn fill(&self, figures: &mut Figures) -> Result<(), ScenarioError> {
        let written = || self.servers.pids.iter().map(|pid| process::written(*pid)).sum::<Option<u64>>();
        let before = written();
        for _ in 0..self.writes {
            self.servers.fill(self.keys, self.value_size).await?;
        }
        sleep(self.settle).await;
        if let (Some(before), Some(after)) = (before, written())
            && !self.servers.pids.is_empty()
        {
            let wanted = self.keys as f64 * f64::from(self.writes) * self.value_size as f64;
            let nodes = self.servers.pids.len() as f64;
            let each = after.saturating_sub(before) as f64 / nodes / wanted;
            figures.add("disk_bytes_for_each_byte", (each * 100.0).round() / 100.0);
        }
        if let Some(peak) = self.servers.pids.iter().filter_map(|pid| process::peak(*pid)).max() {
            figures.add("resident_bytes_peak", peak);
        }
        Ok(())
    }

    /// The time until all of a range is here, page by page if it is asked for so.
    async fn time(
        &self,
        client: &mut KvClient<Channel>,
        mut request: pb::RangeRequest,
    ) -> Result<Duration, ScenarioError> {
        let began = Instant::now();
        let mut seen = 0;
        loop {
            let answer = timeout(self.servers.timeout, client.range(request.clone())).await;
            let answer = answer.map_err(|_| ScenarioError::TooLate("for a list"))??.into_inner();
            seen += if request.count_only { answer.count as u64 } else { answer.kvs.len() as u64 };
            match answer.kvs.last().filter(|_| answer.more) {
                // The least key after the last one.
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
