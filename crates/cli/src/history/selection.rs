//! The keys that `undo`, `diff` and `history` address: one key, or all with a prefix.

use std::ffi::OsString;

use bytes::Bytes;
use kvorum_client::{ChangedKeys, Range};

use crate::args::bytes;

/// The option that says how to read a command's KEY.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct PrefixArg {
    /// Select all keys that start with KEY [default: only if KEY is empty or ends with /]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prefix: Option<bool>,
}

impl PrefixArg {
    pub(super) fn select(self, key: OsString) -> Selection {
        let key = bytes(key);
        Selection { is_prefix: self.prefix.unwrap_or_else(|| implies_prefix(&key)), key }
    }
}

/// Returns whether `key` is a prefix even without `--prefix`. Otherwise `u/1` would include its neighbour `u/10`.
pub(super) fn implies_prefix(key: &[u8]) -> bool {
    key.is_empty() || key.ends_with(b"/")
}

/// One key, or all that start with it.
#[derive(Debug, Clone)]
pub(super) struct Selection {
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
}

impl Selection {
    pub(super) fn range(&self) -> Range {
        if self.is_prefix { Range::Prefix(self.key.clone()) } else { Range::Key(self.key.clone()) }
    }

    /// Returns the number of selected keys in `change`, which was listed with [`Self::key`] as the prefix.
    pub(super) fn count_in(&self, change: &ChangedKeys) -> u64 {
        // A key sorts before all others that start with it.
        if self.is_prefix { change.count } else { (change.keys.first() == Some(&self.key)).into() }
    }

    /// Returns a hint for a command that has found nothing, in case a prefix was meant.
    pub(super) fn hint(&self) -> Option<&'static str> {
        (!self.is_prefix).then_some("hint: this is one key; add --prefix for all keys that start with it")
    }

    /// Adds the same advice to the `hint` of a failure.
    pub(super) fn extend_hint(&self, hint: &str) -> String {
        if self.is_prefix {
            hint.to_owned()
        } else {
            format!("add --prefix for all keys that start with it; {hint}")
        }
    }
}
