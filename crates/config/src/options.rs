//! The single declaration of every option: name, help text, type, environment variable and default.
//!
//! One struct serves as the command line, the environment and the configuration file, so the three cannot
//! drift apart. It holds raw values in the units that users write; [`super::Config`] interprets and validates
//! them.
//!
//! An option with `hide = true` is unstable: it is left out of the help, the sample file and the compatibility policy.

use std::fmt;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};

use super::{CompactionMode, CompactionRetention, RateLimit};

const NODE: &str = "Node";
const TLS: &str = "TLS";
const LOGGING: &str = "Logging";
const LIMITS: &str = "Limits";
const RAFT: &str = "Raft";
const RESOURCES: &str = "Storage and threads";
const BACKUPS: &str = "Continuous backups";

/// The arguments of `kvorum serve`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ServeArgs {
    /// Configuration file (TOML); flags and environment variables override it
    #[arg(long, env = "KVORUM_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Print the effective configuration as TOML, with secrets redacted, and exit
    #[arg(long)]
    pub print_config: bool,
    /// The options themselves.
    #[command(flatten)]
    pub options: Options,
    /// Values that replace the built-in defaults. Every other source overrides them.
    #[arg(skip)]
    pub defaults: Options,
}

/// Declares [`Options`], their defaults, and the fallback from one source to another.
macro_rules! options {
    ($($(#[$attribute:meta])* $name:ident: $type:ty = $default:expr;)+) => {
        /// The options from one source (flags and environment, file, or defaults); `None` where unset.
        #[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Deserialize, Serialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Options {
            $($(#[$attribute])* #[arg(long)] pub $name: Option<$type>,)+
        }

        impl Options {
            /// Returns the default of every option that has one.
            pub fn defaults() -> Self {
                Self { $($name: $default,)+ }
            }

            /// Returns these options, with unset ones taken from `fallback`.
            #[must_use]
            pub fn or(self, fallback: Self) -> Self {
                Self { $($name: self.$name.or(fallback.$name),)+ }
            }
        }
    };
}

options! {
    /// Node id, at least 1 and unique in the cluster. Required, unless the data directory already has one
    #[arg(env = "KVORUM_ID", value_name = "N", help_heading = NODE)]
    id: u64 = None;

    /// Name of this node, which `kvorum status` and the console show; unnamed if unset
    #[arg(env = "KVORUM_NAME", value_name = "NAME", help_heading = NODE)]
    name: String = None;

    /// Name of the cluster, which the console shows and uses as --context in its commands; unnamed if unset
    #[arg(env = "KVORUM_CLUSTER_NAME", value_name = "NAME", help_heading = NODE)]
    cluster_name: String = None;

    /// Data directory for this node's Raft log and state. Required
    #[arg(env = "KVORUM_DATA_DIR", value_name = "DIR", help_heading = NODE)]
    data_dir: PathBuf = None;

    /// Listen address for clients (default 127.0.0.1:21001)
    #[arg(env = "KVORUM_HTTP_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    http_addr: String = Some("127.0.0.1:21001".into());

    /// Listen address for peers, if different from the HTTP address
    #[arg(env = "KVORUM_PEER_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    peer_addr: String = None;

    /// Address advertised to peers (default: the peer address, or else the HTTP address)
    #[arg(env = "KVORUM_ADVERTISE_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    advertise_addr: String = None;

    /// Comma-separated advertised addresses of the cluster's nodes. A new node joins them; new nodes that are
    /// all on the same list bootstrap a cluster. Ignored once the node belongs to a cluster
    #[arg(env = "KVORUM_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = NODE)]
    join: Vec<String> = None;

    /// Role in which to join: voter, once it has caught up, or non-voting learner (default voter)
    #[arg(env = "KVORUM_JOIN_AS", value_name = "ROLE", help_heading = NODE)]
    join_as: JoinAs = Some(JoinAs::Voter);

    /// Start and stay ready after a restore or a recovery, even while a listed peer serves the cluster that this
    /// one replaces (default false)
    #[arg(env = "KVORUM_ALLOW_SPLIT_BRAIN", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = NODE)]
    allow_split_brain: bool = Some(false);

    /// Listen address for etcd's v3 API (gRPC and JSON); disabled if unset
    #[arg(env = "KVORUM_GRPC_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    grpc_addr: String = None;

    /// Comma-separated host names that clients may use besides the node's own; * allows any
    #[arg(env = "KVORUM_ALLOWED_HOSTS", value_name = "HOST,…", value_delimiter = ',', help_heading = NODE)]
    allowed_hosts: Vec<String> = None;

    /// Comma-separated origins allowed to make cross-origin requests (CORS); * allows any
    #[arg(env = "KVORUM_ALLOWED_ORIGINS", value_name = "ORIGIN,…", value_delimiter = ',', help_heading = NODE)]
    allowed_origins: Vec<String> = None;

    /// Web console at /console/: off, read-only, or full, which also lets the node's web pages write (default
    /// read-only)
    #[arg(env = "KVORUM_CONSOLE", value_name = "MODE", help_heading = NODE)]
    console: ConsoleMode = Some(ConsoleMode::ReadOnly);

    /// Encoding of outgoing peer messages; both are always accepted (default binary)
    #[arg(env = "KVORUM_PEER_ENCODING", value_name = "ENCODING", help_heading = NODE)]
    peer_encoding: PeerEncoding = Some(PeerEncoding::Binary);

    /// Shared secret that authenticates peers and management requests, with at least 128 random bits; visible
    /// in the process list, so prefer the file
    #[arg(env = "KVORUM_CLUSTER_SECRET", value_name = "SECRET", hide_env_values = true, help_heading = NODE)]
    cluster_secret: Secret = None;

    /// File with the cluster secret, or with two on separate lines during rotation (default: `secret` in the
    /// data directory, if it exists)
    #[arg(env = "KVORUM_CLUSTER_SECRET_FILE", value_name = "FILE", help_heading = NODE)]
    cluster_secret_file: PathBuf = None;

    /// Also accept peers without a secret, while rolling one out to a running cluster (default false)
    #[arg(env = "KVORUM_CLUSTER_SECRET_OPTIONAL", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = NODE)]
    cluster_secret_optional: bool = Some(false);

    /// Serve clients and peers on other hosts that have no credentials, until authentication is enabled. Anyone who
    /// can reach the node then controls the cluster (default: only loopback needs no credentials)
    #[arg(env = "KVORUM_INSECURE", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = NODE)]
    insecure: bool = None;

    /// Bcrypt hash of root's initial password. The node enables authentication with it in a cluster that has
    /// never had it enabled, or that the node has restored or recovered, and serves no unauthenticated client
    /// until then. Requires a cluster secret
    #[arg(env = "KVORUM_INITIAL_ROOT_PASSWORD_HASH", value_name = "HASH", hide_env_values = true, help_heading = NODE)]
    initial_root_password_hash: Secret = None;

    /// Raise the feature level as soon as all members support it. If false on any member, an upgrade can be
    /// rolled back until `kvorum upgrade finalize` (default true)
    #[arg(env = "KVORUM_AUTO_FINALIZE", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = NODE)]
    auto_finalize: bool = Some(true);

    /// With etcd's flags, start on a directory that etcdutl has restored even if keys or leases in it must be
    /// skipped (default false)
    #[arg(env = "KVORUM_ALLOW_INCOMPLETE", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = NODE)]
    allow_incomplete: bool = Some(false);

    /// Time allowed at shutdown for draining requests and transferring leadership (default 8s)
    #[arg(env = "KVORUM_SHUTDOWN_TIMEOUT", value_name = "DURATION", help_heading = NODE)]
    shutdown_timeout: TimeSpan = Some(TimeSpan::from_secs(8));

    /// Server certificate for clients (PEM), followed by its CA chain; enables TLS
    #[arg(env = "KVORUM_CERT_FILE", value_name = "FILE", help_heading = TLS)]
    cert_file: PathBuf = None;

    /// Private key of the server certificate (PEM)
    #[arg(env = "KVORUM_KEY_FILE", value_name = "FILE", help_heading = TLS)]
    key_file: PathBuf = None;

    /// CA certificates for verifying clients (PEM); if set, clients must present a certificate (mTLS)
    #[arg(env = "KVORUM_TRUSTED_CA_FILE", value_name = "FILE", help_heading = TLS)]
    trusted_ca_file: PathBuf = None;

    /// Use the common name of a client certificate as the user name (default false)
    #[arg(env = "KVORUM_CLIENT_CERT_AUTH", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    client_cert_auth: bool = Some(false);

    /// Certificate revocation list for clients (PEM)
    #[arg(env = "KVORUM_CLIENT_CRL_FILE", value_name = "FILE", help_heading = TLS)]
    client_crl_file: PathBuf = None;

    /// Comma-separated host names, one of which a client certificate must contain
    #[arg(env = "KVORUM_CLIENT_CERT_ALLOWED_HOSTNAME", value_name = "HOST,…", value_delimiter = ',', help_heading = TLS)]
    client_cert_allowed_hostname: Vec<String> = None;

    /// Serve clients over TLS with a self-signed certificate, unless `cert_file` is set (default false)
    #[arg(env = "KVORUM_AUTO_TLS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    auto_tls: bool = Some(false);

    /// Certificate presented to peers (PEM); on a shared port it defaults to the one for clients
    #[arg(env = "KVORUM_PEER_CERT_FILE", value_name = "FILE", help_heading = TLS)]
    peer_cert_file: PathBuf = None;

    /// Private key of the peer certificate (PEM)
    #[arg(env = "KVORUM_PEER_KEY_FILE", value_name = "FILE", help_heading = TLS)]
    peer_key_file: PathBuf = None;

    /// CA certificates for verifying peers (PEM); if set, peers must present a certificate (mTLS)
    #[arg(env = "KVORUM_PEER_TRUSTED_CA_FILE", value_name = "FILE", help_heading = TLS)]
    peer_trusted_ca_file: PathBuf = None;

    /// Require a certificate from connecting peers; implied by `peer_trusted_ca_file` (default false)
    #[arg(env = "KVORUM_PEER_CLIENT_CERT_AUTH", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), hide = true)]
    peer_client_cert_auth: bool = Some(false);

    /// Certificate revocation list for peers (PEM)
    #[arg(env = "KVORUM_PEER_CLIENT_CRL_FILE", value_name = "FILE", help_heading = TLS)]
    peer_client_crl_file: PathBuf = None;

    /// Comma-separated common names, one of which a peer certificate must have
    #[arg(env = "KVORUM_PEER_CERT_ALLOWED_CN", value_name = "NAME,…", value_delimiter = ',', help_heading = TLS)]
    peer_cert_allowed_cn: Vec<String> = None;

    /// Comma-separated host names, one of which a peer certificate must contain
    #[arg(env = "KVORUM_PEER_CERT_ALLOWED_HOSTNAME", value_name = "HOST,…", value_delimiter = ',', help_heading = TLS)]
    peer_cert_allowed_hostname: Vec<String> = None;

    /// Encrypt peer traffic with self-signed certificates, without verifying peers (default false)
    #[arg(env = "KVORUM_PEER_AUTO_TLS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    peer_auto_tls: bool = Some(false);

    /// Minimum TLS version (default TLS1.2)
    #[arg(env = "KVORUM_TLS_MIN_VERSION", value_name = "VERSION", help_heading = TLS)]
    tls_min_version: TlsVersion = Some(TlsVersion::Tls12);

    /// Validity of self-signed certificates, in years (default 1)
    #[arg(env = "KVORUM_SELF_SIGNED_CERT_VALIDITY", value_name = "YEARS", hide = true)]
    self_signed_cert_validity: Years = Some(Years(1));

    /// Also accept plaintext clients, while migrating them to TLS (default false)
    #[arg(env = "KVORUM_ALLOW_PLAINTEXT", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    allow_plaintext: bool = Some(false);

    /// Use plaintext with peers that have no TLS yet, while migrating the cluster to TLS (default false)
    #[arg(env = "KVORUM_PEER_ALLOW_PLAINTEXT", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    peer_allow_plaintext: bool = Some(false);

    /// Format of the log on standard error (default text)
    #[arg(env = "KVORUM_LOG_FORMAT", value_name = "FORMAT", help_heading = LOGGING)]
    log_format: LogFormat = Some(LogFormat::Text);

    /// Minimum log level, globally and per target (default
    /// `info,openraft=error,openraft::raft::raft_inner=off,actix=warn,actix_http=off,object_store=warn`)
    #[arg(env = "KVORUM_LOG_FILTER", value_name = "FILTER", help_heading = LOGGING)]
    log_filter: String = Some("info,openraft=error,openraft::raft::raft_inner=off,actix=warn,actix_http=off,object_store=warn".into());

    /// Access log file, with one JSON line per request; - is standard error; disabled if unset
    #[arg(env = "KVORUM_ACCESS_LOG", value_name = "FILE", help_heading = LOGGING)]
    access_log: PathBuf = None;

    /// Latency above which a read or write is logged as slow, with its keys (default 100ms)
    #[arg(env = "KVORUM_SLOW_REQUEST", value_name = "DURATION", help_heading = LOGGING)]
    slow_request: TimeSpan = Some(TimeSpan::from_millis(100));

    /// Add request latencies to the metrics on etcd's port, like etcd's --metrics=extensive (default false)
    #[arg(env = "KVORUM_EXTENSIVE_METRICS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), hide = true)]
    extensive_metrics: bool = Some(false);

    /// Maximum key size (default 4096)
    #[arg(env = "KVORUM_MAX_KEY_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_key_bytes: ByteSize = Some(ByteSize(4_096));

    /// Maximum value size (default 1536KiB)
    #[arg(env = "KVORUM_MAX_VALUE_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_value_bytes: ByteSize = Some(ByteSize(1_572_864));

    /// Maximum request body size (default 8MiB)
    #[arg(env = "KVORUM_MAX_REQUEST_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_request_bytes: ByteSize = Some(ByteSize(8 << 20));

    /// Maximum number of operations in a transaction (default 128)
    #[arg(env = "KVORUM_MAX_TXN_OPS", value_name = "N", help_heading = LIMITS)]
    max_txn_ops: u64 = Some(128);

    /// Maximum number of keys in one page of a listing (default 10000)
    #[arg(env = "KVORUM_MAX_PAGE_KEYS", value_name = "N", hide = true)]
    max_page_keys: u64 = Some(10_000);

    /// Maximum size of one page of a listing (default 4MiB)
    #[arg(env = "KVORUM_MAX_PAGE_BYTES", value_name = "BYTES", hide = true)]
    max_page_bytes: ByteSize = Some(ByteSize(4 << 20));

    /// Maximum number of requests in flight; further ones are rejected as overload (default 16384)
    #[arg(env = "KVORUM_MAX_INFLIGHT_REQUESTS", value_name = "N", help_heading = LIMITS)]
    max_inflight_requests: u64 = Some(16_384);

    /// Memory budget for request bodies and large responses across all ports; beyond it, requests wait, and are
    /// then rejected as overload (default 256MiB)
    #[arg(env = "KVORUM_MAX_INFLIGHT_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_inflight_bytes: ByteSize = Some(ByteSize(256 << 20));

    /// Maximum number of requests in flight per user; 0 is unlimited (default 0)
    #[arg(env = "KVORUM_MAX_USER_INFLIGHT_REQUESTS", value_name = "N", help_heading = LIMITS)]
    max_user_inflight_requests: u64 = Some(0);

    /// Memory budget per user for request bodies and large responses; 0 is unlimited (default 0)
    #[arg(env = "KVORUM_MAX_USER_INFLIGHT_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_user_inflight_bytes: ByteSize = Some(ByteSize(0));

    /// Per-user limits on requests and written bytes on this node, separated by semicolons, such as
    /// `user=ci,class=writes,per_second=100,bytes_per_second=1MiB`; user `*` applies to each caller separately;
    /// unlimited if unset
    #[arg(env = "KVORUM_RATE_LIMIT", value_name = "LIMIT;…", value_delimiter = ';', help_heading = LIMITS)]
    rate_limit: Vec<RateLimit> = None;

    /// Request timeout (default 5s)
    #[arg(env = "KVORUM_REQUEST_TIMEOUT", value_name = "DURATION", help_heading = LIMITS)]
    request_timeout: TimeSpan = Some(TimeSpan::from_secs(5));

    /// Auth token type, as in etcd: simple, or jwt,priv-key=FILE,pub-key=FILE,sign-method=RS256,ttl=5m
    /// (default simple)
    #[arg(env = "KVORUM_AUTH_TOKEN", value_name = "KIND", help_heading = LIMITS)]
    auth_token: String = Some("simple".into());

    /// Idle timeout of an auth token, in seconds (default 300)
    #[arg(env = "KVORUM_AUTH_TOKEN_TTL", value_name = "S", help_heading = LIMITS)]
    auth_token_ttl: Seconds = Some(Seconds(300));

    /// Bcrypt cost of password hashes; each step doubles the time of a login (default 10)
    #[arg(env = "KVORUM_BCRYPT_COST", value_name = "N", help_heading = LIMITS)]
    bcrypt_cost: u32 = Some(10);

    /// How long the outcome of a write with an idempotency key is remembered (default 10m)
    #[arg(env = "KVORUM_IDEMPOTENCY_TTL", value_name = "DURATION", help_heading = LIMITS)]
    idempotency_ttl: TimeSpan = Some(TimeSpan::from_secs(600));

    /// How long adding a learner waits for it to catch up (default 1m)
    #[arg(env = "KVORUM_LEARNER_CATCH_UP_TIMEOUT", value_name = "DURATION", hide = true)]
    learner_catch_up_timeout: TimeSpan = Some(TimeSpan::from_secs(60));

    /// Interval between leader heartbeats (default 100ms)
    #[arg(env = "KVORUM_HEARTBEAT_INTERVAL", value_name = "DURATION", help_heading = RAFT)]
    heartbeat_interval: TimeSpan = Some(TimeSpan::from_millis(100));

    /// Minimum election timeout: time without hearing from the leader before a node campaigns (default 400ms)
    #[arg(env = "KVORUM_ELECTION_TIMEOUT_MIN", value_name = "DURATION", help_heading = RAFT)]
    election_timeout_min: TimeSpan = Some(TimeSpan::from_millis(400));

    /// Maximum election timeout; each node picks a random one in the range (default 600ms)
    #[arg(env = "KVORUM_ELECTION_TIMEOUT_MAX", value_name = "DURATION", help_heading = RAFT)]
    election_timeout_max: TimeSpan = Some(TimeSpan::from_millis(600));

    /// Transfer leadership automatically when this node's disk is much slower than the others', or a quorum cannot connect to it (default true)
    #[arg(env = "KVORUM_AUTO_LEADER_TRANSFER", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = RAFT)]
    auto_leader_transfer: bool = Some(true);

    /// Preference for this node as the leader, from 0 to 255; a leader transfers to a healthy voter with a higher one (default 1)
    #[arg(env = "KVORUM_LEADER_PRIORITY", value_name = "N", help_heading = RAFT)]
    leader_priority: u32 = Some(1);

    /// Number of applied log entries that triggers a snapshot (default 100000)
    #[arg(env = "KVORUM_SNAPSHOT_LOG_ENTRIES", value_name = "N", help_heading = RAFT)]
    snapshot_log_entries: u64 = Some(100_000);

    /// Number of log entries retained before a snapshot, so that a briefly absent node can catch up from the
    /// log. Unless this or the size is set, a tenth of the state's size is retained, and at least 20000 entries or 64MiB
    #[arg(env = "KVORUM_RAFT_LOG_ENTRIES_TO_KEEP", value_name = "N", help_heading = RAFT)]
    raft_log_entries_to_keep: u64 = None;

    /// Log size that triggers a snapshot, for workloads with large entries (default 128MiB)
    #[arg(env = "KVORUM_SNAPSHOT_LOG_BYTES", value_name = "BYTES", help_heading = RAFT)]
    snapshot_log_bytes: ByteSize = Some(ByteSize(128 << 20));

    /// Maximum size of the log retained before a snapshot; 64MiB if only the number of entries is set
    #[arg(env = "KVORUM_RAFT_LOG_BYTES_TO_KEEP", value_name = "BYTES", help_heading = RAFT)]
    raft_log_bytes_to_keep: ByteSize = None;

    /// Bandwidth limit for sending snapshots, per second; 0 is unlimited (default 32MiB)
    #[arg(env = "KVORUM_SNAPSHOT_RATE_BYTES_PER_SECOND", value_name = "BYTES", help_heading = RAFT)]
    snapshot_rate_bytes_per_second: ByteSize = Some(ByteSize(32 << 20));

    /// Cache size for recent Raft log entries, used by replication and apply (default 8MiB)
    #[arg(env = "KVORUM_RAFT_LOG_CACHE_BYTES", value_name = "BYTES", hide = true)]
    raft_log_cache_bytes: ByteSize = Some(ByteSize(8 << 20));

    /// Number of nodes that share this host's memory; it limits how far the default cache sizes grow (default 1)
    #[arg(env = "KVORUM_NODES_ON_HOST", value_name = "N", hide = true)]
    nodes_on_host: u64 = Some(1);

    /// Read cache size for the state; a quarter of it, up to 32MiB, holds recently written records. With enough memory, the default grows to 2GiB (default 128MiB)
    #[arg(env = "KVORUM_BLOCK_CACHE_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    block_cache_bytes: ByteSize = Some(ByteSize(128 << 20));

    /// Write buffer (memtable) size for the state. With enough memory, the default grows to 128MiB (default 32MiB)
    #[arg(env = "KVORUM_WRITE_BUFFER_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    write_buffer_bytes: ByteSize = Some(ByteSize(32 << 20));

    /// Space kept free on the disks of the data directory and the log, at most an eighth of each; below it the
    /// cluster rejects writes that add data, unless other programs have filled the disk and a quorum has room; if
    /// unset, half of the state's size, from 256MiB to 2GiB
    #[arg(env = "KVORUM_DISK_RESERVE_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    disk_reserve_bytes: ByteSize = None;

    /// State size above which the cluster rejects writes that add data; 0 is limited only by the disk
    /// (default 0)
    #[arg(env = "KVORUM_QUOTA_BYTES", alias = "quota-backend-bytes", value_name = "BYTES", help_heading = RESOURCES)]
    quota_bytes: ByteSize = Some(ByteSize(0));

    /// Whether `auto_compaction_retention` is a duration or a number of revisions (a duration if unset)
    #[arg(env = "KVORUM_AUTO_COMPACTION_MODE", value_name = "MODE", help_heading = RESOURCES)]
    auto_compaction_mode: CompactionMode = None;

    /// History retained by auto-compaction: 8h, 30m, a number of hours or of revisions; 0 disables it
    /// (default: 24h, and at least 1000000 revisions while there is space)
    #[arg(env = "KVORUM_AUTO_COMPACTION_RETENTION", value_name = "TIME|N", help_heading = RESOURCES)]
    auto_compaction_retention: CompactionRetention = None;

    /// Quarantine and repair this node automatically when its data is corrupt; false also disables the periodic hash check (default true)
    #[arg(env = "KVORUM_AUTO_REPAIR", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = RESOURCES)]
    auto_repair: bool = Some(true);

    /// Interval between checks of this node's state hash against the other members'; 0 disables the periodic check, but not the repair of files that fail their checksums (default 30s)
    #[arg(env = "KVORUM_CORRUPT_CHECK_INTERVAL", value_name = "DURATION", help_heading = RESOURCES)]
    corrupt_check_interval: TimeSpan = Some(TimeSpan::from_secs(30));

    /// Interval between scrubs, which read all state files to detect corruption while other members still have
    /// intact copies; 0 disables periodic scrubs (default 1d)
    #[arg(env = "KVORUM_SCRUB_INTERVAL", value_name = "DURATION", help_heading = RESOURCES)]
    scrub_interval: TimeSpan = Some(TimeSpan::from_secs(86_400));

    /// Number of HTTP worker threads, with as many again for etcd's port; 0 is the number of cores minus one,
    /// or fewer if the host limits memory, file descriptors or tasks (default 0)
    #[arg(env = "KVORUM_HTTP_WORKERS", value_name = "N", help_heading = RESOURCES)]
    http_workers: u64 = Some(0);

    /// Number of Raft threads, separate from those that serve clients; 0 is one, or two with three or more
    /// cores (default 0)
    #[arg(env = "KVORUM_RAFT_WORKERS", value_name = "N", hide = true)]
    raft_workers: u64 = Some(0);

    /// Target of continuous archiving for point-in-time recovery: a bucket (`s3://BUCKET/PREFIX`) or a
    /// directory that all nodes share; disabled if unset
    #[arg(env = "KVORUM_ARCHIVE_URL", value_name = "TARGET", help_heading = BACKUPS)]
    archive_url: String = None;

    /// Interval between uploads to the archive, which is how much data is lost if the cluster is (default 5s)
    #[arg(env = "KVORUM_ARCHIVE_INTERVAL", value_name = "DURATION", help_heading = BACKUPS)]
    archive_interval: TimeSpan = Some(TimeSpan::from_secs(5));

    /// Period for which point-in-time recovery from the archive stays possible (default 14d)
    #[arg(env = "KVORUM_ARCHIVE_RETENTION", value_name = "DURATION", help_heading = BACKUPS)]
    archive_retention: TimeSpan = Some(TimeSpan::from_secs(14 * 86_400));

    /// File with the archive's encryption key, as 64 hexadecimal digits; keep a copy outside the cluster
    #[arg(env = "KVORUM_ARCHIVE_KEY_FILE", value_name = "FILE", help_heading = BACKUPS)]
    archive_key_file: PathBuf = None;
}

/// Encoding of outgoing peer messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerEncoding {
    /// Compact and faster.
    Binary,
    /// Readable, and usable by any client of the Raft endpoints.
    Json,
}

/// What the node's web pages may do: the console and the API explorer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConsoleMode {
    /// No console; other pages are read-only.
    Off,
    /// All pages are read-only.
    #[default]
    ReadOnly,
    /// Pages may do whatever their user may.
    Full,
}

/// The role in which a node joins a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum JoinAs {
    /// Counts towards the quorum once it has caught up.
    Voter,
    /// Replicates all data but does not vote.
    Learner,
}

