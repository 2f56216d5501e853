//! Test clusters: building, reconfiguring, inspecting and checking them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use kvorum::service::{ClusterStatus, Status};
use kvorum_client::{MemberRole, NodeRole};
use kvorum_config::{Options, TimeSpan};
use kvorum_core::NodeId;
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::disk::SmallDisk;
use super::http::{Http, TestResponse};
use super::links::Links;
use super::load::Acknowledged;
use super::node::{Mode, TestNode, free_addr};
use super::{BCRYPT_COST, REQUEST_TIMEOUT, eventually};

/// Limits concurrent clusters, regardless of the number of test threads. More would starve each other on a
/// small machine.
pub(super) static CLUSTER_PERMITS: Semaphore = Semaphore::const_new(4);

/// Builder for a [`TestCluster`].
#[derive(Debug, Clone)]
pub(crate) struct Builder {
    mode: Mode,
    options: Options,
    secret: Option<String>,
    open_files: Option<usize>,
    with_links: bool,
    is_second: bool,
    disk_bytes: Option<u64>,
    http: Option<Http>,
}

impl Builder {
    /// Creates a builder whose timeouts are long enough for requests and a leader to survive a busy machine. A
    /// leader that is killed or stopped is still replaced at once, but one whose disk stalls is not.
    pub(crate) fn new() -> Self {
        let options = Options {
            raft_workers: Some(1),
            http_workers: Some(1),
            election_timeout_min: Some(TimeSpan::from_secs(2)),
            election_timeout_max: Some(TimeSpan::from_secs(3)),
            request_timeout: Some(REQUEST_TIMEOUT),
            bcrypt_cost: Some(BCRYPT_COST),
            auto_leader_transfer: Some(false),
            ..Options::default()
        };
        Self {
            mode: Mode::Process,
            options,
            secret: None,
            open_files: None,
            with_links: false,
            is_second: false,
            disk_bytes: None,
            http: None,
        }
    }

    pub(crate) fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Sets options for all nodes.
    pub(crate) fn options(mut self, set: impl FnOnce(&mut Options)) -> Self {
        set(&mut self.options);
        self
    }

    /// Uses the server's default election timeouts, for tests in which those must expire. Such a test must
    /// tolerate additional elections.
    pub(crate) fn default_election_timeouts(self) -> Self {
        self.options(|options| {
            (options.election_timeout_min, options.election_timeout_max) = (None, None);
        })
    }

    /// Uses election timeouts that are longer than any test waits.
    pub(crate) fn without_election_timeouts(self) -> Self {
        self.options(|options| {
            options.election_timeout_min = Some(TimeSpan::from_secs(300));
            options.election_timeout_max = Some(TimeSpan::from_secs(400));
        })
    }

    /// Uses the server's default request timeout, for tests in which it must expire.
    pub(crate) fn default_request_timeout(self) -> Self {
        self.options(|options| options.request_timeout = None)
    }

    /// Snapshots often and retains few log entries, so that a lagging node needs a snapshot to catch up.
    pub(crate) fn short_log(self) -> Self {
        self.options(|options| {
            options.snapshot_log_entries = Some(100);
            options.raft_log_entries_to_keep = Some(20);
        })
    }

    pub(crate) fn secret(mut self, secret: &str) -> Self {
        self.secret = Some(secret.to_owned());
        self
    }

    /// Sets the HTTP client, for nodes that use TLS.
    pub(crate) fn http(mut self, http: Http) -> Self {
        self.http = Some(http);
        self
    }

    /// Limits each node's process to `limit` file descriptors.
    pub(crate) fn open_files(mut self, limit: usize) -> Self {
        self.open_files = Some(limit);
        self
    }

    /// Routes peer traffic through proxies that can inject partitions and delays.
    pub(crate) fn with_links(mut self) -> Self {
        self.with_links = true;
        self
    }

    /// Gives each node its own disk of this size. See [`SmallDisk`].
    pub(crate) fn disk_size(mut self, bytes: u64) -> Self {
        self.disk_bytes = Some(bytes);
        self
    }

