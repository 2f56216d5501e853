//! Cluster bootstrap: starts the nodes and adds them as members one by one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_harness::http::Pool;
use kvorum_harness::links::Links;
use serde_json::json;
use tokio::sync::watch;

use super::certificates::Certificates;
use super::node::{self, Node};
use super::ports::Ports;
use super::settings::Settings;
use super::{Cluster, TICK, disk};
use crate::history::{NodeId, keys};
use crate::workload::{User, prefix_range};

/// Timeout of each bootstrap step.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Starts nodes 1 to n and bootstraps a cluster in which all are voters.
    pub async fn bootstrap(settings: Settings) -> Result<Self> {
        let dir = &settings.dir;
        fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        node::kill_leftovers(dir)?;
        disk::unmount_leftovers(dir)?;
        let is_used = dir.join("node-1").exists();
        ensure!(!is_used, "{} contains an earlier run; remove it or choose another directory", dir.display());
        let certificates = settings.tls_enabled.then(|| Certificates::create(dir.join("certificates")));
        let certificates = certificates.transpose()?;
        let dialer = certificates.as_ref().map_or_default(Certificates::dialer);
        let mut cluster = Self {
            links: Links::default(),
            nodes: BTreeMap::new(),
            retired: Vec::new(),
            http: Pool::new(settings.secret(), &dialer),
            certificates,
            ports: Ports::new(settings.ports.clone()),
            next_id: 1,
            endpoints: watch::Sender::new(Vec::new()),
            replacements: Vec::new(),
            problems: Vec::new(),
            allowed_exits: Vec::new(),
            panicked: BTreeSet::new(),
            settings,
        };
        cluster.ports.check()?;
        for _ in 0..cluster.settings.nodes {
            cluster.add_node()?;
        }
        cluster.wait_until_alive().await?;
        cluster.join().await?;
        cluster.wait_for_convergence(BOOTSTRAP_TIMEOUT).await?;
        if cluster.settings.auth_enabled {
            cluster.set_up_auth().await?;
            cluster.wait_for_convergence(BOOTSTRAP_TIMEOUT).await?;
        }
        cluster.publish();
        match cluster.problems.first() {
            None => Ok(cluster),
            Some(problem) => bail!("{problem}"),
        }
    }

    /// Adds a node with a fresh id and an empty disk. It starts on the next tick and belongs to no cluster
    /// yet.
    pub(crate) fn add_node(&mut self) -> Result<NodeId> {
        let id = self.next_id;
        self.next_id += 1;
        let mut node = Node::new(id, &self.settings, &mut self.ports, &self.links)?;
        if let Some(certificates) = &self.certificates {
            node.settings.options.extend(certificates.issue_for_node(id)?);
        }
        self.nodes.insert(id, node);
        Ok(id)
    }

    async fn wait_until_alive(&mut self) -> Result<()> {
        self.wait_for("all nodes respond", BOOTSTRAP_TIMEOUT, |_, statuses| {
            let unresponsive = statuses.iter().find_map(|(id, status)| Some((id, status.as_ref().err()?)));
            unresponsive.map_or(Ok(()), |(id, error)| Err(format!("node {id}: {error}")))
        })
        .await
    }

    async fn join(&self) -> Result<()> {
        let mut nodes = self.nodes.values();
        let Some(first) = nodes.next() else { return Ok(()) };
        self.post(first, "/init", "[]".to_owned()).await?;
        for node in nodes {
            // On a busy machine, the node may be too slow to complete the leader's handshake.
            self.post_with_retry(
                first,
                "/add-learner",
                json!([node.id, node.advertised()]).to_string(),
                |_| false,
            )
            .await?;
        }
        self.post(first, "/change-membership", json!(self.ids()).to_string()).await
    }

    /// Adds the run's users and enables authentication.
    async fn set_up_auth(&self) -> Result<()> {
        let Some(node) = self.nodes.values().next() else { return Ok(()) };
        let (root, worker) = (User::Root.name(), User::Worker.name());
        let mut requests = Vec::new();
        for user in User::ALL {
            requests.push(("user/add", json!({ "name": user.name(), "password": user.name() })));
        }
        requests.push(("user/grant", json!({ "user": root, "role": root })));
        requests.push(("role/add", json!({ "name": worker })));
        for prefix in keys::ALL {
            let (key, range_end) = prefix_range(prefix);
            let (key, range_end) = (STANDARD.encode(key), STANDARD.encode(range_end));
            let perm = json!({ "permType": "READWRITE", "key": key, "range_end": range_end });
            requests.push(("role/grant", json!({ "name": worker, "perm": perm })));
        }
        requests.push(("user/grant", json!({ "user": worker, "role": worker })));
        requests.push(("enable", json!({})));
        for (path, body) in requests {
            // An earlier attempt may have been executed without our seeing the response.
            let is_done = |message: &str| message.contains("already exists");
            self.post_with_retry(node, &format!("/v3/auth/{path}"), body.to_string(), is_done).await?;
        }
        Ok(())
    }

    /// Retries a request until it succeeds or `is_done` accepts its error. A busy machine may briefly have no
    /// leader.
    async fn post_with_retry(
        &self,
        node: &Node,
        path: &str,
        body: String,
        is_done: fn(&str) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
        while let Err(error) = self.post(node, path, body.clone()).await
            && !is_done(&error.to_string())
        {
            ensure!(Instant::now() < deadline, error);
            tokio::time::sleep(TICK).await;
        }
        Ok(())
    }

    async fn post(&self, node: &Node, path: &str, body: String) -> Result<()> {
        let response = self.http.post(node.direct(), path, body, BOOTSTRAP_TIMEOUT).await;
        let accepted = response.and_then(|response| response.ok());
        accepted.map_err(|error| anyhow!("{path} failed: {error}"))
    }
}
