//! Node configuration: sources, precedence and validation.
//!
//! Flags override environment variables, which override the configuration file, which overrides the defaults.
//! A [`Config`] is complete and validated, so its users need no further checks. Each section reads and
//! validates its own options.
//!
//! This crate opens no socket and does not open the data directory. The only files it reads are the
//! configuration, the cluster secret, the JWT and archive keys, the host's limits and, if no node id is
//! given, the data directory's `IDENTITY`.
//!
//! It is a crate of its own so that its large derived parsers can be compiled without optimization. Accessors that
//! requests call are `#[inline]`, which compiles them with their caller.

mod archive;
mod cluster_wide;
mod compaction;
mod etcd;
mod file;
mod host;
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
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use twox_hash::XxHash3_64;

pub use archive::ArchiveConfig;
pub use cluster_wide::UNSET;
pub use compaction::{CompactionMode, CompactionRetention, HistoryRetention};
pub use etcd::{
    BITNAMI_DATA_DIR, ClientListener, ETCD_CLUSTER_VERSION, ETCD_MEMBER_DIR, ETCD_NODE_DIR, ETCD_VERSION,
    EtcdClientSettings, EtcdNode, EtcdPeerSettings, EtcdPosition, InitialCluster, InitialMember, KeepAlive,
    ListenAddr, PeerListener, etcd_data_dir, locate_data_dir,
};
use file::read_file;
pub use host::Host;
use kvorum_core::NodeId;
use kvorum_core::command::FEATURE_LEVEL;
pub use kvorum_core::overload_limit::RequestClass;
pub use limits::{
    EACH_USER, KEY_BYTES_CEILING, Limits, REQUEST_BYTES_CEILING, RateLimit, VALUE_BYTES_CEILING,
};
use named_value::{HOUR, MILLISECOND, Named, named};
pub use network::{ANY, NetworkConfig, ServingConfig};
pub use options::{
    ByteSize, ConsoleMode, JoinAs, LogFormat, Options, PeerEncoding, Seconds, Secret, ServeArgs, TimeSpan,
    TlsVersion, Years,
};
pub use raft::RaftConfig;
pub use security::SecurityConfig;
pub use storage::{MIN_QUOTA_BYTES, StorageConfig};
pub use tls::{Tls, TlsIdentity, TlsSide};

/// An invalid or incomplete configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file named in the configuration cannot be read.
    #[error("{option}: failed to read {path}: {source}", path = path.display())]
    Unreadable {
        /// The option that names the file.
        option: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The configuration file has a syntax error, an unknown key or a value of the wrong type.
    #[error("{path}, line {line}: {reason}", path = path.display())]
    File {
        /// Path of the configuration file.
        path: PathBuf,
        /// Line number, starting at 1.
        line: usize,
        /// The error, including the key.
        reason: String,
    },
    /// A required option is not set.
    #[error("{option} is not set: use --{}, KVORUM_{}, or {option} in the configuration file",
        option.replace('_', "-"), option.to_uppercase())]
    Missing {
        /// Name of the option.
        option: &'static str,
    },
    /// Neither of the two required options is set.
    #[error(
        "id and data_dir are not set: use --id and --data-dir, KVORUM_ID and KVORUM_DATA_DIR, or both \
         in the configuration file; to try Kvorum out, run `kvorum local`"
    )]
    Unconfigured,
    /// An option has an invalid value.
    #[error("{option} is {value}: {requirement}")]
    Value {
        /// Name of the option.
        option: &'static str,
        /// The rejected value.
        value: String,
        /// What the value must satisfy.
        requirement: String,
    },
}

impl ConfigError {
    fn value(option: &'static str, value: impl fmt::Display, requirement: impl Into<String>) -> Self {
        Self::Value { option, value: value.to_string(), requirement: requirement.into() }
    }
}

/// The validated configuration of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This node's id.
    pub id: NodeId,
    /// This node's name, for display.
    pub name: Option<String>,
    /// The cluster's name, for display.
    pub cluster_name: Option<String>,
    /// Directory of this node's Raft log and state.
    pub data_dir: PathBuf,
    /// Listen, advertise and join addresses.
    pub network: NetworkConfig,
    /// Client-facing server settings.
    pub serving: ServingConfig,
    /// Authentication and TLS.
    pub security: SecurityConfig,
    /// Logging settings.
    pub logging: LoggingConfig,
    /// Request limits.
    pub limits: Limits,
    /// Raft settings.
    pub raft: RaftConfig,
    /// Memory, disk and storage maintenance settings.
    pub storage: StorageConfig,
    /// Continuous archiving, if enabled.
    pub archive: Option<ArchiveConfig>,
    /// Settings that only etcd's flags provide, if the node was started with them. Not an option.
    pub etcd: Option<EtcdNode>,
    /// The highest feature level that the node supports: [`FEATURE_LEVEL`], except in upgrade tests. Not an
    /// option.
    pub feature_level: u8,
    /// Whether the cluster may raise its feature level without an operator's command.
    pub auto_finalize: bool,
    /// Whether the node starts on what `etcdutl` has restored, even if its import must skip keys or leases.
    pub allow_incomplete: bool,
}

