//! Every flag of etcd 3.4 to 3.7, and how Kvorum supports it.

use kvorum_units::go_duration_nanos;

use self::FlagSupport::{Ignored, Rejected, Removed, Renamed, Supported, Warn, WarnUnless};
use self::Kind::{Bool, Choice, Duration, FeatureGates, Number, Obsolete, Signed, Text, Urls};
use super::error::FlagError;
use super::urls::{Url, parse_urls};

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Any string.
    Text,
    /// A boolean. On the command line, the bare flag means `true`.
    Bool,
    /// Any string. On the command line, the bare flag takes no value.
    Obsolete,
    /// A non-negative integer.
    Number,
    /// A signed integer.
    Signed,
    /// A duration such as `10s`.
    Duration,
    /// A comma-separated list of listen or advertise URLs.
    Urls,
    /// One of the given values.
    Choice(&'static [&'static str]),
    /// A comma-separated list of feature gates.
    FeatureGates,
}

/// How a flag is handled when set. The texts appear in `--help`, from which the manual's tables are generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlagSupport {
    /// Applied by `settings.rs`, with the described effect.
    Supported(&'static str),
    /// Ignored silently, for this reason.
    Ignored(&'static str),
    /// Ignored with this explanation in the log, because operators may rely on it.
    Warn(&'static str),
    /// Ignored with a warning, unless it has the given value.
    WarnUnless(&'static str, &'static str),
    /// A former name of the given flag.
    Renamed(&'static str),
    /// Rejected for this reason if the node has yet to find its cluster, and ignored with a warning afterwards.
    Rejected(&'static str),
    /// Rejected unless it has the given value. Newer etcd releases have removed it.
    Removed(&'static str, &'static str),
}

/// An etcd command-line flag.
#[derive(Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) support: FlagSupport,
}

const NO_V2: &str = "the v2 API is not supported; migrate its clients and data to v3";
const NO_DISCOVERY: &str = "discovery services are not supported; use --initial-cluster or --discovery-srv";
const NO_PROXY: &str =
    "proxy mode is not supported; point clients at the members, or run `etcd gateway start`";
const NO_TRACING: &str = "tracing is not supported; see /metrics and the access log (KVORUM_ACCESS_LOG)";
const BBOLT: FlagSupport = Ignored("tunes etcd's bbolt backend");
const COMPACTOR: FlagSupport = Ignored("tunes etcd's compactor");
const HASH_CHECK: FlagSupport = Ignored("hash checks and scrubs run by default");
const LEASES: FlagSupport = Ignored("the remaining TTL of a lease is always replicated");
const DOWNGRADE: FlagSupport = Ignored("applies to etcd's downgrade procedure");
const LEARNERS: FlagSupport = Ignored("any number of learners is allowed");
const DISCOVERY_OPTION: FlagSupport =
    Ignored("applies only to discovery services and proxy mode, which are rejected");
const TRACING_OPTION: FlagSupport = Ignored("applies only to tracing");

macro_rules! flags {
    ($($($name:literal)+: $kind:expr, $support:expr;)+) => {
        /// All flags, in the order of the help text.
        pub(super) const FLAGS: &[Flag] = &[$($(Flag { name: $name, kind: $kind, support: $support },)+)+];
    };
}

flags! {
    "name": Text, Supported("this member's name");
    "data-dir": Text, Supported("the directory whose `member/kvorum` holds the data");
    "wal-dir": Text, Supported("a separate directory for the Raft log");
    "config-file": Text, Supported("a file with all options, in YAML or JSON");
    "version": Bool, Supported("print the version");
    "listen-client-urls" "listen-client-http-urls": Urls, Supported("URLs to listen on for gRPC and JSON clients; an address may have both schemes");
    "listen-metrics-urls": Urls, Supported("URLs that serve only metrics, probes and /version");
    "listen-peer-urls": Urls, Supported("URLs to listen on for peer traffic");
    "socket-reuse-port": Bool, Supported("set SO_REUSEPORT on all listeners");
    "advertise-client-urls": Urls, Supported("client URLs to advertise");
    "initial-advertise-peer-urls": Urls, Supported("peer URLs to advertise when this member first joins");
    "experimental-set-member-localaddr": Bool, Supported("connect to peers from the advertised IP address");
    "feature-gates": FeatureGates,
        Supported("SetMemberLocalAddr does the same; the other gates switch etcd's internals, and are ignored");
    "initial-cluster": Text, Supported("the initial members, as NAME=URL,…");
    "initial-cluster-state": Choice(&["new", "existing"]), Supported("new, or existing to join a cluster");
    "initial-cluster-token": Text, Supported("distinguishes clusters with the same members");
    "discovery-srv": Text, Supported("the domain whose DNS SRV records list the initial members");
    "discovery-srv-name": Text, Supported("a suffix for the service name of those records");
    "force-new-cluster": Bool,
        Supported("form a one-member cluster and bump the revision, unless the previous start had the flag too; waits while the old cluster has a quorum");
    "cert-file" "key-file": Text, Supported("the TLS certificate presented to clients, and its key");
    "trusted-ca-file": Text, Supported("the CAs that sign client certificates; the system's by default");
    "client-cert-auth": Bool, Supported("authenticate clients by their certificates");
    "client-crl-file": Text, Supported("the revocation list for client certificates");
    "client-cert-allowed-hostname": Text, Supported("host names, one of which client certificates must have");
    "auto-tls": Bool, Supported("use a self-signed certificate for clients");
    "peer-cert-file" "peer-key-file": Text, Supported("the TLS certificate presented to peers, and its key");
    "peer-client-cert-file" "peer-client-key-file": Text,
        Supported("a separate certificate for connecting to peers, and its key; set them on all members");
    "peer-skip-client-san-verification": Bool,
        Supported("do not compare a connecting peer's address with the names in its certificate");
    "peer-trusted-ca-file": Text, Supported("the CAs that sign peer certificates; the system's by default");
    "peer-client-cert-auth": Bool, Supported("require peers to present a certificate");
    "peer-crl-file": Text, Supported("the revocation list for peer certificates");
    "peer-cert-allowed-cn": Text, Supported("common names, one of which peer certificates must have");
    "peer-cert-allowed-hostname": Text, Supported("host names, one of which peer certificates must have");
    "peer-auto-tls": Bool, Supported("use a self-signed certificate for peers");
    "self-signed-cert-validity": Number, Supported("validity of self-signed certificates, in years");
    "tls-min-version" "tls-max-version": Text, Supported("TLS1.2 or TLS1.3, for clients and peers");
    "cipher-suites": Text,
        Supported("the allowed TLS 1.2 cipher suites; only those with ECDHE and GCM or ChaCha20 are offered");
    "auth-token": Text, Supported("the type of auth tokens: simple, or jwt,…");
    "auth-token-ttl": Number, Supported("idle timeout of an auth token, in seconds, up to 30 days");
    "bcrypt-cost": Number, Supported("the bcrypt cost of password hashes");
    "cors": Text, Supported("origins allowed to send cross-origin requests; none by default");
    "host-whitelist": Text, Supported("the only host names that plaintext HTTP clients may use");
    "enable-grpc-gateway": Bool, Supported("serve the JSON gateway on the client URLs");
    "grpc-keepalive-interval": Duration, Supported("idle time before a gRPC client is pinged; 0 disables pings");
    "grpc-keepalive-timeout": Duration, Supported("time for a client to acknowledge a ping");
    "max-concurrent-streams": Number, Supported("streams per client connection, up to 12,288");
    "heartbeat-interval": Number, Supported("milliseconds between heartbeats, at least 10");
    "election-timeout": Number,
        Supported("milliseconds without a leader before an election");
    "snapshot-count": Number, Supported("log entries between snapshots; 100,000 by default");
    "snapshot-catchup-entries": Number, Supported("log entries kept for slow followers; by default 20,000, or more for a large store");
    "quota-backend-bytes": Signed, Supported("storage quota in bytes; no limit by default");
    "max-txn-ops": Number, Supported("maximum number of operations in a transaction, up to 65,536");
    "max-request-bytes": Number, Supported("maximum request size, up to 62 MiB, and value size, up to 32 MiB");
    "auto-compaction-mode": Text, Supported("periodic or revision");
    "auto-compaction-retention": Text,
        Supported("how much history is kept; all of it by default");
    "watch-progress-notify-interval": Duration, Supported("interval of progress notifications on idle watches");
    "logger": Text, Supported("zap, or capnslog for plain text");
    "log-outputs": Text, Supported("stderr, stdout or files");
    "enable-log-rotation": Bool, Supported("rotate the log files");
    "log-rotation-config-json": Text, Supported("maxsize, maxage, maxbackups and compress; file names are in UTC");
    "log-level": Text, Supported("debug, info, warn or error");
    "log-format": Text, Supported("json or console");
    "metrics": Text, Supported("basic, or extensive to add latency histograms");
    "warning-apply-duration": Duration, Supported("log reads and writes slower than this; 100ms by default");
    "warning-unary-request-duration": Duration,
        Supported("threshold for the `request stats` line; 300ms by default");

    "max-snapshots" "max-wals": Number, Ignored("one snapshot is kept, and the log is purged up to it");
    "backend-batch-limit": Signed, BBOLT;
    "backend-batch-interval": Duration, BBOLT;
    "backend-bbolt-freelist-type" "experimental-backend-bbolt-freelist-type": Text, BBOLT;
    "bootstrap-defrag-threshold-megabytes" "experimental-bootstrap-defrag-threshold-megabytes": Number, BBOLT;
    "experimental-txn-mode-write-with-shared-buffer" "experimental-stop-grpc-service-on-defrag": Bool, BBOLT;
    "compaction-batch-limit" "experimental-compaction-batch-limit": Signed, COMPACTOR;
    "compaction-sleep-interval" "experimental-compaction-sleep-interval": Duration, COMPACTOR;
    "corrupt-check-time" "compact-hash-check-time" "experimental-corrupt-check-time"
        "experimental-compact-hash-check-time": Duration, HASH_CHECK;
    "experimental-initial-corrupt-check" "experimental-compact-hash-check-enabled": Bool, HASH_CHECK;
    "experimental-enable-lease-checkpoint" "experimental-enable-lease-checkpoint-persist": Bool, LEASES;
    "downgrade-check-time" "experimental-downgrade-check-time": Duration, DOWNGRADE;
    "max-learners" "experimental-max-learners": Signed, LEARNERS;
    "initial-election-tick-advance": Bool, Ignored("tunes etcd's election timer");
    "experimental-wait-cluster-ready-timeout": Duration, Ignored("clients can connect before the cluster is ready");
    "raft-read-timeout" "raft-write-timeout": Duration, Ignored("tunes etcd's peer protocol");
    "grpc-keepalive-min-time": Duration, Ignored("clients may ping at any rate");
    "socket-reuse-address": Bool, Ignored("SO_REUSEADDR is always set");
    "client-cert-file" "client-key-file": Text, Ignored("the JSON gateway needs no connection to its own member");
    "disable-log-sampling": Bool, Ignored("logs are not sampled");
    "cluster-active-size" "cluster-remove-delay" "cluster-sync-interval" "config" "force" "max-result-buffer"
        "max-retry-attempts" "peer-heartbeat-interval" "peer-election-timeout" "retry-interval" "snapshot" "v" "vv"
        "test.coverprofile" "test.outputdir": Obsolete, Ignored("etcd ignores them too");
    "v2-deprecation": Text, Ignored("there is no v2 store");

    "strict-reconfig-check": Bool,
        WarnUnless("true", "only a removal that would lose the quorum is rejected, and it could not commit");
    "pre-vote": Bool, WarnUnless("true", "pre-vote is always enabled");
    "unsafe-no-fsync": Bool, WarnUnless("false", "writes are always fsynced before they are acknowledged");
    "enable-pprof": Bool, WarnUnless("false", "pprof profiles Go's runtime");
    "memory-mlock": Bool, WarnUnless("false", "there is no bbolt mapping to lock; disable swap instead");
    "debug": Bool, WarnUnless("false", "set --log-level to debug");
    "log-package-levels": Text, Warn("it names etcd's Go packages; use --log-level");
    "enable-v2": Bool, WarnUnless("false", NO_V2);
    "experimental-enable-v2v3": Text, Warn(NO_V2);
    "enable-distributed-tracing": Bool, WarnUnless("false", NO_TRACING);
    "distributed-tracing-address" "distributed-tracing-service-name" "distributed-tracing-instance-id"
        "experimental-distributed-tracing-address" "experimental-distributed-tracing-service-name"
        "experimental-distributed-tracing-instance-id": Text, TRACING_OPTION;
    "distributed-tracing-sampling-rate" "experimental-distributed-tracing-sampling-rate": Signed, TRACING_OPTION;

    "discovery" "discovery-endpoints" "discovery-token": Text,
        Rejected(NO_DISCOVERY);
    "proxy": Text, Removed("off", NO_PROXY);
    "discovery-fallback": Choice(&["exit", "proxy"]), DISCOVERY_OPTION;
    "discovery-proxy" "discovery-cert" "discovery-key" "discovery-cacert" "discovery-user"
        "discovery-password": Text, DISCOVERY_OPTION;
    "discovery-insecure-transport" "discovery-insecure-skip-tls-verify": Bool, DISCOVERY_OPTION;
    "discovery-dial-timeout" "discovery-request-timeout" "discovery-keepalive-time"
        "discovery-keepalive-timeout": Duration, DISCOVERY_OPTION;
    "proxy-failure-wait" "proxy-refresh-interval" "proxy-dial-timeout" "proxy-write-timeout"
        "proxy-read-timeout": Number, DISCOVERY_OPTION;

    "log-output": Text, Renamed("log-outputs");
    "experimental-watch-progress-notify-interval": Duration, Renamed("watch-progress-notify-interval");
    "experimental-warning-apply-duration": Duration, Renamed("warning-apply-duration");
    "experimental-warning-unary-request-duration": Duration, Renamed("warning-unary-request-duration");
    "experimental-snapshot-catchup-entries": Number, Renamed("snapshot-catchup-entries");
    "experimental-memory-mlock": Bool, Renamed("memory-mlock");
    "experimental-peer-skip-client-san-verification": Bool, Renamed("peer-skip-client-san-verification");
    "experimental-enable-distributed-tracing": Bool, Renamed("enable-distributed-tracing");
}

/// The feature gates of etcd 3.6 and later, including the names for groups of them.
const FEATURE_GATES: [&str; 11] = [
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// Returns the flag called `name`, if any supported etcd release has it.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

impl Flag {
    /// Returns the name of the flag's environment variable.
    pub(super) fn variable(&self) -> String {
        format!("ETCD_{}", self.name.replace('-', "_").to_uppercase())
    }

    /// Validates and normalizes a value.
    ///
    /// # Errors
    /// etcd's error message if the value is invalid.
    pub(super) fn read(&self, value: &str) -> Result<String, String> {
        let parse_error = || "parse error".to_owned();
        let is_valid = match self.kind {
            Text | Obsolete => true,
            Bool => return parse_bool(value).map(|on| on.to_string()).ok_or_else(parse_error),
            Number | Signed => {
                let range =
                    if self.kind == Number { 0..=u64::MAX.into() } else { i64::MIN.into()..=i64::MAX.into() };
                let number = parse_integer(value).filter(|number| range.contains(number));
                return number.map(|number| number.to_string()).ok_or_else(parse_error);
            }
            Duration => go_duration_nanos(value).is_some(),
            Urls => {
                let urls = parse_urls(value).map_err(|error: FlagError| error.message)?;
                return Ok(urls.iter().map(Url::text).collect::<Vec<_>>().join(","));
            }
            Choice(choices) if choices.contains(&value) => true,
            Choice(choices) => return Err(format!("must be one of {}", choices.join(", "))),
            FeatureGates => return validate_feature_gates(value).map(|()| value.to_owned()),
        };
        if is_valid { Ok(value.to_owned()) } else { Err(parse_error()) }
    }
}

/// Parses a boolean as Go does.
pub(super) fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an integer literal as Go's flags do: a prefix selects the base, and underscores separate digits.
fn parse_integer(value: &str) -> Option<i128> {
    let (sign, digits) = value.strip_prefix('-').map_or((1, value), |digits| (-1, digits));
    let digits = digits.replace('_', "").to_ascii_lowercase();
    let prefixed = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)].into_iter().find_map(|(prefix, base)| {
        Some((digits.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, base))
    });
    let (digits, base) = prefixed.unwrap_or((&digits, 10));
    u64::from_str_radix(digits, base).ok().map(|number| sign * i128::from(number))
}

fn validate_feature_gates(value: &str) -> Result<(), String> {
    for gate in value.split(',').map(str::trim).filter(|gate| !gate.is_empty()) {
        let (name, on) = gate.split_once('=').ok_or_else(|| format!("missing bool value for {gate}"))?;
        if !FEATURE_GATES.contains(&name.trim()) {
            return Err(format!("unrecognized feature gate: {}", name.trim()));
        }
        if parse_bool(on.trim()).is_none() {
            return Err(format!("invalid value of {}={on}, err: parse error", name.trim()));
        }
    }
    Ok(())
}
