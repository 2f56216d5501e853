//! Automatic cluster bootstrap: the node either joins the cluster that the nodes on its list already have, or
//! bootstraps a new one with them, which may take over etcd's data. A node started with etcd's flags then logs the
//! readiness lines that scripts written for etcd wait for.
//!
//! A node that has already joined a cluster skips all this, so the options can stay in its configuration.
//! Otherwise a removed node would rejoin by itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_config::{
    ClientListener, Config, ETCD_CLUSTER_VERSION, EtcdNode, JoinAs, ListenAddr, TlsIdentity,
};
use kvorum_units::{shell_quote, shell_quote_path};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::consensus::Consensus;
use crate::context::with_port;
use crate::members::Members;
use crate::members::bootstrap::discovery::DiscoveryResult;
use crate::members::bootstrap::{ROUND_INTERVAL, blocker_throttle};
use crate::members::state::NodeState;
use crate::takeover::rounds::{advance_takeover, complete_takeover, retire_etcd_files};
use crate::tasks::housekeeping;

/// Backoff after a cluster has rejected the join request.
const JOIN_BACKOFF: Duration = Duration::from_secs(1);
/// How long client requests wait for missing nodes instead of failing. Nodes started together do not come up
/// at the same instant.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// How long all members must be reachable, with no contact from an existing cluster, before bootstrapping. A
/// leader retries lost members with every heartbeat.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// Extra allowance for a delayed first vote request.
const ELECTION_MARGIN: Duration = Duration::from_secs(1);
/// How long a ready node delays its readiness lines, so that the other members can learn its name.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node must be absent from the membership before it considers itself removed.
const REMOVAL_CONFIRMATION_DELAY: Duration = Duration::from_secs(5);
/// Interval between checks for a removal, which the readiness probe reports no more often.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Spawns the bootstrap task on `runtime`, which cancels it when the node stops. Returns the signal by which a takeover
/// requests a restart.
pub(super) fn start(config: &Config, members: &Arc<Members>, runtime: &Handle) -> Arc<Notify> {
    let restart = Arc::new(Notify::new());
    if config.etcd.is_none() && config.network.join.is_empty() {
        return restart;
    }
    if let Some(etcd) = &config.etcd
        && config.takeover().is_none()
    {
        retire_etcd_files(&members.node.data, etcd);
    }

    let members = members.clone();
    let required_rounds = quiet_rounds(config.raft.election_timeout_max);
    let request_restart = Arc::clone(&restart);
    runtime.spawn(async move {
        if let Some(etcd) = &members.node.config.etcd {
            // A takeover runs rounds until it is complete, or until its next step needs a restart.
            match members.node.config.takeover() {
                Some((cluster, _)) => tokio::select! {
                    () = complete_takeover(&members, etcd) => {}
                    () = advance_takeover(&members, cluster) => return request_restart.notify_one(),
                },
                None => become_member(&members, required_rounds).await,
            }
            tokio::join!(announce(&members, etcd), announce_peer(&members));
        } else if members.node.is_initialized().await.unwrap_or(true) {
            tracing::info!(
                cluster = members.node.cluster_id(),
                "ignoring --join: this node already belongs to a cluster; joining another one requires an empty data directory"
            );
        } else {
            tracing::info!(list = ?members.node.config.network.join, "this node has no cluster yet; contacting the nodes listed in --join");
            become_member(&members, required_rounds).await;
            tracing::info!(cluster = members.node.cluster_id(), "this node is now a cluster member");
        }
    });
    restart
}

