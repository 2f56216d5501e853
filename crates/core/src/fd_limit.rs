//! How many files the process may have open, and who may open how many of them.
//!
//! A connection takes a descriptor, and so does each file of the two databases. A node that finds
//! none for a file of its log must stop, so connections get what the files leave ([`Shares`]), and
//! `connections` gives these places out.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// With fewer descriptors a node with few threads does not start.
const LEAST: usize = 256;
/// With fewer descriptors a node warns: some hundred clients would use them up.
pub const AMPLE: usize = 4_096;

/// What neither databases nor accepted connections open: write-ahead logs, manifests, folders,
/// snapshots on their way, listeners, connections that wait for a place, and this node's own calls.
const OTHERS: usize = 128;
/// What each thread that serves connections opens for itself, and for how many of them
/// [`OTHERS`] has room.
const OF_A_THREAD: usize = 4;
const FEW_THREADS: usize = 8;
/// The most connections, whatever the limit: each costs memory too.
const MOST_CONNECTIONS: usize = 65_536;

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
    /// Connections that clients leave to members, and to newcomers who may turn out to be members.
    pub spare: usize,
}

impl Shares {
    /// The shares in `limit` descriptors, with `threads` that serve connections.
    pub fn of(limit: usize, threads: usize) -> Self {
        // More would make the databases no faster: a file that is closed is opened again.
        let (state, log) = ((limit / 4).min(512), (limit / 8).min(256));
        let others = OTHERS + of_threads(threads);
        let connections = limit.saturating_sub(state + log + others).min(MOST_CONNECTIONS);
        let spare = (connections / 8).min(256) + (connections / 32).clamp(2, 64);
        Self { state, log, clients: connections.saturating_sub(spare), spare }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_connections_fit_into_every_limit() {
        for threads in [0, 1, 8, 9, 64, 300, 2_048] {
            let limits = (least(threads)..=AMPLE).chain([20_000, 65_536, 1 << 20, usize::MAX]);
            for limit in limits {
                let Shares { state, log, clients, spare } = Shares::of(limit, threads);
                let others = OTHERS + OF_A_THREAD * threads.saturating_sub(FEW_THREADS);
                assert!(state + log + clients + spare + others <= limit, "{limit}, {threads}");
                let all = state >= 64 && log >= 32 && clients >= 16 && spare >= 6;
                assert!(all, "{limit}, {threads}");
            }
        }
        let usual = Shares { state: 256, log: 128, clients: 432, spare: 80 };
        assert_eq!(Shares::of(1_024, 8), usual);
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
