//! The configuration of a node: its sources, their precedence, and its checks.
//!
//! Flags win over environment variables, these over the configuration file, and
//! that over the defaults. A [`Config`] is whole and checked: whoever holds one
//! need not look again. Nothing here opens a socket or the data folder; of files
//! it reads only the configuration, the cluster secret, the keys of tokens and of the
//! archive and, if nobody gives the node an id, that in its folder.

mod archive;
mod compaction;
mod etcd;
mod file;
mod limit;
mod options;
mod tls;

use std::fmt;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use kvorum_jwt::Jwt;
use tracing_subscriber::EnvFilter;

use crate::NodeId;
use crate::command::FEATURE_LEVEL;
use crate::edge::origins::ANY;
pub use archive::ArchiveConfig;
pub use compaction::{CompactionMode, CompactionRetention, KeptHistory};
pub use etcd::{Entrance, EtcdNode, Founder, ListenAddr, Plan};
use file::read_file;
pub use limit::{CallKind, EACH, RateLimit};
pub use options::{
    ByteSize, ConsoleMode, JoinAs, LogFormat, Options, PeerEncoding, Secret, ServeArgs, TlsVersion,
};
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
    /// The address that serves clients.
    pub http_addr: String,
    /// The address that serves peers, when it is not `http_addr`.
    pub peer_addr: Option<String>,
    /// The address that the other nodes are told to call; never a wildcard.
    pub advertise_addr: String,
    /// The nodes that it asks to take it into their cluster as long as it belongs to none.
    pub join: Vec<String>,
    /// The role that it is to have there.
    pub join_as: JoinAs,
    /// The address that serves clients of etcd over gRPC, if the node does.
    pub grpc_addr: Option<String>,
    /// Hosts besides its own names by which clients call it; `*` is any.
    pub allowed_hosts: Vec<String>,
    /// Origins of foreign web pages that may call it; `*` is any.
    pub allowed_origins: Vec<String>,
    /// The things that its own web pages may do.
    pub console: ConsoleMode,
    /// Encoding of what this node sends to its peers.
    pub peer_encoding: PeerEncoding,
    /// The secret that peers' and management calls must carry; `None` lets all of them in.
    pub cluster_secret: Option<Secret>,
    /// The certificates of its links.
    pub tls: Tls,
    /// Time to finish running requests and hand over leadership.
    pub shutdown_timeout: Duration,
    /// Form of the log lines.
    pub log_format: LogFormat,
    /// Which events are logged; known to parse.
    pub log_filter: String,
    /// File of the access log, if one is kept; `-` is standard error.
    pub access_log: Option<PathBuf>,
    /// Bounds on requests.
    pub limits: Limits,
    /// How long the outcome of a write with an idempotency key is remembered.
    pub idempotency_ttl: Duration,
    /// The kind of tokens, with its options; known to be valid.
    pub auth_token: String,
    /// How long the token of a login is valid that nobody uses.
    pub auth_token_ttl: Duration,
    /// The cost of a password's hash: each step doubles the time that a login takes.
    pub bcrypt_cost: u32,
    /// How long adding a learner waits for it to catch up.
    pub learner_catch_up_timeout: Duration,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Duration,
    /// Shortest silence of the leader after which a node stands for election.
    pub election_timeout_min: Duration,
    /// Longest such silence.
    pub election_timeout_max: Duration,
    /// Applied log entries after which the next snapshot is built.
    pub snapshot_log_entries: u64,
    /// Log entries kept behind a snapshot.
    pub log_entries_to_keep: u64,
    /// Bytes of the log after which the next snapshot is built.
    pub snapshot_log_bytes: u64,
    /// Bytes of the log kept behind a snapshot at most.
    pub log_bytes_to_keep: u64,
    /// Bytes per second that sending snapshots may take; `None` is no bound.
    pub snapshot_rate_bytes_per_second: Option<NonZeroU64>,
    /// Memory for the newest log entries.
    pub log_cache_bytes: usize,
    /// Memory for blocks of the state that were read, a quarter of it for records that were written lately.
    pub block_cache_bytes: usize,
    /// Memory for writes to the state that are not yet in its files.
    pub write_buffer_bytes: usize,
    /// Bytes that are kept free on the disk of the data folder; zero switches that off.
    pub disk_reserve_bytes: u64,
    /// Bytes that the state may take before what adds data is refused; zero is no bound but the disk.
    pub quota_bytes: u64,
    /// The history that stays when the cluster compacts by itself; `None` if it does not.
    pub kept_history: Option<KeptHistory>,
    /// Time between two comparisons of the node's data with the others'; `None` if it neither compares nor
    /// rebuilds it.
    pub compare_interval: Option<Duration>,
    /// Time between two readings of all the state's files; `None` if nobody does that.
    pub scrub_interval: Option<Duration>,
    /// The archive of all that the cluster does, if there is one.
    pub archive: Option<ArchiveConfig>,
    /// Threads that serve HTTP, at least one.
    pub http_workers: usize,
    /// Threads that run Raft, at least one.
    pub raft_workers: usize,
    /// The things that only etcd's options say, if the node was started by these. No option.
    pub etcd: Option<EtcdNode>,
    /// The highest feature level that the node understands: [`FEATURE_LEVEL`], but where a
    /// test plays an upgrade. No option.
    pub feature_level: u8,
}

