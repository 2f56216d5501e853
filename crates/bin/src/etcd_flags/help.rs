//! The text of `etcd --help`: every flag, and its effect in Kvorum.

use super::flags::{FLAGS, FlagSupport};

pub(super) const USAGE: &str = "Usage:

  etcd [flags]
    Run a node with etcd's options.

  etcd gateway start [flags]
    Forward client connections to the members; --help lists its flags.

  etcd --version
    Print the version.

  etcd -h | --help
    List the flags.

  etcd --config-file FILE
    Read all options from a file; other flags and environment variables are ignored.
";

/// The supported flags and their descriptions, grouped by topic.
const DESCRIPTIONS: &[(&str, &str)] = &[
    ("name", "this member's name"),
    ("data-dir", "the data directory; NAME.etcd by default"),
    ("config-file", "a file with all options, in YAML or JSON"),
    ("version", "print the version"),
    ("listen-client-urls", "URLs to listen on for client traffic"),
    ("listen-client-http-urls", "additional URLs to listen on for clients"),
    ("listen-metrics-urls", "URLs that serve only metrics and health probes"),
    ("listen-peer-urls", "URLs to listen on for peer traffic"),
    ("advertise-client-urls", "client URLs to advertise"),
    ("initial-advertise-peer-urls", "peer URLs to advertise to the cluster"),
    ("initial-cluster", "the initial members, as NAME=URL,…"),
    ("initial-cluster-state", "new, or existing to join a cluster"),
    ("initial-cluster-token", "distinguishes clusters with the same members"),
    ("force-new-cluster", "force a one-member cluster from this member's data"),
    ("cert-file", "the TLS certificate presented to clients"),
    ("key-file", "its private key"),
    ("trusted-ca-file", "the CAs that sign client certificates"),
    ("client-cert-auth", "authenticate clients by their certificates"),
    ("client-crl-file", "the revocation list for client certificates"),
    ("client-cert-allowed-hostname", "a host name that client certificates must have"),
    ("auto-tls", "use a self-signed certificate for clients"),
    ("peer-cert-file", "the TLS certificate presented to peers"),
    ("peer-key-file", "its private key"),
    ("peer-trusted-ca-file", "the CAs that sign peer certificates"),
    ("peer-client-cert-auth", "require peers to present a certificate"),
    ("peer-crl-file", "the revocation list for peer certificates"),
    ("peer-cert-allowed-cn", "a common name that peer certificates must have"),
    ("peer-cert-allowed-hostname", "a host name that peer certificates must have"),
    ("peer-auto-tls", "use a self-signed certificate for peers"),
    ("self-signed-cert-validity", "validity of self-signed certificates, in years"),
    ("tls-min-version", "TLS1.2 or TLS1.3"),
    ("tls-max-version", "validated, but has no effect"),
    ("cipher-suites", "validated, but has no effect"),
    ("auth-token", "the type of auth tokens: simple, or jwt,…"),
    ("auth-token-ttl", "idle timeout of an auth token, in seconds"),
    ("bcrypt-cost", "the bcrypt cost of password hashes"),
    ("cors", "origins allowed to send cross-origin requests"),
    ("host-whitelist", "host names accepted in the Host header"),
    ("heartbeat-interval", "milliseconds between heartbeats"),
    ("election-timeout", "milliseconds without a leader before an election"),
    ("snapshot-count", "log entries between snapshots"),
    ("snapshot-catchup-entries", "log entries kept for slow followers"),
    ("quota-backend-bytes", "storage quota in bytes; no limit by default"),
    ("max-txn-ops", "maximum number of operations in a transaction"),
    ("max-request-bytes", "maximum request size in bytes"),
    ("auto-compaction-mode", "periodic or revision"),
    ("auto-compaction-retention", "how much history is kept"),
    ("watch-progress-notify-interval", "interval of progress notifications on idle watches"),
    ("logger", "zap, or capnslog for plain text"),
    ("log-outputs", "stderr, stdout or files"),
    ("log-level", "debug, info, warn or error"),
    ("log-format", "json or console"),
    ("metrics", "basic, or extensive to add latency histograms"),
    ("warning-apply-duration", "log reads and writes slower than this; default 100ms"),
    ("warning-unary-request-duration", "threshold for the `request stats` line; default 300ms"),
];

/// Returns the full help text.
pub(super) fn text() -> String {
    let line = |name: &str, description: &str| format!("  --{name:32} {description}");
    let supported: Vec<_> = DESCRIPTIONS.iter().map(|(name, description)| line(name, description)).collect();
    let others = FLAGS.iter().filter_map(|flag| {
        let description = match flag.support {
            FlagSupport::Supported => return None,
            FlagSupport::Ignored => "not needed".to_owned(),
            FlagSupport::Warn(why) | FlagSupport::WarnUnless(_, why) => format!("no effect: {why}"),
            FlagSupport::Renamed(name) => format!("alias of --{name}"),
            FlagSupport::Rejected(why) => format!("rejected: {why}"),
            FlagSupport::Removed(value, why) => format!("rejected unless it is {value:?}: {why}"),
        };
        Some(line(flag.name, &description))
    });
    format!(
        "{USAGE}
Each flag also has an environment variable, such as ETCD_DATA_DIR for --data-dir.
Options that etcd lacks are set by the variables of `kvorum serve`, such as
KVORUM_ARCHIVE_URL. See docs/reference/etcd-compatibility.md for details.

Flags:
{}

Flags that are accepted so that unit files need no change, or rejected with a reason:
{}
",
        supported.join("\n"),
        others.collect::<Vec<_>>().join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_every_flag_once() {
        let text = text();
        let explained = text.lines().filter_map(|line| line.strip_prefix("  --")?.trim_end().split_once(' '));
        let mut explained: Vec<_> = explained.map(|(name, _)| name).collect();
        let mut all: Vec<_> = FLAGS.iter().map(|flag| flag.name).collect();
        explained.sort_unstable();
        all.sort_unstable();
        assert_eq!(explained, all);
    }
}
