//! The key with which an archive is sealed.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use ring::hkdf::{HKDF_SHA256, KeyType, Salt};

use crate::position::Stored;
use crate::segment::hex;

/// The bytes of a key.
const KEY_BYTES: usize = 32;
/// More than a file with a key has.
const MOST_FILE_BYTES: u64 = 1 << 10;
/// The uses of the key, which give different bytes.
const TO_SEAL: &[u8] = b"kvorum archive: seal";
const TO_PROVE: &[u8] = b"kvorum archive: prove";
/// The salt of fingerprints. Objects have random salts.
const FINGERPRINT_SALT: &[u8] = b"kvorum archive: fingerprint";

/// The bytes by which a key is told from another one.
pub(crate) const PROOF_BYTES: usize = 16;

/// The key with which objects are sealed; its `Debug` shows nothing of it.
#[derive(Clone)]
pub struct Key {
    secret: [u8; KEY_BYTES],
    /// Up to this time, in milliseconds of Unix time, bases and segments need no seal.
    unsealed_until_ms: Option<u64>,
}

/// Why a file gives no key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// It can't be read.
    #[error("reading the key file {} failed: {error}", .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        error: io::Error,
    },
    /// It holds something else.
    #[error(
        "{} holds no key, which is 64 hexadecimal digits; `openssl rand -hex 32` makes one",
        .path.display()
    )]
    NoKey {
        /// The file.
        path: PathBuf,
    },
}

impl Key {
    /// Reads the key from a file with 64 hexadecimal digits, as `openssl rand -hex 32` makes them.
    ///
    /// # Errors
    /// When the file can't be read, or holds something else.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        let mut text = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MOST_FILE_BYTES).read_to_end(&mut text));
        read.map_err(|error| KeyError::Unreadable { path: path.to_owned(), error })?;
        let secret = str::from_utf8(&text).ok().and_then(|text| bytes_of(text.trim()));
        let secret = secret.ok_or_else(|| KeyError::NoKey { path: path.to_owned() })?;
        Ok(Self { secret, unsealed_until_ms: None })
    }

    /// The same key for an archive that had none until `time_ms`, in milliseconds of Unix time. Bases and
    /// segments that are named by that time or an earlier one are then read without a seal too, although
    /// anybody who can write to the target may have made them.
    #[must_use]
    pub fn unsealed_until(self, time_ms: Option<u64>) -> Self {
        Self { unsealed_until_ms: time_ms, ..self }
    }

    /// Returns 16 hexadecimal digits that identify the key and reveal nothing about it.
    pub fn fingerprint(&self) -> String {
        let (_, proof) = self.derive(FINGERPRINT_SALT);
        hex(proof.split_at(8).0)
    }

    /// Whether the object with this name may be without a seal.
    pub(crate) fn excuses(&self, name: &str) -> bool {
        let named = name.rsplit('/').next().and_then(|name| Stored::of_name(name, 0));
        named.zip(self.unsealed_until_ms).is_some_and(|(named, until_ms)| named.begin.time_ms <= until_ms)
    }

    /// A key of these bytes.
    #[cfg(test)]
    pub(crate) fn of(byte: u8) -> Self {
        Self { secret: [byte; KEY_BYTES], unsealed_until_ms: None }
    }

    /// The key of the one object with this salt, and the bytes that tell that it was made of this key. They
    /// tell nothing else.
    pub(crate) fn derive(&self, salt: &[u8]) -> (LessSafeKey, [u8; PROOF_BYTES]) {
        let derived = Salt::new(HKDF_SHA256, salt).extract(&self.secret);
        let key = derived.expand(&[TO_SEAL], &AES_256_GCM).expect("HKDF gives as many bytes as a key has");
        let mut proof = [0; PROOF_BYTES];
        let proven = derived.expand(&[TO_PROVE], Proof).and_then(|bytes| bytes.fill(&mut proof));
        proven.expect("HKDF gives as many bytes as a proof has");
        (LessSafeKey::new(UnboundKey::from(key)), proof)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

struct Proof;

impl KeyType for Proof {
    fn len(&self) -> usize {
        PROOF_BYTES
    }
}

/// The bytes that 64 hexadecimal digits stand for.
fn bytes_of(digits: &str) -> Option<[u8; KEY_BYTES]> {
    // Numbers may have a sign, which is no digit.
    if digits.len() != 2 * KEY_BYTES || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mut bytes = [0; KEY_BYTES];
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_key_is_read_from_64_digits_alone_and_never_shown() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            Key::read(&path)
        };
        let digits = "0123456789abcdefABCDEF9876543210".repeat(2);
        let key = read(&format!("{digits}\n")).unwrap();
        assert_eq!(key.secret[..4], [0x01, 0x23, 0x45, 0x67]);
        assert_eq!(format!("{key:?}"), "Key");
        for other in ["", &digits[1..], &format!("{digits}0"), &digits.replacen('0', "+", 1)] {
            assert!(matches!(read(other), Err(KeyError::NoKey { .. })), "{other}");
        }
        let missing = Key::read(&folder.path().join("none")).unwrap_err().to_string();
        assert!(missing.contains("none"), "{missing}");
    }
}