/// Bounds on what one request, and all of them together, may take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Longest key, in bytes.
    pub max_key_bytes: usize,
    /// Longest value, in bytes.
    pub max_value_bytes: usize,
    /// Longest body of a request, in bytes; a longest key and value fit in.
    pub max_request_bytes: usize,
    /// Most operations in one transaction.
    pub max_txn_ops: usize,
    /// Most keys in one page of a listing.
    pub max_page_keys: usize,
    /// Most bytes in one page of a listing.
    pub max_page_bytes: usize,
    /// Requests in progress at once.
    pub max_inflight_requests: usize,
    /// Bytes of request bodies and large answers in memory at once; at least one longest request.
    pub max_inflight_bytes: usize,
    /// Requests of one user in progress at once; zero is no bound.
    pub max_user_inflight_requests: usize,
    /// Bytes that they may hold; zero is no bound, and another one is at least one longest request.
    pub max_user_inflight_bytes: usize,
    /// How often users may call.
    pub rates: Vec<RateLimit>,
    /// Time after which a request is answered with a time-out.
    pub request_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self::from_options(&Options::defaults()).expect("every limit has a default")
    }
}

impl Limits {
    fn from_options(options: &Options) -> Result<Self, ConfigError> {
        Ok(Self {
            max_key_bytes: size("max_key_bytes", options.max_key_bytes)?,
            max_value_bytes: size("max_value_bytes", options.max_value_bytes)?,
            max_request_bytes: size("max_request_bytes", options.max_request_bytes)?,
            max_txn_ops: count("max_txn_ops", options.max_txn_ops)?,
            max_page_keys: count("max_page_keys", options.max_page_keys)?,
            max_page_bytes: size("max_page_bytes", options.max_page_bytes)?,
            max_inflight_requests: count("max_inflight_requests", options.max_inflight_requests)?,
            max_inflight_bytes: size("max_inflight_bytes", options.max_inflight_bytes)?,
            max_user_inflight_requests: count(
                "max_user_inflight_requests",
                options.max_user_inflight_requests,
            )?,
            max_user_inflight_bytes: size("max_user_inflight_bytes", options.max_user_inflight_bytes)?,
            rates: options.limit.clone().unwrap_or_default(),
            request_timeout: millis("request_timeout_ms", options.request_timeout_ms)?,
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
        options.advertise_addr = Some(config.advertise_addr);
        options.peer_addr = config.peer_addr;
        Ok(toml::to_string(&options).expect("checked options are within what TOML can write"))
    }

    fn from_options(options: &Options) -> Result<Self, ConfigError> {
        let http_addr = required("http_addr", options.http_addr.clone())?;
        let peer_addr = options.peer_addr.clone().filter(|addr| *addr != http_addr);
        let reachable = peer_addr.as_ref().unwrap_or(&http_addr);
        let advertise_addr = options.advertise_addr.as_ref().unwrap_or(reachable).clone();
        let rate = required("snapshot_rate_bytes_per_second", options.snapshot_rate_bytes_per_second)?;
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let tls = Tls::from_options(options, peer_addr.is_none())?;
        let config = Self {
            tls,
            id: own_id(options)?,
            data_dir: required("data_dir", options.data_dir.clone())?,
            http_addr,
            peer_addr,
            advertise_addr,
            join: options.join.clone().unwrap_or_default(),
            join_as: required("join_as", options.join_as)?,
            grpc_addr: options.grpc_addr.clone(),
            allowed_hosts: options.allowed_hosts.clone().unwrap_or_default(),
            allowed_origins: options.allowed_origins.clone().unwrap_or_default(),
            console: required("console", options.console)?,
            peer_encoding: required("peer_encoding", options.peer_encoding)?,
            cluster_secret: cluster_secret(options)?,
            shutdown_timeout: millis("shutdown_timeout_ms", options.shutdown_timeout_ms)?,
            log_format: required("log_format", options.log_format)?,
            log_filter: required("log_filter", options.log_filter.clone())?,
            access_log: options.access_log.clone(),
            limits: Limits::from_options(options)?,
            idempotency_ttl: millis("idempotency_ttl_ms", options.idempotency_ttl_ms)?,
            auth_token: required("auth_token", options.auth_token.clone())?,
            auth_token_ttl: Duration::from_secs(required("auth_token_ttl", options.auth_token_ttl)?),
            bcrypt_cost: required("bcrypt_cost", options.bcrypt_cost)?,
            learner_catch_up_timeout: millis(
                "learner_catch_up_timeout_ms",
                options.learner_catch_up_timeout_ms,
            )?,
            heartbeat_interval: millis("heartbeat_interval_ms", options.heartbeat_interval_ms)?,
            election_timeout_min: millis("election_timeout_min_ms", options.election_timeout_min_ms)?,
            election_timeout_max: millis("election_timeout_max_ms", options.election_timeout_max_ms)?,
            snapshot_log_entries: required("snapshot_log_entries", options.snapshot_log_entries)?,
            log_entries_to_keep: required("log_entries_to_keep", options.log_entries_to_keep)?,
            snapshot_log_bytes: required("snapshot_log_bytes", options.snapshot_log_bytes)?.0,
            log_bytes_to_keep: required("log_bytes_to_keep", options.log_bytes_to_keep)?.0,
            snapshot_rate_bytes_per_second: NonZeroU64::new(rate.0),
            log_cache_bytes: size("log_cache_bytes", options.log_cache_bytes)?,
            block_cache_bytes: size("block_cache_bytes", options.block_cache_bytes)?,
            write_buffer_bytes: size("write_buffer_bytes", options.write_buffer_bytes)?,
            disk_reserve_bytes: required("disk_reserve_bytes", options.disk_reserve_bytes)?.0,
            quota_bytes: required("quota_bytes", options.quota_bytes)?.0,
            kept_history: KeptHistory::from_options(options)?,
            compare_interval: unless_zero(millis("compare_interval_ms", options.compare_interval_ms)?),
            scrub_interval: unless_zero(Duration::from_secs(required(
                "scrub_interval_seconds",
                options.scrub_interval_seconds,
            )?)),
            archive: ArchiveConfig::from_options(options)?,
            http_workers: match count("http_workers", options.http_workers)? {
                0 => clients_share(cores),
                workers => workers,
            },
            raft_workers: match count("raft_workers", options.raft_workers)? {
                0 => rafts_share(cores),
                workers => workers,
            },
            etcd: None,
            feature_level: FEATURE_LEVEL,
        };
        config.validate()?;
        Ok(config)
    }

    /// Checks each option and how they go together.
    ///
    /// # Errors
    /// The first option that is out of its bounds, with value and bound.
    pub fn validate(&self) -> Result<(), ConfigError> {
        const HOUR_MS: u64 = 3_600_000;
        // TOML's integers end here.
        within("id", self.id, 1..=i64::MAX as u64)?;
        self.validate_addresses()?;
        self.validate_origins()?;
        if let Some(secret) = &self.cluster_secret {
            validate_secret(secret)?;
        }
        self.validate_tls()?;
        if let Err(error) = EnvFilter::builder().parse(&self.log_filter) {
            return Err(ConfigError::value(
                "log_filter",
                format!("{:?}", self.log_filter),
                error.to_string(),
            ));
        }
        self.limits.validate()?;
        within_ms("shutdown_timeout_ms", self.shutdown_timeout, 1..=HOUR_MS)?;
        within_ms("idempotency_ttl_ms", self.idempotency_ttl, 1..=30 * 24 * HOUR_MS)?;
        if let Err(error) = Jwt::of_options(&self.auth_token) {
            return Err(ConfigError::value(
                "auth_token",
                format!("{:?}", self.auth_token),
                error.to_string(),
            ));
        }
        within("auth_token_ttl", self.auth_token_ttl.as_secs(), 1..=30 * 24 * 3_600)?;
        within("bcrypt_cost", u64::from(self.bcrypt_cost), 4..=31)?;
        within_ms("learner_catch_up_timeout_ms", self.learner_catch_up_timeout, 1..=24 * HOUR_MS)?;
        self.validate_timing()?;
        within("snapshot_log_entries", self.snapshot_log_entries, 1..=1_000_000_000)?;
        within("log_entries_to_keep", self.log_entries_to_keep, 0..=1_000_000_000)?;
        within_bytes("snapshot_log_bytes", self.snapshot_log_bytes, 1 << 20..=1 << 40)?;
        within_bytes("log_bytes_to_keep", self.log_bytes_to_keep, 0..=1 << 40)?;
        if let Some(rate) = self.snapshot_rate_bytes_per_second
            && !(64 << 10..=1 << 40).contains(&rate.get())
        {
            let bound = "must be 0 (no bound) or from 64KiB to 1024GiB";
            return Err(ConfigError::value("snapshot_rate_bytes_per_second", rate, bound));
        }
        within_size("log_cache_bytes", self.log_cache_bytes, 1 << 20..=1 << 40)?;
        within_size("block_cache_bytes", self.block_cache_bytes, 1 << 20..=1 << 40)?;
        within_size("write_buffer_bytes", self.write_buffer_bytes, 1 << 20..=1 << 40)?;
        within_bytes("disk_reserve_bytes", self.disk_reserve_bytes, 0..=1 << 50)?;
        within_bytes("quota_bytes", self.quota_bytes, 0..=1 << 50)?;
        if (1..LEAST_QUOTA_BYTES).contains(&self.quota_bytes) {
            let bound =
                format!("must be 0 (no bound but the disk) or at least {}", ByteSize(LEAST_QUOTA_BYTES));
            return Err(ConfigError::value("quota_bytes", self.quota_bytes, bound));
        }
        within_ms("compare_interval_ms", self.compare_interval.unwrap_or_default(), 0..=HOUR_MS)?;
        let scrub_seconds = self.scrub_interval.unwrap_or_default().as_secs();
        within("scrub_interval_seconds", scrub_seconds, 0..=365 * 24 * 3_600)?;
        within("http_workers", self.http_workers as u64, 1..=1_024)?;
        within("raft_workers", self.raft_workers as u64, 1..=256)
    }

    fn validate_addresses(&self) -> Result<(), ConfigError> {
        split_addr("http_addr", &self.http_addr)?;
        if let Some(addr) = &self.peer_addr {
            split_addr("peer_addr", addr)?;
        }
        if let Some(addr) = &self.grpc_addr {
            split_addr("grpc_addr", addr)?;
        }
        for addr in &self.join {
            if split_addr("join", addr)?.1 == 0 {
                return Err(ConfigError::value("join", format!("{addr:?}"), "nobody listens on port 0"));
            }
        }
        let (host, port) = split_addr("advertise_addr", &self.advertise_addr)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if port == 0 || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            let bound = "the other nodes can't call this; set advertise_addr to the host and port at which they \
                         reach this node";
            return Err(ConfigError::value("advertise_addr", &self.advertise_addr, bound));
        }
        Ok(())
    }

    /// Refuses a port that is closed to clients without a certificate, and open to whoever says that it
    /// is a node: those may do more than any client.
    fn validate_tls(&self) -> Result<(), ConfigError> {
        let Tls { clients, peers, .. } = &self.tls;
        let is_closed = clients.trusted_ca_file.is_some() && !clients.allows_plaintext;
        if !is_closed || self.peer_addr.is_some() || self.cluster_secret.is_some() {
            return Ok(());
        }
        if peers.trusted_ca_file.is_none() {
            let bound = "clients must show certificates, but on the same port anybody may speak as a node; \
                         set peer_trusted_ca_file or a cluster secret";
            return Err(ConfigError::value("trusted_ca_file", "set", bound));
        }
        if peers.allows_plaintext {
            let bound = "clients must show certificates, but on the same port anybody may speak as a node in \
                         plain text; set a cluster secret, or allow_plaintext too until all nodes speak TLS";
            return Err(ConfigError::value("peer_allow_plaintext", "set", bound));
        }
        Ok(())
    }

    fn validate_origins(&self) -> Result<(), ConfigError> {
        let is_name =
            |name: &str| !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || c == '/');
        for host in &self.allowed_hosts {
            if !is_name(host) || host.contains(':') {
                let bound = "must be a name without port, such as kv.example.com, or *";
                return Err(ConfigError::value("allowed_hosts", format!("{host:?}"), bound));
            }
        }
        for origin in self.allowed_origins.iter().filter(|origin| *origin != ANY) {
            let authority = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            if !authority.is_some_and(is_name) {
                let bound =
                    "must be scheme and host as browsers send them, such as https://app.example.com, or *";
                return Err(ConfigError::value("allowed_origins", format!("{origin:?}"), bound));
            }
        }
        Ok(())
    }

