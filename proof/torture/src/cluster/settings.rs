//! How a cluster under torture is made.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

/// Room for a node's data, of which only what is used takes any. Nodes keep an eighth of such a disk
/// free, which must be much more than their databases reserve at once.
pub const IMAGE_BYTES: u64 = 8 << 30;

/// Protects nothing.
const SECRET: &str = "the-secret-of-the-torture";

/// The choices for a whole run.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "choices that do not exclude one another")]
pub struct Settings {
    /// The server.
    pub binary: PathBuf,
    /// The library that makes disks fail and clocks jump; without it such faults are
    /// skipped.
    pub preload: Option<PathBuf>,
    /// The folder of the run; logs stay there.
    pub folder: PathBuf,
    /// How many voters there are.
    pub nodes: u64,
    /// Further flags of `kvorum serve`, without dashes, and their values.
    pub options: Vec<(String, String)>,
    /// Further environment variables of the nodes.
    pub environment: Vec<(String, String)>,
    /// Ports to use.
    pub ports: Range<u16>,
    /// Size of the file system that each node has of its own; without it, nodes use plain
    /// folders and can't lose power.
    pub image_bytes: Option<u64>,
    /// How many files each node may have open; without it, as many as the harness may.
    pub descriptors: Option<u64>,
    /// All disks say that they have synced and have not. Then a loss of power breaks
    /// promises, and whoever looks for broken promises must find it: a test of the test.
    pub lying_disks: bool,
    /// The folder in which the nodes archive everything, if they do; see [`Self::with_archive`].
    pub archive: Option<PathBuf>,
    /// True if nodes require a login; see [`Self::with_users`].
    pub has_users: bool,
    /// True if all links speak TLS, with certificates that are made for the run.
    pub has_tls: bool,
    /// True if a node that ends because of a damaged file is started again, as supervisors do.
    pub is_supervised: bool,
    /// The start of the run, from which times are counted.
    pub begun: Instant,
    /// The seed of random choices that concern no plan.
    pub seed: u64,
}

impl Settings {
    /// One thread for HTTP and one for Raft in each node, plain folders, and ports below
    /// those that the system gives to outgoing connections.
    pub fn new(binary: impl Into<PathBuf>, folder: impl Into<PathBuf>, nodes: u64) -> Self {
        let options = [
            ("raft-workers", "1"),
            ("http-workers", "1"),
            ("request-timeout-ms", "2000"),
            ("learner-catch-up-timeout-ms", "10000"),
            // A difference between nodes is to be found by the harness, and not mended before.
            ("auto-repair", "false"),
        ];
        Self {
            binary: binary.into(),
            preload: None,
            folder: folder.into(),
            nodes,
            options: options.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec(),
            environment: Vec::new(),
            // Apart from those of the cluster tests: a client of theirs that asks a node which is down
            // must not find one of a run that goes on beside them.
            ports: 20_000..27_000,
            image_bytes: None,
            descriptors: None,
            lying_disks: false,
            archive: None,
            has_users: false,
            has_tls: false,
            is_supervised: false,
            begun: Instant::now(),
            seed: 0,
        }
    }

    /// Sets an option of all nodes, instead of what it was set to before.
    #[must_use]
    pub fn option(mut self, name: &str, value: &impl ToString) -> Self {
        self.options.retain(|(other, _)| other != name);
        self.options.push((name.to_owned(), value.to_string()));
        self
    }

    /// A snapshot every few entries, and few entries kept behind it: a node that was away
    /// needs a snapshot to come back.
    #[must_use]
    pub fn short_log(self) -> Self {
        self.option("snapshot-log-entries", &300).option("raft-log-entries-to-keep", &50)
    }

    /// Nodes that archive everything that happens, as often as they can be told to. The path has no symbolic
    /// links, and the folder is there.
    #[must_use]
    pub fn with_archive(self, folder: PathBuf) -> Self {
        let settings = self.option("archive-url", &folder.display()).option("archive-interval-seconds", &1);
        Self { archive: Some(folder), ..settings }
    }

    /// Nodes that require a login. The harness has the cluster's secret then, and clients are users.
    #[must_use]
    pub fn with_users(mut self) -> Self {
        self.has_users = true;
        self.environment.push(("KVORUM_CLUSTER_SECRET".to_owned(), SECRET.to_owned()));
        // The least that there is: logins are not what is tested.
        self.option("bcrypt-cost", &4)
    }

    /// Nodes in which a planted bug is awake, if one is named and their build has it.
    #[must_use]
    pub fn with_mutant(mut self, name: Option<&str>) -> Self {
        self.environment.extend(name.map(|name| ("KVORUM_MUTANT".to_owned(), name.to_owned())));
        self
    }

    pub(crate) fn secret(&self) -> Option<String> {
        self.has_users.then(|| SECRET.to_owned())
    }
}