/// Minimum TLS version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
pub enum TlsVersion {
    /// TLS 1.2, or 1.3 where supported.
    #[default]
    #[value(name = "TLS1.2")]
    #[serde(rename = "TLS1.2")]
    Tls12,
    /// TLS 1.3.
    #[value(name = "TLS1.3")]
    #[serde(rename = "TLS1.3")]
    Tls13,
}

/// Log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One human-readable line per event.
    Text,
    /// One JSON object per event.
    Json,
    /// JSON with etcd's field names for time, level and message.
    Etcd,
}

/// A secret that is redacted in logs, errors and printed configuration.
#[derive(Clone, PartialEq, Eq, Deserialize, derive_more::From)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// The placeholder shown instead of a secret.
    pub const REDACTED: &str = "<redacted>";

    /// Returns the secret; the caller must keep it out of any output.
    #[inline]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::REDACTED)
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(Self::REDACTED)
    }
}

/// A byte size, written as a plain number or with KiB, MiB or GiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Into)]
pub struct ByteSize(pub u64);

const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        kvorum_units::size(text).map(Self)
    }
}

impl fmt::Display for ByteSize {
    /// Uses the largest unit that is exact.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Below 8 KiB the plain number is more familiar.
        let unit = UNITS.iter().find(|(_, factor)| self.0 >= 8 << 10 && self.0.is_multiple_of(*factor));
        match unit {
            Some((name, factor)) => write!(f, "{}{name}", self.0 / factor),
            None => write!(f, "{}", self.0),
        }
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.to_string();
        match text.parse::<u64>() {
            Ok(number) => serializer.serialize_u64(number),
            Err(_) => serializer.serialize_str(&text),
        }
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NumberOrText::expecting("a number of bytes such as 4096 or \"64MiB\""))
    }
}

