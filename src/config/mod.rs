//! The configuration of a node: its sources, their precedence, and its checks.
//!
//! Flags win over environment variables, these over the configuration file, and
//! that over the defaults. A [`Config`] is whole and checked: its holder
//! need not look again. Each of its parts reads and checks its own options.
//!
//! Nothing here opens a socket or the data folder; of files
//! it reads only the configuration, the cluster secret, the keys of tokens and of the
//! archive and, if nobody gives the node an id, that in its folder.

mod archive;
mod cluster_wide;
mod compaction;
mod etcd;
mod file;
mod limits;
mod named_value;
mod network;
mod options;
mod raft;
mod security;
mod storage;
mod tls;

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use twox_hash::XxHash3_64;

use crate::NodeId;
use crate::command::FEATURE_LEVEL;
pub use crate::limit::CallKind;
pub use archive::ArchiveConfig;
pub(crate) use cluster_wide::UNSET;
pub use compaction::{CompactionMode, CompactionRetention, KeptHistory};
pub use etcd::{
    ETCD_FILES, ETCD_FILES_KEPT, ETCD_FILES_TAKEN, Entrance, EtcdNode, Founder, LEVEL, ListenAddr,
    MINOR_LEVEL, Plan,
};
use file::read_file;
pub use limits::{EACH, Limits, MOST_KEY_BYTES, MOST_REQUEST_BYTES, MOST_VALUE_BYTES, RateLimit};
use named_value::{HOUR_MS, Named, named};
pub use network::{NetworkConfig, ServingConfig};
pub use options::{
    ByteSize, ConsoleMode, Days, JoinAs, LogFormat, Millis, Options, PeerEncoding, Seconds, Secret,
    ServeArgs, TlsVersion, Years,
};
pub use raft::RaftConfig;
pub use security::SecurityConfig;
pub use storage::{LEAST_QUOTA_BYTES, StorageConfig};
pub use tls::{Tls, TlsIdentity, TlsSide};

/// Why a node cannot start as it was told to.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file that the configuration names cannot be read.
    #[error("{option} names {path}, which can't be read: {source}", path = path.display())]
    Unreadable {
        /// The option that names the file.
        option: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The configuration file holds something that is not an option's value.
    #[error("{path}, line {line}: {reason}", path = path.display())]
    File {
        /// The configuration file.
        path: PathBuf,
        /// The line, counted from 1.
        line: usize,
        /// The fault, with the key.
        reason: String,
    },
    /// An option without a default is set nowhere.
    #[error("{option} is not set: give --{}, KVORUM_{}, or {option} in the configuration file",
        option.replace('_', "-"), option.to_uppercase())]
    Missing {
        /// The option.
        option: &'static str,
    },
    /// Neither of the two options without a default is set.
    #[error(
        "id and data_dir are not set: give --id and --data-dir, KVORUM_ID and KVORUM_DATA_DIR, or both \
         in the configuration file; to try Kvorum out, run `kvorum local`"
    )]
    Unconfigured,
    /// An option's value cannot be used.
    #[error("{option} is {value}: {bound}")]
    Value {
        /// The option.
        option: &'static str,
        /// The value it has.
        value: String,
        /// The values that are accepted.
        bound: String,
    },
}

impl ConfigError {
    fn value(option: &'static str, value: impl fmt::Display, bound: impl Into<String>) -> Self {
        Self::Value { option, value: value.to_string(), bound: bound.into() }
    }
}

/// How one node is to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This node's id.
    pub id: NodeId,
    /// Folder of this node's log and state.
    pub data_dir: PathBuf,
    /// The addresses at which it is called, and those that it calls to join.
    pub network: NetworkConfig,
    /// How it serves clients.
    pub serving: ServingConfig,
    /// How callers are known.
    pub security: SecurityConfig,
    /// Its log lines.
    pub logging: LoggingConfig,
    /// Bounds on requests.
    pub limits: Limits,
    /// Its part in Raft.
    pub raft: RaftConfig,
    /// Its memory and disk, and the care for what lies there.
    pub storage: StorageConfig,
    /// The archive of all that the cluster does, if there is one.
    pub archive: Option<ArchiveConfig>,
    /// The settings that only etcd's options have, if the node was started by these. No option.
    pub etcd: Option<EtcdNode>,
    /// The highest feature level that the node understands: [`FEATURE_LEVEL`], but where a
    /// test plays an upgrade. No option.
    pub feature_level: u8,
}

/// The log lines of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggingConfig {
    /// Form of the log lines.
    pub log_format: LogFormat,
    /// Which events are logged; known to parse.
    pub log_filter: String,
    /// File of the access log, if one is kept; `-` is standard error.
    pub access_log: Option<PathBuf>,
    /// The time beyond which a read or a write is slow.
    pub slow_request: Duration,
    /// The time beyond which it gets etcd's second warning too. Only etcd's options set it.
    pub slow_call: Option<Duration>,
}

impl LoggingConfig {
    fn from_options(options: &Options) -> Result<Self, ConfigError> {
        Ok(Self {
            log_format: named!(options.log_format).required()?,
            log_filter: named!(options.log_filter).parsing(|filter| EnvFilter::builder().parse(filter))?,
            access_log: options.access_log.clone(),
            slow_request: named!(options.slow_request_ms).millis(1..=HOUR_MS)?,
            slow_call: None,
        })
    }
}

impl Config {
    /// Gathers every source and checks the result.
    ///
    /// # Errors
    /// Names the option, its value and what would be accepted; for the
    /// configuration file also the line.
    pub fn load(args: ServeArgs) -> Result<Self, ConfigError> {
        Self::from_options(&effective(args, rust_log())?)
    }

