//! Dumps the full state of each node with local reads.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, bail, ensure};
use kvorum_harness::http::Pool;
use serde::Deserialize;
use serde_json::Value;

use super::{Cluster, TICK};
use crate::history::{NodeId, NodeState, Record};
use crate::workload::parse_record;

/// Timeout for reading one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize)]
struct Page {
    revision: i64,
    items: Vec<Value>,
    more: bool,
    cursor: Option<String>,
}

impl Cluster {
    /// Waits until all nodes have applied the same log, then reads each node's state. Clients must have
    /// stopped; if a lease expires meanwhile, the dump is retried.
    pub async fn final_states(&mut self, timeout: Duration) -> Result<Vec<NodeState>> {
        let deadline = Instant::now() + timeout;
        loop {
            self.wait_for_convergence(deadline.saturating_duration_since(Instant::now())).await?;
            let mut states = Vec::new();
            for id in self.ids() {
                states.push(self.read_state(id).await?);
            }
            let mut indexes = states.iter().map(|state| state.as_ref().map(|state| state.applied_index));
            let first = indexes.next().flatten();
            if first.is_some() && indexes.all(|index| index == first) {
                return Ok(states.into_iter().flatten().collect());
            }
            if Instant::now() >= deadline {
                let seen = self.statuses().await;
                bail!(
                    "timed out after {timeout:?} waiting for all nodes to stay at the same log index; {seen:?}"
                );
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Reads a node's state. Returns `None` if it changed during the read or the node did not respond in
    /// time.
    async fn read_state(&self, id: NodeId) -> Result<Option<NodeState>> {
        let Ok(before) = self.status(id).await else { return Ok(None) };
        let node = self.node(id).context("no such node")?;
        let read = read_records(&self.http, node.direct(), "", before.revision).await;
        let Some(records) = read.with_context(|| format!("node {id}"))? else { return Ok(None) };
        let Ok(after) = self.status(id).await else { return Ok(None) };
        if (before.revision, before.applied_index) != (after.revision, after.applied_index) {
            return Ok(None);
        }
        Ok(Some(NodeState {
            node: id,
            revision: before.revision,
            applied_index: before.applied_index.unwrap_or(0),
            state_hash: before.state_hash,
            records,
        }))
    }
}

/// Reads all keys from the local state of the node at `address`. `params` is appended to the first page's
/// query string. Returns `None` if the node does not respond or is not at `revision`.
pub(crate) async fn read_records(
    http: &Pool,
    address: &str,
    params: &str,
    revision: i64,
) -> Result<Option<BTreeMap<String, Record>>> {
    let mut records = BTreeMap::new();
    let mut params = params.to_owned();
    loop {
        let path = format!("/v1/kv?consistency=local&limit=5000{params}");
        let Ok(response) = http.get(address, &path, PAGE_TIMEOUT).await else { return Ok(None) };
        let page: Page = response.parse().map_err(Error::msg)?;
        if page.revision != revision {
            return Ok(None);
        }
        for item in page.items {
            // The workloads only write text.
            let key = item.get("key").and_then(Value::as_str);
            let (key, record) = key.zip(parse_record(&item)).context("a key or a value is not text")?;
            ensure!(records.insert(key.to_owned(), record).is_none(), "{key} is listed twice");
        }
        match page.cursor {
            Some(next) if page.more => params = format!("&cursor={next}"),
            Some(_) | None => return Ok(Some(records)),
        }
    }
}
