//! How a cluster comes to be: nodes are started and made members one by one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_rig::http::Pool;
use kvorum_rig::links::Links;
use serde_json::json;
use tokio::sync::watch;

use super::certificates::Certificates;
use super::node::{self, Node};
use super::ports::Ports;
use super::settings::Settings;
use super::{Cluster, TICK, disk};
use crate::history::{NodeId, keys};
use crate::workload::{User, range_of};

/// How long the whole formation may take, and each wait in it.
const LIMIT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Starts nodes 1 to n and makes them a cluster of that many voters.
    pub async fn form(settings: Settings) -> Result<Self> {
        let folder = &settings.folder;
        fs::create_dir_all(folder).with_context(|| format!("creating {}", folder.display()))?;
        node::kill_leftovers(folder)?;
        disk::unmount_leftovers(folder)?;
        let is_used = folder.join("node-1").exists();
        ensure!(!is_used, "{} holds an earlier run; remove it or choose another", folder.display());
        let certificates = settings.has_tls.then(|| Certificates::create(folder.join("certificates")));
        let certificates = certificates.transpose()?;
        let dialer = certificates.as_ref().map(Certificates::dialer).unwrap_or_default();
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
            allowed_ends: Vec::new(),
            panicked: BTreeSet::new(),
            settings,
        };
        cluster.ports.check()?;
        for _ in 0..cluster.settings.nodes {
            cluster.add_node()?;
        }
        cluster.wait_until_alive().await?;
        cluster.join().await?;
        cluster.settle(LIMIT).await?;
        if cluster.settings.has_users {
            cluster.introduce_users().await?;
            cluster.settle(LIMIT).await?;
        }
        cluster.publish();
        match cluster.problems.first() {
            None => Ok(cluster),
            Some(problem) => bail!("{problem}"),
        }
    }

    /// Adds a node with an id that was never used and an empty disk; it is started at the
    /// next look and belongs to no cluster yet.
    pub(crate) fn add_node(&mut self) -> Result<NodeId> {
        let id = self.next_id;
        self.next_id += 1;
        let mut node = Node::new(id, &self.settings, &mut self.ports, &self.links)?;
        if let Some(certificates) = &self.certificates {
            node.settings.options.extend(certificates.introduce(id)?);
        }
        self.nodes.insert(id, node);
        Ok(id)
    }

    async fn wait_until_alive(&mut self) -> Result<()> {
        self.wait_for("all nodes answer", LIMIT, |_, statuses| {
            let silent = statuses.iter().find_map(|(id, status)| Some((id, status.as_ref().err()?)));
            silent.map_or(Ok(()), |(id, error)| Err(format!("node {id}: {error}")))
        })
        .await
    }

    async fn join(&self) -> Result<()> {
        let mut nodes = self.nodes.values();
        let Some(first) = nodes.next() else { return Ok(()) };
        self.demand(first, "/init", "[]".to_owned()).await?;
        for node in nodes {
            // On a busy machine it may be too slow for the leader's question who it is.
            self.insist(first, "/add-learner", json!([node.id, node.advertised()]).to_string(), |_| false)
                .await?;
        }
        self.demand(first, "/change-membership", json!(self.ids()).to_string()).await
    }

    /// Adds the users of a run, and lets nodes require a login.
    async fn introduce_users(&self) -> Result<()> {
        let Some(node) = self.nodes.values().next() else { return Ok(()) };
        let (root, worker) = (User::Root.name(), User::Worker.name());
        let mut calls = Vec::new();
        for user in User::ALL {
            calls.push(("user/add", json!({ "name": user.name(), "password": user.name() })));
        }
        calls.push(("user/grant", json!({ "user": root, "role": root })));
        calls.push(("role/add", json!({ "name": worker })));
        for prefix in keys::ALL {
            let (key, range_end) = range_of(prefix);
            let (key, range_end) = (STANDARD.encode(key), STANDARD.encode(range_end));
            let perm = json!({ "permType": "READWRITE", "key": key, "range_end": range_end });
            calls.push(("role/grant", json!({ "name": worker, "perm": perm })));
        }
        calls.push(("user/grant", json!({ "user": worker, "role": worker })));
        calls.push(("enable", json!({})));
        for (path, body) in calls {
            // An attempt before this one may have been carried out without our knowing.
            let is_done = |refusal: &str| refusal.contains("already exists");
            self.insist(node, &format!("/v3/auth/{path}"), body.to_string(), is_done).await?;
        }
        Ok(())
    }

    /// Makes a call until it is carried out, or the refusal says that it `is_done`: on a busy machine there
    /// may be no leader for a moment.
    async fn insist(&self, node: &Node, path: &str, body: String, is_done: fn(&str) -> bool) -> Result<()> {
        let end = Instant::now() + LIMIT;
        while let Err(error) = self.demand(node, path, body.clone()).await
            && !is_done(&error.to_string())
        {
            ensure!(Instant::now() < end, error);
            tokio::time::sleep(TICK).await;
        }
        Ok(())
    }

    async fn demand(&self, node: &Node, path: &str, body: String) -> Result<()> {
        let answer = self.http.post(node.direct(), path, body, LIMIT).await;
        let accepted = answer.and_then(|answer| answer.ok());
        accepted.map_err(|error| anyhow!("{path} was refused: {error}"))
    }
}
