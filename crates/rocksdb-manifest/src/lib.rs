//! Parser for `RocksDB`'s MANIFEST: which files make up a database, and the checksum that `RocksDB` computed
//! when it wrote each.
//!
//! Code that sends or receives a database's files verifies them against the MANIFEST as they stream by
//! ([`StreamVerifier`]), because a transport checksum cannot detect corruption that predates the transfer.
//! Anything the parser does not understand is an error, never a file that is silently skipped. The input is
//! untrusted, and this crate depends on neither `RocksDB` nor the server.

use std::collections::BTreeMap;

mod version_edit;

pub use version_edit::{unmask_crc, varint};

/// The file that names the current MANIFEST.
pub const CURRENT: &str = "CURRENT";
/// File name prefix of a MANIFEST.
const MANIFEST_PREFIX: &str = "MANIFEST-";
/// Maximum size of a streamed MANIFEST: enough for several hundred thousand files.
const MAX_MANIFEST_BYTES: usize = 64 << 20;

/// Error parsing a MANIFEST or verifying a file against it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// A file is corrupt or missing.
    #[error("{file} is corrupt: {reason}")]
    Corrupt {
        /// The file name.
        file: String,
        /// How the corruption shows.
        reason: String,
    },
    /// The file was written by a different release, in an unsupported format.
    #[error("{file} contains {what}, which this release does not support")]
    Unknown {
        /// The file name.
        file: String,
        /// The unsupported feature.
        what: String,
    },
}

impl ManifestError {
    fn corrupt(file: &str, reason: impl Into<String>) -> Self {
        Self::Corrupt { file: file.to_owned(), reason: reason.into() }
    }
}

/// An SST file or a blob file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataFile {
    /// The file name.
    pub name: String,
    /// CRC-32C of the whole file when it was written.
    pub checksum: u32,
}

impl DataFile {
    /// Compares the file's current CRC-32C with the one recorded when it was written.
    ///
    /// # Errors
    /// [`ManifestError::Corrupt`] if they differ.
    pub fn check(&self, checksum: u32) -> Result<(), ManifestError> {
        let written = self.checksum;
        if written == checksum {
            return Ok(());
        }
        let reason = format!("its checksum is {checksum:08x}, but was {written:08x} when it was written");
        Err(ManifestError::corrupt(&self.name, reason))
    }

    /// Finds the single bit flip that would restore the recorded checksum of a file of `length` bytes whose
    /// CRC-32C is now `checksum`. Returns the byte offset and bit mask. Takes about a second for 64 MB.
    ///
    /// A CRC is linear, so the difference of two CRCs determines how far from the end a single flipped bit
    /// is. Other corruption can look like a bit flip, with a probability of up to `length` in 2^28, so the
    /// result must be verified with other checksums.
    pub fn flipped_bit(&self, checksum: u32, length: u64) -> Option<(u64, u8)> {
        /// The Castagnoli polynomial, bit-reversed (RFC 3720, section 12.1).
        const POLYNOMIAL: u32 = 0x82f6_3b78;
        let wanted = self.checksum ^ checksum;
        let mut difference = 1_u32;
        let bit = (0..length * 8).rev().find(|_| {
            difference = (difference >> 1) ^ (POLYNOMIAL * (difference & 1));
            difference == wanted
        })?;
        Some((bit / 8, 1 << (bit % 8)))
    }
}

/// Returns the name of the current MANIFEST, given the content of [`CURRENT`].
///
/// # Errors
/// [`ManifestError::Corrupt`] if the content is not a MANIFEST name.
pub fn manifest_name(current: &[u8]) -> Result<String, ManifestError> {
    if let Some(name) = current.strip_suffix(b"\n")
        && let Ok(name) = std::str::from_utf8(name)
        && let Some(number) = name.strip_prefix(MANIFEST_PREFIX)
        && number.bytes().all(|digit| digit.is_ascii_digit())
    {
        return Ok(name.to_owned());
    }
    Err(ManifestError::corrupt(CURRENT, "it does not name a MANIFEST"))
}

/// Checks the MANIFEST `name` for corruption that a crash cannot explain.
///
/// # Errors
/// [`ManifestError::Corrupt`] if there is any.
pub fn check_manifest(name: &str, manifest: &[u8]) -> Result<(), ManifestError> {
    match version_edit::records(manifest, true) {
        Err(version_edit::ParseError::Corrupt(reason)) => Err(ManifestError::corrupt(name, reason)),
        Ok(_) | Err(version_edit::ParseError::Unknown(_)) => Ok(()),
    }
}

