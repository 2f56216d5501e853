//! Run parameters generated from the seed: sizes, timings and fault kinds. Each run enables a random subset
//! of the faults, which finds more bugs than enabling all of them (swarm testing).

use std::time::Duration;

use kvorum_torture::rng::SeededRng;
use kvorum_torture::workload::{Readers, Weights};

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub(crate) enum Fault {
    /// A process is killed.
    Kill,
    /// A machine loses power, and with it unsynced writes.
    PowerLoss,
    /// Several machines lose power at once.
    Blackout,
    /// A node is shut down gracefully.
    Stop,
    /// Two groups of nodes cannot reach each other.
    Partition,
    /// A partition that blocks one direction only.
    OneWay,
    /// Some links are slow.
    SlowLinks,
    /// A node is paused.
    Pause,
    /// A disk takes long to sync.
    SlowDisk,
    /// A sync fails.
    FailedSync,
    /// A node builds a snapshot and purges its log.
    Snapshot,
    /// Old revisions are compacted.
    Compact,
    /// Leadership is transferred.
    Transfer,
    /// Members are removed and added, or switch over.
    Membership,
    /// A wall clock is skewed.
    Clock,
    /// A voter loses its data directory and restarts with the same id.
    Wipe,
    /// An impatient operator replaces members.
    Replace,
}

/// The fault kinds that are drawn together.
const FAULTS: [Fault; 16] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Blackout,
    Fault::Stop,
    Fault::Partition,
    Fault::OneWay,
    Fault::SlowLinks,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::FailedSync,
    Fault::Snapshot,
    Fault::Compact,
    Fault::Transfer,
    Fault::Membership,
    Fault::Clock,
    Fault::Wipe,
];

/// Workload mixes: balanced, registers only, and mostly transactions.
const WEIGHTS: [Weights; 3] = [
    Weights { registers: 40, base_api: 15, lists: 18, counters: 12, bank: 15 },
    Weights { registers: 85, base_api: 15, lists: 0, counters: 0, bank: 0 },
    Weights { registers: 5, base_api: 5, lists: 45, counters: 10, bank: 35 },
];

/// A deliberately injected bug, to verify that the checkers detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Canary {
    /// A restarted leader resumes its term.
    LeaderRestore,
    /// Disks acknowledge syncs without performing them.
    IgnoreFsync,
    /// A leader with a hung disk or a blocked port does not transfer leadership.
    KeepLeading,
    /// A leader keeps its log for a lagging follower without a limit.
    KeepLog,
}

/// The parameters of a run.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    /// Number of initial voters.
    pub(crate) voters: u64,
    /// Number of additional nodes that may join.
    pub(crate) spares: u64,
    /// Whether those are learners from the start.
    pub(crate) has_standby: bool,
    /// Whether the nodes have a cluster secret.
    pub(crate) has_secret: bool,
    pub(crate) clients: usize,
    /// Number of clients that take locks.
    pub(crate) lockers: usize,
    /// Number of clients that behave like kube-apiserver, and the interval between their compactions.
    pub(crate) api_servers: (u64, Duration),
    /// The nodes that get watchers and linearizable reads.
    pub(crate) readers: Readers,
    /// Workload mix of the other clients.
    pub(crate) weights: Weights,
    /// Number of registers in use at a time.
    pub(crate) registers: usize,
    /// Duration of the fault injection phase.
    pub(crate) duration: Duration,
    /// A client's mean think time between requests, in milliseconds.
    pub(crate) think_ms: u64,
    /// The enabled fault kinds.
    pub(crate) faults: Vec<Fault>,
    /// Number of concurrent fault injectors.
    pub(crate) nemeses: usize,
    /// Whether authentication is enabled, with one user's permission repeatedly revoked and granted.
    pub(crate) auth_enabled: bool,
    /// Maximum interval between faults, in milliseconds.
    pub(crate) fault_interval_ms: usize,
    /// Maximum fault duration, in milliseconds.
    pub(crate) fault_ms: usize,
    /// Maximum network latency, in microseconds.
    pub(crate) latency_us: usize,
    /// Connection resets per 10,000 messages.
    pub(crate) resets_per_10k: usize,
    /// Probability that a task yields, in percent.
    pub(crate) jitter: usize,
    /// Probability of a background flush after a batch, in percent.
    pub(crate) flush_percent: usize,
    /// Maximum sync latency, in milliseconds.
    pub(crate) sync_ms: usize,
    pub(crate) heartbeat: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) snapshot_entries: u64,
    pub(crate) keep_entries: u64,
    pub(crate) log_cache: usize,
    pub(crate) is_json: bool,
    pub(crate) snapshot_rate: u64,
    pub(crate) canary: Option<Canary>,
    /// Whether the nodes run with their default settings, and ignore those above.
    pub(crate) uses_defaults: bool,
    /// Whether they keep only a few seconds of log nevertheless.
    pub(crate) short_log: bool,
    /// The leader priorities of the first nodes.
    pub(crate) priorities: Vec<u8>,
    /// RNG from which the components of the run fork their own.
    pub(crate) rng: SeededRng,
}

