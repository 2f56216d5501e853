//! What the healthy quorum must do. No request is retried.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all, try_join4};
use kvorum::Vote;
use kvorum::service::Consistency::Linearizable;
use kvorum::service::{Caller, Connectivity};
use kvorum::watch::{WatchMessage, WatchRequest};
use kvorum_core::NodeId;
use kvorum_core::command::{Command, DeleteOp, Op, PutOp, Txn, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_torture::history::keys;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout};

use super::{LONG_LEASE, POLL_INTERVAL, SHORT_LEASE};
use crate::cluster::{Cluster, SNAPSHOT_LOG_BYTES, call};
use crate::operator::find;
use crate::watcher::Watcher;
use crate::{net, system};

/// Interval between two rounds of a check.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than any node's request timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(6);
const LEASE_TTL: Duration = Duration::from_secs(5);
/// How long after its TTL a lease may still exist.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(3);
/// Size of the entries that fill the log, one per [`POLL_INTERVAL`].
const FILLER_BYTES: usize = 16 << 10;
/// A leader keeps eight times the snapshot threshold for a lagging follower. The rest is for the entries that arrive
/// until its stream has timed out.
const MAX_LOG_BYTES: u64 = 20 * SNAPSHOT_LOG_BYTES;
/// How long a watch may be silent: the server's 30 s, and time for its probes.
const MAX_SILENCE: Duration = Duration::from_secs(40);

/// The error says what the quorum has failed to do.
type Checked = Result<(), String>;

pub(super) struct Checks<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) watcher: &'a Watcher,
    pub(super) quorum: BTreeSet<NodeId>,
}

