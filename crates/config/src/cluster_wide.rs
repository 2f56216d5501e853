//! The settings that must be equal on all nodes of a cluster.
//!
//! An option belongs here if a difference changes what the cluster does without any error, usually because
//! the leader's value applies. Options that size or tune one node do not.

use std::collections::BTreeMap;

use super::{ByteSize, Config, HistoryRetention, TimeSpan};

/// The value of an option that is not set.
pub const UNSET: &str = "unset";

impl Config {
    /// Returns the cluster-wide settings by option name. Equivalent spellings give equal values, and no
    /// value holds a secret. Options that have no effect on this node are omitted.
    pub fn shared_settings(&self) -> BTreeMap<String, String> {
        let mut settings = vec![
            ("auth_token", token_kind(&self.security.auth_token)),
            ("auto_compaction_retention", retention(self.storage.history_retention)),
            ("election_timeout_max", TimeSpan(self.raft.election_timeout_max).to_string()),
            ("election_timeout_min", TimeSpan(self.raft.election_timeout_min).to_string()),
            ("heartbeat_interval", TimeSpan(self.raft.heartbeat_interval).to_string()),
            ("idempotency_ttl", TimeSpan(self.serving.idempotency_ttl).to_string()),
            ("quota_bytes", ByteSize(self.storage.quota_bytes).to_string()),
        ];
        match &self.archive {
            Some(archive) => settings.extend(archive.shared_settings()),
            None => settings.push(("archive_url", UNSET.to_owned())),
        }
        settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// Reduces `auth_token` to the kind of token and its signing method. Key paths may differ between nodes.
fn token_kind(option: &str) -> String {
    match option.split(',').find(|part| part.starts_with("sign-method=")) {
        Some(method) if option.starts_with("jwt,") => format!("jwt,{method}"),
        Some(_) | None => "simple".to_owned(),
    }
}

fn retention(kept: Option<HistoryRetention>) -> String {
    match kept {
        None => "0".to_owned(),
        Some(HistoryRetention::DEFAULT) => UNSET.to_owned(),
        Some(HistoryRetention { time, revisions: 0 }) => TimeSpan(time).to_string(),
        Some(HistoryRetention { revisions, .. }) => format!("{revisions} revisions"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    fn settings(file: &str) -> BTreeMap<String, String> {
        let options: Options = toml::from_str(&format!("id = 1\ndata_dir = 'none'\n{file}")).unwrap();
        Config::from_options(&options.or(Options::defaults())).unwrap().shared_settings()
    }

    #[test]
    fn equivalent_spellings_give_equal_settings() {
        for (one, other) in [
            ("quota_bytes = '1GiB'", "quota_bytes = 1073741824"),
            ("quota_bytes = 0", ""),
            ("idempotency_ttl = '1m30s'", "idempotency_ttl = '90000ms'"),
            ("auto_compaction_retention = 8", "auto_compaction_retention = '7h60m'"),
            ("auto_compaction_retention = '1.1h'", "auto_compaction_retention = '66m'"),
            (
                "auto_compaction_retention = '0h'",
                "auto_compaction_retention = 0\nauto_compaction_mode = 'revision'",
            ),
            ("archive_url = 's3://b/p/'", "archive_url = 's3://b/p'\narchive_retention = '2w'"),
            ("archive_url = 'file:///mnt/b/'", "archive_url = '/mnt//./b'"),
            ("archive_retention = '3d'", ""),
        ] {
            assert_eq!(settings(one), settings(other), "{one}");
        }
    }

    #[test]
    fn each_shared_option_changes_its_setting() {
        for (file, name, value) in [
            ("", "archive_url", UNSET),
            ("", "auto_compaction_retention", UNSET),
            ("quota_bytes = 2147483648", "quota_bytes", "2GiB"),
            ("election_timeout_max = '3s'", "election_timeout_max", "3s"),
            ("election_timeout_min = '500ms'", "election_timeout_min", "500ms"),
            ("heartbeat_interval = '50ms'", "heartbeat_interval", "50ms"),
            ("idempotency_ttl = '5ms'", "idempotency_ttl", "5ms"),
            ("auto_compaction_retention = 24", "auto_compaction_retention", "1d"),
            ("auto_compaction_retention = 0", "auto_compaction_retention", "0"),
            (
                "auto_compaction_retention = 24\nauto_compaction_mode = 'revision'",
                "auto_compaction_retention",
                "24 revisions",
            ),
            ("archive_url = '/b'", "archive_key_file", UNSET),
            ("archive_url = '/b'\narchive_retention = '3d'", "archive_retention", "3d"),
            ("archive_url = '/b'\narchive_interval = '9s'", "archive_interval", "9s"),
            ("archive_url = 's3://id:pass/word@b/p'", "archive_url", "s3://***@b/p"),
        ] {
            assert_eq!(settings(file)[name], value, "{file}");
        }
        assert_eq!(token_kind("jwt,priv-key=/a,sign-method=RS256,ttl=5m"), "jwt,sign-method=RS256");
    }

    #[test]
    fn encryption_keys_are_compared_by_fingerprint() {
        let dir = tempfile::tempdir().unwrap();
        let with_key = |name: &str, digits: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, digits.repeat(32)).unwrap();
            settings(&format!("archive_url = '/b'\narchive_key_file = '{}'", path.display()))
        };
        assert_eq!(with_key("one", "ab"), with_key("other", "AB"));
        assert_ne!(with_key("one", "ab"), with_key("one", "ac"));
        assert!(!with_key("one", "ab")["archive_key_file"].contains("abab"));
    }
}
