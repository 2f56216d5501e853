//! The caller's table of auth tokens, with one metadata key each. Its entries are opaque to the store, and take no
//! revision.

use bytes::Bytes;
use kvorum_core::error::StorageError;

use super::WriteSession;
use crate::schema::token_key;

impl WriteSession<'_> {
    /// Returns the entry of `token`, including a change in this session.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn token(&self, token: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if let Some(changed) = self.meta.tokens.get(token) {
            return Ok(changed.clone());
        }
        let stored = self.shared.db.get(self.families.meta, &token_key(token))?;
        Ok(stored.map(|entry| Bytes::copy_from_slice(&entry)))
    }

    /// Sets the entry of `token`.
    pub fn put_token(&mut self, token: Bytes, entry: Bytes) {
        self.batch.put(self.families.meta, &token_key(&token), &entry);
        self.meta.tokens.insert(token, Some(entry));
    }

    /// Removes `token` if it exists.
    pub fn delete_token(&mut self, token: Bytes) {
        self.batch.delete(self.families.meta, &token_key(&token));
        self.meta.tokens.insert(token, None);
    }
}
