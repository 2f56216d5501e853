//! Every option, declared once: name, meaning, type, environment variable and
//! default.
//!
//! The same struct is the command line, the environment and the configuration
//! file, so the three cannot drift apart. Options carry what was written, in the
//! units of the edge; what they mean together is [`super::Config`]'s business.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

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
    /// Configuration file (TOML); flags and environment variables win over it
    #[arg(long, env = "KVORUM_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Prints the configuration that would be used, as TOML and without the secret, and exits
    #[arg(long)]
    pub print_config: bool,
    /// The options themselves.
    #[command(flatten)]
    pub options: Options,
}

/// Declares [`Options`], how one source falls back to another, and the defaults.
macro_rules! options {
    ($($(#[$attribute:meta])* $name:ident: $type:ty = $default:expr;)+) => {
        /// The options of one source (flags and environment, file, defaults); `None` where it is silent.
        #[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Deserialize, Serialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Options {
            $($(#[$attribute])* #[arg(long)] pub $name: Option<$type>,)+
        }

        impl Options {
            /// The value of every option that has a default.
            pub fn defaults() -> Self {
                Self { $($name: $default,)+ }
            }

            /// Each option as `self` has it, or else as `fallback` has it.
            #[must_use]
            pub fn or(self, fallback: Self) -> Self {
                Self { $($name: self.$name.or(fallback.$name),)+ }
            }
        }
    };
}

options! {
    /// This node's id, at least 1; no other member has it. Required, unless the data folder has one already
    #[arg(env = "KVORUM_ID", value_name = "N", help_heading = NODE)]
    id: u64 = None;

    /// Folder of this node's log and state. Required
    #[arg(env = "KVORUM_DATA_DIR", value_name = "DIR", help_heading = NODE)]
    data_dir: PathBuf = None;

    /// Address that clients call (default 127.0.0.1:21001)
    #[arg(env = "KVORUM_HTTP_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    http_addr: String = Some("127.0.0.1:21001".into());

    /// Address that the other nodes call, when it is not to be the HTTP address
    #[arg(env = "KVORUM_PEER_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    peer_addr: String = None;

    /// Address that the other nodes are told to call (default: the peer or else the HTTP address)
    #[arg(env = "KVORUM_ADVERTISE_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    advertise_addr: String = None;

    /// The cluster's nodes by their advertised addresses, separated by commas. A new node joins them; nodes that are all new and all on the same list form a cluster. Ignored by a node that has one
    #[arg(env = "KVORUM_JOIN", value_name = "HOST:PORT,…", value_delimiter = ',', help_heading = NODE)]
    join: Vec<String> = None;

    /// How it joins: as a voter, once it has everything, or as a learner, which has no vote (default voter)
    #[arg(env = "KVORUM_JOIN_AS", value_name = "ROLE", help_heading = NODE)]
    join_as: JoinAs = Some(JoinAs::Voter);

    /// Address of etcd's API over gRPC and in JSON; none is served without it
    #[arg(env = "KVORUM_GRPC_ADDR", value_name = "HOST:PORT", help_heading = NODE)]
    grpc_addr: String = None;

    /// Hosts besides its own names by which clients call the node, separated by commas; * is any
    #[arg(env = "KVORUM_ALLOWED_HOSTS", value_name = "HOST,…", value_delimiter = ',', help_heading = NODE)]
    allowed_hosts: Vec<String> = None;

    /// Origins of foreign web pages that may call the node, separated by commas; * is any
    #[arg(env = "KVORUM_ALLOWED_ORIGINS", value_name = "ORIGIN,…", value_delimiter = ',', help_heading = NODE)]
    allowed_origins: Vec<String> = None;

    /// Console for browsers at /console/: off, read-only, or full, with which the web pages of a node may also write (default read-only)
    #[arg(env = "KVORUM_CONSOLE", value_name = "MODE", help_heading = NODE)]
    console: ConsoleMode = Some(ConsoleMode::ReadOnly);

    /// Encoding of what this node sends to others; both are always understood (default binary)
    #[arg(env = "KVORUM_PEER_ENCODING", value_name = "ENCODING", help_heading = NODE)]
    peer_encoding: PeerEncoding = Some(PeerEncoding::Binary);

    /// Secret that nodes prove to each other and management calls show, of 128 random bits or more; visible in the list of processes, so prefer the file
    #[arg(env = "KVORUM_CLUSTER_SECRET", value_name = "SECRET", hide_env_values = true, help_heading = NODE)]
    cluster_secret: Secret = None;

    /// File that holds the cluster secret, or two on a line each while one replaces the other (default: `secret` in the data folder, if it is there)
    #[arg(env = "KVORUM_CLUSTER_SECRET_FILE", value_name = "FILE", help_heading = NODE)]
    cluster_secret_file: PathBuf = None;

    /// Takes nodes without a secret for members too, while a running cluster is given one (default false)
    #[arg(env = "KVORUM_CLUSTER_SECRET_OPTIONAL", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = NODE)]
    cluster_secret_optional: bool = Some(false);

    /// Bcrypt hash of root's first password. The node turns authentication on with it in any cluster that has never had it on, and serves no stranger before. Needs a cluster secret
    #[arg(env = "KVORUM_INITIAL_ROOT_PASSWORD_HASH", value_name = "HASH", hide_env_values = true, help_heading = NODE)]
    initial_root_password_hash: Secret = None;

    /// Time to finish running requests and hand over leadership when stopped (default 8000)
    #[arg(env = "KVORUM_SHUTDOWN_TIMEOUT_MS", value_name = "MS", help_heading = NODE)]
    shutdown_timeout_ms: Millis = Some(Millis(8_000));

    /// Certificate that clients are shown (PEM), followed by those of its authorities; switches TLS on
    #[arg(env = "KVORUM_CERT_FILE", value_name = "FILE", help_heading = TLS)]
    cert_file: PathBuf = None;

    /// Private key of that certificate (PEM)
    #[arg(env = "KVORUM_KEY_FILE", value_name = "FILE", help_heading = TLS)]
    key_file: PathBuf = None;

    /// Authorities whose certificates clients must show (PEM); without it they need none
    #[arg(env = "KVORUM_TRUSTED_CA_FILE", value_name = "FILE", help_heading = TLS)]
    trusted_ca_file: PathBuf = None;

    /// Takes the common name in a client's certificate for its user's name (default false)
    #[arg(env = "KVORUM_CLIENT_CERT_AUTH", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    client_cert_auth: bool = Some(false);

    /// Certificates of clients that were revoked (PEM)
    #[arg(env = "KVORUM_CLIENT_CRL_FILE", value_name = "FILE", help_heading = TLS)]
    client_crl_file: PathBuf = None;

    /// Host names of which a client's certificate must bear one, separated by commas
    #[arg(env = "KVORUM_CLIENT_CERT_ALLOWED_HOSTNAME", value_name = "HOST,…", value_delimiter = ',', help_heading = TLS)]
    client_cert_allowed_hostname: Vec<String> = None;

    /// Speaks TLS with clients by a certificate that the node makes itself, unless `cert_file` names one (default false)
    #[arg(env = "KVORUM_AUTO_TLS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    auto_tls: bool = Some(false);

    /// Certificate that this node shows to other nodes (PEM); on a common port it is that for clients otherwise
    #[arg(env = "KVORUM_PEER_CERT_FILE", value_name = "FILE", help_heading = TLS)]
    peer_cert_file: PathBuf = None;

    /// Private key of that certificate (PEM)
    #[arg(env = "KVORUM_PEER_KEY_FILE", value_name = "FILE", help_heading = TLS)]
    peer_key_file: PathBuf = None;

    /// Authorities whose certificates the other nodes must show (PEM)
    #[arg(env = "KVORUM_PEER_TRUSTED_CA_FILE", value_name = "FILE", help_heading = TLS)]
    peer_trusted_ca_file: PathBuf = None;

    /// Demands a certificate of nodes that call, as `peer_trusted_ca_file` does by itself (default false)
    #[arg(env = "KVORUM_PEER_CLIENT_CERT_AUTH", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    peer_client_cert_auth: bool = Some(false);

    /// Certificates of nodes that were revoked (PEM)
    #[arg(env = "KVORUM_PEER_CLIENT_CRL_FILE", value_name = "FILE", help_heading = TLS)]
    peer_client_crl_file: PathBuf = None;

    /// The same file by the name that etcd has for it
    #[arg(env = "KVORUM_PEER_CRL_FILE", value_name = "FILE", help_heading = TLS)]
    peer_crl_file: PathBuf = None;

    /// Common names of which a node's certificate must bear one, separated by commas
    #[arg(env = "KVORUM_PEER_CERT_ALLOWED_CN", value_name = "NAME,…", value_delimiter = ',', help_heading = TLS)]
    peer_cert_allowed_cn: Vec<String> = None;

    /// Host names of which a node's certificate must bear one, separated by commas
    #[arg(env = "KVORUM_PEER_CERT_ALLOWED_HOSTNAME", value_name = "HOST,…", value_delimiter = ',', help_heading = TLS)]
    peer_cert_allowed_hostname: Vec<String> = None;

    /// Encrypts what nodes tell each other by certificates that they make themselves, and verifies nobody (default false)
    #[arg(env = "KVORUM_PEER_AUTO_TLS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    peer_auto_tls: bool = Some(false);

    /// Lowest version of TLS that is spoken (default TLS1.2)
    #[arg(env = "KVORUM_TLS_MIN_VERSION", value_name = "VERSION", help_heading = TLS)]
    tls_min_version: TlsVersion = Some(TlsVersion::Tls12);

    /// Years for which certificates are valid that the node makes itself (default 1)
    #[arg(env = "KVORUM_SELF_SIGNED_CERT_VALIDITY", value_name = "YEARS", help_heading = TLS)]
    self_signed_cert_validity: Years = Some(Years(1));

    /// Serves clients without TLS as well, until all of them speak it (default false)
    #[arg(env = "KVORUM_ALLOW_PLAINTEXT", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    allow_plaintext: bool = Some(false);

    /// Speaks plain text with nodes that have no TLS yet, while a cluster changes over to it (default false)
    #[arg(env = "KVORUM_PEER_ALLOW_PLAINTEXT", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = TLS)]
    peer_allow_plaintext: bool = Some(false);

    /// Form of the log lines on standard error (default text)
    #[arg(env = "KVORUM_LOG_FORMAT", value_name = "FORMAT", help_heading = LOGGING)]
    log_format: LogFormat = Some(LogFormat::Text);

    /// Least level of events that are logged, in general and by target (default `info,openraft=error,openraft::raft::raft_inner=off,actix=warn,actix_http=off,object_store=warn`)
    #[arg(env = "KVORUM_LOG_FILTER", value_name = "FILTER", help_heading = LOGGING)]
    log_filter: String = Some("info,openraft=error,openraft::raft::raft_inner=off,actix=warn,actix_http=off,object_store=warn".into());

    /// File of the access log, to which each request adds a line of JSON; - is standard error, and none is kept without it
    #[arg(env = "KVORUM_ACCESS_LOG", value_name = "FILE", help_heading = LOGGING)]
    access_log: PathBuf = None;

    /// Time beyond which a read or a write is slow, and gets a warning with its keys (default 100)
    #[arg(env = "KVORUM_SLOW_REQUEST_MS", value_name = "MS", help_heading = LOGGING)]
    slow_request_ms: Millis = Some(Millis(100));

    /// Adds the times of calls to the metrics on etcd's port, as etcd's --metrics=extensive does (default false)
    #[arg(env = "KVORUM_EXTENSIVE_METRICS", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = LOGGING)]
    extensive_metrics: bool = Some(false);

    /// Longest key (default 4096)
    #[arg(env = "KVORUM_MAX_KEY_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_key_bytes: ByteSize = Some(ByteSize(4_096));

    /// Longest value (default 1536KiB)
    #[arg(env = "KVORUM_MAX_VALUE_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_value_bytes: ByteSize = Some(ByteSize(1_572_864));

    /// Longest body of a request (default 8MiB)
    #[arg(env = "KVORUM_MAX_REQUEST_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_request_bytes: ByteSize = Some(ByteSize(8 << 20));

    /// Most operations in one transaction (default 128)
    #[arg(env = "KVORUM_MAX_TXN_OPS", value_name = "N", help_heading = LIMITS)]
    max_txn_ops: u64 = Some(128);

    /// Most keys in one page of a listing (default 10000)
    #[arg(env = "KVORUM_MAX_PAGE_KEYS", value_name = "N", help_heading = LIMITS)]
    max_page_keys: u64 = Some(10_000);

    /// Most bytes in one page of a listing (default 4MiB)
    #[arg(env = "KVORUM_MAX_PAGE_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_page_bytes: ByteSize = Some(ByteSize(4 << 20));

    /// Requests in progress at once; further ones are refused as overload (default 16384)
    #[arg(env = "KVORUM_MAX_INFLIGHT_REQUESTS", value_name = "N", help_heading = LIMITS)]
    max_inflight_requests: u64 = Some(16_384);

    /// Bytes of request bodies and large answers in memory at once, of all ports; further ones are refused as overload (default 256MiB)
    #[arg(env = "KVORUM_MAX_INFLIGHT_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_inflight_bytes: ByteSize = Some(ByteSize(256 << 20));

    /// Requests that one user may have in progress at once; 0 is no bound (default 0)
    #[arg(env = "KVORUM_MAX_USER_INFLIGHT_REQUESTS", value_name = "N", help_heading = LIMITS)]
    max_user_inflight_requests: u64 = Some(0);

    /// Bytes that the requests and large answers of one user may hold at once; 0 is no bound (default 0)
    #[arg(env = "KVORUM_MAX_USER_INFLIGHT_BYTES", value_name = "BYTES", help_heading = LIMITS)]
    max_user_inflight_bytes: ByteSize = Some(ByteSize(0));

    /// Calls of one user that the node carries out in a second, such as `user=ci,class=writes,per_second=100`; separated by semicolons, `*` is each caller by itself, and none are limited without it
    #[arg(env = "KVORUM_RATE_LIMIT", value_name = "LIMIT;…", value_delimiter = ';', help_heading = LIMITS)]
    rate_limit: Vec<RateLimit> = None;

    /// Time after which a request is answered with a time-out (default 5000)
    #[arg(env = "KVORUM_REQUEST_TIMEOUT_MS", value_name = "MS", help_heading = LIMITS)]
    request_timeout_ms: Millis = Some(Millis(5_000));

    /// Tokens of logins: simple, or jwt,priv-key=FILE,pub-key=FILE,sign-method=RS256,ttl=5m as etcd has it (default simple)
    #[arg(env = "KVORUM_AUTH_TOKEN", value_name = "KIND", help_heading = LIMITS)]
    auth_token: String = Some("simple".into());

    /// Seconds for which the token of a login is valid that nobody uses (default 300)
    #[arg(env = "KVORUM_AUTH_TOKEN_TTL", value_name = "S", help_heading = LIMITS)]
    auth_token_ttl: Seconds = Some(Seconds(300));

    /// Cost of a password's hash; each step doubles the time that a login takes (default 10)
    #[arg(env = "KVORUM_BCRYPT_COST", value_name = "N", help_heading = LIMITS)]
    bcrypt_cost: u32 = Some(10);

    /// How long the outcome of a write with an idempotency key is remembered (default 600000)
    #[arg(env = "KVORUM_IDEMPOTENCY_TTL_MS", value_name = "MS", help_heading = LIMITS)]
    idempotency_ttl_ms: Millis = Some(Millis(600_000));

    /// How long adding a learner waits for it to catch up (default 60000)
    #[arg(env = "KVORUM_LEARNER_CATCH_UP_TIMEOUT_MS", value_name = "MS", help_heading = LIMITS)]
    learner_catch_up_timeout_ms: Millis = Some(Millis(60_000));

    /// Time between two heartbeats of the leader (default 100)
    #[arg(env = "KVORUM_HEARTBEAT_INTERVAL_MS", value_name = "MS", help_heading = RAFT)]
    heartbeat_interval_ms: Millis = Some(Millis(100));

    /// Shortest silence of the leader after which a node stands for election (default 400)
    #[arg(env = "KVORUM_ELECTION_TIMEOUT_MIN_MS", value_name = "MS", help_heading = RAFT)]
    election_timeout_min_ms: Millis = Some(Millis(400));

    /// Longest such silence; each node picks one in between (default 600)
    #[arg(env = "KVORUM_ELECTION_TIMEOUT_MAX_MS", value_name = "MS", help_heading = RAFT)]
    election_timeout_max_ms: Millis = Some(Millis(600));

    /// Applied log entries after which a node builds its next snapshot (default 100000)
    #[arg(env = "KVORUM_SNAPSHOT_LOG_ENTRIES", value_name = "N", help_heading = RAFT)]
    snapshot_log_entries: u64 = Some(100_000);

    /// Log entries kept behind a snapshot, so that a node that was away briefly needs none (default 20000)
    #[arg(env = "KVORUM_RAFT_LOG_ENTRIES_TO_KEEP", value_name = "N", help_heading = RAFT)]
    raft_log_entries_to_keep: u64 = Some(20_000);

    /// Bytes of the log after which a node builds its next snapshot, if its entries are large (default 128MiB)
    #[arg(env = "KVORUM_SNAPSHOT_LOG_BYTES", value_name = "BYTES", help_heading = RAFT)]
    snapshot_log_bytes: ByteSize = Some(ByteSize(128 << 20));

    /// Bytes of the log kept behind a snapshot at most (default 64MiB)
    #[arg(env = "KVORUM_RAFT_LOG_BYTES_TO_KEEP", value_name = "BYTES", help_heading = RAFT)]
    raft_log_bytes_to_keep: ByteSize = Some(ByteSize(64 << 20));

    /// Bytes per second that sending snapshots may take; 0 is no bound (default 32MiB)
    #[arg(env = "KVORUM_SNAPSHOT_RATE_BYTES_PER_SECOND", value_name = "BYTES", help_heading = RAFT)]
    snapshot_rate_bytes_per_second: ByteSize = Some(ByteSize(32 << 20));

    /// Memory for the newest log entries, which replication and apply read (default 8MiB)
    #[arg(env = "KVORUM_RAFT_LOG_CACHE_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    raft_log_cache_bytes: ByteSize = Some(ByteSize(8 << 20));

    /// Memory for blocks of the state that were read, a quarter of it for records that were written lately (default 128MiB)
    #[arg(env = "KVORUM_BLOCK_CACHE_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    block_cache_bytes: ByteSize = Some(ByteSize(128 << 20));

    /// Memory for writes to the state that are not yet in its files (default 32MiB)
    #[arg(env = "KVORUM_WRITE_BUFFER_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    write_buffer_bytes: ByteSize = Some(ByteSize(32 << 20));

    /// Free space that is kept on the disk of the data folder, an eighth of the disk at most; below it the cluster refuses what adds data (default 2GiB)
    #[arg(env = "KVORUM_DISK_RESERVE_BYTES", value_name = "BYTES", help_heading = RESOURCES)]
    disk_reserve_bytes: ByteSize = Some(ByteSize(2 << 30));

    /// Bytes that the state may take before the cluster refuses what adds data; 0 is no bound but the disk (default 0)
    #[arg(env = "KVORUM_QUOTA_BYTES", alias = "quota-backend-bytes", value_name = "BYTES", help_heading = RESOURCES)]
    quota_bytes: ByteSize = Some(ByteSize(0));

    /// How `auto_compaction_retention` is meant: as a time, or as a number of revisions (a time if only that is set)
    #[arg(env = "KVORUM_AUTO_COMPACTION_MODE", value_name = "MODE", help_heading = RESOURCES)]
    auto_compaction_mode: CompactionMode = None;

    /// History that the cluster keeps when it compacts by itself: 8h, 30m, a number of hours or of revisions; 0 is no compaction (default: 24h, and at least 1000000 revisions)
    #[arg(env = "KVORUM_AUTO_COMPACTION_RETENTION", value_name = "TIME|N", help_heading = RESOURCES)]
    auto_compaction_retention: CompactionRetention = None;

    /// Quarantine and repair this node automatically when its data is corrupt; false also disables the periodic hash check (default true)
    #[arg(env = "KVORUM_AUTO_REPAIR", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = BoolishValueParser::new(), help_heading = RESOURCES)]
    auto_repair: bool = Some(true);

    /// Interval between checks of this node's state hash against the other members'; 0 disables the periodic check, but not the repair of files that fail their checksums (default 30000)
    #[arg(env = "KVORUM_CORRUPT_CHECK_INTERVAL_MS", value_name = "MS", help_heading = RESOURCES)]
    corrupt_check_interval_ms: Millis = Some(Millis(30_000));

    /// Seconds between two readings of all the state's files, by which damage is found while others have good copies; 0 is none (default 86400)
    #[arg(env = "KVORUM_SCRUB_INTERVAL_SECONDS", value_name = "S", help_heading = RESOURCES)]
    scrub_interval_seconds: Seconds = Some(Seconds(86_400));

    /// Threads that serve HTTP, and as many again for etcd's port; 0 is one for each core but one (default 0)
    #[arg(env = "KVORUM_HTTP_WORKERS", value_name = "N", help_heading = RESOURCES)]
    http_workers: u64 = Some(0);

    /// Threads that run Raft, apart from those that serve clients; 0 is one, and two from three cores on (default 0)
    #[arg(env = "KVORUM_RAFT_WORKERS", value_name = "N", help_heading = RESOURCES)]
    raft_workers: u64 = Some(0);

    /// Archive of all that the cluster does, from which any moment can be restored: a bucket (`s3://BUCKET/PREFIX`), or a folder that all nodes share; none without it
    #[arg(env = "KVORUM_ARCHIVE_URL", value_name = "TARGET", help_heading = BACKUPS)]
    archive_url: String = None;

    /// Seconds between two additions to the archive, which is what is lost with the cluster (default 5)
    #[arg(env = "KVORUM_ARCHIVE_INTERVAL_SECONDS", value_name = "S", help_heading = BACKUPS)]
    archive_interval_seconds: Seconds = Some(Seconds(5));

    /// Days within which every moment can be restored from the archive (default 14)
    #[arg(env = "KVORUM_ARCHIVE_RETENTION_DAYS", value_name = "DAYS", help_heading = BACKUPS)]
    archive_retention_days: Days = Some(Days(14));

    /// File with the key with which the archive is sealed, 64 hexadecimal digits; keep a copy of it outside of the cluster
    #[arg(env = "KVORUM_ARCHIVE_KEY_FILE", value_name = "FILE", help_heading = BACKUPS)]
    archive_key_file: PathBuf = None;
}

/// How a node encodes what it sends to its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerEncoding {
    /// Compact, and the faster one.
    Binary,
    /// Readable, and understood by any client of the Raft calls.
    Json,
}

/// The rights of the web pages that a node serves: its console, and the page to try the API with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConsoleMode {
    /// There is no console, and other pages only read.
    Off,
    /// They only read.
    #[default]
    ReadOnly,
    /// They may do what their users may.
    Full,
}

/// The role that a node is to have in the cluster that it joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum JoinAs {
    /// Counts for majorities once it has everything.
    Voter,
    /// Receives all data and has no vote.
    Learner,
}

