//! Checks the database in a directory that `etcdutl snapshot restore` has created.
//!
//! A restore may be an operator's last resort. It is therefore refused only if its import would skip a key or a lease, and
//! `allow_incomplete` overrides that. A key whose lease is missing has expired, and is not skipped.

use std::collections::HashMap;

use kvorum_config::{KEY_BYTES_CEILING, VALUE_BYTES_CEILING};
use kvorum_etcd_snapshot::{EtcdDir, Event, ReadError};
use twox_hash::XxHash3_64;

use super::import::{is_oversized, show_key};

/// Maximum number of keys that a message names.
const MAX_NAMED_KEYS: usize = 10;

/// What a scan of a restored database has found.
pub(super) struct RestoredData {
    /// See [`EtcdDir::digest`].
    pub(super) digest: u64,
    /// Names what the import would skip, if anything.
    pub(super) omissions: Option<String>,
}

impl RestoredData {
    /// Reads the whole database of `dir`.
    ///
    /// # Errors
    /// A message with the cause and what to do.
    pub(super) fn read(dir: &EtcdDir) -> Result<Self, String> {
        Self::scan(dir).map_err(|error| format!("{error}; restore the snapshot again, into a new directory"))
    }

    fn scan(dir: &EtcdDir) -> Result<Self, ReadError> {
        // By key hash, because a later change can replace the oversized version.
        let mut oversized = HashMap::new();
        let digest = dir.digest(|event| {
            let key_hash = XxHash3_64::oneshot(event.key());
            oversized.remove(&key_hash);
            if let Event::Put(put) = event
                && is_oversized(put)
            {
                oversized.insert(key_hash, show_key(&put.key));
            }
        })?;

        let mut skipped = Vec::new();
        let mut keys: Vec<_> = oversized.into_values().collect();
        let count = keys.len();
        if count > 0 {
            keys.sort_unstable();
            keys.truncate(MAX_NAMED_KEYS);
            skipped.push(format!(
                "each key over {KEY_BYTES_CEILING} bytes or with a value over {VALUE_BYTES_CEILING} ({count} in all: {})",
                keys.join(", ")
            ));
        }
        for lease in dir.database().leases() {
            let id = lease?.id;
            if id == 0 || id == i64::MIN {
                skipped.push(format!("the lease with the invalid ID {id}, with any keys"));
            }
        }

        let omissions =
            (!skipped.is_empty()).then(|| format!("the import would skip {}", skipped.join(", and ")));
        Ok(Self { digest, omissions })
    }
}

/// Returns the refusal for these `omissions`, with its override.
pub(super) fn refusal(omissions: &str) -> String {
    format!(
        "{omissions}; to start without them, set KVORUM_ALLOW_INCOMPLETE=true on every member. To keep their data, start etcd on the restored directories, and replace them there"
    )
}
