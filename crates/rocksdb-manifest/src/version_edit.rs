//! The MANIFEST format: a log of version edits in 32 KiB blocks.
//!
//! Records are split into fragments that never cross a block boundary: masked checksum (4 bytes), length (2),
//! type (1) and payload. Each record is one version edit, in which every field starts with a tag and numbers
//! are varints.

use std::collections::{BTreeMap, BTreeSet};

use crate::DataFile;

const BLOCK: usize = 32 * 1024;
const HEADER: usize = 7;
/// The checksum function name that the MANIFEST records for CRC-32C.
const CRC: &[u8] = b"FileChecksumCrc32c";

/// Unmasks a stored checksum. `RocksDB` masks CRCs so that data with embedded CRCs is protected as well as
/// any other data.
pub fn unmask_crc(crc: u32) -> u32 {
    crc.wrapping_sub(0xa282_ead8).rotate_left(15)
}

/// Error parsing a MANIFEST.
#[derive(Debug)]
pub(crate) enum ParseError {
    /// The MANIFEST is corrupt.
    Corrupt(String),
    /// It was written by a different release, in an unsupported format.
    Unknown(String),
}

/// Returns the live files of a MANIFEST, ordered by file number.
pub(crate) fn read(manifest: &[u8]) -> Result<Vec<DataFile>, ParseError> {
    let mut files = Files::default();
    let mut atomic_group = Vec::new();
    for record in records(manifest, false)? {
        let edit = VersionEdit::read(&record)?;
        // The edits of an atomic group take effect only once the last one is present.
        let remaining_in_group = edit.remaining_in_group;
        atomic_group.push(edit);
        if remaining_in_group == 0 {
            for edit in atomic_group.drain(..) {
                files.apply(edit);
            }
        }
    }
    Ok(files.live_files())
}

/// Returns the database id in a MANIFEST, if it has one.
pub(crate) fn database_id(manifest: &[u8]) -> Result<Option<String>, ParseError> {
    for record in records(manifest, false)? {
        if let Some(id) = VersionEdit::read(&record)?.database_id {
            return Ok(Some(id));
        }
    }
    Ok(None)
}

/// Returns the complete records of a MANIFEST. A torn last record is ignored, because it was never committed.
/// With `after_crash`, a later fragment of it may also be present without its start.
pub(crate) fn records(manifest: &[u8], after_crash: bool) -> Result<Vec<Vec<u8>>, ParseError> {
    let mut records = Vec::new();
    let mut record = Vec::new();
    let mut in_record = false;
    for (number, block) in manifest.chunks(BLOCK).enumerate() {
        let mut rest = block;
        // A block's tail that is too short for a header is padding.
        while let Some((header, payload)) = rest.split_first_chunk::<HEADER>() {
            let at = number * BLOCK + block.len() - rest.len();
            let corrupt = |reason: &str| ParseError::Corrupt(format!("{reason} at byte {at}"));

            // Preallocated space that was never written.
            if *header == [0; HEADER] {
                let only_zeros_follow =
                    manifest.get(at..).is_some_and(|rest| rest.iter().all(|byte| *byte == 0));
                return if only_zeros_follow || after_crash {
                    Ok(records)
                } else {
                    Err(corrupt("zero-filled gap"))
                };
            }

            // A fragment may be cut short only by the end of the file. If a part of it matches the checksum, it is
            // complete and its length is corrupt.
            let &[c0, c1, c2, c3, l0, l1, kind] = header;
            let stored = unmask_crc(u32::from_le_bytes([c0, c1, c2, c3]));
            let length = usize::from(u16::from_le_bytes([l0, l1]));
            let seed = crc32c::crc32c(&[kind]);
            let Some((payload, next)) = payload.split_at_checked(length) else {
                let is_last = block.len() < BLOCK;
                return if is_last && !matches_any_prefix(seed, payload, stored) {
                    Ok(records)
                } else {
                    Err(corrupt("invalid record length"))
                };
            };
            if crc32c::crc32c_append(seed, payload) != stored {
                return Err(corrupt("checksum mismatch"));
            }

            // A record is one full fragment, or a first, any number of middle and a last one.
            let (begins, ends) = match kind {
                1 => (true, true),
                2 => (true, false),
                3 => (false, false),
                4 => (false, true),
                other => return Err(ParseError::Unknown(format!("a record of type {other}"))),
            };
            if begins == in_record {
                return Err(corrupt("missing record fragment"));
            }
            record.extend_from_slice(payload);
            in_record = !ends;
            if ends {
                records.push(std::mem::take(&mut record));
            }
            rest = next;
        }
    }
    Ok(records)
}

