//! Sealing: an object that nobody without the key can read, or change unnoticed.
//!
//! A sealed object is a head and chunks, each encrypted and signed by AES-256-GCM under a key that only this
//! object has. The number of a chunk and whether it is the last one are in its nonce, and the object's name,
//! which begins with its cluster's id, is signed with each. So chunks that are missing, doubled or in another
//! place are found, and so is an object that lies under another's name, or in another cluster's archive.
//!
//! Without a key a [`Sealer`] and an [`Opener`] pass everything on as it is. With one, an object that is not
//! sealed is refused: anybody who can write to the target may have made it.

use bytes::BytesMut;
use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::rand::{SystemRandom, generate};

use crate::key::{Key, PROOF_BYTES};

/// The first bytes of a sealed object.
const MAGIC: [u8; 8] = *b"KVSEALED";
/// The format version that this release writes, and the highest that it reads.
const FORMAT: u32 = 1;
const FORMAT_BYTES: usize = 4;
const SALT_BYTES: usize = 32;
/// The bytes before the first chunk: magic, format version, salt and proof of the key.
const HEAD_BYTES: usize = MAGIC.len() + FORMAT_BYTES + SALT_BYTES + PROOF_BYTES;
/// The bytes of a chunk before it is sealed; the last one has what is left, which may be nothing.
const CHUNK_BYTES: usize = 64 << 10;
/// The bytes by which sealing makes a chunk longer.
const TAG_BYTES: usize = 16;

/// Why the content of an object can't be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It is sealed, and not with the key that is there.
    Sealed(&'static str),
    /// It is not sealed, and there is a key.
    Unsealed,
    /// It is not as it was written.
    Damaged(String),
}

impl Fault {
    pub(crate) fn damaged(reason: impl Into<String>) -> Self {
        Self::Damaged(reason.into())
    }
}

/// Seals an object while it is written.
pub(crate) struct Sealer {
    key: Option<LessSafeKey>,
    /// The object.
    name: String,
    /// The number of the chunk in the making.
    number: u64,
    chunk: Vec<u8>,
}

impl Sealer {
    /// Begins the object with this name in `out`.
    pub(crate) fn new(key: Option<&Key>, name: &str, out: &mut BytesMut) -> Self {
        let key = key.map(|key| {
            let salt = generate::<[u8; SALT_BYTES]>(&SystemRandom::new());
            let salt = salt.expect("the system has random numbers").expose();
            let (key, proof) = key.derive(&salt);
            out.extend_from_slice(&MAGIC);
            out.extend_from_slice(&FORMAT.to_le_bytes());
            out.extend_from_slice(&salt);
            out.extend_from_slice(&proof);
            key
        });
        Self { key, name: name.to_owned(), number: 0, chunk: Vec::new() }
    }

    /// Takes the next bytes of the object, and writes to `out` what is ready.
    pub(crate) fn push(&mut self, mut piece: &[u8], out: &mut BytesMut) {
        if self.key.is_none() {
            out.extend_from_slice(piece);
            return;
        }
        while !piece.is_empty() {
            // Only now it is known that it is not the last one.
            if self.chunk.len() == CHUNK_BYTES {
                self.seal(false, out);
            }
            let room = CHUNK_BYTES - self.chunk.len();
            let (taken, rest) = piece.split_at(room.min(piece.len()));
            self.chunk.extend_from_slice(taken);
            piece = rest;
        }
    }

    /// Writes the end of the object. Nothing may follow.
    pub(crate) fn finish(&mut self, out: &mut BytesMut) {
        self.seal(true, out);
    }

    fn seal(&mut self, is_last: bool, out: &mut BytesMut) {
        let Some(key) = &self.key else { return };
        let name = Aad::from(self.name.as_bytes());
        let sealed = key.seal_in_place_append_tag(nonce(self.number, is_last), name, &mut self.chunk);
        sealed.expect("a chunk is short enough to be sealed");
        out.extend_from_slice(&self.chunk);
        self.chunk.clear();
        self.number += 1;
    }
}

/// Opens an object while it is read.
pub(crate) struct Opener {
    key: Option<Key>,
    /// The object.
    name: String,
    form: Form,
    /// The number of the next chunk.
    number: u64,
    /// The bytes that are not opened yet.
    buffer: BytesMut,
}

/// The form in which an object was written.
enum Form {
    /// Too little of it has come.
    Unknown,
    Plain,
    Sealed(Box<LessSafeKey>),
}