    /// Marks a test's second cluster. It takes no concurrency permit, because two tests that each hold one
    /// could deadlock.
    pub(crate) fn second_cluster(mut self) -> Self {
        self.is_second = true;
        self
    }

    /// Starts nodes 1 to `nodes`, uninitialized.
    pub(crate) async fn start(self, nodes: u64) -> TestCluster {
        let permit = if self.is_second { None } else { Some(CLUSTER_PERMITS.acquire().await.unwrap()) };
        let http = self.http.clone().unwrap_or_else(Http::new).with_secret(self.secret.as_deref());
        let mut cluster = TestCluster {
            nodes: BTreeMap::new(),
            http,
            links: Links::default(),
            builder: self,
            disks: BTreeMap::new(),
            root: tempfile::tempdir().unwrap(),
            _permit: permit,
        };
        for id in 1..=nodes {
            cluster.add_node(id).await;
        }
        cluster
    }

    /// Starts nodes 1 to `nodes` and bootstraps a cluster of that many voters through the base API, adding
    /// one node at a time.
    pub(crate) async fn bootstrap(self, nodes: u64) -> TestCluster {
        let cluster = self.start(nodes).await;
        let first = cluster.addr(1).to_owned();
        cluster.http.post(&first, "/init", &json!([])).await.ok();
        for id in 2..=nodes {
            cluster.add_learner(1, id).await.ok();
        }
        if nodes > 1 {
            let voters: Vec<_> = (1..=nodes).collect();
            cluster.http.post(&first, "/change-membership", &json!(voters)).await.ok();
        }
        cluster.converge().await;
        cluster
    }
}

/// A set of nodes, usually of one cluster.
pub(crate) struct TestCluster {
    pub(crate) nodes: BTreeMap<NodeId, TestNode>,
    pub(crate) http: Http,
    pub(crate) links: Links,
    builder: Builder,
    /// Must drop after the nodes, which use the disks, and before the directory that contains them.
    pub(crate) disks: BTreeMap<NodeId, SmallDisk>,
    root: TempDir,
    _permit: Option<SemaphorePermit<'static>>,
}

impl TestCluster {
    /// Starts another node with an empty data directory.
    pub(crate) async fn add_node(&mut self, id: NodeId) {
        self.prepare_node(id);
        self.node(id).start().await;
    }

    /// Allocates addresses and an empty data directory for another node, without starting it.
    pub(crate) fn prepare_node(&mut self, id: NodeId) {
        let dir = self.fresh_dir(id);
        let advertised = if self.builder.with_links {
            let (outer, inner) = (free_addr(), free_addr());
            self.links.serve(id, outer.clone(), inner.clone());
            Some((inner, outer))
        } else {
            None
        };
        let secret = self.builder.secret.as_deref();
        let options = self.builder.options.clone();
        let mut node = TestNode::new(id, dir, self.builder.mode, options, secret, advertised);
        node.open_files = self.builder.open_files;
        node.http = self.http.clone();
        if let Some(bytes) = self.builder.disk_bytes {
            self.disks.insert(id, SmallDisk::mount(&node.data_dir(), bytes).unwrap());
        }
        self.nodes.insert(id, node);
    }

    /// Returns the options for nodes added from now on.
    pub(crate) fn options_mut(&mut self) -> &mut Options {
        &mut self.builder.options
    }

    fn fresh_dir(&self, id: NodeId) -> PathBuf {
        let names = (0..).map(|nth| self.root.path().join(format!("node-{id}-{nth}")));
        names.into_iter().find(|path| !path.exists()).unwrap()
    }