/// Returns whether some prefix of `payload` matches the checksum, which means that the record is complete and
/// only its length is corrupt.
fn matches_any_prefix(seed: u32, payload: &[u8], stored: u32) -> bool {
    let mut crc = seed;
    // An edit may be empty.
    crc == stored
        || payload.iter().any(|byte| {
            crc = crc32c::crc32c_append(crc, std::slice::from_ref(byte));
            crc == stored
        })
}

/// The relevant fields of an SST file.
#[derive(Debug)]
struct Table {
    number: u64,
    checksum: u32,
    /// Number of the oldest blob file that it references; zero if none.
    oldest_blob_file: u64,
}

/// A blob file, which stores values separately from their keys.
#[derive(Debug)]
struct BlobFile {
    number: u64,
    checksum: u32,
    count: u64,
    /// Number of blobs that no key references any more.
    garbage: u64,
}

/// A version edit: one change to the set of files.
#[derive(Debug, Default)]
struct VersionEdit {
    database_id: Option<String>,
    family: u64,
    is_drop: bool,
    removed: Vec<u64>,
    tables: Vec<Table>,
    blobs: Vec<BlobFile>,
    garbage: Vec<(u64, u64)>,
    /// Number of edits that follow in the same atomic group.
    remaining_in_group: u64,
}

impl VersionEdit {
    fn read(record: &[u8]) -> Result<Self, ParseError> {
        let mut input = Fields(record);
        let mut edit = Self::default();
        while !input.0.is_empty() {
            match input.number()? {
                // Comparator, column family name.
                1 | 201 => drop(input.bytes()?),
                8193 => edit.database_id = Some(String::from_utf8_lossy(input.bytes()?).into_owned()),
                // Log, file, sequence and column family numbers.
                2 | 3 | 4 | 9 | 10 | 203 => drop(input.number()?),
                // Compaction cursor.
                5 => drop((input.number()?, input.bytes()?)),
                6 => {
                    let _level = input.number()?;
                    edit.removed.push(input.number()?);
                }
                103 => edit.tables.push(input.table()?),
                200 => edit.family = input.number()?,
                202 => edit.is_drop = true,
                300 => edit.remaining_in_group = input.number()?,
                400 => edit.blobs.push(input.blob_file()?),
                401 => {
                    let garbage = (input.number()?, input.number()?);
                    let _bytes = input.number()?;
                    input.end()?;
                    edit.garbage.push(garbage);
                }
                // Formats of earlier releases that have no length prefix.
                8194..=8197 => return Err(ParseError::Unknown("a version edit in an old format".to_owned())),
                // Fields that any release may safely ignore.
                tag if tag & (1 << 13) != 0 => drop(input.bytes()?),
                tag => return Err(ParseError::Unknown(format!("a version edit with tag {tag}"))),
            }
        }
        Ok(edit)
    }
}

