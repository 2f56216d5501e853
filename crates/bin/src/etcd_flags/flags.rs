//! Every flag of etcd 3.4 to 3.7, and how Kvorum supports it.

use kvorum_units::go_duration_nanos;

use super::error::FlagError;
use super::urls::{Url, parse_urls};

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Any string.
    Text,
    /// A boolean. On the command line, the bare flag means `true`.
    Bool,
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

/// How a flag is handled when set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlagSupport {
    /// Applied by `settings.rs`.
    Supported,
    /// Ignored silently: it tunes something that Kvorum lacks or does automatically.
    Ignored,
    /// Ignored with this explanation in the log, because operators may rely on it.
    Warn(&'static str),
    /// Ignored with a warning, unless it has the given value.
    WarnUnless(&'static str, &'static str),
    /// A former name of the given flag.
    Renamed(&'static str),
    /// Rejected for this reason, unless it is empty.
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
const NO_DISCOVERY: &str = "discovery services are not supported; list the members with --initial-cluster";
const NO_PROXY: &str =
    "proxy mode is not supported; point clients at the members, or run `etcd gateway start`";
const NO_TRACING: &str = "tracing is not supported; see /metrics and the access log (KVORUM_ACCESS_LOG)";

macro_rules! flags {
    ($($kind:expr, $fate:expr => $($name:literal)+;)+) => {
        /// All flags, grouped by type and support.
        pub(super) const FLAGS: &[Flag] = &[$($(Flag { name: $name, kind: $kind, support: $fate },)+)+];
    };
}

flags! {
    Kind::Text, FlagSupport::Supported =>
        "name" "data-dir" "initial-cluster" "initial-cluster-token" "cert-file" "key-file"
        "trusted-ca-file" "client-crl-file" "client-cert-allowed-hostname" "peer-cert-file" "peer-key-file"
        "peer-trusted-ca-file" "peer-crl-file" "peer-cert-allowed-cn" "peer-cert-allowed-hostname"
        "cipher-suites" "tls-min-version" "tls-max-version" "auth-token" "auto-compaction-mode"
        "auto-compaction-retention" "logger" "log-outputs" "log-level" "log-format" "cors" "host-whitelist"
        "metrics" "config-file";
    Kind::Urls, FlagSupport::Supported =>
        "listen-peer-urls" "listen-client-urls" "listen-client-http-urls" "listen-metrics-urls"
        "initial-advertise-peer-urls" "advertise-client-urls";
    Kind::Bool, FlagSupport::Supported =>
        "client-cert-auth" "auto-tls" "peer-client-cert-auth" "peer-auto-tls" "force-new-cluster" "version";
    Kind::Number, FlagSupport::Supported =>
        "snapshot-count" "snapshot-catchup-entries" "heartbeat-interval" "election-timeout" "max-txn-ops"
        "max-request-bytes" "auth-token-ttl" "bcrypt-cost" "self-signed-cert-validity";
    Kind::Signed, FlagSupport::Supported => "quota-backend-bytes";
    Kind::Duration, FlagSupport::Supported =>
        "watch-progress-notify-interval" "warning-apply-duration" "warning-unary-request-duration";
    Kind::Choice(&["new", "existing"]), FlagSupport::Supported => "initial-cluster-state";

    Kind::FeatureGates, FlagSupport::Ignored => "feature-gates";
    Kind::Number, FlagSupport::Ignored =>
        "max-snapshots" "max-wals" "max-concurrent-streams" "bootstrap-defrag-threshold-megabytes";
    Kind::Signed, FlagSupport::Ignored => "backend-batch-limit" "compaction-batch-limit" "max-learners";
    Kind::Bool, FlagSupport::Ignored =>
        "initial-election-tick-advance" "socket-reuse-address" "disable-log-sampling";
    Kind::Duration, FlagSupport::Ignored =>
        "backend-batch-interval" "grpc-keepalive-min-time" "grpc-keepalive-interval"
        "grpc-keepalive-timeout" "raft-read-timeout" "raft-write-timeout" "corrupt-check-time"
        "compact-hash-check-time" "compaction-sleep-interval" "downgrade-check-time";
    Kind::Text, FlagSupport::Ignored =>
        "backend-bbolt-freelist-type" "client-cert-file" "client-key-file"
        "log-rotation-config-json" "v2-deprecation";

    Kind::Text, FlagSupport::Warn("the Raft log is stored in the data directory; mount the fast disk at its `log` subdirectory") =>
        "wal-dir";
    Kind::Text, FlagSupport::Warn("peers present the certificate from --peer-cert-file to each other") =>
        "peer-client-cert-file" "peer-client-key-file";
    Kind::Bool, FlagSupport::WarnUnless("true", "a membership change that would lose the quorum is always rejected") =>
        "strict-reconfig-check";
    Kind::Bool, FlagSupport::WarnUnless("true", "pre-vote is always enabled") =>
        "pre-vote";
    Kind::Bool, FlagSupport::WarnUnless("true", "the JSON gateway is always enabled") => "enable-grpc-gateway";
    Kind::Bool, FlagSupport::WarnUnless("false", "writes are always fsynced before they are acknowledged") =>
        "unsafe-no-fsync";
    Kind::Bool, FlagSupport::WarnUnless("false", "ports cannot be shared between processes") => "socket-reuse-port";
    Kind::Bool, FlagSupport::WarnUnless("false", "profiling over HTTP is not supported") => "enable-pprof";
    Kind::Bool, FlagSupport::WarnUnless("false", "memory is not locked; disable swap instead") =>
        "memory-mlock";
    Kind::Bool, FlagSupport::WarnUnless("false", "peer certificate SANs are never compared with source addresses") =>
        "peer-skip-client-san-verification";
    Kind::Bool, FlagSupport::WarnUnless("false", "rotate the file by copying and truncating it") =>
        "enable-log-rotation";
    Kind::Bool, FlagSupport::WarnUnless("false", NO_TRACING) => "enable-distributed-tracing";
    Kind::Bool, FlagSupport::WarnUnless("false", "use --log-level=debug") => "debug";
    Kind::Text, FlagSupport::Warn("set the level of all components with --log-level") => "log-package-levels";
    Kind::Text, FlagSupport::Ignored =>
        "distributed-tracing-address" "distributed-tracing-service-name" "distributed-tracing-instance-id";
    Kind::Signed, FlagSupport::Ignored => "distributed-tracing-sampling-rate";

    Kind::Text, FlagSupport::Rejected(NO_DISCOVERY) =>
        "discovery" "discovery-srv" "discovery-srv-name" "discovery-endpoints" "discovery-token";
    Kind::Choice(&["exit", "proxy"]), FlagSupport::Ignored => "discovery-fallback";
    Kind::Text, FlagSupport::Ignored =>
        "discovery-proxy" "discovery-cert" "discovery-key" "discovery-cacert" "discovery-user"
        "discovery-password";
    Kind::Bool, FlagSupport::Ignored => "discovery-insecure-transport" "discovery-insecure-skip-tls-verify";
    Kind::Duration, FlagSupport::Ignored =>
        "discovery-dial-timeout" "discovery-request-timeout" "discovery-keepalive-time"
        "discovery-keepalive-timeout";
    Kind::Bool, FlagSupport::WarnUnless("false", NO_V2) => "enable-v2";
    Kind::Text, FlagSupport::Warn(NO_V2) => "experimental-enable-v2v3";
    Kind::Text, FlagSupport::Removed("off", NO_PROXY) => "proxy";
    Kind::Number, FlagSupport::Ignored =>
        "proxy-failure-wait" "proxy-refresh-interval" "proxy-dial-timeout" "proxy-write-timeout"
        "proxy-read-timeout";

    Kind::Text, FlagSupport::Renamed("log-outputs") => "log-output";
    Kind::Duration, FlagSupport::Renamed("watch-progress-notify-interval") =>
        "experimental-watch-progress-notify-interval";
    Kind::Duration, FlagSupport::Renamed("warning-apply-duration") => "experimental-warning-apply-duration";
    Kind::Duration, FlagSupport::Renamed("warning-unary-request-duration") =>
        "experimental-warning-unary-request-duration";
    Kind::Number, FlagSupport::Renamed("snapshot-catchup-entries") => "experimental-snapshot-catchup-entries";
    Kind::Bool, FlagSupport::Renamed("memory-mlock") => "experimental-memory-mlock";
    Kind::Bool, FlagSupport::Renamed("peer-skip-client-san-verification") =>
        "experimental-peer-skip-client-san-verification";
    Kind::Bool, FlagSupport::Renamed("enable-distributed-tracing") => "experimental-enable-distributed-tracing";
    Kind::Bool, FlagSupport::Ignored =>
        "experimental-initial-corrupt-check" "experimental-compact-hash-check-enabled"
        "experimental-enable-lease-checkpoint" "experimental-enable-lease-checkpoint-persist"
        "experimental-txn-mode-write-with-shared-buffer" "experimental-stop-grpc-service-on-defrag"
        "experimental-set-member-localaddr";
    Kind::Duration, FlagSupport::Ignored =>
        "experimental-corrupt-check-time" "experimental-compact-hash-check-time"
        "experimental-compaction-sleep-interval" "experimental-downgrade-check-time"
        "experimental-wait-cluster-ready-timeout";
    Kind::Signed, FlagSupport::Ignored =>
        "experimental-compaction-batch-limit" "experimental-max-learners"
        "experimental-distributed-tracing-sampling-rate";
    Kind::Number, FlagSupport::Ignored => "experimental-bootstrap-defrag-threshold-megabytes";
    Kind::Text, FlagSupport::Ignored =>
        "experimental-backend-bbolt-freelist-type" "experimental-distributed-tracing-address"
        "experimental-distributed-tracing-service-name" "experimental-distributed-tracing-instance-id";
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
            Kind::Text => true,
            Kind::Bool => return parse_bool(value).map(|on| on.to_string()).ok_or_else(parse_error),
            Kind::Number => value.parse::<u64>().is_ok(),
            Kind::Signed => value.parse::<i64>().is_ok(),
            Kind::Duration => go_duration_nanos(value).is_some(),
            Kind::Urls => {
                let urls = parse_urls(value).map_err(|error: FlagError| error.message)?;
                return Ok(urls.iter().map(Url::text).collect::<Vec<_>>().join(","));
            }
            Kind::Choice(choices) if choices.contains(&value) => true,
            Kind::Choice(choices) => return Err(format!("must be one of {}", choices.join(", "))),
            Kind::FeatureGates => return validate_feature_gates(value).map(|()| value.to_owned()),
        };
        if is_valid { Ok(value.to_owned()) } else { Err(parse_error()) }
    }
}

/// Parses a boolean as Go does.
fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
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
