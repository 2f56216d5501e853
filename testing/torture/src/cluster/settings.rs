//! Configuration of a cluster under test.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

/// Size of a node's sparse disk image. Nodes keep an eighth of such a disk free, which must be far more than
/// their databases preallocate at once.
pub const IMAGE_BYTES: u64 = 8 << 30;

/// The cluster secret; a test value that protects nothing.
const SECRET: &str = "the-secret-of-the-torture";

/// Settings for a whole run.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent of each other")]
pub struct Settings {
    /// The server binary.
    pub binary: PathBuf,
    /// The `LD_PRELOAD` library that injects disk and clock faults. Without it, those faults are skipped.
    pub preload: Option<PathBuf>,
    /// The run's directory, where logs are kept.
    pub dir: PathBuf,
    /// Number of voters.
    pub nodes: u64,
    /// Extra flags for `kvorum serve`, without dashes, and their values.
    pub options: Vec<(String, String)>,
    /// Extra environment variables for the nodes.
    pub environment: Vec<(String, String)>,
    /// Ports to use.
    pub ports: Range<u16>,
    /// Size of each node's dedicated file system. Without it, nodes use plain directories and cannot lose
    /// power.
    pub image_bytes: Option<u64>,
    /// File descriptor limit of each node; by default the harness's own.
    pub descriptors: Option<u64>,
    /// Makes all disks acknowledge syncs without performing them. A power loss then violates guarantees,
    /// which the checkers must detect: a test of the harness itself.
    pub lying_disks: bool,
    /// The directory to which the nodes archive, if any; see [`Self::with_archive`].
    pub archive: Option<PathBuf>,
    /// Whether authentication is enabled; see [`Self::with_auth`].
    pub auth_enabled: bool,
    /// Whether all links use TLS, with certificates issued for the run.
    pub tls_enabled: bool,
    /// Whether a node that exits on a corrupt file is restarted, as under a process supervisor.
    pub is_supervised: bool,
    /// The start of the run, from which all times are measured.
    pub started: Instant,
    /// Seed for random choices outside the fault plans.
    pub seed: u64,
}

impl Settings {
    /// Returns the defaults: one HTTP and one Raft thread per node, plain directories, and ports below the
    /// ephemeral range.
    pub fn new(binary: impl Into<PathBuf>, dir: impl Into<PathBuf>, nodes: u64) -> Self {
        let options = [
            // The faults that fill a disk expect a reserve of an eighth of it. The default follows the state's size.
            ("disk-reserve-bytes", "2GiB"),
            ("raft-workers", "1"),
            ("http-workers", "1"),
            ("request-timeout", "2s"),
            ("learner-catch-up-timeout", "10s"),
            // The harness must detect divergence between nodes before they can repair it.
            ("auto-repair", "false"),
        ];
        Self {
            binary: binary.into(),
            preload: None,
            dir: dir.into(),
            nodes,
            options: options.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
            environment: Vec::new(),
            // Disjoint from the cluster tests' ports, so that a test client that contacts a stopped node
            // cannot reach a node of a concurrent run.
            ports: 20_000..27_000,
            image_bytes: None,
            descriptors: None,
            lying_disks: false,
            archive: None,
            auth_enabled: false,
            tls_enabled: false,
            is_supervised: false,
            started: Instant::now(),
            seed: 0,
        }
    }

    /// Sets an option on all nodes, replacing any earlier value.
    #[must_use]
    pub fn option(mut self, name: &str, value: &impl ToString) -> Self {
        self.options.retain(|(other, _)| other != name);
        self.options.push((name.to_owned(), value.to_string()));
        self
    }

    /// Takes frequent snapshots and retains few log entries, so that a node that was down needs a snapshot to
    /// catch up.
    #[must_use]
    pub fn short_log(self) -> Self {
        self.option("snapshot-log-entries", &300).option("raft-log-entries-to-keep", &50)
    }

    /// Enables continuous archiving at the shortest interval. `dir` must exist and its path must not contain
    /// symbolic links.
    #[must_use]
    pub fn with_archive(self, dir: PathBuf) -> Self {
        let settings = self.option("archive-url", &dir.display()).option("archive-interval", &"1s");
        Self { archive: Some(dir), ..settings }
    }

    /// Enables authentication. The harness then uses the cluster secret, and clients log in as users.
    #[must_use]
    pub fn with_auth(mut self) -> Self {
        self.auth_enabled = true;
        self.environment.push(("KVORUM_CLUSTER_SECRET".to_owned(), SECRET.to_owned()));
        // The minimum cost: password hashing is not under test.
        self.option("bcrypt-cost", &4)
    }

    /// Activates the named mutant (an injected bug) in the nodes, if their build contains it.
    #[must_use]
    pub fn with_mutant(mut self, name: Option<&str>) -> Self {
        self.environment.extend(name.map(|name| ("KVORUM_MUTANT".to_owned(), name.to_owned())));
        self
    }

    pub(crate) fn secret(&self) -> Option<String> {
        self.auth_enabled.then(|| SECRET.to_owned())
    }
}
