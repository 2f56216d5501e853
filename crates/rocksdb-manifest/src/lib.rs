//! Which files a database consists of, and the checksum that `RocksDB` made of each when it wrote it.
//!
//! Its list of files, the manifest, has both. Whoever passes the files of a database on, or takes them over,
//! holds them against it as they pass by ([`Passing`]): a checksum of the way alone says that damage arrived
//! whole. What this does not understand is an error, and never a file that needs no look. It reads bytes that
//! others bring, and knows neither `RocksDB` nor the server.

use std::collections::BTreeMap;

mod version_edit;

pub use version_edit::{unmasked, varint};

/// The file that names the list which counts.
pub const CURRENT: &str = "CURRENT";
/// The beginning of the names of lists.
const LIST: &str = "MANIFEST-";
/// The most bytes of a list that passes by: enough for some hundred thousand files.
const MOST_LIST_BYTES: usize = 64 << 20;

/// Why the files of a database are no whole one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A file is not what was written, or missing.
    #[error("{file} is damaged: {why}")]
    Damaged {
        /// Its name.
        file: String,
        /// How it shows.
        why: String,
    },
    /// Another release wrote it.
    #[error("{file} has {what}, which this release does not know")]
    Unknown {
        /// The name of the file.
        file: String,
        /// The thing that is not known.
        what: String,
    },
}

impl Fault {
    fn damaged(file: &str, why: impl Into<String>) -> Self {
        Self::Damaged { file: file.to_owned(), why: why.into() }
    }
}

/// A table, or a file of values apart from their keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataFile {
    /// Its name.
    pub name: String,
    /// The CRC-32C of all of it, as it was written.
    pub checksum: u32,
}

impl DataFile {
    /// Holds the CRC-32C of the file as it is now against the one that was made when it was written.
    ///
    /// # Errors
    /// When it is another one.
    pub fn check(&self, checksum: u32) -> Result<(), Fault> {
        let written = self.checksum;
        if written == checksum {
            return Ok(());
        }
        let why = format!("its checksum is {checksum:08x}, and was {written:08x} when it was written");
        Err(Fault::damaged(&self.name, why))
    }

    /// The one bit by which a file of `length` bytes with this CRC-32C would be as it was written: the place of its
    /// byte, and its mask. Takes about a second for 64 MB.
    ///
    /// A CRC is linear, so the difference of two tells how far from the end a single flipped bit is. Other damage can
    /// look like one, with a chance of up to `length` in 2^28: only other checksums prove the answer.
    pub fn flipped_bit(&self, checksum: u32, length: u64) -> Option<(u64, u8)> {
        /// Castagnoli's polynomial, with its lowest power in the highest bit (RFC 3720, section 12.1).
        const POLYNOMIAL: u32 = 0x82f6_3b78;
        let (wanted, mut difference) = (self.checksum ^ checksum, 1_u32);
        let bit = (0..length * 8).rev().find(|_| {
            difference = (difference >> 1) ^ (POLYNOMIAL * (difference & 1));
            difference == wanted
        })?;
        Some((bit / 8, 1 << (bit % 8)))
    }
}

/// The name of the list that counts, by the content of the file [`CURRENT`].
///
/// # Errors
/// When it names none.
pub fn list_name(current: &[u8]) -> Result<String, Fault> {
    let name = current.strip_suffix(b"\n").and_then(|name| std::str::from_utf8(name).ok());
    let number = name.and_then(|name| name.strip_prefix(LIST));
    let is_number = number.is_some_and(|number| number.bytes().all(|digit| digit.is_ascii_digit()));
    let name = name.filter(|_| is_number).ok_or_else(|| Fault::damaged(CURRENT, "it names no list of files"));
    name.map(str::to_owned)
}

/// Refuses the list called `name` if it has damage that no crash leaves.
///
/// # Errors
/// [`Fault::Damaged`] then.
pub fn check_list(name: &str, list: &[u8]) -> Result<(), Fault> {
    match version_edit::records(list, true) {
        Err(version_edit::Fault::Damaged(why)) => Err(Fault::damaged(name, why)),
        Ok(_) | Err(version_edit::Fault::Unknown(_)) => Ok(()),
    }
}

/// The tables and files of values that a start needs, by the content of the list called `name`.
///
/// # Errors
/// When the list is damaged, or has what this release does not understand.
pub fn data_files(name: &str, list: &[u8]) -> Result<Vec<DataFile>, Fault> {
    version_edit::read(list).map_err(|fault| match fault {
        version_edit::Fault::Damaged(why) => Fault::damaged(name, why),
        version_edit::Fault::Unknown(what) => Fault::Unknown { file: name.to_owned(), what },
    })
}

/// The files of a database that pass by one after the other, whole and in any order.
#[derive(Debug, Default)]
pub struct Passing {
    sums: BTreeMap<String, u32>,
    /// The content of the few small files that are read.
    read: BTreeMap<String, Vec<u8>>,
    /// The name of the last file, and its checksum so far.
    name: String,
    sum: u32,
}

impl Passing {
    /// Another file begins, and the one before is whole.
    pub fn begin(&mut self, name: &str) {
        self.end();
        name.clone_into(&mut self.name);
        if name == CURRENT || name.starts_with(LIST) {
            self.read.insert(name.to_owned(), Vec::new());
        }
    }

    /// The next bytes of the file.
    pub fn add(&mut self, data: &[u8]) {
        self.sum = crc32c::crc32c_append(self.sum, data);
        if let Some(read) = self.read.get_mut(&self.name) {
            // One byte too many tells that there was more.
            let room = (MOST_LIST_BYTES + 1).saturating_sub(read.len());
            read.extend_from_slice(data.get(..room).unwrap_or(data));
        }
    }

    fn end(&mut self) {
        let sum = std::mem::take(&mut self.sum);
        if !self.name.is_empty() {
            self.sums.insert(std::mem::take(&mut self.name), sum);
        }
    }

    /// Verifies all files against the manifest among them; call it after the last file. Files without a
    /// [`CURRENT`] are not a database and are not verified, nor are those whose manifest is too large to buffer.
    ///
    /// # Errors
    /// [`Fault::Damaged`] names a corrupt or missing file. [`Fault::Unknown`] if the manifest is not understood.
    pub fn finish(&mut self) -> Result<(), Fault> {
        self.end();
        let read = std::mem::take(&mut self.read);
        let missing = |file: &str| Fault::damaged(file, "it is missing");
        let Some(current) = read.get(CURRENT) else { return Ok(()) };
        let name = list_name(current)?;
        let list = read.get(&name).ok_or_else(|| missing(&name))?;
        if list.len() > MOST_LIST_BYTES {
            return Ok(());
        }
        for file in data_files(&name, list)? {
            let sum = self.sums.get(&file.name).ok_or_else(|| missing(&file.name))?;
            file.check(*sum)?;
        }
        Ok(())
    }
}