/// Waits until the node has been removed from its cluster.
pub(super) async fn removed(consensus: Arc<Consensus>) {
    let mut since = None;
    loop {
        if !consensus.is_removed() {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() >= REMOVAL_CONFIRMATION_DELAY {
            return;
        }
        housekeeping::sleep(REMOVAL_CHECK_INTERVAL).await;
    }
}

/// Returns how many consecutive unblocked rounds must pass before bootstrapping. Members that have lost their
/// leader stay silent until they campaign, which takes up to twice the maximum election timeout.
///
/// Rounds are counted instead of time, because a paused node hears nothing while the clock advances.
fn quiet_rounds(election_timeout_max: Duration) -> u32 {
    let period = QUIET_PERIOD.max(2 * election_timeout_max + ELECTION_MARGIN);
    u32::try_from(period.as_millis().div_ceil(ROUND_INTERVAL.as_millis())).unwrap_or(u32::MAX)
}

async fn become_member(members: &Arc<Members>, required_rounds: u32) {
    let mut bootstrapper = Bootstrapper { members, required_rounds, stable: None, join_accepted: false };
    let started = Instant::now();
    let mut throttle = blocker_throttle(started);

    while !members.node.is_member() {
        // A node that already has a log only needs to apply it.
        let is_new = members.node.is_initialized().await.is_ok_and(|is_initialized| !is_initialized);
        let blocker =
            if is_new && !bootstrapper.join_accepted { bootstrapper.round().await.err() } else { None };

        if blocker.is_none() {
            throttle = blocker_throttle(Instant::now());
        } else if throttle.try_acquire(Instant::now().into()).is_some() {
            let blocker =
                blocker.as_deref().unwrap_or_default().replace("kvorum init", &init_command(members));
            tracing::warn!(
                code = "uninitialized",
                reason = %blocker,
                "this node is not a cluster member yet; retrying"
            );
        }

        // At first, client requests wait for the missing nodes instead of failing.
        let is_starting = started.elapsed() < STARTUP_GRACE;
        members.consensus.set_bootstrap_blocker(if is_starting { None } else { blocker });
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// State of the bootstrap loop.
struct Bootstrapper<'a> {
    members: &'a Members,
    /// Number of rounds for which the discovery result must be stable before bootstrapping.
    required_rounds: u32,
    /// The last discovery result, if nothing blocked bootstrap, and for how many rounds it has been
    /// unchanged.
    stable: Option<(DiscoveryResult, u32)>,
    /// Set once a cluster has accepted the join request. The node then stops asking, even before it receives
    /// the membership, so that a removal by an operator in the meantime is not undone.
    join_accepted: bool,
}

impl Bootstrapper<'_> {
    /// Runs one round: joins the cluster of the listed nodes if they have one, or else advances towards
    /// bootstrapping one.
    ///
    /// # Errors
    /// A message that says what blocks progress, and what to do.
    async fn round(&mut self) -> Result<(), String> {
        let members = self.members;
        let config = &members.node.config;
        if let Some(EtcdNode { initial_cluster: None, attributes, .. }) = &config.etcd {
            return Err(format!(
                "no cluster has added this node; run `etcdctl member add {} --peer-urls={}` against the cluster, and make sure that it has a leader",
                shell_quote(&attributes.name),
                shell_quote(&attributes.peer_urls.join(","))
            ));
        }

        // A round that returns early leaves `stable` empty, so the count of rounds starts over.
        let before = self.stable.take();
        let discovery = members.bootstrap.discover().await;
        if config.etcd.is_none() && !discovery.clustered.is_empty() {
            return self.join(&discovery.clustered).await;
        }
        if let Some(blocker) = members.bootstrap.auto_bootstrap_blocker(&discovery) {
            return Err(blocker);
        }

        // Bootstrap only after enough rounds with the same result, so that an existing cluster can make contact first.
        let rounds = match before {
            Some((before, rounds)) if before == discovery => rounds + 1,
            Some(_) | None => 0,
        };
        if rounds >= self.required_rounds && discovery.bootstrap_node() == Some(members.node.id()) {
            members.bootstrap.bootstrap_from(&discovery).await.map_err(|error| error.to_string())?;
        }
        self.stable = Some((discovery, rounds));
        Ok(())
    }

    /// Sends a join request to each address in turn until one accepts it.
    async fn join(&mut self, addrs: &[String]) -> Result<(), String> {
        let votes = self.members.node.config.network.join_as == JoinAs::Voter;
        let mut rejections = Vec::new();
        for addr in addrs {
            let Err(rejection) = self.members.bootstrap.request_join(addr, votes).await else {
                self.join_accepted = true;
                return Ok(());
            };
            rejections.push(rejection.to_string());
        }
        tokio::time::sleep(JOIN_BACKOFF).await;
        Err(rejections.join("; "))
    }
}

/// Returns a `kvorum init` command line that works on this node's host, for a user who can read the node's
/// files.
fn init_command(members: &Members) -> String {
    let config = &members.node.config;
    let addrs = &members.node.addrs;
    let is_wildcard = addrs.http.ip().is_unspecified();
    let endpoint = if is_wildcard {
        with_port(&addrs.advertise, addrs.http.port())
    } else {
        config.network.http_addr.clone()
    };
    let mut args = vec![format!("kvorum init --endpoints {}", shell_quote(&endpoint))];

    let clients = &config.security.tls.clients;
    if let TlsIdentity::Files { cert_file, key_file } = &clients.identity {
        let ca_file = clients.trusted_ca_file.clone().unwrap_or_else(|| cert_file.with_file_name("ca.crt"));
        args.push(format!("--cacert {}", shell_quote_path(&ca_file)));
        if clients.trusted_ca_file.is_some() {
            args.push(format!("--cert {} --key {}", shell_quote_path(cert_file), shell_quote_path(key_file)));
        }
    }

    if config.security.secret().is_some() || members.node.awaits_root() {
        args.push(format!("--token-file {}", shell_quote_path(&config.data_dir.join("operator-token"))));
    }
    args.join(" ")
}

async fn is_confirmed_member(members: &Members) -> bool {
    matches!(members.confirmed_state().await, NodeState::Ready | NodeState::AwaitingPromotion)
}

/// Logs etcd's readiness lines as soon as clients can be served.
async fn announce(members: &Arc<Members>, etcd: &EtcdNode) {
    while !is_confirmed_member(members).await {
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    members.peers.has_served.store(true, Ordering::Relaxed);
    while members.ready().await.is_err() {
        tokio::time::sleep(ROUND_INTERVAL).await;
    }

    // A script that waits for these lines may then ask any member for the member list.
    let is_published =
        tokio::time::timeout(PUBLISH_TIMEOUT, members.changes.wait_until_published()).await.is_ok();

    // Scripts for etcd 3.4 wait for one or both of these lines, then send requests immediately.
    tracing::info!("cluster-version" = ETCD_CLUSTER_VERSION, "enabled capabilities for version");
    let id = format!("{:x}", members.node.id());
    let log_published =
        || tracing::info!("local-member-id" = id, "published local member to cluster through raft");
    if is_published {
        log_published();
    }
    tracing::info!("ready to serve client requests");
    // Testcontainers for Node.js takes this line for readiness.
    tracing::info!(service = "", status = "SERVING", "grpc service status changed");

    for ClientListener { addr: listen_addr, uses_tls: speaks_tls, .. } in &etcd.clients {
        let address = match listen_addr {
            ListenAddr::Port(addr) => addr.clone(),
            ListenAddr::Socket(path) => path.display().to_string(),
        };
        if *speaks_tls {
            tracing::info!(traffic = "grpc+http", address, "serving client traffic securely");
        } else {
            tracing::info!(
                traffic = "grpc+http",
                address,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
    }

    // A publication that took too long is logged last.
    if !is_published {
        members.changes.wait_until_published().await;
        log_published();
    }
}

/// Logs etcd's line for a connected peer, once the cluster has confirmed that this node is still a member.
/// Bitnami's image waits for it at every restart.
async fn announce_peer(members: &Members) {
    loop {
        if let Some(peer) = members.peers.reachable_peer().await
            && is_confirmed_member(members).await
        {
            let local = format!("{:x}", members.node.id());
            let remote = format!("{peer:x}");
            tracing::info!(
                "local-member-id" = local,
                "remote-peer-id" = remote,
                "established TCP streaming connection with remote peer"
            );
            return;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kvorum_config::{InitialCluster, InitialMember};
    use kvorum_core::command::MemberAttributes;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::Consistency;

    fn initial_cluster(members: &[(u64, &str)]) -> EtcdNode {
        let member = |addr: &str| InitialMember { name: "a".to_owned(), addr: addr.to_owned() };
        let members: BTreeMap<_, _> = members.iter().map(|(id, addr)| (*id, member(addr))).collect();
        EtcdNode {
            attributes: MemberAttributes { name: "a".to_owned(), ..MemberAttributes::default() },
            initial_cluster: Some(InitialCluster { members, key: "k".to_owned(), etcd_data: None }),
            ..EtcdNode::default()
        }
    }

    #[test]
    fn quiet_period_outlasts_election_of_existing_cluster() {
        assert_eq!(quiet_rounds(Duration::from_millis(600)), 15);
        assert_eq!(quiet_rounds(Duration::from_secs(10)), 105);
    }

    #[test]
    fn blocker_is_logged_after_5s_then_every_10s() {
        let start = Instant::now();
        let mut throttle = blocker_throttle(start);
        let at = |second| (start + Duration::from_secs(second)).into();
        let logged = (0..30).filter(|second| throttle.try_acquire(at(*second)).is_some());
        assert_eq!(logged.collect::<Vec<_>>(), [5, 15, 25]);
    }

    #[test]
    fn join_list_bootstraps_only_with_own_address_in_any_order() {
        let key = |join: &[&str]| {
            let mut config = Config::with_defaults(1, "data");
            config.network.advertise_addr = "kv1:1".to_owned();
            config.network.join = join.iter().map(ToString::to_string).collect();
            config.initial_cluster_key()
        };
        assert_eq!((key(&[]), key(&["balancer:1"]), key(&["kv2:1", "kv3:1"])), (None, None, None));
        assert_eq!(key(&["kv1:1", "kv2:1"]).unwrap(), key(&["kv2:1", "kv1:1"]).unwrap());
        assert_ne!(key(&["kv1:1", "kv2:1"]), key(&["kv1:1", "kv3:1"]));
    }

    #[test]
    fn initial_cluster_bootstraps_alone_or_waits_for_missing_members() {
        let addr = NOWHERE.to_string();
        let alone = initial_cluster(&[(1, &addr)]);
        let node = Node::start(NOWHERE, |config| config.etcd = Some(alone.clone()));
        let members = &node.replica.members;
        node.run(become_member(members, 1));
        assert!(members.node.is_member());
        let name = || {
            let listed = node.run(node.anonymous().member_list(Consistency::Linearizable)).unwrap();
            listed.into_iter().map(|member| member.attributes.unwrap_or_default().name).collect::<Vec<_>>()
        };
        assert_eq!(name(), ["a"], "the node knows its own name immediately");
        node.run(async {
            let published = members.changes.wait_until_published();
            tokio::time::timeout(Duration::from_secs(60), published)
                .await
                .expect("the cluster elects a leader");
        });
        assert_eq!(name(), ["a"]);

        let both = initial_cluster(&[(1, &addr), (2, "127.0.0.1:9")]);
        let node = Node::start(NOWHERE, |config| config.etcd = Some(both.clone()));
        let members = &node.replica.members;
        let mut bootstrapper = Bootstrapper {
            members,
            required_rounds: 1,
            stable: Some((DiscoveryResult::default(), 7)),
            join_accepted: false,
        };
        let blocker = node.run(bootstrapper.round()).unwrap_err();
        assert!(blocker.starts_with("a at 127.0.0.1:9 is unreachable: "), "{blocker}");
        assert!(!blocker.contains("node 0"), "{blocker}");
        assert!(bootstrapper.stable.is_none() && !members.node.is_member());
    }
}