/// The lowest version of TLS that a node speaks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
pub enum TlsVersion {
    /// TLS 1.2, and 1.3 with those who know it.
    #[default]
    #[value(name = "TLS1.2")]
    #[serde(rename = "TLS1.2")]
    Tls12,
    /// TLS 1.3.
    #[value(name = "TLS1.3")]
    #[serde(rename = "TLS1.3")]
    Tls13,
}

/// The form of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One readable line for each event.
    Text,
    /// One JSON object for each event.
    Json,
    /// The same with the names that etcd has for time, level and message.
    Etcd,
}

/// A secret that no log line, error or printed configuration shows.
#[derive(Clone, PartialEq, Eq, Deserialize, derive_more::From)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// The text that takes the place of a secret that must not be shown.
    pub const REDACTED: &str = "<redacted>";

    /// The secret itself; the caller keeps it out of whatever is shown.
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

/// A number of bytes as people write it: plain, or with KiB, MiB or GiB.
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
    /// Writes the largest unit that loses nothing.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Below 8 KiB the plain number is the one that people know.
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
        deserializer.deserialize_any(NumberOrText("a number of bytes such as 4096 or \"64MiB\"", Self))
    }
}

/// Declares the types of the options that hold a duration as a whole number of one unit.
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
                deserializer.deserialize_any(NumberOrText(expected, Self))
            }
        }
    )+};
}

