//! A scenario's client that puts one new key after another, so that the leader defers appends.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use kvorum::service::{Caller, Consistency};
use kvorum::watch::{WatchMessage, WatchRequest};
use kvorum_core::NodeId;
use kvorum_core::command::Command;
use kvorum_core::keyspace::KeyRange;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, call};
use crate::net;

/// How long the client writes.
const DURATION: Duration = Duration::from_secs(5);
/// How long it waits for a put.
const TIMEOUT: Duration = Duration::from_millis(20);
/// Number of puts between two probes: too many for the leader to expect the next one.
const PROBE_INTERVAL: usize = 47;

/// What other clients do on the other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Probe {
    /// Watch all the time, and wait for the latest put.
    Watch,
    /// Create a watcher, which must start after the latest put.
    NewWatch,
    /// Read the latest put.
    Read,
    /// Read the local state at the revision of the latest put.
    ReadAt,
    /// Hash the local state at that revision.
    HashAt,
    /// Poll the local state for the latest put.
    Poll,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SteadyWriter {
    /// The node that it writes to. Node 1 leads at first. After a failure it moves to node 2.
    node: NodeId,
    probe: Option<Probe>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Written {
    /// The mean and the longest time between two acknowledged puts.
    steady_put_us: u128,
    steady_gap_ms: u128,
    /// The longest time from the acknowledgement of a put until a probe has seen it.
    probe_ms: u128,
    /// Appends on all streams.
    appends_per_100_puts: usize,
}

impl SteadyWriter {
    /// Writes, and fails unless each acknowledged put is applied at once on its node, and at the end on all members.
    pub(crate) async fn run(mut self, cluster: Rc<Cluster>) -> io::Result<Written> {
        let others: Vec<_> = cluster.all().into_iter().filter(|node| *node != self.node).collect();
        let watch = async |caller: Caller| {
            let mut watches = caller.watches();
            watches
                .create(WatchRequest::new(KeyRange::One("other".into())))
                .await
                .expect("the operator may watch");
            Ok((watches.next().await, watches))
        };
        let mut watchers = Vec::new();
        for node in others.iter().filter(|_| self.probe == Some(Probe::Watch)) {
            watchers.push(call(&cluster, *node, watch).await?);
        }
        let is_behind = |node, revision| {
            cluster.core(node).is_some_and(|it| it.state_machine.mvcc().revision() < revision)
        };
        let (begin, appends) = (Instant::now(), net::streamed_chunks());
        let (mut written, mut puts, mut last) = (Written::default(), 0, begin);
        while begin.elapsed() < DURATION {
            let put = Command::put(format!("steady/{puts}"), "");
            let result =
                call(&cluster, self.node, async |caller| caller.with_timeout(TIMEOUT).write(put).await).await;
            written.steady_gap_ms = written.steady_gap_ms.max(last.elapsed().as_millis());
            let Ok(revision) = result.map(|outcome| outcome.revision) else {
                self.node = 2;
                sleep(Duration::from_millis(1)).await;
                continue;
            };
            (puts, last) = (puts + 1, Instant::now());
            assert!(
                !is_behind(self.node, revision),
                "revision {revision} was acknowledged before it was applied"
            );
            let Some(probe) = self.probe.filter(|_| puts % PROBE_INTERVAL == 0) else { continue };
            let node = others.iter().cycle().nth(puts / PROBE_INTERVAL).copied().unwrap_or(self.node);
            match probe {
                Probe::NewWatch => {
                    let (created, _) = call(&cluster, node, watch).await?;
                    assert!(matches!(created, WatchMessage::Created { revision: at, .. } if at >= revision));
                }
                Probe::Read => read(&cluster, node, puts - 1, Consistency::Linearizable).await?,
                Probe::ReadAt => {
                    call(&cluster, node, async move |it| {
                        it.get(b"k", Some(revision), Consistency::Local).await
                    })
                    .await?;
                }
                Probe::HashAt => {
                    call(&cluster, node, async move |it| it.hash_at(revision).await).await?;
                }
                Probe::Watch | Probe::Poll => {
                    let core = cluster.core(node).ok_or_else(|| io::Error::other("the node is down"))?;
                    let _ = core.state_machine.watch_applied().wait_for(|_| !is_behind(node, revision)).await;
                }
            }
            written.probe_ms = written.probe_ms.max(last.elapsed().as_millis());
        }
        written.steady_put_us = DURATION.as_micros() / puts as u128;
        written.appends_per_100_puts = (net::streamed_chunks() - appends) * 100 / puts;
        net::heal();
        sleep(DURATION).await;
        for node in cluster.serving() {
            for put in 0..puts {
                read(&cluster, node, put, Consistency::Local).await?;
            }
        }
        Ok(written)
    }
}

async fn read(cluster: &Cluster, node: NodeId, put: usize, consistency: Consistency) -> io::Result<()> {
    let get =
        async move |caller: Caller| caller.get(format!("steady/{put}").as_bytes(), None, consistency).await;
    let found = call(cluster, node, get).await?.record;
    found.map(drop).ok_or_else(|| io::Error::other(format!("node {node} lacks the acknowledged put {put}")))
}
