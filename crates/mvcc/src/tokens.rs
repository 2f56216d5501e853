//! The caller's table of auth tokens, with one metadata key each. Its entries are opaque to the store, and take no
//! revision.

use bytes::Bytes;
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::KeyRange;

use crate::engine::Scan;
use crate::schema::{META, TOKEN_KEY_PREFIX};
use crate::{Store, WriteSession};

fn token_key(token: &[u8]) -> Vec<u8> {
    [TOKEN_KEY_PREFIX, token].concat()
}

impl Store {
    /// Returns all tokens, each with its entry.
    ///
    /// # Errors
    /// [`StorageError`] if the storage fails.
    pub fn tokens(&self) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let end = KeyRange::prefix(TOKEN_KEY_PREFIX).end().map(|end| end.to_vec());
        let scan =
            Scan { start: Some(TOKEN_KEY_PREFIX.to_vec()), end, bypass_cache: true, max_skipped: None };
        let mut cursor = self.shared.db.cursor(self.shared.family(META), scan);
        cursor.first()?;

        let mut tokens = Vec::new();
        while let Some((key, entry)) = cursor.entry() {
            let token = key.strip_prefix(TOKEN_KEY_PREFIX).unwrap_or_default();
            tokens.push((Bytes::copy_from_slice(token), Bytes::copy_from_slice(entry)));
            cursor.step()?;
        }
        Ok(tokens)
    }
}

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
