//! Makes a node a member without an operator: of the cluster that it forms with the nodes of its list, or of
//! the one that they have. A node that was started by etcd's options then says that it serves, in the words
//! for which scripts wait.
//!
//! A node that belongs to a cluster does none of it, so that the options can stay where it is started from.
//! One that was removed would come back by itself otherwise.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::config::MINOR_LEVEL;
use crate::config::{Config, Entrance, EtcdNode, JoinAs, ListenAddr, TlsIdentity};
use crate::consensus::Consensus;
use crate::context::at_port;
use crate::members::Members;
use crate::members::bootstrap::discovery::Census;

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(200);
/// Pause after a cluster has refused to take the node in.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// How long clients wait for nodes that are missing. Nodes that are started together don't come at once.
const GRACE: Duration = Duration::from_secs(2);
/// How long all members have to be there, and called by nobody, before they are made a cluster. A leader
/// tries members that it has lost again with each heartbeat.
const QUIET: Duration = Duration::from_secs(3);
/// How late the first call of an election may come besides.
const MARGIN: Duration = Duration::from_secs(1);
/// How long an obstacle has to last before the log tells of it, and then how often it does.
const PATIENCE: Duration = Duration::from_secs(5);
const REMINDER: Duration = Duration::from_secs(10);
/// How long a node that serves keeps it to itself, for the other members to get to know its name.
const INTRODUCTION: Duration = Duration::from_secs(3);
/// How long a node must have been no member any more until it is certain.
const REMOVED_FOR: Duration = Duration::from_secs(5);

/// Begins on `runtime`, which ends it with the node.
pub(super) fn start(config: &Config, members: &Arc<Members>, runtime: &Handle) {
    if config.etcd.is_none() && config.network.join.is_empty() {
        return;
    }
    let (members, quiet) = (members.clone(), quiet_rounds(config.raft.election_timeout_max));
    runtime.spawn(async move {
        if let Some(etcd) = &members.node.config.etcd {
            become_member(&members, quiet).await;
            match members.node.data.set_restored_aside() {
                Ok(Some(kept)) => tracing::info!(
                    "the restored files are kept in {}; nothing reads them any more, and they may be deleted",
                    kept.display()
                ),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "the restored files stay where they are until the next start"),
            }
            announce(&members, etcd).await;
        } else if members.node.is_initialized().await.unwrap_or(true) {
            tracing::info!(
                cluster = members.node.cluster_id(),
                "this node belongs to a cluster already, so --join is ignored; to join another one it needs an empty data folder"
            );
            for (addr, other) in members.other_clusters().await {
                tracing::error!(
                    "the node at {addr}, which --join names, belongs to another cluster, {other}, and clients may write to both; stop the nodes of the one that is not wanted, and start them with empty data folders"
                );
            }
        } else {
            tracing::info!(list = ?members.node.config.network.join, "this node has no cluster yet, and asks the nodes of its list");
            become_member(&members, quiet).await;
            tracing::info!(cluster = members.node.cluster_id(), "this node is a member now");
        }
    });
}

