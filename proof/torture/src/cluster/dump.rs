//! The content of nodes, read from each by itself.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, bail, ensure};
use kvorum_rig::http::Pool;
use serde::Deserialize;
use serde_json::Value;

use super::{Cluster, TICK};
use crate::history::{NodeId, NodeState, Record};
use crate::workload::record_of;

/// How long one page may take.
const PAGE_LIMIT: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize)]
struct Page {
    revision: i64,
    items: Vec<Value>,
    more: bool,
    cursor: Option<String>,
}

impl Cluster {
    /// Waits until all nodes have applied the same log and reads what each of them then
    /// holds. Clients must have stopped; leases that still end make it begin again.
    pub async fn final_states(&mut self, limit: Duration) -> Result<Vec<NodeState>> {
        let end = Instant::now() + limit;
        loop {
            self.settle(end.saturating_duration_since(Instant::now())).await?;
            let mut states = Vec::new();
            for id in self.ids() {
                states.push(self.state_of(id).await?);
            }
            let mut indexes = states.iter().map(|state| state.as_ref().map(|state| state.applied_index));
            let first = indexes.next().flatten();
            if first.is_some() && indexes.all(|index| index == first) {
                return Ok(states.into_iter().flatten().collect());
            }
            if Instant::now() >= end {
                let seen = self.statuses().await;
                bail!("not within {limit:?}: all nodes stand still at one log index; {seen:?}");
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// A node's state; `None` if it changed while it was read, or did not answer in time.
    async fn state_of(&self, id: NodeId) -> Result<Option<NodeState>> {
        let Ok(before) = self.status(id).await else { return Ok(None) };
        let node = self.node(id).context("there is no such node")?;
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

/// Reads all keys that the node at `address` has itself, with more parameters for the first page. `None` if
/// it does not answer, or does not show them at `revision`.
pub(crate) async fn read_records(
    http: &Pool,
    address: &str,
    more: &str,
    revision: i64,
) -> Result<Option<BTreeMap<String, Record>>> {
    let mut records = BTreeMap::new();
    let mut more = more.to_owned();
    loop {
        let path = format!("/v1/kv?consistency=local&limit=5000{more}");
        let Ok(answer) = http.get(address, &path, PAGE_LIMIT).await else { return Ok(None) };
        let page: Page = answer.parse().map_err(Error::msg)?;
        if page.revision != revision {
            return Ok(None);
        }
        for item in page.items {
            // No client of a run writes anything but text.
            let key = item.get("key").and_then(Value::as_str);
            let (key, record) = key.zip(record_of(&item)).context("a key or a value is not text")?;
            ensure!(records.insert(key.to_owned(), record).is_none(), "{key} is listed twice");
        }
        match page.cursor {
            Some(next) if page.more => more = format!("&cursor={next}"),
            Some(_) | None => return Ok(Some(records)),
        }
    }
}