/// Logging settings of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggingConfig {
    /// Log output format.
    pub log_format: LogFormat,
    /// Filter for log events; already validated.
    pub log_filter: String,
    /// Path of the access log, if enabled; `-` is standard error.
    pub access_log: Option<PathBuf>,
    /// Latency above which a read or write is logged as slow.
    pub slow_request: Duration,
    /// Latency above which etcd's second slow-request warning is also logged. Only etcd's flags set it.
    pub slow_unary_request: Option<Duration>,
}

impl LoggingConfig {
    fn from_options(options: &Options) -> Result<Self, ConfigError> {
        Ok(Self {
            log_format: named!(options.log_format).required()?,
            log_filter: named!(options.log_filter)
                .validated_by(|filter| EnvFilter::builder().parse(filter))?,
            access_log: options.access_log.clone(),
            slow_request: named!(options.slow_request).duration(MILLISECOND..=HOUR)?,
            slow_unary_request: None,
        })
    }
}

impl Config {
    /// Merges all sources and validates the result.
    ///
    /// # Errors
    /// A [`ConfigError`] that names the option, its value and the accepted values, or the line of the
    /// configuration file.
    pub fn load(args: ServeArgs) -> Result<Self, ConfigError> {
        Self::from_given(given(args, rust_log())?)
    }

    /// Returns the default configuration on this host, for this id and data directory.
    pub fn with_defaults(id: NodeId, data_dir: impl Into<PathBuf>) -> Self {
        let options = Options { id: Some(id), data_dir: Some(data_dir.into()), ..Options::default() };
        Self::from_given(options).expect("the defaults are valid")
    }

    /// Renders the configuration that [`Config::load`] would use as TOML, with secrets redacted.
    ///
    /// # Errors
    /// The same [`ConfigError`] as [`Config::load`].
    pub fn print(args: ServeArgs) -> Result<String, ConfigError> {
        let given = given(args, rust_log())?;
        let mut options = effective(given.clone());
        let config = Self::from_options(&options)?;
        options.id = Some(config.id);
        options.advertise_addr = Some(config.network.advertise_addr);
        options.peer_addr = config.network.peer_addr;

        // In a saved file, such a default would count as set, and could exceed the memory of another host.
        let from_host = set_keys(&config.storage.host.defaults(&given));
        let from_operator = set_keys(&given);
        let mut text = String::new();
        for line in to_toml(&options).lines() {
            let key = toml_key(line);
            if from_host.contains(key) && !from_operator.contains(key) {
                text.extend(["# ", line, "  # follows the host\n"]);
            } else {
                text.extend([line, "\n"]);
            }
        }
        Ok(text)
    }

    /// Returns the key (16 hexadecimal digits) of the cluster that this node bootstraps with others, or
    /// `None` if it bootstraps none.
    ///
    /// `join` must contain the node's advertised address verbatim. If any name that resolves to this node
    /// counted, such as a load balancer's, each node would take itself for the whole list.
    pub fn initial_cluster_key(&self) -> Option<String> {
        if let Some(etcd) = &self.etcd {
            return etcd.initial_cluster.as_ref().map(|initial_cluster| initial_cluster.key.clone());
        }
        let list: BTreeSet<_> = self.network.join.iter().map(String::as_str).collect();
        if !list.contains(self.network.advertise_addr.as_str()) {
            return None;
        }
        let key = XxHash3_64::oneshot(Vec::from_iter(list).join(",").as_bytes());
        Some(format!("{key:016x}"))
    }

    /// Returns whether other hosts need a credential even before authentication has been enabled. With etcd's flags,
    /// a listen URL beyond loopback is the operator's explicit choice.
    pub fn is_closed_by_default(&self) -> bool {
        self.etcd.is_none() && self.security.insecure != Some(true)
    }

    /// Returns whether any of the node's peer listeners uses TLS.
    pub fn serves_peers_over_tls(&self) -> bool {
        self.security.tls.peers.is_enabled()
            && self.etcd.as_ref().is_none_or(|etcd| etcd.peers.iter().any(|listener| listener.uses_tls))
    }

    /// Returns the cluster that this node takes over from etcd, and the position of its own data, unless the takeover was
    /// complete at startup.
    pub fn takeover(&self) -> Option<(&InitialCluster, EtcdPosition)> {
        let cluster = self.etcd.as_ref()?.initial_cluster.as_ref()?;
        Some((cluster, cluster.etcd_data?))
    }

    fn from_given(given: Options) -> Result<Self, ConfigError> {
        Self::from_options(&effective(given))
    }