/// A duration of whole milliseconds, written with its unit, such as `500ms` or `1m30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeSpan(pub Duration);

impl TimeSpan {
    /// Creates a time span of `millis` milliseconds.
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Creates a time span of `seconds` seconds.
    pub const fn from_secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }
}

impl FromStr for TimeSpan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        kvorum_units::explicit_duration(text).map(Self)
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&kvorum_units::format_duration(self.0))
    }
}

impl Serialize for TimeSpan {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for TimeSpan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NumberOrText::expecting("a duration in quotes, such as \"500ms\""))
    }
}

/// Declares the types of the options that etcd also has, with a whole number of one unit as their value.
macro_rules! durations {
    ($($name:ident: $unit:literal, $parse:path;)+) => {$(
        #[doc = concat!("A duration in whole ", $unit, ", written as a bare number or with units.")]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, derive_more::Into)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                $parse(text).map(Self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let expected = concat!("a number of ", $unit, ", or a duration with units in quotes");
                deserializer.deserialize_any(NumberOrText::expecting(expected))
            }
        }
    )+};
}

durations! {
    Seconds: "seconds", kvorum_units::seconds;
    Years: "years", kvorum_units::years;
}

/// Deserializes a `T` from an integer or a string, by the rules of the command line.
struct NumberOrText<T> {
    /// Describes the accepted values, for the error about any other type.
    expected: &'static str,
    value: PhantomData<T>,
}