/// Waits until the node was removed from its cluster.
pub(super) async fn removed(consensus: Arc<Consensus>) {
    let mut since = None;
    loop {
        if !consensus.is_removed() {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() >= REMOVED_FOR {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The rounds in a row that have to find nothing in the way before a cluster is made. Members that have lost
/// their leader call nobody until they stand for election, which takes up to two of the longest timeouts.
///
/// Rounds count and not the time: a node that stood still has heard nobody meanwhile.
fn quiet_rounds(election_timeout_max: Duration) -> u32 {
    let quiet = QUIET.max(2 * election_timeout_max + MARGIN);
    u32::try_from(quiet.as_millis().div_ceil(PAUSE.as_millis())).unwrap_or(u32::MAX)
}

async fn become_member(members: &Arc<Members>, quiet: u32) {
    let mut search = Search { members, quiet, steady: None, is_taken_in: false };
    let (started, mut reminders) = (Instant::now(), Reminders::default());
    while !members.node.is_member() {
        let began = Instant::now();
        // One that has a log only has to apply it.
        let is_new = members.node.is_initialized().await.is_ok_and(|is_initialized| !is_initialized);
        let obstacle = if is_new && !search.is_taken_in { search.round().await.err() } else { None };
        if reminders.is_due(obstacle.is_some(), began, Instant::now()) {
            let obstacle =
                obstacle.as_deref().unwrap_or_default().replace("kvorum init", &init_command(members));
            tracing::warn!("this node is no member of a cluster yet and goes on trying: {obstacle}");
        }
        members.consensus.note_hindrance(obstacle.filter(|_| started.elapsed() >= GRACE));
        tokio::time::sleep(PAUSE).await;
    }
}

/// A node's search for its cluster.
struct Search<'a> {
    members: &'a Members,
    /// The rounds for which a census has to stay the same before a cluster is made.
    quiet: u32,
    /// The last census if nothing was in the way, and for how many rounds it has been so.
    steady: Option<(Census, u32)>,
    /// Once it was taken in it asks no more, also before it has heard of that: an operator who removes it
    /// meanwhile wants it gone.
    is_taken_in: bool,
}

impl Search<'_> {
    /// Joins the cluster that the list has, or comes one round closer to forming one.
    ///
    /// # Errors
    /// The obstacles, and what to do.
    async fn round(&mut self) -> Result<(), String> {
        let (members, config) = (self.members, &self.members.node.config);
        if let Some(EtcdNode { plan: None, card, .. }) = &config.etcd {
            return Err(format!(
                "no cluster has taken it in; add it there with `etcdctl member add {} --peer-urls={}`, and start a member that leads",
                card.name,
                card.peer_urls.join(",")
            ));
        }
        let (before, census) = (self.steady.take(), members.census().await);
        if config.etcd.is_none() && !census.clustered.is_empty() {
            return self.join(&census.clustered).await;
        }
        if let Some(obstacle) = members.why_not_formed(&census) {
            return Err(obstacle);
        }
        let rounds = before.filter(|(before, _)| *before == census).map_or(0, |(_, rounds)| rounds + 1);
        if rounds >= self.quiet && census.founder() == Some(members.node.id()) {
            members.found_by(&census).await.map_err(|error| error.to_string())?;
        }
        self.steady = Some((census, rounds));
        Ok(())
    }

    /// Asks at one address after the other until one takes the node in.
    async fn join(&mut self, addrs: &[String]) -> Result<(), String> {
        let votes = self.members.node.config.network.join_as == JoinAs::Voter;
        let mut refusals = Vec::new();
        for addr in addrs {
            let Err(refusal) = self.members.apply_at(addr, votes).await else {
                self.is_taken_in = true;
                return Ok(());
            };
            refusals.push(refusal.to_string());
        }
        tokio::time::sleep(LONG_PAUSE).await;
        Err(refusals.join("; "))
    }
}

/// `kvorum init` as it works on this node's machine, for somebody who can read its files.
fn init_command(members: &Members) -> String {
    let (config, addrs) = (&members.node.config, &members.node.addrs);
    let is_everywhere = addrs.http.ip().is_unspecified();
    let endpoint = if is_everywhere {
        at_port(&addrs.advertise, addrs.http.port())
    } else {
        config.network.http_addr.clone()
    };
    let mut words = vec![format!("kvorum init --endpoints {endpoint}")];
    let clients = &config.security.tls.clients;
    if let TlsIdentity::Files { cert_file, key_file } = &clients.identity {
        let authority = clients.trusted_ca_file.clone().unwrap_or_else(|| cert_file.with_file_name("ca.crt"));
        words.push(format!("--cacert {}", authority.display()));
        if clients.trusted_ca_file.is_some() {
            words.push(format!("--cert {} --key {}", cert_file.display(), key_file.display()));
        }
    }
    if config.security.secret().is_some() || members.node.awaits_root() {
        words.push(format!("--token-file {}", config.data_dir.join("operator-token").display()));
    }
    words.join(" ")
}

/// Says that clients are served, as soon as they are.
async fn announce(members: &Arc<Members>, etcd: &EtcdNode) {
    while members.consensus.ready().await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }
    // Whoever waits for the next line may ask any member for the list of them then.
    let is_introduced = tokio::time::timeout(INTRODUCTION, members.introduced()).await.is_ok();
    // Scripts for etcd 3.4 wait for these two lines, or for either, and then call at once.
    tracing::info!("cluster-version" = MINOR_LEVEL, "enabled capabilities for version");
    let id = format!("{:x}", members.node.id());
    let published =
        || tracing::info!("local-member-id" = id, "published local member to cluster through raft");
    if is_introduced {
        published();
    }
    tracing::info!("ready to serve client requests");
    for Entrance { place, speaks_tls } in &etcd.clients {
        let address = match place {
            ListenAddr::Port(addr) => addr.clone(),
            ListenAddr::Socket(path) => path.display().to_string(),
        };
        if *speaks_tls {
            tracing::info!(traffic = "grpc+http", address, "serving client traffic securely");
        } else {
            let discouraged = "serving client traffic insecurely; this is strongly discouraged!";
            tracing::info!(traffic = "grpc+http", address, "{discouraged}");
        }
    }
    if !is_introduced {
        members.introduced().await;
        published();
    }
}

/// The moments at which the log tells what keeps a node out. It is not to be full of that.
#[derive(Default)]
struct Reminders {
    next: Option<Instant>,
}

impl Reminders {
    /// Whether to tell `now` of a round that `began` then.
    fn is_due(&mut self, is_hindered: bool, began: Instant, now: Instant) -> bool {
        self.next = is_hindered.then(|| self.next.unwrap_or(began + PATIENCE));
        let is_due = self.next.is_some_and(|next| next <= now);
        if is_due {
            self.next = Some(now + REMINDER);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::command::MemberCard;
    use crate::config::{Founder, Plan};
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::Consistency;

    fn planned(members: &[(u64, &str)]) -> EtcdNode {
        let founder = |addr: &str| Founder { name: "a".to_owned(), addr: addr.to_owned() };
        let members: BTreeMap<_, _> = members.iter().map(|(id, addr)| (*id, founder(addr))).collect();
        EtcdNode {
            card: MemberCard { name: "a".to_owned(), ..MemberCard::default() },
            plan: Some(Plan { members, key: "k".to_owned(), restored: None }),
            clients: Vec::new(),
            probes: Vec::new(),
            peers: Vec::new(),
            serves_http: false,
            progress_interval: None,
        }
    }

    #[test]
    fn a_cluster_is_made_only_when_one_that_has_lost_its_leader_would_have_called() {
        assert_eq!(quiet_rounds(Duration::from_millis(600)), 15);
        assert_eq!(quiet_rounds(Duration::from_secs(10)), 105);
    }

    #[test]
    fn the_log_tells_of_an_obstacle_after_five_seconds_and_then_every_ten() {
        let (start, mut reminders) = (Instant::now(), Reminders::default());
        let told = (0..50).filter(|second| {
            let now = start + Duration::from_secs(*second);
            reminders.is_due(*second != 30, now, now)
        });
        assert_eq!(told.collect::<Vec<_>>(), [5, 15, 25, 36, 46]);
    }

    #[test]
    fn a_list_forms_a_cluster_only_if_it_has_the_nodes_own_address_and_in_any_order() {
        let key = |join: &[&str]| {
            let mut config = Config::with_defaults(1, "data");
            config.network.advertise_addr = "kv1:1".to_owned();
            config.network.join = join.iter().map(ToString::to_string).collect();
            config.plan_key()
        };
        assert_eq!((key(&[]), key(&["balancer:1"]), key(&["kv2:1", "kv3:1"])), (None, None, None));
        assert_eq!(key(&["kv1:1", "kv2:1"]).unwrap(), key(&["kv2:1", "kv1:1"]).unwrap());
        assert_ne!(key(&["kv1:1", "kv2:1"]), key(&["kv1:1", "kv3:1"]));
    }

    #[test]
    fn a_planned_member_alone_forms_its_cluster_and_one_that_lacks_others_waits() {
        let addr = NOWHERE.to_string();
        let alone = planned(&[(1, &addr)]);
        let node = Node::start(NOWHERE, |config| config.etcd = Some(alone.clone()));
        let members = &node.replica.members;
        node.run(become_member(members, 1));
        assert!(members.node.is_member());
        let name = || {
            let listed = node.run(node.anyone().member_list(Consistency::Linearizable)).unwrap();
            listed.into_iter().map(|member| member.card.unwrap_or_default().name).collect::<Vec<_>>()
        };
        assert_eq!(name(), ["a"], "it knows itself at once");
        node.run(async {
            let introduced = members.introduced();
            tokio::time::timeout(Duration::from_secs(60), introduced).await.expect("it has a leader");
        });
        assert_eq!(name(), ["a"]);

        let both = planned(&[(1, &addr), (2, "127.0.0.1:9")]);
        let node = Node::start(NOWHERE, |config| config.etcd = Some(both.clone()));
        let members = &node.replica.members;
        let mut search =
            Search { members, quiet: 1, steady: Some((Census::default(), 7)), is_taken_in: false };
        let obstacle = node.run(search.round()).unwrap_err();
        assert!(obstacle.starts_with("a at 127.0.0.1:9 is not there: "), "{obstacle}");
        assert!(!obstacle.contains("node 0"), "{obstacle}");
        assert!(search.steady.is_none() && !members.node.is_member());
    }
}
