//! All flags that etcd has had from 3.4 to 3.7, and what becomes of each here.

use kvorum_units::go_duration_nanos;

use super::error::Refusal;
use super::urls::{Url, parse_urls};

/// The values that a flag takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Any text.
    Text,
    /// A truth value; on the command line the flag alone is one.
    Switch,
    /// A whole number from zero on.
    Number,
    /// A whole number.
    Signed,
    /// A time such as `10s`.
    Time,
    /// URLs at which something listens or is reached, separated by commas.
    Urls,
    /// One of these.
    Choice(&'static [&'static str]),
    /// Features that are switched on or off, separated by commas.
    Gates,
}

/// The fate of a flag that was given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// `settings.rs` heeds it.
    Heeded,
    /// It tunes what this node has not, or does by itself: nobody misses it.
    Needless,
    /// The same, where somebody may count on it: the log says why it has no effect.
    Told(&'static str),
    /// The same, unless it has this value.
    ToldUnless(&'static str, &'static str),
    /// The former name of another flag.
    Renamed(&'static str),
    /// It is refused, for this reason, unless it is empty.
    Refused(&'static str),
    /// The same, unless it has this value. Newer releases of etcd know it no more.
    Gone(&'static str, &'static str),
}

/// A flag of etcd's command line.
#[derive(Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) fate: Fate,
}

const NO_V2: &str = "there is no API of version 2; move its clients and their data to version 3";
const NO_DISCOVERY: &str =
    "members are not looked up by a discovery service; list them with --initial-cluster";
const NO_PROXY: &str = "a node is no proxy; point clients at the members, or run `etcd gateway start`";
const NO_TRACING: &str = "there are no traces; see /metrics and the access log (KVORUM_ACCESS_LOG)";

macro_rules! flags {
    ($($kind:expr, $fate:expr => $($name:literal)+;)+) => {
        /// The flags, those of one fate together.
        pub(super) const FLAGS: &[Flag] = &[$($(Flag { name: $name, kind: $kind, fate: $fate },)+)+];
    };
}

flags! {
    Kind::Text, Fate::Heeded =>
        "name" "data-dir" "initial-cluster" "initial-cluster-token" "cert-file" "key-file"
        "trusted-ca-file" "client-crl-file" "client-cert-allowed-hostname" "peer-cert-file" "peer-key-file"
        "peer-trusted-ca-file" "peer-crl-file" "peer-cert-allowed-cn" "peer-cert-allowed-hostname"
        "cipher-suites" "tls-min-version" "tls-max-version" "auth-token" "auto-compaction-mode"
        "auto-compaction-retention" "logger" "log-outputs" "log-level" "log-format" "cors" "host-whitelist"
        "metrics" "config-file";
    Kind::Urls, Fate::Heeded =>
        "listen-peer-urls" "listen-client-urls" "listen-client-http-urls" "listen-metrics-urls"
        "initial-advertise-peer-urls" "advertise-client-urls";
    Kind::Switch, Fate::Heeded =>
        "client-cert-auth" "auto-tls" "peer-client-cert-auth" "peer-auto-tls" "force-new-cluster" "version";
    Kind::Number, Fate::Heeded =>
        "snapshot-count" "snapshot-catchup-entries" "heartbeat-interval" "election-timeout" "max-txn-ops"
        "max-request-bytes" "auth-token-ttl" "bcrypt-cost" "self-signed-cert-validity";
    Kind::Signed, Fate::Heeded => "quota-backend-bytes";
    Kind::Time, Fate::Heeded =>
        "watch-progress-notify-interval" "warning-apply-duration" "warning-unary-request-duration";
    Kind::Choice(&["new", "existing"]), Fate::Heeded => "initial-cluster-state";

    Kind::Gates, Fate::Needless => "feature-gates";
    Kind::Number, Fate::Needless =>
        "max-snapshots" "max-wals" "max-concurrent-streams" "bootstrap-defrag-threshold-megabytes";
    Kind::Signed, Fate::Needless => "backend-batch-limit" "compaction-batch-limit" "max-learners";
    Kind::Switch, Fate::Needless =>
        "initial-election-tick-advance" "socket-reuse-address" "disable-log-sampling";
    Kind::Time, Fate::Needless =>
        "backend-batch-interval" "grpc-keepalive-min-time" "grpc-keepalive-interval"
        "grpc-keepalive-timeout" "raft-read-timeout" "raft-write-timeout" "corrupt-check-time"
        "compact-hash-check-time" "compaction-sleep-interval" "downgrade-check-time";
    Kind::Text, Fate::Needless =>
        "backend-bbolt-freelist-type" "client-cert-file" "client-key-file"
        "log-rotation-config-json" "v2-deprecation";

    Kind::Text, Fate::Told("the log lies in the data folder; mount the fast disk there, at `log`") =>
        "wal-dir";
    Kind::Text, Fate::Told("members show each other the certificate of --peer-cert-file") =>
        "peer-client-cert-file" "peer-client-key-file";
    Kind::Switch, Fate::ToldUnless("true", "a change that would cost the majority is always refused") =>
        "strict-reconfig-check";
    Kind::Switch, Fate::ToldUnless("true", "members always ask before they stand for election") =>
        "pre-vote";
    Kind::Switch, Fate::ToldUnless("true", "calls in JSON are always served") => "enable-grpc-gateway";
    Kind::Switch, Fate::ToldUnless("false", "nothing is acknowledged before it is on disk") =>
        "unsafe-no-fsync";
    Kind::Switch, Fate::ToldUnless("false", "no two processes share a port") => "socket-reuse-port";
    Kind::Switch, Fate::ToldUnless("false", "there are no profiles over HTTP") => "enable-pprof";
    Kind::Switch, Fate::ToldUnless("false", "memory is not locked; switch swapping off instead") =>
        "memory-mlock";
    Kind::Switch, Fate::ToldUnless("false", "names in certificates are not compared with addresses anyway") =>
        "peer-skip-client-san-verification";
    Kind::Switch, Fate::ToldUnless("false", "rotate the file by copying and truncating it") =>
        "enable-log-rotation";
    Kind::Switch, Fate::ToldUnless("false", NO_TRACING) => "enable-distributed-tracing";
    Kind::Switch, Fate::ToldUnless("false", "write --log-level=debug") => "debug";
    Kind::Text, Fate::Told("set the level of all parts with --log-level") => "log-package-levels";
    Kind::Text, Fate::Needless =>
        "distributed-tracing-address" "distributed-tracing-service-name" "distributed-tracing-instance-id";
    Kind::Signed, Fate::Needless => "distributed-tracing-sampling-rate";

    Kind::Text, Fate::Refused(NO_DISCOVERY) =>
        "discovery" "discovery-srv" "discovery-srv-name" "discovery-endpoints" "discovery-token";
    Kind::Choice(&["exit", "proxy"]), Fate::Needless => "discovery-fallback";
    Kind::Text, Fate::Needless =>
        "discovery-proxy" "discovery-cert" "discovery-key" "discovery-cacert" "discovery-user"
        "discovery-password";
    Kind::Switch, Fate::Needless => "discovery-insecure-transport" "discovery-insecure-skip-tls-verify";
    Kind::Time, Fate::Needless =>
        "discovery-dial-timeout" "discovery-request-timeout" "discovery-keepalive-time"
        "discovery-keepalive-timeout";
    Kind::Switch, Fate::ToldUnless("false", NO_V2) => "enable-v2";
    Kind::Text, Fate::Told(NO_V2) => "experimental-enable-v2v3";
    Kind::Text, Fate::Gone("off", NO_PROXY) => "proxy";
    Kind::Number, Fate::Needless =>
        "proxy-failure-wait" "proxy-refresh-interval" "proxy-dial-timeout" "proxy-write-timeout"
        "proxy-read-timeout";

    Kind::Text, Fate::Renamed("log-outputs") => "log-output";
    Kind::Time, Fate::Renamed("watch-progress-notify-interval") =>
        "experimental-watch-progress-notify-interval";
    Kind::Time, Fate::Renamed("warning-apply-duration") => "experimental-warning-apply-duration";
    Kind::Time, Fate::Renamed("warning-unary-request-duration") =>
        "experimental-warning-unary-request-duration";
    Kind::Number, Fate::Renamed("snapshot-catchup-entries") => "experimental-snapshot-catchup-entries";
    Kind::Switch, Fate::Renamed("memory-mlock") => "experimental-memory-mlock";
    Kind::Switch, Fate::Renamed("peer-skip-client-san-verification") =>
        "experimental-peer-skip-client-san-verification";
    Kind::Switch, Fate::Renamed("enable-distributed-tracing") => "experimental-enable-distributed-tracing";
    Kind::Switch, Fate::Needless =>
        "experimental-initial-corrupt-check" "experimental-compact-hash-check-enabled"
        "experimental-enable-lease-checkpoint" "experimental-enable-lease-checkpoint-persist"
        "experimental-txn-mode-write-with-shared-buffer" "experimental-stop-grpc-service-on-defrag"
        "experimental-set-member-localaddr";
    Kind::Time, Fate::Needless =>
        "experimental-corrupt-check-time" "experimental-compact-hash-check-time"
        "experimental-compaction-sleep-interval" "experimental-downgrade-check-time"
        "experimental-wait-cluster-ready-timeout";
    Kind::Signed, Fate::Needless =>
        "experimental-compaction-batch-limit" "experimental-max-learners"
        "experimental-distributed-tracing-sampling-rate";
    Kind::Number, Fate::Needless => "experimental-bootstrap-defrag-threshold-megabytes";
    Kind::Text, Fate::Needless =>
        "experimental-backend-bbolt-freelist-type" "experimental-distributed-tracing-address"
        "experimental-distributed-tracing-service-name" "experimental-distributed-tracing-instance-id";
}

/// The features that releases from 3.6 on switch, and the names that stand for groups of them.
const GATES: [&str; 11] = [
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

/// The flag of this name, if etcd has ever had it.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

impl Flag {
    /// The environment variable that stands for it.
    pub(super) fn variable(&self) -> String {
        format!("ETCD_{}", self.name.replace('-', "_").to_uppercase())
    }

    /// Brings a value into the form in which it is kept.
    ///
    /// # Errors
    /// The fault, in etcd's words.
    pub(super) fn read(&self, value: &str) -> Result<String, String> {
        let fault = || "parse error".to_owned();
        let is_right = match self.kind {
            Kind::Text => true,
            Kind::Switch => return switch(value).map(|on| on.to_string()).ok_or_else(fault),
            Kind::Number => value.parse::<u64>().is_ok(),
            Kind::Signed => value.parse::<i64>().is_ok(),
            Kind::Time => go_duration_nanos(value).is_some(),
            Kind::Urls => {
                let urls = parse_urls(value).map_err(|refusal: Refusal| refusal.message)?;
                return Ok(urls.iter().map(Url::text).collect::<Vec<_>>().join(","));
            }
            Kind::Choice(choices) if choices.contains(&value) => true,
            Kind::Choice(choices) => return Err(format!("must be one of {}", choices.join(", "))),
            Kind::Gates => return gates(value).map(|()| value.to_owned()),
        };
        if is_right { Ok(value.to_owned()) } else { Err(fault()) }
    }
}

/// The truth values that Go's programs take.
fn switch(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

fn gates(value: &str) -> Result<(), String> {
    for gate in value.split(',').map(str::trim).filter(|gate| !gate.is_empty()) {
        let (name, on) = gate.split_once('=').ok_or_else(|| format!("missing bool value for {gate}"))?;
        if !GATES.contains(&name.trim()) {
            return Err(format!("unrecognized feature gate: {}", name.trim()));
        }
        if switch(on.trim()).is_none() {
            return Err(format!("invalid value of {}={on}, err: parse error", name.trim()));
        }
    }
    Ok(())
}
