//! Clients who come with a fault, and look whether what is promised of it holds.
//!
//! All other clients know nothing of faults: whatever is done to the cluster, what they are told
//! must be one story. Some promises are about one trouble, such as what a node does whose disk is
//! full, and can only be judged by who knows of it. The calls of these clients, and the answers to
//! them, are written down like everything else, so that the checkers judge them too.
//!
//! Nothing else is wrong meanwhile ([`Fault::stands_alone`](crate::fault::Fault::stands_alone)).

mod burst;
mod cert_rotation;
mod disk_full;
mod idle_connections;
mod isolated_node;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use kvorum_rig::rng::Dice;
use tokio::time::Instant;

use super::network::Network;
use super::permissions::entertain;
use super::session::{Session, Shared};
use super::users::User;
use super::{Endpoint, Recorded};

/// How long what is promised may take on a busy machine, where no time is promised.
const PATIENCE: Duration = Duration::from_secs(90);

/// Users whose right comes and goes.
const GUESTS: usize = 4;

/// A demand that must hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Demand {
    /// Writes are carried out.
    Writes {
        /// Names the key that is written.
        keys: u64,
    },
    /// Each node carries a write out within seconds.
    PromptWrites {
        /// Names the key that is written.
        keys: u64,
    },
    /// Each node answers a linearizable read.
    Reads,
    /// Writes that add data are refused, because there is no room.
    NoSpace,
    /// Keys can be deleted, and history be compacted.
    Removal {
        /// Names the key that is deleted.
        keys: u64,
    },
    /// A watcher at the first node is told of each change or that the watch is over, and the node
    /// says that it is ready only if it answers reads.
    Told {
        /// How long that is looked at.
        time: Duration,
    },
    /// Writes go on while idle clients take all connections that nodes give.
    Crowd {
        /// How many are tried at each port.
        connections: usize,
        /// How long they are held.
        time: Duration,
    },
    /// Users do nothing to which they have no right, while it is taken away and given back.
    Rights {
        /// How long that is looked at.
        time: Duration,
    },
    /// In the end the first node shows another certificate and refuses the one that clients had, and
    /// connections that were open still are.
    NewCertificate {
        /// How long that is looked at.
        time: Duration,
    },
    /// One connection bears it that many things are asked for at once, and no lease is lost.
    Burst {
        /// How many leases there are, each with a key.
        leases: usize,
    },
}

/// The surroundings in which a demand is looked at.
pub struct Scene {
    /// The nodes in the order of the fault, at addresses that no link leads to.
    pub nodes: Vec<Endpoint>,
    /// The state that clients share.
    pub shared: Arc<Shared>,
    /// Up to which revision history may be compacted, if any.
    pub safe_revision: Option<i64>,
    /// For what is left to choice.
    pub dice: Dice,
}

/// The outcome of a demand.
#[derive(Debug, Default)]
pub struct Findings {
    /// The calls and their answers. [`Recorded::broken`] is what did not hold.
    pub recorded: Recorded,
    /// A note that people may like to read.
    pub note: Option<String>,
}

impl Demand {
    /// Looks whether it holds, within a bounded time.
    pub async fn look(self, scene: Scene) -> Findings {
        match self {
            Self::Writes { keys } => disk_full::writes(scene, keys).await,
            Self::PromptWrites { keys } => disk_full::prompt_writes(scene, keys).await,
            Self::Reads => disk_full::reads(scene).await,
            Self::NoSpace => disk_full::no_space(scene).await,
            Self::Removal { keys } => disk_full::removal(scene, keys).await,
            Self::Told { time } => isolated_node::told(scene, time).await,
            Self::Crowd { connections, time } => idle_connections::crowd(scene, connections, time).await,
            Self::Rights { time } => rights(scene, time).await,
            Self::NewCertificate { time } => cert_rotation::replaced(scene, time).await,
            Self::Burst { leases } => burst::burst(scene, leases).await,
        }
    }
}

/// Lets guests work whose right comes and goes.
async fn rights(mut scene: Scene, time: Duration) -> Findings {
    let guest = |_| Network::of(Arc::clone(&scene.shared), User::Guest);
    let (guests, host) =
        ((0..GUESTS).map(guest).collect(), Network::of(Arc::clone(&scene.shared), User::Root));
    let end = Instant::now() + time;
    let recorded = entertain(Arc::clone(&scene.shared), scene.dice.fork(), guests, host, Some(end)).await;
    let note = format!("{} calls of users", recorded.operations.len());
    Findings { recorded, note: Some(note) }
}

impl Scene {
    /// A client like others.
    fn session(&mut self) -> Session<Network> {
        Network::session(&self.shared, self.dice.fork())
    }
}

impl Findings {
    /// The record of a client, and its demand if that failed.
    fn of(session: Session<Network>, broken: Option<String>) -> Self {
        let operations = session.into_operations();
        let recorded = Recorded { operations, broken: broken.into_iter().collect(), ..Recorded::default() };
        Self { recorded, note: None }
    }
}
