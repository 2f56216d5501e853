//! Authenticated encryption of archive objects.
//!
//! An encrypted object is a header followed by chunks, each encrypted with AES-256-GCM under a per-object
//! key. The nonce contains the chunk's number and a last-chunk flag, and the associated data is the object's
//! name, which starts with the cluster ID. This detects missing, duplicated and reordered chunks, as well as
//! an object that was renamed or moved to another cluster's archive.
//!
//! Without a key, [`Encryptor`] and [`Decryptor`] pass data through unchanged. With a key, unencrypted
//! objects are rejected, because anyone with write access to the target could have forged them.

use bytes::BytesMut;
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::rand::{SystemRandom, generate};

use crate::key::{KEY_CHECK_BYTES, Key};

/// The first bytes of an encrypted object.
const MAGIC: [u8; 8] = *b"KVSEALED";
/// The format version that this release writes, and the highest that it reads.
const FORMAT: u32 = 1;
const FORMAT_BYTES: usize = 4;
const SALT_BYTES: usize = 32;
/// Size of the header: magic, format version, salt and key check value.
const HEADER_BYTES: usize = MAGIC.len() + FORMAT_BYTES + SALT_BYTES + KEY_CHECK_BYTES;
/// Plaintext size of a chunk. The last chunk holds the remainder, and may be empty.
const CHUNK_BYTES: usize = 64 << 10;
/// Size of the authentication tag appended to each chunk.
const TAG_BYTES: usize = 16;

/// The reason why an object's content is unusable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ContentError {
    /// It is encrypted, and the key is missing or different.
    WrongKey(&'static str),
    /// It is not encrypted, although there is a key.
    Unencrypted,
    /// It is corrupt.
    Corrupt(String),
}

impl ContentError {
    pub(crate) fn corrupt(reason: impl Into<String>) -> Self {
        Self::Corrupt(reason.into())
    }
}

/// Encrypts an object as it is written.
pub(crate) struct Encryptor {
    key: Option<LessSafeKey>,
    /// The object's name.
    name: String,
    /// The number of the chunk being filled.
    number: u64,
    chunk: Vec<u8>,
}

impl Encryptor {
    /// Starts encrypting the object `name`, and writes its header to `out`.
    pub(crate) fn new(key: Option<&Key>, name: &str, out: &mut BytesMut) -> Self {
        let key = key.map(|key| {
            let salt = generate::<[u8; SALT_BYTES]>(&SystemRandom::new());
            let salt = salt.expect("the OS random number generator works").expose();
            let (key, key_check) = key.derive(&salt);
            out.extend_from_slice(&MAGIC);
            out.extend_from_slice(&FORMAT.to_le_bytes());
            out.extend_from_slice(&salt);
            out.extend_from_slice(&key_check);
            key
        });
        Self { key, name: name.to_owned(), number: 0, chunk: Vec::new() }
    }

    /// Consumes the next plaintext bytes, and writes completed chunks to `out`.
    pub(crate) fn push(&mut self, mut input: &[u8], out: &mut BytesMut) {
        if self.key.is_none() {
            out.extend_from_slice(input);
            return;
        }
        while !input.is_empty() {
            // Only now is the full chunk known not to be the last.
            if self.chunk.len() == CHUNK_BYTES {
                self.encrypt_chunk(false, out);
            }
            let remaining = CHUNK_BYTES - self.chunk.len();
            let (taken, rest) = input.split_at(remaining.min(input.len()));
            self.chunk.extend_from_slice(taken);
            input = rest;
        }
    }

    /// Writes the last chunk. Nothing may be pushed afterwards.
    pub(crate) fn finish(&mut self, out: &mut BytesMut) {
        self.encrypt_chunk(true, out);
    }

    fn encrypt_chunk(&mut self, is_last: bool, out: &mut BytesMut) {
        let Some(key) = &self.key else { return };
        let name = Aad::from(self.name.as_bytes());
        let encrypted = key.seal_in_place_append_tag(nonce(self.number, is_last), name, &mut self.chunk);
        encrypted.expect("a chunk is within the AES-GCM size limit");
        out.extend_from_slice(&self.chunk);
        self.chunk.clear();
        self.number += 1;
    }
}

/// Decrypts an object as it is read.
pub(crate) struct Decryptor {
    key: Option<Key>,
    /// The object's name.
    name: String,
    encoding: Encoding,
    /// The number of the next chunk.
    number: u64,
    /// Input that has not been decrypted yet.
    buffer: BytesMut,
}

/// Whether an object is encrypted.
enum Encoding {
    /// Too few bytes have arrived to decide.
    Unknown,
    Plain,
    Encrypted(Box<LessSafeKey>),
}

impl Decryptor {
    /// Starts decrypting the object `name`.
    pub(crate) fn new(key: Option<&Key>, name: &str) -> Self {
        let key = key.cloned();
        let name = name.to_owned();
        Self { key, name, encoding: Encoding::Unknown, number: 0, buffer: BytesMut::new() }
    }

