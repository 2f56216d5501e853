//! The text of `etcd --help`: every flag, and what it does here.

use super::flags::{FLAGS, Fate};

pub(super) const USAGE: &str = "Usage:

  etcd [flags]
    Run a node by etcd's options.

  etcd gateway start [flags]
    Pass clients' connections on to the members; --help lists its flags.

  etcd --version
    Print the version.

  etcd -h | --help
    List the flags.

  etcd --config-file FILE
    Take all options from a file; other flags and environment variables are ignored then.
";

/// The flags that are heeded, by topic, and their meanings.
const MEANINGS: &[(&str, &str)] = &[
    ("name", "this member's name"),
    ("data-dir", "the data folder; NAME.etcd by default"),
    ("config-file", "a file with all options, in YAML or JSON"),
    ("version", "print the version"),
    ("listen-client-urls", "where clients are served"),
    ("listen-client-http-urls", "more URLs for clients"),
    ("listen-metrics-urls", "where only metrics and probes are served"),
    ("listen-peer-urls", "where other members are served"),
    ("advertise-client-urls", "the URLs that clients are told"),
    ("initial-advertise-peer-urls", "the URLs that other members call"),
    ("initial-cluster", "the first members, as NAME=URL,…"),
    ("initial-cluster-state", "new, or existing to join a cluster"),
    ("initial-cluster-token", "keeps clusters with the same members apart"),
    ("force-new-cluster", "continue alone with this member's data"),
    ("cert-file", "the certificate shown to clients"),
    ("key-file", "its key"),
    ("trusted-ca-file", "the authorities that sign clients' certificates"),
    ("client-cert-auth", "a client's certificate names its user"),
    ("client-crl-file", "revoked certificates of clients"),
    ("client-cert-allowed-hostname", "a name that clients' certificates must have"),
    ("auto-tls", "use a self-signed certificate for clients"),
    ("peer-cert-file", "the certificate shown to members"),
    ("peer-key-file", "its key"),
    ("peer-trusted-ca-file", "the authorities that sign members' certificates"),
    ("peer-client-cert-auth", "require a certificate of members"),
    ("peer-crl-file", "revoked certificates of members"),
    ("peer-cert-allowed-cn", "a common name that members' certificates must have"),
    ("peer-cert-allowed-hostname", "a name that members' certificates must have"),
    ("peer-auto-tls", "use a self-signed certificate for members"),
    ("self-signed-cert-validity", "years that a self-signed certificate lasts"),
    ("tls-min-version", "TLS1.2 or TLS1.3"),
    ("tls-max-version", "checked, but has no effect"),
    ("cipher-suites", "checked, but has no effect"),
    ("auth-token", "the kind of login tokens: simple, or jwt,…"),
    ("auth-token-ttl", "seconds that an unused token lasts"),
    ("bcrypt-cost", "the cost of password hashes"),
    ("cors", "origins whose pages may call"),
    ("host-whitelist", "host names by which it may be called"),
    ("heartbeat-interval", "milliseconds between heartbeats"),
    ("election-timeout", "milliseconds without a leader before an election"),
    ("snapshot-count", "log entries between snapshots"),
    ("snapshot-catchup-entries", "log entries kept for slow members"),
    ("quota-backend-bytes", "the most data to store; no limit by default"),
    ("max-txn-ops", "the most operations in a transaction"),
    ("max-request-bytes", "the largest value"),
    ("auto-compaction-mode", "periodic or revision"),
    ("auto-compaction-retention", "how much history is kept"),
    ("watch-progress-notify-interval", "time between progress notices of idle watches"),
    ("logger", "zap, or capnslog for plain text"),
    ("log-outputs", "stderr, stdout or files"),
    ("log-level", "debug, info, warn or error"),
    ("log-format", "json or console"),
    ("metrics", "basic, or extensive for the times of calls"),
    ("warning-apply-duration", "reads and writes that take longer are logged; 100ms"),
    ("warning-unary-request-duration", "the same for the line `request stats`; 300ms"),
];

/// The whole help.
pub(super) fn text() -> String {
    let line = |name: &str, meaning: &str| format!("  --{name:32} {meaning}");
    let heeded: Vec<_> = MEANINGS.iter().map(|(name, meaning)| line(name, meaning)).collect();
    let others = FLAGS.iter().filter_map(|flag| {
        let meaning = match flag.fate {
            Fate::Heeded => return None,
            Fate::Needless => "not needed".to_owned(),
            Fate::Told(why) | Fate::ToldUnless(_, why) => format!("no effect: {why}"),
            Fate::Renamed(name) => format!("the same as --{name}"),
            Fate::Refused(why) => format!("refused: {why}"),
            Fate::Gone(value, why) => format!("refused unless it is {value:?}: {why}"),
        };
        Some(line(flag.name, &meaning))
    });
    format!(
        "{USAGE}
Each flag has an environment variable too: ETCD_DATA_DIR stands for --data-dir.
Options that etcd lacks are set by the variables of `kvorum serve`, such as
KVORUM_ARCHIVE_URL. The manual (docs/reference/etcd-compatibility.md) has the details.

Flags:
{}

Flags that are accepted so that unit files need no change, or refused with a reason:
{}
",
        heeded.join("\n"),
        others.collect::<Vec<_>>().join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_is_explained_once() {
        let text = text();
        let explained = text.lines().filter_map(|line| line.strip_prefix("  --")?.trim_end().split_once(' '));
        let mut explained: Vec<_> = explained.map(|(name, _)| name).collect();
        let mut all: Vec<_> = FLAGS.iter().map(|flag| flag.name).collect();
        explained.sort_unstable();
        all.sort_unstable();
        assert_eq!(explained, all);
    }
}