impl Checks<'_> {
    /// Runs all checks concurrently, in whole rounds, for at least `duration` or until the first fails.
    pub(super) async fn pass_for(&self, duration: Duration) -> Result<(), String> {
        let metrics = |node: &NodeId| Some(self.cluster.core(*node)?.raft.metrics().borrow_watched().clone());
        let latest = self.quorum.iter().filter_map(metrics).max_by_key(|it| it.last_applied);
        let latest = latest.filter(|it| it.vote.is_committed()).ok_or("there is no leader")?;
        // A membership change that was under way may have removed some.
        let is_member = |node: &NodeId| latest.membership_config.get_node(node).is_some();
        let mut nodes: Vec<_> = self.quorum.iter().copied().filter(is_member).collect();
        // A known limit, as in etcd: a leader that has a quorum stays, and a member that is cut off from it cannot serve.
        let leader = latest.vote.leader_id.node_id;
        nodes.retain(|node| !net::is_cut(leader, *node));
        let first =
            *nodes.first().ok_or_else(|| format!("the quorum is cut off from its leader, node {leader}"))?;
        self.has_promoted(first).await?;
        let end = Instant::now() + duration;
        let rounds = try_join4(
            self.serves_requests(&nodes, end),
            self.expires_leases(first, end),
            self.compacts(first, end),
            self.fill_log(leader, end),
        );
        tokio::select! {
            biased;
            error = self.keeps_leader_and_bounds_log(&nodes, latest.vote) => error,
            error = self.use_faulty_nodes() => error,
            result = rounds => result.map(drop),
        }
    }

    /// Checks at `node` that each healthy node that was added as a voter votes, unless that would raise the quorum
    /// while a voter is faulty.
    pub(super) async fn has_promoted(&self, node: NodeId) -> Result<(), String> {
        for added in &self.cluster.requests.voters() & &self.quorum {
            let members =
                self.send(node, "a member listing", async |it| it.member_list(Linearizable).await).await?;
            let voters = &BTreeSet::from_iter(self.cluster.all()) - &self.cluster.non_voters(node);
            let leader =
                self.cluster.core(node).and_then(|it| it.raft.metrics().borrow_watched().current_leader);
            let is_cut_off = leader.is_some_and(|it| net::is_cut(it, added));
            let may_wait = is_cut_off || voters.len() % 2 == 1 && !voters.is_subset(&self.quorum);
            match find(&members, added) {
                Some(it) if it.is_started && voters.contains(&added) => {}
                Some(it) if !it.is_started && !it.is_learner && may_wait => {}
                listed => {
                    return Err(format!(
                        "node {added} was added to the voters {voters:?}, and is listed as {listed:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that each of `nodes`, however sick, applies entries or ends the watches that require a leader (I17).
    pub(super) async fn no_watch_is_silent(&self, nodes: &[NodeId]) -> Checked {
        // A member of the quorum may be cut off from the leader.
        let key = unique_key("silent");
        let mut written = None;
        for node in &self.quorum {
            if written.is_none() {
                written = self.put(*node, &key, 0).await.ok();
            }
        }
        let Some(revision) = written else { return Ok(()) };
        try_join_all(nodes.iter().map(|node| self.delivers_or_ends(*node, revision))).await.map(drop)
    }

    /// Checks that a watch at `node` gets an event or ends, if the node lacks `revision` and makes no progress towards it.
    async fn delivers_or_ends(&self, node: NodeId, revision: i64) -> Checked {
        let Some(core) = self.cluster.core(node) else { return Ok(()) };
        let applied = core.state_machine.applied_log_id();
        let ended = core.service.wait_disconnected(Connectivity::Leaderless);
        let watch = async move |it: Caller| {
            let mut watches = it.watches();
            if watches
                .create(WatchRequest { from: Some(revision), ..WatchRequest::new(KeyRange::all()) })
                .await
                .is_ok()
            {
                while matches!(
                    watches.next().await,
                    WatchMessage::Created { .. } | WatchMessage::Progress { .. }
                ) {}
            }
            Ok(())
        };

        // The call also ends if the node exits.
        tokio::select! {
            biased;
            _ = call(self.cluster, node, watch) => Ok(()),
            () = ended => Ok(()),
            () = sleep(MAX_SILENCE) => {
                // A real process exits when its Raft fails, but the supervisor leaves a sick node alone.
                let has_exited = core.raft.metrics().borrow_watched().running_state.is_err();
                let is_catching_up =
                    core.state_machine.applied_log_id() > applied && core.state_machine.mvcc().revision() < revision;
                if has_exited || is_catching_up {
                    return Ok(());
                }
                Err(format!("a watch at node {node} has neither received revision {revision} nor ended"))
            }
        }
    }

    async fn keeps_leader_and_bounds_log(&self, nodes: &[NodeId], vote: Vote) -> Checked {
        loop {
            for node in nodes {
                let core = self.cluster.core(*node).ok_or_else(|| format!("node {node} is down"))?;
                let current = core.raft.metrics().borrow_watched().vote;
                if current != vote {
                    return Err(format!("node {node} has the vote {current} instead of {vote}"));
                }
                if core.service.wait_disconnected(Connectivity::Leaderless).now_or_never().is_some() {
                    return Err(format!("node {node} cancels its watches under the leader {vote}"));
                }
                let bytes = core.log.bytes_after(core.log.purged().map_or(0, |purged| purged.index));
                if bytes > MAX_LOG_BYTES {
                    return Err(format!("the log of node {node} has grown to {bytes} bytes"));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn serves_requests(&self, nodes: &[NodeId], end: Instant) -> Checked {
        while Instant::now() < end {
            for node in nodes.iter().copied() {
                let key = unique_key("put");
                self.watch_put(node, &key).await?;
                self.expect(node, &key, true, "a put").await?;
                let delete = DeleteOp { keys: KeyRange::prefix(key.clone()), want_previous: false };
                let delete =
                    async |it: Caller| it.txn(Txn::from_op(Op::Delete(delete)), None, Linearizable).await;
                self.send(node, "a range deletion", delete).await?;
                self.expect(node, &key, false, "a range deletion").await?;
                let (lease, key) = self.put_with_lease(node).await?;
                self.send(node, "a revocation", async move |it| it.lease_revoke(lease).await).await?;
                self.expect(node, &key, false, "a revocation").await?;
                sleep(ROUND_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Lets one lease after another expire, while it renews an older one.
    async fn expires_leases(&self, node: NodeId, end: Instant) -> Checked {
        let (renewed, renewed_key) = self.put_with_lease(node).await?;
        while Instant::now() + LEASE_TTL < end {
            let earliest = Instant::now() + LEASE_TTL;
            let (lease, key) = self.put_with_lease(node).await?;
            let latest = Instant::now() + LEASE_TTL + MAX_EXPIRY_DELAY;
            while self.exists(node, &key).await? {
                if Instant::now() > latest {
                    return Err(format!("the overdue lease {lease} has not expired"));
                }
                self.send(node, "a renewal", async move |it| it.lease_keep_alive(renewed).await).await?;
                sleep(ROUND_INTERVAL).await;
            }
            if Instant::now() < earliest {
                self.cluster.report_problem(format!("lease {lease} expired before its TTL"));
            }
            if !self.exists(node, &renewed_key).await? {
                return Err(format!("lease {renewed} expired although its client kept renewing it"));
            }
        }
        self.send(node, "a revocation", async move |it| it.lease_revoke(renewed).await).await?;
        let leases = self.send(node, "a lease listing", async |it| it.leases(Linearizable).await).await?.ids;
        if leases.contains(&SHORT_LEASE) || !leases.contains(&LONG_LEASE) {
            return Err(format!(
                "lease {SHORT_LEASE} must have expired, and not lease {LONG_LEASE}, but there are {leases:?}"
            ));
        }
        Ok(())
    }

    async fn compacts(&self, node: NodeId, end: Instant) -> Checked {
        while Instant::now() < end {
            let revision = self.put(node, &unique_key("compact"), 0).await?;
            // The safety checkers need every event.
            if !self.watcher.wait_for_revision(revision).await {
                return Err(format!("the watcher of all keys has not received revision {revision}"));
            }
            self.cluster.announce_compaction(node, revision);
            self.send(node, "a compaction", async move |it| it.compact(revision, true).await).await?;
            let read =
                async move |it: Caller| Ok(it.get(b"key", Some(revision - 1), Linearizable).await.map(drop));
            match self.send(node, "a read", read).await? {
                Err(Error::Compacted { .. }) => sleep(3 * ROUND_INTERVAL).await,
                other => {
                    return Err(format!("a read of a compacted revision at node {node} returned {other:?}"));
                }
            }
        }
        Ok(())
    }

    /// Grows the log but not the history, with a put in the branch of a transaction that does not run.
    async fn fill_log(&self, leader: NodeId, end: Instant) -> Checked {
        // A known limit: a leader does not give way for a thin link, so it serves only the load that fits through it.
        if net::is_throttled(leader) {
            return Ok(());
        }
        let value = Some(vec![0; FILLER_BYTES].into());
        let put = Op::Put(PutOp { key: "filler".into(), value, lease: Some(0), want_previous: false });
        let mut written = 0;
        while Instant::now() < end || written < MAX_LOG_BYTES * 5 / 4 {
            let txn = Txn { compares: Vec::new(), success: Vec::new(), failure: vec![put.clone()] };
            let write = self.send(leader, "a transaction", async |it| it.txn(txn, None, Linearizable).await);
            tokio::join!(write, sleep(POLL_INTERVAL)).0?;
            written += FILLER_BYTES as u64;
        }
        Ok(())
    }

    /// Sends requests through the other nodes. They may fail, but must not hold up the quorum.
    async fn use_faulty_nodes(&self) -> Checked {
        let key = unique_key("faulty");
        loop {
            let others = self.cluster.all().into_iter().filter(|node| !self.quorum.contains(node));
            join_all(others.map(async |node| tokio::join!(self.put(node, &key, 0), self.exists(node, &key))))
                .await;
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Puts the new `key`, and waits for its event.
    async fn watch_put(&self, node: NodeId, key: &str) -> Result<(), String> {
        let request = WatchRequest::new(KeyRange::prefix(key.to_owned()));
        let create = async |it: Caller| {
            let mut watches = it.watches();
            Ok(watches.create(request).await.map(|_| watches))
        };
        let created = self.send(node, "a watch", create).await?;
        let mut watches = created.map_err(|error| format!("node {node} rejected a watch: {error:?}"))?;
        self.put(node, key, 0).await?;
        match self
            .send(node, "a watch", async move |_| Ok((watches.next().await, watches.next().await)))
            .await?
        {
            (WatchMessage::Created { .. }, WatchMessage::Events { .. }) => Ok(()),
            other => Err(format!("a watch at node {node} received {other:?}")),
        }
    }

    async fn put(&self, node: NodeId, key: &str, lease: i64) -> Result<i64, String> {
        let put = Command::new(Write::Put { key: key.to_owned().into(), value: "value".into(), lease });
        self.send(node, "a put", async |it| Ok(it.write(put).await?.revision)).await
    }

    async fn put_with_lease(&self, node: NodeId) -> Result<(i64, String), String> {
        let lease = self
            .send(node, "a grant", async |it| it.lease_grant(0, LEASE_TTL.as_secs() as i64).await)
            .await?;
        let key = unique_key(&lease.id.to_string());
        self.put(node, &key, lease.id).await?;
        Ok((lease.id, key))
    }

    async fn exists(&self, node: NodeId, key: &str) -> Result<bool, String> {
        let range = RangeRequest::new(KeyRange::One(key.to_owned().into()));
        self.send(node, "a linearizable read", async |it| Ok(it.read(range, Linearizable).await?.1.count > 0))
            .await
    }

    /// Reads `key` after `change`. A wrong result violates safety, so it is reported even during the recovery.
    async fn expect(&self, node: NodeId, key: &str, exists: bool, change: &str) -> Result<(), String> {
        if self.exists(node, key).await? != exists {
            self.cluster.report_problem(format!("a read of {key} at node {node} missed {change}"));
        }
        Ok(())
    }

    async fn send<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        node: NodeId,
        name: &str,
        request: impl FnOnce(Caller) -> F,
    ) -> Result<T, String> {
        let result = timeout(CLIENT_TIMEOUT, call(self.cluster, node, request)).await;
        result.map_err(Into::into).flatten().map_err(|error| format!("{name} at node {node} failed: {error}"))
    }
}

/// Returns a new key under the prefix whose changes the safety checkers accept without a recorded request.
fn unique_key(name: &str) -> String {
    format!("{}liveness/{name}/{}/", keys::MUTEX, system::now())
}