    /// Returns whether the object is known to be plaintext.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self.encoding, Encoding::Plain)
    }

    /// Consumes the next stored bytes, and writes the plaintext of complete chunks to `out`.
    ///
    /// # Errors
    /// [`ContentError`] if the object needs another key, is unencrypted, or is corrupt. The decryptor is
    /// unusable afterwards.
    pub(crate) fn push(&mut self, input: &[u8], out: &mut BytesMut) -> Result<(), ContentError> {
        if self.is_plain() {
            out.extend_from_slice(input);
            return Ok(());
        }

        self.buffer.extend_from_slice(input);
        if matches!(self.encoding, Encoding::Unknown) {
            self.encoding = self.read_header()?;
        }

        match &self.encoding {
            Encoding::Unknown => {}
            Encoding::Plain => out.extend_from_slice(&self.buffer.split()),
            Encoding::Encrypted(key) => {
                // A chunk with nothing after it may be the last.
                while self.buffer.len() > CHUNK_BYTES + TAG_BYTES {
                    let mut chunk = self.buffer.split_to(CHUNK_BYTES + TAG_BYTES);
                    out.extend_from_slice(decrypt_chunk(
                        key,
                        nonce(self.number, false),
                        &self.name,
                        &mut chunk,
                    )?);
                    self.number += 1;
                }
            }
        }
        Ok(())
    }

    /// Decrypts the last chunk, once the whole object has been pushed.
    ///
    /// # Errors
    /// [`ContentError`] if the object is truncated, corrupt or unencrypted.
    pub(crate) fn finish(mut self, out: &mut BytesMut) -> Result<(), ContentError> {
        match &self.encoding {
            Encoding::Unknown if self.buffer.starts_with(&MAGIC) => {
                return Err(ContentError::corrupt("it is truncated"));
            }
            Encoding::Unknown | Encoding::Plain => {
                self.accept_plaintext()?;
                out.extend_from_slice(&self.buffer);
            }
            Encoding::Encrypted(key) => {
                let end = decrypt_chunk(key, nonce(self.number, true), &self.name, &mut self.buffer)?;
                out.extend_from_slice(end);
            }
        }
        Ok(())
    }

    /// Accepts an unencrypted object if the key allows that.
    fn accept_plaintext(&self) -> Result<Encoding, ContentError> {
        let is_allowed = self.key.as_ref().is_none_or(|key| key.allows_unencrypted(&self.name));
        if is_allowed { Ok(Encoding::Plain) } else { Err(ContentError::Unencrypted) }
    }

    /// Detects the encoding, and parses the header once it is complete.
    fn read_header(&mut self) -> Result<Encoding, ContentError> {
        if !MAGIC.starts_with(self.buffer.get(..MAGIC.len()).unwrap_or(&self.buffer)) {
            return self.accept_plaintext();
        }
        if self.buffer.len() < HEADER_BYTES {
            return Ok(Encoding::Unknown);
        }

        let header = self.buffer.split_to(HEADER_BYTES);
        debug_assert!(MAGIC.len() <= header.len());
        let mut rest = header.get(MAGIC.len()..).unwrap_or_default();
        let found = u32::from_le_bytes(take_array(&mut rest));
        if found != FORMAT {
            return Err(unsupported_format(found, FORMAT));
        }

        // The header's check value tells a wrong key from corrupt content.
        let salt: [u8; SALT_BYTES] = take_array(&mut rest);
        let Some(key) = &self.key else {
            return Err(ContentError::WrongKey(
                "it is encrypted, and no key was given; specify the key file",
            ));
        };
        let (key, key_check) = key.derive(&salt);
        if rest != key_check {
            return Err(ContentError::WrongKey(
                "it is encrypted with another key; use the key file that the archive was written with",
            ));
        }
        Ok(Encoding::Encrypted(Box::new(key)))
    }
}

/// Returns the error for an unknown format version.
pub(crate) fn unsupported_format(found: u32, known: u32) -> ContentError {
    let reason = format!(
        "its format version is {found}, but this release only reads up to {known}; if a newer release \
         wrote it, use that release"
    );
    ContentError::Corrupt(reason)
}

/// Takes the next `N` bytes from `part`, which must be long enough.
pub(crate) fn take_array<const N: usize>(part: &mut &[u8]) -> [u8; N] {
    let (bytes, rest) = part.split_first_chunk().expect("the caller has checked the length");
    *part = rest;
    *bytes
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    let (counter, last) = bytes.split_at_mut(NONCE_LEN - 1);
    let (_, counter) = counter.split_at_mut(3);
    counter.copy_from_slice(&number.to_be_bytes());
    last.fill(u8::from(is_last));
    Nonce::assume_unique_for_key(bytes)
}

/// Decrypts a chunk in place.
fn decrypt_chunk<'a>(
    key: &LessSafeKey,
    nonce: Nonce,
    name: &str,
    chunk: &'a mut [u8],
) -> Result<&'a mut [u8], ContentError> {
    let decrypted = key.open_in_place(nonce, Aad::from(name.as_bytes()), chunk);
    decrypted
        .map_err(|_| ContentError::corrupt("a chunk was modified, is missing, or belongs to another object"))
}

#[cfg(test)]
mod tests;