impl Plan {
    /// Generates the plan for `seed`.
    pub(crate) fn generate(seed: u64, canary: Option<Canary>) -> Self {
        let mut rng = SeededRng::new(seed);
        let percent = *rng.pick(&[20, 40, 60]);
        let mut faults: Vec<Fault> = FAULTS.into_iter().filter(|_| rng.chance(percent)).collect();
        if canary.is_some() {
            faults.push(Fault::PowerLoss);
            faults.push(Fault::Blackout);
        } else if seed.is_multiple_of(3) {
            // About every third fault.
            faults.extend(vec![Fault::Replace; faults.len() / 2 + 1]);
        }
        // Use a separate RNG, so that these choices do not shift the other parameters.
        let mut options = SeededRng::new(!seed);
        let [auth_enabled, has_standby, has_secret, has_priorities] =
            [50, 25, 30, 50].map(|it| options.chance(it));
        Self {
            seed,
            voters: *rng.pick(&[3, 3, 3, 5]),
            spares: if has_standby || faults.iter().any(|it| matches!(it, Fault::Membership | Fault::Replace))
            {
                2
            } else {
                0
            },
            has_standby,
            has_secret,
            clients: 2 + rng.below(5),
            lockers: *rng.pick(&[0, 0, 1, 3]),
            weights: rng.pick(&WEIGHTS).clone(),
            registers: *rng.pick(&[1, 2, 5, 20]),
            duration: rng.millis(4_000, 12_000),
            think_ms: *rng.pick(&[10, 40, 150]),
            auth_enabled,
            nemeses: *rng.pick(&[1, 1, 2]),
            fault_interval_ms: *rng.pick(&[500, 2_000, 4_000]),
            fault_ms: *rng.pick(&[300, 1_500, 5_000]),
            latency_us: *rng.pick(&[200, 2_000, 10_000, 40_000]),
            resets_per_10k: *rng.pick(&[0, 0, 10, 100]),
            jitter: *rng.pick(&[0, 0, 2, 20]),
            flush_percent: *rng.pick(&[0, 1, 10, 50]),
            sync_ms: *rng.pick(&[1, 5, 20]),
            heartbeat: Duration::from_millis(*rng.pick(&[50, 75, 100, 250])),
            request_timeout: Duration::from_millis(*rng.pick(&[1_000, 3_000, 5_000])),
            snapshot_entries: *rng.pick(&[10, 50, 200, 100_000]),
            keep_entries: *rng.pick(&[0, 5, 50, 1_000]),
            log_cache: *rng.pick(&[0, 1 << 10, 1 << 20]),
            is_json: rng.chance(10),
            snapshot_rate: *rng.pick(&[0, 0, 64 << 10]),
            canary,
            uses_defaults: false,
            short_log: false,
            priorities: (0..7).filter(|_| has_priorities).map(|_| options.below(4) as u8).collect(),
            api_servers: (
                *options.pick(&[0, 1, 2, 2]),
                Duration::from_millis(*options.pick(&[200, 1_000, 3_000])),
            ),
            readers: Readers::random(&mut options),
            faults,
            rng,
        }
    }

    /// Returns the plan of a scenario: default settings, fast disks and links, and no faults of its own.
    pub(crate) fn scripted(seed: u64, voters: u64, spares: u64) -> Self {
        Self {
            voters,
            spares,
            faults: Vec::new(),
            auth_enabled: false,
            has_secret: false,
            latency_us: 200,
            resets_per_10k: 0,
            jitter: 0,
            sync_ms: 1,
            uses_defaults: true,
            ..Self::generate(seed, None)
        }
    }

    /// Returns the total number of nodes, including spares.
    pub(crate) fn nodes(&self) -> u64 {
        self.voters + self.spares
    }
}