impl<T> NumberOrText<T> {
    fn expecting(expected: &'static str) -> Self {
        Self { expected, value: PhantomData }
    }
}

impl<T: FromStr<Err = String>> Visitor<'_> for NumberOrText<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_size_reads_plain_numbers_and_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("1KiB", 1024),
            ("64 MiB", 64 << 20),
            ("2GiB", 2 << 30),
            ("1TiB", 1 << 40),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
    }

    #[test]
    fn byte_size_rejects_invalid_input() {
        for text in
            ["", "MiB", "-1", "+1", "1.5MiB", "1MB", "64mib", "1 0", "18446744073709551616", "17179869184GiB"]
        {
            let error = text.parse::<ByteSize>().expect_err(text);
            assert!(error.contains(&format!("{text:?}")), "{error}");
        }
    }

    #[test]
    fn byte_size_display_round_trips() {
        for bytes in
            [0, 1, 1023, 4096, 8192, 8193, 1_572_864, 1 << 20, (1 << 20) + 1, 256 << 20, 3 << 30, u64::MAX]
        {
            assert_eq!(ByteSize(bytes).to_string().parse(), Ok(ByteSize(bytes)));
        }
    }

    #[test]
    fn secret_is_redacted_in_debug_and_toml() {
        let options =
            Options { cluster_secret: Some(Secret::from("hunter2".to_owned())), ..Options::default() };
        assert!(!format!("{options:?}").contains("hunter2"));
        assert!(!toml::to_string(&options).expect("options are TOML").contains("hunter2"));
    }
}