    pub(crate) fn addr(&self, id: NodeId) -> &str {
        &self.nodes[&id].addr
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut TestNode {
        self.nodes.get_mut(&id).unwrap()
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn addrs(&self) -> Vec<String> {
        self.nodes.values().map(|node| node.addr.clone()).collect()
    }

    fn responsive(&self) -> impl Iterator<Item = &TestNode> {
        self.nodes.values().filter(|node| node.is_responsive())
    }

    /// Returns any node other than `id`.
    pub(crate) fn other_than(&self, id: NodeId) -> NodeId {
        self.ids().into_iter().find(|other| *other != id).unwrap()
    }

    pub(crate) async fn add_learner(&self, via: NodeId, id: NodeId) -> TestResponse {
        let body = json!([id, self.nodes[&id].advertised]);
        self.http.post(self.addr(via), "/add-learner", &body).await
    }

    pub(crate) async fn change_membership(&self, via: NodeId, voters: &[NodeId]) -> TestResponse {
        self.http.post(self.addr(via), "/change-membership", &json!(voters)).await
    }

    /// Writes `key`, and retries while the node rejects the write without executing it.
    pub(crate) async fn put(&self, via: NodeId, key: &str, value: &str) -> TestResponse {
        until_executed(async || self.put_once(via, key, value).await).await
    }

    /// Writes `key` without retrying, for tests of rejections or of uninterrupted service.
    pub(crate) async fn put_once(&self, via: NodeId, key: &str, value: &str) -> TestResponse {
        self.http.put(self.addr(via), key, value.to_owned()).await
    }

    /// Returns the value of `key`, or `None` if it does not exist. Retries like [`Self::put`].
    pub(crate) async fn get(&self, from: NodeId, key: &str, consistency: &str) -> Option<String> {
        value_of(until_executed(async || self.read(from, key, consistency).await).await)
    }

    /// Like [`Self::get`], but panics if the first attempt fails.
    pub(crate) async fn get_once(&self, from: NodeId, key: &str, consistency: &str) -> Option<String> {
        value_of(self.read(from, key, consistency).await)
    }

    async fn read(&self, from: NodeId, key: &str, consistency: &str) -> TestResponse {
        self.http.get(self.addr(from), &format!("/v1/kv/{key}?consistency={consistency}")).await
    }

    pub(crate) async fn status(&self, id: NodeId) -> Status {
        serde_json::from_value(self.http.get(self.addr(id), "/v1/status").await.ok().json()).unwrap()
    }

    async fn try_status(&self, node: &TestNode) -> Result<Status, String> {
        let http = self.http.with_timeout(Duration::from_secs(5));
        let response = http.send("GET", &node.addr, "/v1/status", &[], "").await;
        let response = response.map_err(|error| error.to_string())?;
        serde_json::from_slice(&response.body).map_err(|error| error.to_string())
    }

    pub(crate) async fn members(&self, from: NodeId) -> ClusterStatus {
        serde_json::from_value(self.http.get(self.addr(from), "/v1/members").await.ok().json()).unwrap()
    }

    /// Returns the voter IDs as seen by node `from`.
    pub(crate) async fn voters(&self, from: NodeId) -> Vec<NodeId> {
        let members = self.members(from).await.members;
        members
            .into_iter()
            .filter(|member| member.role == MemberRole::Voter)
            .map(|member| member.id)
            .collect()
    }

    /// Returns the value of a node's counter metric.
    pub(crate) async fn counter(&self, id: NodeId, name: &str) -> u64 {
        let headers = [("accept", "application/openmetrics-text")];
        let text = self.http.call("GET", self.addr(id), "/metrics", &headers, "").await.ok().text();
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("kvorum_{name}_total ")));
        line.unwrap_or_else(|| panic!("no counter {name} in {text}")).trim().parse().unwrap()
    }

    /// Waits until one responsive node is the leader and all other initialized ones follow it.
    pub(crate) async fn leader(&self) -> NodeId {
        self.leader_among(&self.responsive().map(|node| node.id).collect::<Vec<_>>()).await
    }

    /// Waits until one of `nodes` is the leader and the others follow it.
    pub(crate) async fn leader_among(&self, nodes: &[NodeId]) -> NodeId {
        eventually("there is a leader", async || {
            let mut seen = Vec::new();
            for id in nodes {
                let status = self.try_status(&self.nodes[id]).await?;
                if status.role != NodeRole::Uninitialized {
                    seen.push((status.node_id, status.role, status.term, status.leader_id));
                }
            }
            let Some((leader, _, term, _)) = seen.iter().find(|(_, role, _, _)| *role == NodeRole::Leader)
            else {
                return Err(format!("{seen:?}"));
            };
            if seen
                .iter()
                .all(|(_, _, node_term, leader_id)| node_term == term && *leader_id == Some(*leader))
            {
                Ok(*leader)
            } else {
                Err(format!("{seen:?}"))
            }
        })
        .await
    }