    fn validate_timing(&self) -> Result<(), ConfigError> {
        within_ms("heartbeat_interval_ms", self.heartbeat_interval, 10..=60_000)?;
        let heartbeat = self.heartbeat_interval.as_millis() as u64;
        let min = self.election_timeout_min.as_millis() as u64;
        // With less, one late heartbeat already starts an election.
        if min < 2 * heartbeat {
            let bound = format!("must be at least twice heartbeat_interval_ms ({heartbeat})");
            return Err(ConfigError::value("election_timeout_min_ms", min, bound));
        }
        // A spread of nothing would let all nodes stand at the same moment.
        if self.election_timeout_max <= self.election_timeout_min {
            let bound = format!("must be more than election_timeout_min_ms ({min})");
            return Err(ConfigError::value(
                "election_timeout_max_ms",
                self.election_timeout_max.as_millis(),
                bound,
            ));
        }
        within_ms("election_timeout_max_ms", self.election_timeout_max, 1..=600_000)
    }
}

/// Smallest bound on the state, which takes a little without any key too.
pub const LEAST_QUOTA_BYTES: u64 = 16 << 20;
/// Largest request that nodes can pass on: in a message, among others or in the log.
pub const MOST_REQUEST_BYTES: usize = 62 << 20;
/// Longest key that a node can be told to take.
pub const MOST_KEY_BYTES: usize = 64 << 10;
/// Largest value that a node can be told to take.
pub const MOST_VALUE_BYTES: usize = 32 << 20;