impl Opener {
    /// Begins to read the object with this name.
    pub(crate) fn new(key: Option<&Key>, name: &str) -> Self {
        let (key, name) = (key.cloned(), name.to_owned());
        Self { key, name, form: Form::Unknown, number: 0, buffer: BytesMut::new() }
    }

    /// Whether the rest of the object is its content as it is.
    pub(crate) fn is_plain(&self) -> bool {
        matches!(self.form, Form::Plain)
    }

    /// Takes the next bytes of the object, and writes to `out` what can be opened of them.
    ///
    /// # Errors
    /// When it needs another key, lacks its seal, or is damaged. Nothing that follows is of use then.
    pub(crate) fn push(&mut self, piece: &[u8], out: &mut BytesMut) -> Result<(), Fault> {
        if self.is_plain() {
            out.extend_from_slice(piece);
            return Ok(());
        }
        self.buffer.extend_from_slice(piece);
        if matches!(self.form, Form::Unknown) {
            self.form = self.read_head()?;
        }
        match &self.form {
            Form::Unknown => {}
            Form::Plain => out.extend_from_slice(&self.buffer.split()),
            Form::Sealed(key) => {
                // A chunk with nothing behind it may be the last one.
                while self.buffer.len() > CHUNK_BYTES + TAG_BYTES {
                    let mut chunk = self.buffer.split_to(CHUNK_BYTES + TAG_BYTES);
                    out.extend_from_slice(open(key, nonce(self.number, false), &self.name, &mut chunk)?);
                    self.number += 1;
                }
            }
        }
        Ok(())
    }

    /// Opens the rest, when all of the object has come.
    ///
    /// # Errors
    /// When the end is missing or damaged.
    pub(crate) fn finish(mut self, out: &mut BytesMut) -> Result<(), Fault> {
        match &self.form {
            Form::Unknown if self.buffer.starts_with(&MAGIC) => {
                return Err(Fault::damaged("the rest of it is missing"));
            }
            Form::Unknown | Form::Plain => {
                self.plain()?;
                out.extend_from_slice(&self.buffer);
            }
            Form::Sealed(key) => {
                let end = open(key, nonce(self.number, true), &self.name, &mut self.buffer)?;
                out.extend_from_slice(end);
            }
        }
        Ok(())
    }

    /// The form of an object that has no seal, if it may do without.
    fn plain(&self) -> Result<Form, Fault> {
        let is_excused = self.key.as_ref().is_none_or(|key| key.excuses(&self.name));
        if is_excused { Ok(Form::Plain) } else { Err(Fault::Unsealed) }
    }

    /// The form of the object, once its first bytes have come.
    fn read_head(&mut self) -> Result<Form, Fault> {
        let begun = self.buffer.len().min(MAGIC.len());
        if !MAGIC.starts_with(self.buffer.get(..begun).unwrap_or_default()) {
            return self.plain();
        }
        if self.buffer.len() < HEAD_BYTES {
            return Ok(Form::Unknown);
        }
        let head = self.buffer.split_to(HEAD_BYTES);
        let mut rest = head.get(MAGIC.len()..).unwrap_or_default();
        let found = u32::from_le_bytes(front(&mut rest));
        if found != FORMAT {
            return Err(newer(found, FORMAT));
        }
        let salt: [u8; SALT_BYTES] = front(&mut rest);
        let Some(key) = &self.key else {
            return Err(Fault::Sealed("it is sealed, and no key is given; name the file with the key"));
        };
        let (key, proof) = key.derive(&salt);
        if rest != proof {
            return Err(Fault::Sealed(
                "it is encrypted with another key; use the key file that the archive was written with",
            ));
        }
        Ok(Form::Sealed(Box::new(key)))
    }
}

/// An object of a format version that this release does not know.
pub(crate) fn newer(found: u32, known: u32) -> Fault {
    let reason = format!(
        "its format version is {found}, and this release reads up to {known}; if a newer release has \
         written it, use that one"
    );
    Fault::Damaged(reason)
}

/// Takes the next bytes of a part that is known to have them.
pub(crate) fn front<const N: usize>(part: &mut &[u8]) -> [u8; N] {
    let (bytes, rest) = part.split_first_chunk().expect("a part is read once it is there");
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

/// Opens a chunk in its place.
fn open<'a>(key: &LessSafeKey, nonce: Nonce, name: &str, chunk: &'a mut [u8]) -> Result<&'a mut [u8], Fault> {
    let opened = key.open_in_place(nonce, Aad::from(name.as_bytes()), chunk);
    opened.map_err(|_| Fault::damaged("a part of it was changed, is missing, or belongs to another object"))
}

#[cfg(test)]
mod tests;