    /// Waits until all responsive nodes are ready and have applied the same complete log, and asserts that
    /// their state hashes match.
    pub(crate) async fn converge(&self) -> Status {
        eventually("all nodes are ready and have applied the same log", async || {
            let mut statuses = Vec::new();
            for node in self.responsive() {
                statuses.push(self.try_status(node).await?);
            }
            let first = statuses.first().ok_or("no node is running")?.clone();
            let position = |status: &Status| (status.last_log_index, status.term, status.leader_id);
            let is_converged = statuses.iter().all(|status| {
                status.applied_index == status.last_log_index
                    && status.leader_id.is_some()
                    && position(status) == position(&first)
            });
            if !is_converged {
                let summary = statuses.iter().map(|status| {
                    (status.node_id, &status.role, status.term, status.last_log_index, status.applied_index)
                });
                return Err(format!("{:?}", summary.collect::<Vec<_>>()));
            }
            for status in &statuses {
                assert_eq!(
                    (status.revision, &status.state_hash),
                    (first.revision, &first.state_hash),
                    "nodes {} and {} diverged after applying the same log",
                    status.node_id,
                    first.node_id
                );
            }
            match statuses.iter().find(|status| !status.ready) {
                Some(status) => Err(format!("node {}: {:?}", status.node_id, status.not_ready_reason)),
                None => Ok(first),
            }
        })
        .await
    }

    /// Returns all keys under `prefix` with their values and mod revisions.
    pub(crate) async fn scan(
        &self,
        from: NodeId,
        prefix: &str,
        consistency: &str,
    ) -> BTreeMap<String, Acknowledged> {
        let mut found = BTreeMap::new();
        let mut cursor = String::new();
        loop {
            let path = format!("/v1/kv?prefix={prefix}&consistency={consistency}&limit=5000{cursor}");
            let page = self.http.get(self.addr(from), &path).await.ok().json();
            for item in page["items"].as_array().unwrap() {
                let text = |name: &str| item[name].as_str().unwrap().to_owned();
                let revision = item["mod_revision"].as_i64().unwrap();
                found.insert(text("key"), Acknowledged { value: text("value"), revision });
            }
            let Some(next) = page["cursor"].as_str() else { return found };
            cursor = format!("&cursor={next}");
        }
    }

    /// Asserts that every responsive node has every acknowledged write at its acknowledged revision, using
    /// both linearizable and local reads.
    pub(crate) async fn assert_has_all(&self, acknowledged: &BTreeMap<String, Acknowledged>) {
        self.converge().await;
        let revisions: std::collections::BTreeSet<_> = acknowledged.values().map(|it| it.revision).collect();
        assert_eq!(revisions.len(), acknowledged.len(), "a revision was acknowledged twice");
        for node in self.responsive() {
            for consistency in ["linearizable", "local"] {
                let found = self.scan(node.id, "load-", consistency).await;
                for (key, write) in acknowledged {
                    assert_eq!(found.get(key), Some(write), "{key} on node {} ({consistency})", node.id);
                }
            }
        }
    }
}

/// Repeats `request` while it gets 429 or 503, which guarantee that it had no effect. A write whose outcome is
/// unknown gets 504, and is never repeated.
pub(crate) async fn until_executed(request: impl AsyncFn() -> TestResponse) -> TestResponse {
    eventually("the request is executed", async || {
        let response = request().await;
        if matches!(response.status, 429 | 503) { Err(response.text()) } else { Ok(response) }
    })
    .await
}

fn value_of(response: TestResponse) -> Option<String> {
    (response.status != 404).then(|| response.ok().text())
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in self.nodes.values() {
                node.print_log_tail();
            }
        }
    }
}