impl Limits {
    fn validate(&self) -> Result<(), ConfigError> {
        within_size("max_key_bytes", self.max_key_bytes, 1..=MOST_KEY_BYTES as u64)?;
        within_size("max_value_bytes", self.max_value_bytes, 1..=MOST_VALUE_BYTES as u64)?;
        within_size("max_request_bytes", self.max_request_bytes, 1..=MOST_REQUEST_BYTES as u64)?;
        let entry = self.max_key_bytes + self.max_value_bytes;
        if self.max_request_bytes < entry {
            let bound = format!("must be at least max_key_bytes and max_value_bytes together ({entry})");
            return Err(ConfigError::value("max_request_bytes", self.max_request_bytes, bound));
        }
        within("max_txn_ops", self.max_txn_ops as u64, 1..=65_536)?;
        within("max_page_keys", self.max_page_keys as u64, 1..=1_000_000)?;
        within_size("max_page_bytes", self.max_page_bytes, 1..=256 << 20)?;
        within("max_inflight_requests", self.max_inflight_requests as u64, 1..=1_000_000)?;
        within_size("max_inflight_bytes", self.max_inflight_bytes, 1..=1 << 40)?;
        if self.max_inflight_bytes < self.max_request_bytes {
            let bound = format!("must be at least max_request_bytes ({})", self.max_request_bytes);
            return Err(ConfigError::value("max_inflight_bytes", self.max_inflight_bytes, bound));
        }
        within("max_user_inflight_requests", self.max_user_inflight_requests as u64, 0..=1_000_000)?;
        within_size("max_user_inflight_bytes", self.max_user_inflight_bytes, 0..=1 << 40)?;
        if (1..self.max_request_bytes).contains(&self.max_user_inflight_bytes) {
            let bound =
                format!("must be 0 (no bound) or at least max_request_bytes ({})", self.max_request_bytes);
            return Err(ConfigError::value("max_user_inflight_bytes", self.max_user_inflight_bytes, bound));
        }
        self.rates.iter().try_for_each(RateLimit::validate)?;
        within_ms("request_timeout_ms", self.request_timeout, 1..=3_600_000)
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

fn cluster_secret(options: &Options) -> Result<Option<Secret>, ConfigError> {
    match (&options.cluster_secret, &options.cluster_secret_file) {
        (None, None) => {
            let usual = options.data_dir.as_ref().map(|folder| folder.join("secret"));
            usual.filter(|path| path.exists()).map(read_secret).transpose()
        }
        (Some(secret), None) => Ok(Some(secret.clone())),
        (None, Some(path)) => read_secret(path.clone()).map(Some),
        (Some(_), Some(path)) => Err(ConfigError::value(
            "cluster_secret_file",
            path.display(),
            "cluster_secret is set too; set one of the two",
        )),
    }
}

fn read_secret(path: PathBuf) -> Result<Secret, ConfigError> {
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Secret::from(text.trim_end().to_owned())),
        Err(source) => Err(ConfigError::Unreadable { option: "cluster_secret_file", path, source }),
    }
}

