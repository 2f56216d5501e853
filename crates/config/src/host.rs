//! What the host allows this process, and the defaults that follow from it.
//!
//! The limits of a container or a systemd unit are those of a control group. See `cgroup-v2.rst` and `cgroup-v1/` in
//! Linux's `Documentation/admin-guide`.
//!
//! Memory is the lowest limit of the group and its ancestors, including `memory.high`. If it is unknown, the sizes for
//! 2 GiB apply. `kvorum local` first divides it by the number of its nodes, but does not go below those sizes for that
//! reason. With less than 2 GiB, the Raft log's cache shrinks to 4 MiB, and the number of watchers, their queues and
//! the log's buffers shrink too.
//!
//! With the defaults, a node's worst case in MiB is as follows. `docs/how-to/operations.md` has the totals.
//!
//! | Use | With 2 GiB | 4 GiB | 8 GiB | 16 GiB |
//! | --- | ---: | ---: | ---: | ---: |
//! | `block_cache_bytes` | 128 | 512 | 1,024 | 2,048 |
//! | Three write buffers, during a slow flush | 96 | 192 | 384 | 384 |
//! | A state that a snapshot has replaced, while clients still read it | 160 | 224 | 288 | 288 |
//! | Requests (`max_inflight_bytes` and five eighths more) | 416 | 416 | 416 | 416 |
//! | Queues and keys of watchers | 416 | 416 | 416 | 416 |
//! | The Raft log, and applying one entry | 160 | 160 | 160 | 160 |
//!
//! With thousands of unread streams, the queues take up to 5/16 of the memory.

use std::fs;
use std::path::Path;

use super::{ByteSize, Options};
use kvorum_core::fd_limit;

/// The memory that the unscaled defaults are sized for.
const FULL_MEMORY: u64 = 2 << 30;
/// With more memory, the block cache takes this part of it.
const BLOCK_CACHE_SHARE: Share = Share { divisor: 8, max_bytes: 2 << 30 };
/// Likewise the write buffer. Every Raft snapshot flushes it, so a larger one would not fill.
const WRITE_BUFFER_SHARE: Share = Share { divisor: 64, max_bytes: 128 << 20 };
/// Memory for each worker thread that serves clients, with its stacks, buffers and share of the caches.
const MEMORY_PER_WORKER: u64 = 64 << 20;
/// Memory for each client connection. The buffers of an idle one take less, and normally under half of that, which leaves
/// the rest for everything else. `tests/connection_memory.py` checks this for every protocol.
const MEMORY_PER_CONNECTION: u64 = 256 << 10;
/// Likewise for each streaming RPC.
const MEMORY_PER_STREAM: u64 = 64 << 10;
/// File descriptors for each worker, which has a thread with its own descriptors on every port.
const FDS_PER_WORKER: u64 = 128;
/// Tasks (`pids.max`) for each worker: a thread on every port, and blocking threads.
const TASKS_PER_WORKER: u64 = 16;
/// Maximum number of concurrent disk reads of one kind: the queue depth at which SSDs and network disks saturate.
const MAX_DISK_READS: u64 = 32;
/// Memory for each of those reads, in multiples of the largest value. A read holds up to three copies of its value.
const VALUES_PER_DISK_READ: u64 = 10;

/// A part of the memory.
struct Share {
    divisor: u64,
    max_bytes: u64,
}

impl Share {
    /// Returns this part of `memory` bytes, in whole mebibytes.
    fn of(&self, memory: u64) -> ByteSize {
        let bytes = (memory / self.divisor).min(self.max_bytes);
        ByteSize(bytes >> 20 << 20)
    }
}

/// The resources of this process. A limit is `u64::MAX` if there is none, or it is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Host {
    /// Number of usable cores, given the CPU affinity and quota.
    pub cores: usize,
    /// The control group's memory limit or the machine's memory, whichever is less, in bytes.
    pub memory: u64,
    /// Maximum number of threads.
    pub tasks: u64,
    /// The hard limit on file descriptors, to which the node raises its soft limit.
    pub fds: u64,
}

impl Host {
    /// A host without limits, for which all defaults are as documented.
    pub const UNLIMITED: Self = Self { cores: 1, memory: u64::MAX, tasks: u64::MAX, fds: u64::MAX };

