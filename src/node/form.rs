//! Makes a node a member that was started by etcd's options: of the cluster that it was to form with others,
//! or of one that takes it in. Then it says that it serves, in the words for which scripts wait.
//!
//! A node that belongs to a cluster does none of it, so that the options can stay where it is started from.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::config::{Config, Entrance, EtcdNode, ListenAddr, Plan};
use crate::consensus::Consensus;
use crate::members::Members;
use crate::service::Gathering;

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(200);
/// How long all members have to be there, and called by nobody, before they are made a cluster. A leader
/// tries members that it has lost again with each heartbeat.
const QUIET: Duration = Duration::from_secs(3);
/// How late the first call of an election may come besides.
const MARGIN: Duration = Duration::from_secs(1);
/// How long an obstacle has to last before the log tells of it, and then how often it does.
const PATIENCE: Duration = Duration::from_secs(5);
const REMINDER: Duration = Duration::from_secs(60);
/// How long a node that serves keeps it to itself, for the other members to get to know its name.
const INTRODUCTION: Duration = Duration::from_secs(3);
/// How long a node must have been no member any more until it is certain.
const REMOVED_FOR: Duration = Duration::from_secs(5);

/// Begins on `runtime`, which ends it with the node.
pub(super) fn start(config: &Config, members: &Arc<Members>, runtime: &Handle) {
    let Some(etcd) = config.etcd.clone() else { return };
    let (members, quiet) = (members.clone(), quiet_rounds(config.raft.election_timeout_max));
    runtime.spawn(async move {
        become_member(&members, &etcd, quiet).await;
        announce(&members, &etcd).await;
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

async fn become_member(members: &Arc<Members>, etcd: &EtcdNode, quiet: u32) {
    let (mut gathered, mut obstacles) = (None, Obstacles::default());
    while !members.node.is_member() {
        // One that has a log only has to apply it.
        let is_new = members.node.is_initialized().await.is_ok_and(|is_initialized| !is_initialized);
        let obstacle = match &etcd.plan {
            Some(plan) if is_new => gather(members, plan, &mut gathered, quiet).await.err(),
            None if is_new => Some(format!(
                "no cluster has taken it in; add it there with `etcdctl member add {} --peer-urls={}`, and start a member that leads",
                etcd.card.name,
                etcd.card.peer_urls.join(",")
            )),
            Some(_) | None => None,
        };
        obstacles.tell(obstacle);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Has the members of `plan` form their cluster once they have been there for `quiet` rounds; `gathered` says
/// for how many they are.
///
/// # Errors
/// The obstacles.
async fn gather(
    members: &Arc<Members>,
    plan: &Plan,
    gathered: &mut Option<(Gathering, u32)>,
    quiet: u32,
) -> Result<(), String> {
    let before = gathered.take();
    let now = members.gather(plan).await.map_err(|obstacles| obstacles.join("; "))?;
    let rounds = before.filter(|(before, _)| *before == now).map_or(0, |(_, rounds)| rounds + 1);
    if rounds >= quiet && plan.founder() == Some(members.node.id()) {
        members.found(plan, &now).await.map_err(|error| error.to_string())?;
    }
    *gathered = Some((now, rounds));
    Ok(())
}

/// Says that clients are served, as soon as they are.
async fn announce(members: &Arc<Members>, etcd: &EtcdNode) {
    while members.consensus.ready().await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }
    // Whoever waits for the next line may ask any member for the list of them then.
    let _ = tokio::time::timeout(INTRODUCTION, members.introduced()).await;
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
}

/// The obstacles that keep a node out, of which the log is not to be full.
#[derive(Default)]
struct Obstacles {
    /// The last one, and since when it is there.
    last: Option<(String, Instant)>,
    told: Option<Instant>,
}

impl Obstacles {
    fn tell(&mut self, obstacle: Option<String>) {
        let is_old = self.last.as_ref().map(|(last, _)| last) == obstacle.as_ref();
        if !is_old {
            *self = Self { last: obstacle.map(|obstacle| (obstacle, Instant::now())), told: None };
        }
        if let Some((obstacle, since)) = &self.last
            && since.elapsed() >= PATIENCE
            && self.told.is_none_or(|told| told.elapsed() >= REMINDER)
        {
            tracing::warn!("this node is no member of a cluster yet and goes on trying: {obstacle}");
            self.told = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::command::MemberCard;
    use crate::config::Founder;
    use crate::replica::testing::{NOWHERE, Node};
    use crate::service::Consistency;

    fn planned(members: &[(u64, &str)]) -> EtcdNode {
        let founder = |addr: &str| Founder { name: "a".to_owned(), addr: addr.to_owned() };
        let members: BTreeMap<_, _> = members.iter().map(|(id, addr)| (*id, founder(addr))).collect();
        EtcdNode {
            card: MemberCard { name: "a".to_owned(), ..MemberCard::default() },
            plan: Some(Plan { members, key: "k".to_owned() }),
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
    fn a_planned_member_alone_forms_its_cluster_and_one_that_lacks_others_waits() {
        let addr = NOWHERE.to_string();
        let alone = planned(&[(1, &addr)]);
        let node = Node::start(NOWHERE, |config| config.etcd = Some(alone.clone()));
        let members = &node.replica.members;
        node.run(become_member(members, &alone, 1));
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
        let before = node.run(members.gather(alone.plan.as_ref().unwrap())).unwrap();
        let mut gathered = Some((before, 7));
        let obstacle = node.run(gather(members, both.plan.as_ref().unwrap(), &mut gathered, 1)).unwrap_err();
        assert!(obstacle.starts_with("a at 127.0.0.1:9 is not there: "), "{obstacle}");
        assert!(!obstacle.contains("node 0"), "{obstacle}");
        assert!(gathered.is_none() && !members.node.is_member());
    }
}