/// The secret travels in a header, where only these characters survive.
fn validate_secret(secret: &Secret) -> Result<(), ConfigError> {
    let text = secret.expose();
    if !(1..=512).contains(&text.len()) || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        let value = format!("{} bytes long", text.len());
        return Err(ConfigError::value("cluster_secret", value, "must be 1 to 512 visible ASCII characters"));
    }
    if text == Secret::REDACTED {
        let bound =
            "that is what a printed configuration shows in place of the secret; set the secret itself";
        return Err(ConfigError::value("cluster_secret", Secret::REDACTED, bound));
    }
    Ok(())
}

/// Splits `HOST:PORT`; an IPv6 host keeps its brackets.
fn split_addr<'a>(option: &'static str, addr: &'a str) -> Result<(&'a str, u16), ConfigError> {
    let parts = addr.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let bracketed = |host: &str| host.starts_with('[') && host.ends_with(']');
    match parts {
        Some((host, port))
            if !host.is_empty()
                && (bracketed(host) || !host.contains(':'))
                && !host.contains(|c: char| c.is_whitespace() || c == '/') =>
        {
            Ok((host, port))
        }
        _ => {
            Err(ConfigError::value(option, format!("{addr:?}"), "must be HOST:PORT, such as 127.0.0.1:21001"))
        }
    }
}