/// Decodes a varint from the front of `bytes`: seven bits per byte, least significant first. Returns `None`
/// if it is truncated.
pub fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// The unread fields of a record.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn number(&mut self) -> Result<u64, ParseError> {
        varint(&mut self.0).ok_or_else(|| ParseError::Corrupt("truncated field in a record".to_owned()))
    }

    fn bytes(&mut self) -> Result<&'a [u8], ParseError> {
        let length = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        let (bytes, rest) = self
            .0
            .split_at_checked(length)
            .ok_or_else(|| ParseError::Corrupt("truncated field in a record".to_owned()))?;
        self.0 = rest;
        Ok(bytes)
    }

    fn table(&mut self) -> Result<Table, ParseError> {
        let _level = self.number()?;
        let mut table = Table { number: self.number()?, checksum: 0, oldest_blob_file: 0 };
        let _size = self.number()?;
        let _keys = (self.bytes()?, self.bytes()?);
        let _sequences = (self.number()?, self.number()?);

        // Tagged fields follow, up to the terminating tag 1.
        let mut method = <&[u8]>::default();
        let mut checksum = <&[u8]>::default();
        loop {
            match self.number()? {
                1 => break,
                4 => table.oldest_blob_file = Fields(self.bytes()?).number()?,
                7 => checksum = self.bytes()?,
                8 => method = self.bytes()?,
                // The file is in another directory, or has a field that must not be ignored.
                tag if tag & (1 << 6) != 0 => {
                    return Err(ParseError::Unknown(format!("an SST file entry with field {tag}")));
                }
                _ => drop(self.bytes()?),
            }
        }
        table.checksum = known_checksum(method, checksum)?;
        Ok(table)
    }

    fn blob_file(&mut self) -> Result<BlobFile, ParseError> {
        let number = self.number()?;
        let count = self.number()?;
        let _bytes = self.number()?;
        let method = self.bytes()?;
        let checksum = self.bytes()?;
        self.end()?;
        Ok(BlobFile { number, count, garbage: 0, checksum: known_checksum(method, checksum)? })
    }

    /// Skips optional fields that later releases may add to an entry.
    fn end(&mut self) -> Result<(), ParseError> {
        loop {
            match self.number()? {
                0 => return Ok(()),
                tag if tag & (1 << 6) != 0 => {
                    return Err(ParseError::Unknown(format!("a blob file entry with field {tag}")));
                }
                _ => drop(self.bytes()?),
            }
        }
    }
}

fn known_checksum(method: &[u8], checksum: &[u8]) -> Result<u32, ParseError> {
    if method == CRC
        && let Ok(crc) = checksum.try_into()
    {
        return Ok(u32::from_be_bytes(crc));
    }
    Err(ParseError::Unknown("a file without a CRC-32C checksum".to_owned()))
}

/// The set of files at some point in the MANIFEST, by column family.
#[derive(Debug, Default)]
struct Files {
    tables: BTreeMap<u64, BTreeMap<u64, Table>>,
    blobs: BTreeMap<u64, BTreeMap<u64, BlobFile>>,
}

impl Files {
    fn apply(&mut self, edit: VersionEdit) {
        if edit.is_drop {
            self.tables.remove(&edit.family);
            self.blobs.remove(&edit.family);
            return;
        }
        // A table that moves to another level is removed and added at once.
        let tables = self.tables.entry(edit.family).or_default();
        tables.retain(|number, _| !edit.removed.contains(number));
        tables.extend(edit.tables.into_iter().map(|table| (table.number, table)));
        let blobs = self.blobs.entry(edit.family).or_default();
        blobs.extend(edit.blobs.into_iter().map(|file| (file.number, file)));
        for (number, garbage) in edit.garbage {
            if let Some(file) = blobs.get_mut(&number) {
                file.garbage += garbage;
            }
        }
    }

    /// Returns the live files. Blob files that no SST file references are already deleted, or about to be.
    fn live_files(self) -> Vec<DataFile> {
        let mut needed = BTreeMap::new();
        for (family, blobs) in self.blobs {
            let tables = self.tables.get(&family).into_iter().flat_map(BTreeMap::values);
            let linked: BTreeSet<_> = tables.map(|table| table.oldest_blob_file).filter(|n| *n > 0).collect();
            let Some(oldest) = linked.first() else { continue };
            let in_use = blobs.into_values().filter(|file| {
                file.number >= *oldest && (linked.contains(&file.number) || file.garbage < file.count)
            });
            needed.extend(in_use.map(|file| (file.number, (".blob", file.checksum))));
        }
        let tables = self.tables.into_values().flat_map(BTreeMap::into_values);
        needed.extend(tables.map(|table| (table.number, (".sst", table.checksum))));
        let file = |(number, (end, checksum))| DataFile { name: format!("{number:06}{end}"), checksum };
        needed.into_iter().map(file).collect()
    }
}