    /// Reads the limits of this process.
    pub fn detect() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { cores, fds: fd_limit::hard_limit(), ..Self::from_files(Path::new("/")) }
    }

    /// Reads the memory and task limits from `proc` and `sys` under `root`.
    fn from_files(root: &Path) -> Self {
        let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
        let groups = read("proc/self/cgroup");
        let meminfo = read("proc/meminfo");
        let limit = |controller, files: &[&str]| {
            cgroup_limit(&root.join("sys/fs/cgroup"), &groups, controller, files)
        };
        let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"));
        let total = total
            .and_then(|kib| kib.trim().parse::<u64>().ok())
            .map_or(u64::MAX, |kib| kib.saturating_mul(1_024));
        let memory = limit("memory", &["memory.max", "memory.high", "memory.limit_in_bytes"]).min(total);
        Self { memory, tasks: limit("pids", &["pids.max"]), ..Self::UNLIMITED }
    }

    /// Returns `full`, a size for a host with enough memory, in proportion to this one's. It is at least a sixteenth.
    pub fn scaled(&self, full: usize) -> usize {
        // Whole sixteenths give round sizes.
        let sixteenths = (self.memory / (FULL_MEMORY / 16)).clamp(1, 16) as usize;
        full / 16 * sixteenths
    }

    /// Returns the defaults of the options that depend on memory, beside those that are `given`.
    pub(super) fn defaults(&self, given: &Options) -> Options {
        let shrunk = self.shrunk_defaults(given.max_request_bytes);
        let own_memory = self.memory / given.nodes_on_host.unwrap_or(1).max(1);
        if self.memory == u64::MAX || own_memory <= FULL_MEMORY {
            return shrunk;
        }
        Options {
            block_cache_bytes: Some(BLOCK_CACHE_SHARE.of(own_memory)),
            write_buffer_bytes: Some(WRITE_BUFFER_SHARE.of(own_memory)),
            ..shrunk
        }
    }

    /// Returns those defaults for up to [`FULL_MEMORY`]. `max_request_bytes` must always fit.
    fn shrunk_defaults(&self, max_request_bytes: Option<ByteSize>) -> Options {
        let full = Options::defaults();
        let scaled = |size: Option<ByteSize>, min: u64| {
            size.map(|size| ByteSize((self.scaled(size.0 as usize) as u64).max(min)))
        };
        Options {
            block_cache_bytes: scaled(full.block_cache_bytes, 0),
            // With less, large values would be flushed one by one, or read back from the log.
            write_buffer_bytes: scaled(full.write_buffer_bytes, 8 << 20),
            raft_log_cache_bytes: scaled(full.raft_log_cache_bytes, 4 << 20),
            max_inflight_bytes: scaled(full.max_inflight_bytes, max_request_bytes.map_or(0, |size| size.0)),
            max_inflight_requests: full.max_inflight_requests.map(|count| self.scaled(count as usize) as u64),
            ..Options::default()
        }
    }

    /// Returns the default number of threads that serve clients on each port. Extra threads cost more in wakeups than
    /// they gain, and Raft needs a core of its own.
    pub(super) fn http_workers(&self) -> usize {
        let allowed = (self.memory / MEMORY_PER_WORKER)
            .min(self.fds / FDS_PER_WORKER)
            .min(self.tasks / TASKS_PER_WORKER);
        (self.cores.saturating_sub(1) as u64).min(allowed).clamp(1, 1_024) as usize
    }

    /// Returns the number of threads in each pool that waits for disk reads, given the size limit of a value in bytes.
    pub fn disk_read_threads(&self, max_value_bytes: usize) -> usize {
        let by_memory = self.memory / VALUES_PER_DISK_READ / max_value_bytes.max(1) as u64;
        let by_tasks = self.tasks / TASKS_PER_WORKER;
        by_memory.min(by_tasks).clamp(1, MAX_DISK_READS) as usize
    }

    /// Returns the number of streaming RPCs that the memory allows.
    pub(super) fn max_streams(&self) -> usize {
        usize::try_from(self.memory / MEMORY_PER_STREAM).unwrap_or(usize::MAX)
    }

    /// Returns the number of client connections that the memory allows.
    pub fn max_connections(&self) -> usize {
        usize::try_from(self.memory / MEMORY_PER_CONNECTION).unwrap_or(usize::MAX)
    }
}

