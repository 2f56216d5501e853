//! Sets, counts and checks [quotas](crate::quota) within a write session.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::command::Rejection;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::quota::{Growth, Quota, put_rejection};
use crate::range::Source;
use crate::{Extent, ReadError, ScanBudget, WriteSession};

impl WriteSession<'_> {
    /// Returns the quota set on exactly `prefix`.
    pub fn quota(&self, prefix: &[u8]) -> Option<&Quota> {
        self.quotas.all.get(prefix)
    }

    /// Limits the keys with `prefix` to `limit` bytes, without taking a revision. A new quota has not
    /// [counted](Self::continue_count) any keys yet.
    pub fn set_quota(&mut self, prefix: &[u8], limit: u64) {
        // Copy the prefix so that it does not pin the whole log entry.
        let prefix = Bytes::copy_from_slice(prefix);
        let uncounted = Quota::uncounted(&prefix, limit);
        Arc::make_mut(&mut self.quotas.all).entry(prefix.clone()).or_insert(uncounted).limit = limit;
        self.quotas.touched.insert(prefix);
    }

    /// Removes the quota set on exactly `prefix`. Returns whether there was one.
    pub fn remove_quota(&mut self, prefix: &[u8]) -> bool {
        let Some((prefix, _)) = Arc::make_mut(&mut self.quotas.all).remove_entry(prefix) else {
            return false;
        };
        self.quotas.touched.insert(prefix);
        true
    }

    /// Continues the count of the quota on exactly `prefix`, if it is incomplete. Counts up to `max`, but at
    /// least one key.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails. The session must then be dropped.
    pub fn continue_count(&mut self, prefix: &[u8], max: Extent) -> Result<(), StorageError> {
        let Some(start) = self.quota(prefix).and_then(|quota| quota.next.clone()) else { return Ok(()) };
        let prefix = Bytes::copy_from_slice(prefix);
        let keys = match KeyRange::prefix(prefix.clone()).end() {
            Some(end) => KeyRange::Between { start, end },
            None => KeyRange::From(start),
        };

        let mut remaining = max;
        let mut counted = 0;
        let mut next = None;
        let walked = self.walk(&keys, None, true, &ScanBudget::unlimited(), &mut |found| {
            let bytes = found.key.len() + found.value.len();
            if remaining.take(bytes) || counted == 0 {
                counted += bytes as u64;
                return Ok(ControlFlow::Continue(()));
            }
            next = Some(Bytes::copy_from_slice(found.key));
            Ok(ControlFlow::Break(()))
        });
        walked.map_err(ReadError::into_storage_error)?;

        if let Some(quota) = Arc::make_mut(&mut self.quotas.all).get_mut(&prefix) {
            quota.used += counted;
            quota.next = next;
        }
        self.quotas.touched.insert(prefix);
        Ok(())
    }

    /// Returns the rejection for a put of `key` with a value of length `value`, if it would exceed a quota.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn quota_rejection(&mut self, key: &[u8], value: usize) -> Result<Option<Rejection>, StorageError> {
        if self.quotas.all.is_empty() {
            return Ok(None);
        }
        let quotas = Arc::clone(&self.quotas.all);
        put_rejection(&quotas, key, value, || self.value_len(key))
    }

    /// Returns the length of the key's current value, or `None` if it is absent.
    pub(crate) fn value_len(&mut self, key: &[u8]) -> Result<Option<usize>, StorageError> {
        Ok(self.overlay.get_lazy(key)?.map(|record| record.value().len()))
    }

    /// Returns an empty tracker for one command's growth, or `None` if there are no quotas.
    pub(crate) fn growth(&self) -> Option<Growth> {
        (!self.quotas.all.is_empty()).then(|| Growth::new(Arc::clone(&self.quotas.all)))
    }
}