/// The threads that serve clients on a machine with so many cores. Threads that wake one another cost
/// more than they bring, and Raft needs a core of its own.
fn clients_share(cores: usize) -> usize {
    cores.saturating_sub(1).max(1)
}

/// The threads that run Raft there: a second one applies what is large while the first goes on.
fn rafts_share(cores: usize) -> usize {
    if cores > 2 { 2 } else { 1 }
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
    required("id", id)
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

fn required<T>(option: &'static str, value: Option<T>) -> Result<T, ConfigError> {
    value.ok_or(ConfigError::Missing { option })
}

fn millis(option: &'static str, value: Option<u64>) -> Result<Duration, ConfigError> {
    required(option, value).map(Duration::from_millis)
}

/// Zero stands for never.
fn unless_zero(interval: Duration) -> Option<Duration> {
    Some(interval).filter(|interval| !interval.is_zero())
}

/// Saturates, which the bounds then refuse.
fn count(option: &'static str, value: Option<u64>) -> Result<usize, ConfigError> {
    required(option, value).map(|value| usize::try_from(value).unwrap_or(usize::MAX))
}

fn size(option: &'static str, value: Option<ByteSize>) -> Result<usize, ConfigError> {
    count(option, value.map(|bytes| bytes.0))
}

fn within(option: &'static str, value: u64, bounds: RangeInclusive<u64>) -> Result<(), ConfigError> {
    if bounds.contains(&value) {
        return Ok(());
    }
    Err(ConfigError::value(option, value, format!("must be from {} to {}", bounds.start(), bounds.end())))
}

fn within_size(option: &'static str, value: usize, bounds: RangeInclusive<u64>) -> Result<(), ConfigError> {
    within_bytes(option, value as u64, bounds)
}

fn within_bytes(option: &'static str, value: u64, bounds: RangeInclusive<u64>) -> Result<(), ConfigError> {
    if bounds.contains(&value) {
        return Ok(());
    }
    let (low, high) = (ByteSize(*bounds.start()), ByteSize(*bounds.end()));
    Err(ConfigError::value(option, value, format!("must be from {low} to {high}")))
}

fn within_ms(option: &'static str, value: Duration, bounds: RangeInclusive<u64>) -> Result<(), ConfigError> {
    within(option, u64::try_from(value.as_millis()).unwrap_or(u64::MAX), bounds)
}

#[cfg(test)]
mod tests;