/// Returns the lowest limit in any of `files` of `controller`, for the control groups in `groups` and their ancestors.
///
/// A container without a cgroup namespace sees the host's path, but has its own group mounted at the root. That is
/// one of the ancestors too.
fn cgroup_limit(mounts: &Path, groups: &str, controller: &str, files: &[&str]) -> u64 {
    let mut lowest = u64::MAX;
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let Some((controllers, group)) = fields.next().zip(fields.next()) else { continue };
        // Version 2 lists no controllers, and has a single mount.
        if !controllers.is_empty() && !controllers.split(',').any(|name| name == controller) {
            continue;
        }
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = |file| {
                fs::read_to_string(mounts.join(controllers).join(ancestor).join(file))
                    .ok()?
                    .trim()
                    .parse()
                    .ok()
            };
            lowest = files.iter().filter_map(limit).fold(lowest, u64::min);
        }
    }
    lowest
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the memory and task limits of a host with 8 GiB, `groups`, and `files` under `/sys/fs/cgroup`.
    fn limits(groups: &str, files: &[(&str, &str)]) -> (u64, u64) {
        let root = tempfile::tempdir().unwrap();
        let files = files.iter().map(|(path, text)| (format!("sys/fs/cgroup/{path}"), *text));
        let proc =
            [("proc/self/cgroup", groups), ("proc/meminfo", "MemTotal:        8388608 kB\nMemFree: 1 kB")];
        for (path, text) in files.chain(proc.map(|(path, text)| (path.to_owned(), text))) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let host = Host::from_files(root.path());
        (host.memory / MIB, host.tasks)
    }

    #[test]
    fn lowest_limit_of_any_ancestor_applies_in_both_cgroup_versions() {
        assert_eq!(limits("0::/", &[("memory.max", "max"), ("pids.max", "max")]), (8_192, u64::MAX));
        assert_eq!(limits("0::/", &[("memory.max", "268435456"), ("pids.max", "64")]), (256, 64));
        let nested =
            [("pod/memory.max", "536870912"), ("pod/a:b/memory.max", "max"), ("other/memory.max", "1")];
        assert_eq!(limits("0::/pod/a:b", &nested), (512, u64::MAX));
        assert_eq!(
            limits("0::/unit", &[("unit/memory.max", "536870912"), ("unit/memory.high", "268435456")]).0,
            256
        );

        let groups = "8:pids:/docker/id\n4:memory:/docker/id\n1:cpu,cpuacct:/\n0::/";
        assert_eq!(
            limits(groups, &[("memory/memory.limit_in_bytes", "268435456"), ("pids/pids.max", "9")]),
            (256, 9)
        );
        assert_eq!(
            limits(groups, &[("memory/docker/id/memory.limit_in_bytes", "9223372036854771712")]).0,
            8_192
        );
        assert_eq!(Host::from_files(Path::new("/no/such/root")), Host::UNLIMITED);
    }

    #[test]
    fn sizes_shrink_with_memory_but_fit_the_largest_request() {
        let sizes = |memory: u64, request: u64| {
            let given = Options { max_request_bytes: Some(ByteSize(request * MIB)), ..Options::default() };
            let options = Host { memory: memory * MIB, ..Host::UNLIMITED }.defaults(&given);
            let sizes = [options.block_cache_bytes, options.write_buffer_bytes, options.max_inflight_bytes];
            sizes.map(|size| size.unwrap().0 / MIB)
        };
        assert_eq!([sizes(65_536, 8), sizes(2_048, 8)], [[2_048, 128, 256], [128, 32, 256]]);
        assert_eq!([sizes(1_024, 8), sizes(256, 8), sizes(1, 8)], [[64, 16, 128], [16, 8, 32], [8, 8, 16]]);
        assert_eq!(sizes(256, 62), [16, 8, 62]);
    }

    #[test]
    fn cache_and_write_buffer_grow_with_a_known_share_of_the_memory() {
        let sizes = |memory: u64, nodes_on_host| {
            let given = Options { nodes_on_host, ..Options::default() };
            let options = Host { memory, ..Host::UNLIMITED }.defaults(&given);
            [options.block_cache_bytes, options.write_buffer_bytes].map(|size| size.unwrap().0 / MIB)
        };
        let alone = [3, 4, 8, 16, 24].map(|gibibytes| sizes(gibibytes << 30, None));
        assert_eq!(alone, [[384, 48], [512, 64], [1_024, 128], [2_048, 128], [2_048, 128]]);
        assert_eq!([sizes(12 << 30, Some(3)), sizes(4 << 30, Some(3))], [[512, 64], [128, 32]]);
        assert_eq!([sizes(u64::MAX, None), sizes(u64::MAX, Some(3))], [[128, 32]; 2]);
    }

    #[test]
    fn workers_follow_cores_within_every_limit() {
        assert_eq!([1, 2, 3, 8].map(|cores| Host { cores, ..Host::UNLIMITED }.http_workers()), [1, 1, 2, 7]);
        let many = Host { cores: 384, ..Host::UNLIMITED };
        assert_eq!(Host { memory: 256 * MIB, ..many }.http_workers(), 4);
        assert_eq!(Host { tasks: 64, ..many }.http_workers(), 4);
        for fds in [256, 300, 1_024, 4_096, 65_536] {
            let threads = 4 * Host { fds, ..many }.http_workers();
            assert!(fd_limit::min_limit(threads) as u64 <= fds, "four ports do not fit in {fds}");
        }
    }

    #[test]
    fn disk_reads_are_limited_by_memory_and_tasks() {
        let small = Host { memory: 256 << 20, ..Host::UNLIMITED };
        assert_eq!(Host::UNLIMITED.disk_read_threads(3 << 19), 32);
        assert_eq!(small.disk_read_threads(3 << 19), 17);
        assert_eq!(small.disk_read_threads(32 << 20), 1);
        assert_eq!(Host { tasks: 64, ..small }.disk_read_threads(3 << 19), 4);
    }
}