/// Returns the SST and blob files needed to open the database, given the content of the MANIFEST `name`.
///
/// # Errors
/// [`ManifestError::Corrupt`] if the MANIFEST is corrupt; [`ManifestError::Unknown`] if it uses a feature
/// that this release does not support.
pub fn data_files(name: &str, manifest: &[u8]) -> Result<Vec<DataFile>, ManifestError> {
    version_edit::read(manifest).map_err(|error| manifest_error(name, error))
}

/// Returns the random id that `RocksDB` gave the database at its creation, if the MANIFEST `name` records it. Copies of
/// a database have the same id.
///
/// # Errors
/// As for [`data_files`].
pub fn database_id(name: &str, manifest: &[u8]) -> Result<Option<String>, ManifestError> {
    version_edit::database_id(manifest).map_err(|error| manifest_error(name, error))
}

fn manifest_error(name: &str, error: version_edit::ParseError) -> ManifestError {
    match error {
        version_edit::ParseError::Corrupt(reason) => ManifestError::corrupt(name, reason),
        version_edit::ParseError::Unknown(what) => ManifestError::Unknown { file: name.to_owned(), what },
    }
}

/// Verifies a database's files against its MANIFEST as they are streamed, one whole file at a time and in any
/// order.
#[derive(Debug, Default)]
pub struct StreamVerifier {
    checksums: BTreeMap<String, u32>,
    /// Buffered content of `CURRENT` and the MANIFEST files.
    buffered: BTreeMap<String, Vec<u8>>,
    /// The current file's name and its running checksum.
    name: String,
    sum: u32,
}

impl StreamVerifier {
    /// Finishes the previous file and starts a new one.
    pub fn begin(&mut self, name: &str) {
        self.end();
        name.clone_into(&mut self.name);
        if name == CURRENT || name.starts_with(MANIFEST_PREFIX) {
            self.buffered.insert(name.to_owned(), Vec::new());
        }
    }

    /// Adds the next bytes of the current file.
    pub fn add(&mut self, data: &[u8]) {
        self.sum = crc32c::crc32c_append(self.sum, data);
        if let Some(buffered) = self.buffered.get_mut(&self.name) {
            // Keep one extra byte, to detect that the limit was exceeded.
            let remaining = (MAX_MANIFEST_BYTES + 1).saturating_sub(buffered.len());
            buffered.extend_from_slice(data.get(..remaining).unwrap_or(data));
        }
    }

    /// Returns the CRC-32C of the current file so far.
    pub fn checksum(&self) -> u32 {
        self.sum
    }

    /// Adds a file that is not streamed, and whose CRC-32C is known to be `checksum`.
    pub fn add_verified(&mut self, name: &str, checksum: u32) {
        self.checksums.insert(name.to_owned(), checksum);
    }

    fn end(&mut self) {
        let sum = std::mem::take(&mut self.sum);
        if !self.name.is_empty() {
            self.checksums.insert(std::mem::take(&mut self.name), sum);
        }
    }

    /// Verifies all files against the manifest among them; call it after the last file. Files without a
    /// [`CURRENT`] are not a database and are not verified, nor are those whose manifest is too large to buffer.
    ///
    /// # Errors
    /// [`ManifestError::Corrupt`] names a corrupt or missing file. [`ManifestError::Unknown`] if the manifest is not understood.
    pub fn finish(&mut self) -> Result<(), ManifestError> {
        self.end();
        let buffered = std::mem::take(&mut self.buffered);
        let missing = |file: &str| ManifestError::corrupt(file, "it is missing");
        let Some(current) = buffered.get(CURRENT) else { return Ok(()) };
        let name = manifest_name(current)?;
        let manifest = buffered.get(&name).ok_or_else(|| missing(&name))?;
        if manifest.len() > MAX_MANIFEST_BYTES {
            return Ok(());
        }
        for file in data_files(&name, manifest)? {
            let sum = self.checksums.get(&file.name).ok_or_else(|| missing(&file.name))?;
            file.check(*sum)?;
        }
        Ok(())
    }
}
