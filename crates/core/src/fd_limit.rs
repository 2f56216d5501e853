//! The file descriptor limit, and how it is divided between databases and connections.
//!
//! Every connection and every open file of the two databases uses a descriptor. A node that cannot open a
//! Raft log file must stop, so connections get only what the files leave ([`FdBudget`]). `connections`
//! enforces that budget.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Minimum descriptor limit at which a node with few threads starts.
const MIN_FD_LIMIT: usize = 256;
/// Below this limit the node logs a warning, since a few hundred clients would exhaust it.
pub const RECOMMENDED_FD_LIMIT: usize = 4_096;

/// Descriptors reserved for everything other than table files and admitted connections: WALs, MANIFESTs,
/// directories, snapshots in transit, listeners, connections awaiting admission, and outbound connections.
const RESERVED_FDS: usize = 128;
/// Descriptors that each worker thread opens for itself, and the number of threads that [`RESERVED_FDS`]
/// already covers.
const FDS_PER_THREAD: usize = 4;
const RESERVED_THREADS: usize = 8;
/// Maximum number of connections regardless of the descriptor limit, since each also uses memory.
const MAX_CONNECTIONS: usize = 65_536;

/// Raises the soft limit on open files to the hard limit. The default soft limit is low only for
/// compatibility with programs that cannot handle more.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(
            code = "fd_limit_low",
            %error,
            limit = limit.current,
            "failed to raise the file descriptor limit"
        );
    }
}

/// Returns the process's file descriptor limit.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile)
        .current
        .map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Returns the limit to which [`raise_limit`] raises it; `u64::MAX` if there is none.
pub fn hard_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

/// Returns the number of open file descriptors, or zero if the OS does not expose it.
pub fn open_files() -> usize {
    // Reading the directory opens one more.
    std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count().saturating_sub(1))
}

/// The division of the file descriptor limit among its users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FdBudget {
    /// Open table files of the state database.
    pub state: usize,
    /// Open table files of the Raft log database.
    pub log: usize,
    /// Client connections.
    pub clients: usize,
    /// Connections reserved for peers, and for new connections that may turn out to be peers.
    pub spare: usize,
}

impl FdBudget {
    /// Divides `limit` descriptors, for a node with `threads` worker threads.
    pub fn new(limit: usize, threads: usize) -> Self {
        // The databases reopen closed files on demand, which for an SST file reads its whole index and filter. So a
        // generous limit keeps the files of a large store open: 8,192 hold at most 128 GiB of large values.
        // See `testing/upstream/rocksdb-opening-a-table-reads-every-partition.sh`.
        let state = (limit / 8).clamp(512, 8_192).min(limit / 4);
        let log = (limit / 8).min(256);
        let reserved = RESERVED_FDS + extra_thread_fds(threads);
        let connections = limit.saturating_sub(state + log + reserved).min(MAX_CONNECTIONS);
        let spare = (connections / 8).min(256) + (connections / 32).clamp(2, 64);
        Self { state, log, clients: connections.saturating_sub(spare), spare }
    }

    /// Returns the budget under the current limit. It ignores worker threads, so use it only for the
    /// databases' shares.
    pub fn current() -> Self {
        Self::new(limit(), 0)
    }
}

/// Returns the minimum descriptor limit for a node with `threads` worker threads.
pub fn min_limit(threads: usize) -> usize {
    // The databases take three eighths of every additional descriptor.
    MIN_FD_LIMIT + (8 * extra_thread_fds(threads)).div_ceil(5)
}

fn extra_thread_fds(threads: usize) -> usize {
    FDS_PER_THREAD * threads.saturating_sub(RESERVED_THREADS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_fits_within_every_limit() {
        for threads in [0, 1, 8, 9, 64, 300, 2_048] {
            let limits =
                (min_limit(threads)..=RECOMMENDED_FD_LIMIT).chain([20_000, 65_536, 1 << 20, usize::MAX]);
            for limit in limits {
                let FdBudget { state, log, clients, spare } = FdBudget::new(limit, threads);
                let reserved = RESERVED_FDS + FDS_PER_THREAD * threads.saturating_sub(RESERVED_THREADS);
                assert!(state + log + clients + spare + reserved <= limit, "{limit}, {threads}");
                let all = state >= 64 && log >= 32 && clients >= 16 && spare >= 6;
                assert!(all, "{limit}, {threads}");
            }
        }
        let usual = FdBudget { state: 256, log: 128, clients: 432, spare: 80 };
        assert_eq!(FdBudget::new(1_024, 8), usual);
    }

    #[test]
    fn open_files_are_counted() {
        let before = open_files();
        let files: Vec<_> = (0..50).map(|_| std::fs::File::open("/dev/null").unwrap()).collect();
        // Other tests in this process open and close files too.
        assert!(before > 0 && open_files() > 50 && limit() > open_files());
        drop(files);
    }

    #[test]
    fn open_files_of_the_state_grow_with_the_limit() {
        let open_files = [256, 1_024, 4_096, 65_536, 1 << 20].map(|limit| FdBudget::new(limit, 1).state);
        assert_eq!(open_files, [64, 256, 512, 8_192, 8_192]);
    }
}