durations! {
    Millis: "milliseconds", kvorum_units::millis;
    Seconds: "seconds", kvorum_units::seconds;
    Days: "days", kvorum_units::days;
    Years: "years", kvorum_units::years;
}

/// Deserializes a `T` from an integer or from a string with units. Holds the description of what is
/// expected, and the constructor for an integer.
struct NumberOrText<T>(&'static str, fn(u64) -> T);

impl<T: FromStr<Err = String>> Visitor<'_> for NumberOrText<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        u64::try_from(number).map(self.1).map_err(|_| E::invalid_value(de::Unexpected::Signed(number), &self))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        Ok(self.1(number))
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
    fn byte_size_refuses_what_it_cannot_read_exactly() {
        for text in
            ["", "MiB", "-1", "+1", "1.5MiB", "1MB", "64mib", "1 0", "18446744073709551616", "17179869184GiB"]
        {
            let error = text.parse::<ByteSize>().expect_err(text);
            assert!(error.contains(&format!("{text:?}")), "{error}");
        }
    }

    #[test]
    fn byte_size_shown_is_read_back_the_same() {
        for bytes in
            [0, 1, 1023, 4096, 8192, 8193, 1_572_864, 1 << 20, (1 << 20) + 1, 256 << 20, 3 << 30, u64::MAX]
        {
            assert_eq!(ByteSize(bytes).to_string().parse(), Ok(ByteSize(bytes)));
        }
    }

    #[test]
    fn secret_is_shown_nowhere() {
        let options =
            Options { cluster_secret: Some(Secret::from("hunter2".to_owned())), ..Options::default() };
        assert!(!format!("{options:?}").contains("hunter2"));
        assert!(!toml::to_string(&options).expect("options are TOML").contains("hunter2"));
    }
}
