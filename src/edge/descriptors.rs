//! How many files the process may have open, and who may open how many of them.
//!
//! A connection takes a descriptor, and so does each file of the two databases. A node that finds
//! none for a file of its log must stop, so connections get what the files leave ([`Shares`]), and
//! clients beyond that are refused ([`Connections`]). Clients can't take the places of peers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::pool::{Permit, Pool};
use crate::metrics::Figures;

/// With fewer descriptors a node with few threads does not start.
const LEAST: usize = 256;
/// With fewer descriptors a node warns: some hundred clients would use them up.
pub const AMPLE: usize = 4_096;

/// What neither databases nor accepted connections open: write-ahead logs, manifests, folders,
/// snapshots on their way, listeners, and this node's own calls to its peers.
const OTHERS: usize = 128;
/// What each thread that serves connections opens for itself, and for how many of them
/// [`OTHERS`] has room.
const OF_A_THREAD: usize = 4;
const FEW_THREADS: usize = 8;
/// The most connections, whatever the limit: each costs memory too.
const MOST_CONNECTIONS: usize = 65_536;
/// The time between two warnings of refused connections.
const WARNING_PAUSE: Duration = Duration::from_secs(10);

/// Raises the limit on open files as far as the process may: the one that it is given is made
/// for programs that can't do with more.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, limit = limit.current, "the limit on open files can't be raised");
    }
}

/// How many files the process may have open.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// How many files the process has open; zero if the system does not tell.
pub fn open_files() -> usize {
    // Reading the folder opens one more.
    std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count().saturating_sub(1))
}

/// Who may open how many files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shares {
    /// Table files of the state that are kept open.
    pub state: usize,
    /// Table files of the log that are kept open.
    pub log: usize,
    /// Connections that clients have made.
    pub clients: usize,
    /// Connections that peers have made, beyond which they take those of clients.
    pub peers: usize,
    /// Connections that get no more than one answer.
    pub guests: usize,
}

impl Shares {
    /// The shares in `limit` descriptors, with `threads` that serve connections.
    pub fn of(limit: usize, threads: usize) -> Self {
        // More would make the databases no faster: a file that is closed is opened again.
        let (state, log) = ((limit / 4).min(512), (limit / 8).min(256));
        let others = OTHERS + of_threads(threads);
        let connections = limit.saturating_sub(state + log + others).min(MOST_CONNECTIONS);
        let (peers, guests) = ((connections / 8).min(256), (connections / 32).clamp(2, 64));
        Self { state, log, clients: connections.saturating_sub(peers + guests), peers, guests }
    }

    /// The shares of the databases in what the process may open now.
    pub fn now() -> Self {
        Self::of(limit(), 0)
    }
}

/// The fewest descriptors with which a node starts that serves connections with `threads`.
pub fn least(threads: usize) -> usize {
    // Of each further one the databases take three eighths.
    LEAST + (8 * of_threads(threads)).div_ceil(5)
}

fn of_threads(threads: usize) -> usize {
    OF_A_THREAD * threads.saturating_sub(FEW_THREADS)
}

/// Who has made a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Party {
    /// A client.
    Client,
    /// Another node.
    Peer,
    /// Somebody for whom there was no place. A first request shows whether it is a peer, and
    /// is otherwise answered with a refusal.
    Guest,
}

/// The places for connections, of all listeners together.
#[derive(Debug)]
pub struct Connections {
    clients: Arc<Pool>,
    peers: Arc<Pool>,
    guests: Arc<Pool>,
    refused: AtomicU64,
    warned: Mutex<Option<Instant>>,
}

impl Connections {
    /// As many places as `shares` has for each party.
    pub fn new(shares: Shares) -> Arc<Self> {
        Arc::new(Self {
            clients: Pool::new(shares.clients),
            peers: Pool::new(shares.peers),
            guests: Pool::new(shares.guests),
            refused: AtomicU64::new(0),
            warned: Mutex::new(None),
        })
    }

    /// A place for a connection of `party`; `None` if there is none left. Peers that have no
    /// place of their own take one of the clients'.
    pub fn admit(&self, party: Party) -> Option<ConnectionPermit> {
        let take = |party| Some(ConnectionPermit { party, _place: self.pool(party).take()? });
        take(party).or_else(|| if party == Party::Peer { take(Party::Client) } else { None })
    }