    fn from_options(options: &Options) -> Result<Self, ConfigError> {
        if options.id.is_none() && options.data_dir.is_none() {
            return Err(ConfigError::Unconfigured);
        }

        let id = node_id(options)?;
        let data_dir = named!(options.data_dir).required()?;
        let network = NetworkConfig::from_options(options)?;
        let host = Host::detect();
        // It has had its effect on the defaults already.
        named!(options.nodes_on_host).within(1..=1_024)?;

        Ok(Self {
            id,
            name: display_name("name", options.name.as_ref())?,
            cluster_name: display_name("cluster_name", options.cluster_name.as_ref())?,
            data_dir,
            serving: ServingConfig::from_options(options, &host)?,
            security: SecurityConfig::from_options(options, network.peer_addr.is_none())?,
            network,
            logging: LoggingConfig::from_options(options)?,
            limits: Limits::from_options(options, host)?,
            raft: RaftConfig::from_options(options, host.cores)?,
            storage: StorageConfig::from_options(options, host)?,
            archive: ArchiveConfig::from_options(options)?,
            etcd: None,
            feature_level: FEATURE_LEVEL,
            auto_finalize: named!(options.auto_finalize).required()?,
            allow_incomplete: options.allow_incomplete == Some(true),
        })
    }
}

fn to_toml(options: &Options) -> String {
    toml::to_string(options).expect("validated options are representable in TOML")
}

fn toml_key(line: &str) -> &str {
    line.split_once(" = ").map_or(line, |(key, _)| key)
}

/// Returns the names of the options that are set.
fn set_keys(options: &Options) -> BTreeSet<String> {
    to_toml(options).lines().map(|line| toml_key(line).to_owned()).collect()
}

/// Validates the name in `option`. An empty one is unset.
fn display_name(option: &'static str, name: Option<&String>) -> Result<Option<String>, ConfigError> {
    match name.filter(|name| !name.is_empty()) {
        Some(name) if name.len() > 253 || name.contains(char::is_control) => Err(ConfigError::value(
            option,
            format!("{name:?}"),
            "use at most 253 bytes, without control characters",
        )),
        name => Ok(name.cloned()),
    }
}

fn rust_log() -> Option<String> {
    std::env::var("RUST_LOG").ok().filter(|filter| !filter.is_empty())
}

/// Merges the options from all sources.
fn given(args: ServeArgs, rust_log: Option<String>) -> Result<Options, ConfigError> {
    let mut overrides = args.options;
    if overrides.log_filter.is_none() {
        overrides.log_filter = rust_log;
    }
    let mut file = match &args.config {
        Some(path) => read_file(path)?,
        None => Options::default(),
    };
    // The secret and its file are two spellings of one setting, so a flag or environment variable for either
    // overrides both in the configuration file.
    if overrides.cluster_secret.is_some() || overrides.cluster_secret_file.is_some() {
        file.cluster_secret = None;
        file.cluster_secret_file = None;
    }
    let options = overrides.or(file).or(args.defaults);
    Ok(Options { data_dir: options.data_dir.as_deref().map(locate_data_dir), ..options })
}

/// Completes the options that were `given` with the defaults on this host.
fn effective(given: Options) -> Options {
    let for_host = Host::detect().defaults(&given);
    given.or(for_host).or(Options::defaults())
}

/// Returns the node's id, which the operator always chooses. If the cluster assigned ids to joining nodes, a
/// lost response would lead to a second id. Also, a data directory is bound to its id before the node
/// contacts anyone.
fn node_id(options: &Options) -> Result<NodeId, ConfigError> {
    let id = options.id.map_or_else(|| id_from_data_dir(options), |id| Ok(Some(id)))?;
    if id.is_none() && options.join.is_some() {
        let requirement = "a joining node needs an id that no member has; see theirs with `kvorum member list`, \
                     and set one with --id";
        return Err(ConfigError::value("id", "not set", requirement));
    }
    // TOML integers are signed 64-bit.
    Named { option: "id", value: id }.within(1..=i64::MAX as u64)
}

/// Returns the node id stored in the data directory, if any.
fn id_from_data_dir(options: &Options) -> Result<Option<NodeId>, ConfigError> {
    #[derive(serde::Deserialize)]
    struct Identity {
        node_id: NodeId,
    }
    let Some(dir) = &options.data_dir else { return Ok(None) };
    let path = dir.join("IDENTITY");
    let unreadable = |source| ConfigError::Unreadable { option: "data_dir", path: path.clone(), source };
    match fs::read(&path) {
        Ok(text) => match serde_json::from_slice(&text) {
            Ok(Identity { node_id }) => Ok(Some(node_id)),
            Err(error) => Err(unreadable(error.into())),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound && dir.join("restoring").exists() => {
            let requirement = "a restore into it has not finished: wait for it, or rerun `kvorum restore`";
            Err(ConfigError::value("data_dir", dir.display(), requirement))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(error)),
    }
}

#[cfg(test)]
mod tests;
