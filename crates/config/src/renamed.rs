//! The former names of the options that had a unit in their name.
//!
//! A former name is an error wherever it appears, because an ignored timeout would go unnoticed. Other unknown
//! `KVORUM_` variables are ignored: Kubernetes sets some for every Service whose name starts with `kvorum`.

use super::ConfigError;

/// An option whose name has lost its unit.
struct RenamedOption {
    /// The current name, as a file key.
    name: &'static str,
    /// The unit with which the former name ended.
    suffix: &'static str,
    /// A valid value, for error messages.
    example: &'static str,
}

const RENAMED: [RenamedOption; 12] = [
    RenamedOption { name: "archive_interval", suffix: "seconds", example: "5s" },
    RenamedOption { name: "archive_retention", suffix: "days", example: "14d" },
    RenamedOption { name: "corrupt_check_interval", suffix: "ms", example: "30s" },
    RenamedOption { name: "election_timeout_max", suffix: "ms", example: "600ms" },
    RenamedOption { name: "election_timeout_min", suffix: "ms", example: "400ms" },
    RenamedOption { name: "heartbeat_interval", suffix: "ms", example: "100ms" },
    RenamedOption { name: "idempotency_ttl", suffix: "ms", example: "10m" },
    RenamedOption { name: "learner_catch_up_timeout", suffix: "ms", example: "1m" },
    RenamedOption { name: "request_timeout", suffix: "ms", example: "5s" },
    RenamedOption { name: "scrub_interval", suffix: "seconds", example: "1d" },
    RenamedOption { name: "shutdown_timeout", suffix: "ms", example: "8s" },
    RenamedOption { name: "slow_request", suffix: "ms", example: "100ms" },
];

/// The way that a source of options spells their names.
#[derive(Debug, Clone, Copy)]
pub enum Spelling {
    /// `--request-timeout`
    Flag,
    /// `KVORUM_REQUEST_TIMEOUT`
    Variable,
    /// `request_timeout`
    FileKey,
}

impl Spelling {
    fn spell(self, key: &str) -> String {
        match self {
            Self::Flag => format!("--{}", key.replace('_', "-")),
            Self::Variable => format!("KVORUM_{}", key.to_uppercase()),
            Self::FileKey => key.to_owned(),
        }
    }
}

/// Checks that `given` is not the former name of an option.
///
/// # Errors
/// [`ConfigError::Renamed`], with the current name in the same spelling.
pub fn reject_former_name(given: &str, spelling: Spelling) -> Result<(), ConfigError> {
    for RenamedOption { name, suffix, example } in RENAMED {
        if given == spelling.spell(&format!("{name}_{suffix}")) {
            return Err(ConfigError::Renamed {
                former: given.to_owned(),
                current: spelling.spell(name),
                example,
            });
        }
    }
    Ok(())
}
