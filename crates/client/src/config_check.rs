//! The result of comparing the settings that must be equal on all members.

use serde::{Deserialize, Serialize};

/// The result of comparing the members that responded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigCheck {
    /// The cluster-wide settings whose values differ between members.
    pub mismatches: Vec<Mismatch>,
    /// Why the leader is not archiving; `None` if it is, if no member has `archive_url`, or without a leader.
    pub backup_stopped: Option<String>,
    /// The members that cannot use the archive.
    pub backup_errors: Vec<BackupError>,
}

/// A setting that must be equal on all members, but differs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// The option's name in the configuration file.
    pub setting: String,
    /// Its distinct values, the most common one first.
    pub values: Vec<SettingValue>,
    /// The setting, its values and their nodes as one sentence.
    pub message: String,
    /// The consequence, and what to do.
    pub advice: String,
}

/// One value of a setting, and the members that have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingValue {
    /// The value in canonical form, or `unset`. It never holds a secret.
    pub value: String,
    /// The IDs of the members.
    pub nodes: Vec<u64>,
}

/// A member that cannot use the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupError {
    /// The member.
    pub node_id: u64,
    /// The cause, and what to do.
    pub message: String,
}