    /// The defaults for a node of this id and folder.
    pub fn with_defaults(id: NodeId, data_dir: impl Into<PathBuf>) -> Self {
        let options = Options { id: Some(id), data_dir: Some(data_dir.into()), ..Options::default() };
        Self::from_options(&options.or(Options::defaults())).expect("the defaults are valid")
    }

    /// The configuration that [`Config::load`] would use, as a file without the secret.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn print(args: ServeArgs) -> Result<String, ConfigError> {
        let mut options = effective(args, rust_log())?;
        let config = Self::from_options(&options)?;
        options.id = Some(config.id);
        options.advertise_addr = Some(config.network.advertise_addr);
        options.peer_addr = config.network.peer_addr;
        Ok(toml::to_string(&options).expect("checked options are within what TOML can write"))
    }

    /// Names the cluster that this node forms with others by itself, in 16 hexadecimal digits; `None` if it
    /// forms none.
    ///
    /// `join` must have the node's address letter by letter. A name that only happens to lead here, as that of
    /// a load balancer does, would have each node take itself for the whole list.
    pub fn plan_key(&self) -> Option<String> {
        if let Some(etcd) = &self.etcd {
            return etcd.plan.as_ref().map(|plan| plan.key.clone());
        }
        let list: BTreeSet<_> = self.network.join.iter().map(String::as_str).collect();
        let key = || XxHash3_64::oneshot(list.iter().copied().collect::<Vec<_>>().join(",").as_bytes());
        list.contains(self.network.advertise_addr.as_str()).then(|| format!("{:016x}", key()))
    }

    /// The cluster that this node was restored for by etcd's tools, if it was no member yet at its start.
    pub fn restored_plan(&self) -> Option<&Plan> {
        self.etcd.as_ref()?.plan.as_ref().filter(|plan| plan.restored.is_some())
    }

    /// The name of the data with which that cluster begins: see [`Plan::restored`].
    pub fn restored_data(&self) -> Option<&str> {
        self.restored_plan()?.restored.as_deref()
    }

    fn from_options(options: &Options) -> Result<Self, ConfigError> {
        if options.id.is_none() && options.data_dir.is_none() {
            return Err(ConfigError::Unconfigured);
        }
        let (id, data_dir) = (own_id(options)?, named!(options.data_dir).required()?);
        let network = NetworkConfig::from_options(options)?;
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            id,
            data_dir,
            serving: ServingConfig::from_options(options, cores)?,
            security: SecurityConfig::from_options(options, network.peer_addr.is_none())?,
            network,
            logging: LoggingConfig::from_options(options)?,
            limits: Limits::from_options(options)?,
            raft: RaftConfig::from_options(options, cores)?,
            storage: StorageConfig::from_options(options)?,
            archive: ArchiveConfig::from_options(options)?,
            etcd: None,
            feature_level: FEATURE_LEVEL,
        })
    }
}

fn rust_log() -> Option<String> {
    std::env::var("RUST_LOG").ok().filter(|filter| !filter.is_empty())
}

/// The options of all sources together.
fn effective(args: ServeArgs, rust_log: Option<String>) -> Result<Options, ConfigError> {
    let mut upper = args.options;
    if upper.log_filter.is_none() {
        upper.log_filter = rust_log;
    }
    let mut file = match &args.config {
        Some(path) => read_file(path)?,
        None => Options::default(),
    };
    // The secret and its file are two ways to give one thing: a secret from the
    // environment replaces a file that is named in the configuration.
    if upper.cluster_secret.is_some() || upper.cluster_secret_file.is_some() {
        file.cluster_secret = None;
        file.cluster_secret_file = None;
    }
    // So are the two names of one list.
    if upper.peer_client_crl_file.is_some() || upper.peer_crl_file.is_some() {
        file.peer_client_crl_file = None;
        file.peer_crl_file = None;
    }
    Ok(upper.or(file).or(Options::defaults()))
}

/// The node's id, which is always an operator's choice. If the cluster gave one to nodes that join, the
/// answer could be lost, and the next would be another; and a folder is a node's for good before it
/// has asked anybody.
fn own_id(options: &Options) -> Result<NodeId, ConfigError> {
    let id = options.id.map_or_else(|| id_of_folder(options), |id| Ok(Some(id)))?;
    if id.is_none() && options.join.is_some() {
        let bound = "a node that joins needs an id that no member has; see theirs with `kvorum member list`, and give \
                     it one with --id";
        return Err(ConfigError::value("id", "not set", bound));
    }
    // TOML's integers end there.
    Named { option: "id", value: id }.within(1..=i64::MAX as u64)
}

/// The id of the node that the data folder belongs to, if it is one's already.
fn id_of_folder(options: &Options) -> Result<Option<NodeId>, ConfigError> {
    #[derive(serde::Deserialize)]
    struct Identity {
        node_id: NodeId,
    }
    let Some(folder) = &options.data_dir else { return Ok(None) };
    let path = folder.join("IDENTITY");
    let unreadable = |source| ConfigError::Unreadable { option: "data_dir", path: path.clone(), source };
    match fs::read(&path) {
        Ok(text) => match serde_json::from_slice(&text) {
            Ok(Identity { node_id }) => Ok(Some(node_id)),
            Err(error) => Err(unreadable(error.into())),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound && folder.join("restoring").exists() => {
            let bound = "a restore into it has not ended: wait for it, or repeat `kvorum restore`";
            Err(ConfigError::value("data_dir", folder.display(), bound))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(error)),
    }
}

#[cfg(test)]
mod tests;