    /// Exchanges `place` for one of the peers' own, if one is free.
    pub fn exchange_for_a_peers(&self, place: &mut ConnectionPermit) {
        if place.party != Party::Peer
            && let Some(free) = self.peers.take()
        {
            *place = ConnectionPermit { party: Party::Peer, _place: free };
        }
    }

    /// Counts a connection that was refused, and warns of it now and then.
    pub fn refuse(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARNING_PAUSE) {
            *warned = Some(Instant::now());
            let (places, refused) = (self.clients.max(), self.refused());
            tracing::warn!(
                places,
                refused,
                "connections are refused, as clients have taken all places; raise `ulimit -n`"
            );
        }
    }

    /// Whether only few places are left for clients.
    pub fn is_nearly_full(&self) -> bool {
        self.clients.taken() + self.clients.max() / 16 >= self.clients.max()
    }

    /// Connections that are open.
    pub fn open(&self) -> usize {
        self.clients.taken() + self.peers.taken() + self.guests.taken()
    }

    /// The most that may be open.
    pub fn most(&self) -> usize {
        self.clients.max() + self.peers.max() + self.guests.max()
    }

    /// Connections that were refused since the start.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Adds what is counted here to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        out.gauge("connections", "Connections that clients and peers have made", self.open());
        out.gauge("connections_max", "The most connections before further ones are refused", self.most());
        let refused = "Connections that were refused because there were too many";
        out.counter("connections_refused", refused, self.refused());
        out.process_gauge("open_fds", "Files that the process has open", open_files());
        out.process_gauge("max_fds", "Files that the process may have open", limit());
    }

    fn pool(&self, party: Party) -> &Arc<Pool> {
        match party {
            Party::Client => &self.clients,
            Party::Peer => &self.peers,
            Party::Guest => &self.guests,
        }
    }
}

/// A connection's place, given back when dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    /// Whose place it is.
    pub party: Party,
    _place: Permit,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_connections_fit_into_every_limit() {
        for threads in [0, 1, 8, 9, 64, 300, 2_048] {
            let limits = (least(threads)..=AMPLE).chain([20_000, 65_536, 1 << 20, usize::MAX]);
            for limit in limits {
                let Shares { state, log, clients, peers, guests } = Shares::of(limit, threads);
                let others = OTHERS + OF_A_THREAD * threads.saturating_sub(FEW_THREADS);
                assert!(state + log + clients + peers + guests + others <= limit, "{limit}, {threads}");
                let all = state >= 64 && log >= 32 && clients >= 16 && peers >= 4 && guests >= 2;
                assert!(all, "{limit}, {threads}");
            }
        }
        let usual = Shares { state: 256, log: 128, clients: 432, peers: 64, guests: 16 };
        assert_eq!(Shares::of(1_024, 8), usual);
    }

    #[test]
    fn clients_leave_peers_their_places_and_peers_may_have_those_of_clients() {
        let connections = Connections::new(Shares { state: 0, log: 0, clients: 2, peers: 1, guests: 1 });
        let admit = |party| connections.admit(party);
        let client = admit(Party::Client).unwrap();
        let second = admit(Party::Client).unwrap();
        assert!(admit(Party::Client).is_none());
        let mut peer = admit(Party::Guest).unwrap();
        assert!(admit(Party::Guest).is_none());
        connections.exchange_for_a_peers(&mut peer);
        assert_eq!((peer.party, connections.open()), (Party::Peer, 3));
        assert!(admit(Party::Peer).is_none());
        drop(client);
        let another = admit(Party::Peer).unwrap();
        assert_eq!(another.party, Party::Client);
        drop((second, peer, another));
        assert_eq!(connections.open(), 0);
    }

    #[test]
    fn open_files_are_counted() {
        let before = open_files();
        let files: Vec<_> = (0..50).map(|_| std::fs::File::open("/dev/null").unwrap()).collect();
        // Other tests of this process open and close files too.
        assert!(before > 0 && open_files() > 50 && limit() > open_files());
        drop(files);
    }
}
