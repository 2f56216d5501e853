//! The list of files itself: a log of changes in blocks of 32 KiB.
//!
//! The blocks are filled with fragments that never cross a block: checksum (4, masked), length (2), type (1)
//! and payload. Each record is one change: numbers are little-endian in groups of 7 bits, and every field
//! begins with its kind.

use std::collections::{BTreeMap, BTreeSet};

use crate::DataFile;

const BLOCK: usize = 32 * 1024;
const HEADER: usize = 7;
/// The name under which the list has such checksums.
const CRC: &[u8] = b"FileChecksumCrc32c";

/// A stored checksum as it was before it was masked, which it is so that data that holds some is checked
/// as well as other data.
pub fn unmasked(crc: u32) -> u32 {
    crc.wrapping_sub(0xa282_ead8).rotate_left(15)
}

/// Why a list can't be used.
#[derive(Debug)]
pub(crate) enum Fault {
    /// It is not what was written.
    Damaged(String),
    /// Another release wrote it.
    Unknown(String),
}

/// The files that a list says are needed, by number.
pub(crate) fn read(list: &[u8]) -> Result<Vec<DataFile>, Fault> {
    let mut files = Files::default();
    let mut together = Vec::new();
    for record in records(list, false)? {
        let edit = Edit::read(&record)?;
        // Some changes count once the last of them is there.
        let missing = edit.missing;
        together.push(edit);
        if missing == 0 {
            together.drain(..).for_each(|edit| files.apply(edit));
        }
    }
    Ok(files.needed())
}

/// The whole records of a list. The last one may be torn: it did not count yet. Only `after_crash` a later
/// part of it may be there without its head.
pub(crate) fn records(list: &[u8], after_crash: bool) -> Result<Vec<Vec<u8>>, Fault> {
    let (mut records, mut record, mut is_within) = (Vec::new(), Vec::new(), false);
    for (number, block) in list.chunks(BLOCK).enumerate() {
        let mut rest = block;
        // An end that is too short for a header is left empty.
        while let Some((header, payload)) = rest.split_first_chunk::<HEADER>() {
            let at = number * BLOCK + block.len() - rest.len();
            let damaged = |why: &str| Fault::Damaged(format!("{why} at byte {at}"));
            // Room for what was never written.
            if *header == [0; HEADER] {
                let is_rest = list.get(at..).is_some_and(|rest| rest.iter().all(|byte| *byte == 0));
                return if is_rest || after_crash { Ok(records) } else { Err(damaged("there is a hole")) };
            }
            let &[c0, c1, c2, c3, l0, l1, kind] = header;
            let stored = unmasked(u32::from_le_bytes([c0, c1, c2, c3]));
            let length = usize::from(u16::from_le_bytes([l0, l1]));
            let seed = crc32c::crc32c(&[kind]);
            let Some((payload, next)) = payload.split_at_checked(length) else {
                let is_last = block.len() < BLOCK;
                return if is_last && !fits_any_length(seed, payload, stored) {
                    Ok(records)
                } else {
                    Err(damaged("a length is wrong"))
                };
            };
            if crc32c::crc32c_append(seed, payload) != stored {
                return Err(damaged("a checksum does not fit"));
            }
            let (begins, ends) = match kind {
                1 => (true, true),
                2 => (true, false),
                3 => (false, false),
                4 => (false, true),
                other => return Err(Fault::Unknown(format!("a record of type {other}"))),
            };
            if begins == is_within {
                return Err(damaged("a part of a record is missing"));
            }
            record.extend_from_slice(payload);
            is_within = !ends;
            if ends {
                records.push(std::mem::take(&mut record));
            }
            rest = next;
        }
    }
    Ok(records)
}

/// Whether a payload is there whole, and only its length is wrong.
fn fits_any_length(seed: u32, payload: &[u8], stored: u32) -> bool {
    let mut crc = seed;
    // A change may say nothing.
    crc == stored
        || payload.iter().any(|byte| {
            crc = crc32c::crc32c_append(crc, std::slice::from_ref(byte));
            crc == stored
        })
}

/// A table, as far as it matters here.
#[derive(Debug)]
struct Table {
    number: u64,
    checksum: u32,
    /// The oldest file of values that it refers to; zero if there is none.
    oldest_values: u64,
}

/// A file of values apart from their keys.
#[derive(Debug)]
struct Values {
    number: u64,
    checksum: u32,
    count: u64,
    /// How many of them no key refers to any more.
    garbage: u64,
}

/// One change of the list.
#[derive(Debug, Default)]
struct Edit {
    family: u64,
    is_drop: bool,
    removed: Vec<u64>,
    tables: Vec<Table>,
    values: Vec<Values>,
    garbage: Vec<(u64, u64)>,
    /// How many changes belong to it that come later.
    missing: u64,
}

impl Edit {
    fn read(record: &[u8]) -> Result<Self, Fault> {
        let mut input = Fields(record);
        let mut edit = Self::default();
        while !input.0.is_empty() {
            match input.number()? {
                // Comparator; names of families; identity.
                1 | 201 | 8193 => drop(input.bytes()?),
                // Numbers of logs, files, sequences, families.
                2 | 3 | 4 | 9 | 10 | 203 => drop(input.number()?),
                // How far a level was merged.
                5 => drop((input.number()?, input.bytes()?)),
                6 => {
                    let _level = input.number()?;
                    edit.removed.push(input.number()?);
                }
                103 => edit.tables.push(input.table()?),
                200 => edit.family = input.number()?,
                202 => edit.is_drop = true,
                300 => edit.missing = input.number()?,
                400 => edit.values.push(input.values()?),
                401 => {
                    let garbage = (input.number()?, input.number()?);
                    let _bytes = input.number()?;
                    input.end()?;
                    edit.garbage.push(garbage);
                }
                // Forms of earlier releases that don't tell their length.
                8194..=8197 => return Err(Fault::Unknown("an old form of a change".to_owned())),
                // Fields that any release may pass over.
                tag if tag & (1 << 13) != 0 => drop(input.bytes()?),
                tag => return Err(Fault::Unknown(format!("a change of kind {tag}"))),
            }
        }
        Ok(edit)
    }
}

/// Takes a number off the front of `bytes`, as the database writes them: seven bits in a byte, the lowest first.
/// `None` if they end within it.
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

/// The fields of a record, of which the first ones were read.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn number(&mut self) -> Result<u64, Fault> {
        varint(&mut self.0).ok_or_else(|| Fault::Damaged("a record ends within a field".to_owned()))
    }

    fn bytes(&mut self) -> Result<&'a [u8], Fault> {
        let length = usize::try_from(self.number()?).unwrap_or(usize::MAX);
        let (bytes, rest) = self
            .0
            .split_at_checked(length)
            .ok_or_else(|| Fault::Damaged("a record ends within a field".to_owned()))?;
        self.0 = rest;
        Ok(bytes)
    }

    fn table(&mut self) -> Result<Table, Fault> {
        let _level = self.number()?;
        let mut table = Table { number: self.number()?, checksum: 0, oldest_values: 0 };
        let _size = self.number()?;
        let _keys = (self.bytes()?, self.bytes()?);
        let _sequences = (self.number()?, self.number()?);
        let (mut method, mut checksum) = (<&[u8]>::default(), <&[u8]>::default());
        loop {
            match self.number()? {
                1 => break,
                4 => table.oldest_values = Fields(self.bytes()?).number()?,
                7 => checksum = self.bytes()?,
                8 => method = self.bytes()?,
                // It lies in another folder, or has what must not be passed over.
                tag if tag & (1 << 6) != 0 => {
                    return Err(Fault::Unknown(format!("a table with the field {tag}")));
                }
                _ => drop(self.bytes()?),
            }
        }
        table.checksum = known_checksum(method, checksum)?;
        Ok(table)
    }

    fn values(&mut self) -> Result<Values, Fault> {
        let (number, count, _bytes) = (self.number()?, self.number()?, self.number()?);
        let (method, checksum) = (self.bytes()?, self.bytes()?);
        self.end()?;
        Ok(Values { number, count, garbage: 0, checksum: known_checksum(method, checksum)? })
    }

    /// Passes over what later releases may add to an entry.
    fn end(&mut self) -> Result<(), Fault> {
        loop {
            match self.number()? {
                0 => return Ok(()),
                tag if tag & (1 << 6) != 0 => {
                    return Err(Fault::Unknown(format!("values with the field {tag}")));
                }
                _ => drop(self.bytes()?),
            }
        }
    }
}

fn known_checksum(method: &[u8], checksum: &[u8]) -> Result<u32, Fault> {
    let crc = checksum.try_into().ok().filter(|_| method == CRC).map(u32::from_be_bytes);
    crc.ok_or_else(|| Fault::Unknown("a file without a CRC-32C checksum".to_owned()))
}

/// All files at some place of the list, by family.
#[derive(Debug, Default)]
struct Files {
    tables: BTreeMap<u64, BTreeMap<u64, Table>>,
    values: BTreeMap<u64, BTreeMap<u64, Values>>,
}

impl Files {
    fn apply(&mut self, edit: Edit) {
        if edit.is_drop {
            self.tables.remove(&edit.family);
            self.values.remove(&edit.family);
            return;
        }
        // A table that moves to another level is removed and added at once.
        let tables = self.tables.entry(edit.family).or_default();
        tables.retain(|number, _| !edit.removed.contains(number));
        tables.extend(edit.tables.into_iter().map(|table| (table.number, table)));
        let values = self.values.entry(edit.family).or_default();
        values.extend(edit.values.into_iter().map(|file| (file.number, file)));
        for (number, garbage) in edit.garbage {
            if let Some(file) = values.get_mut(&number) {
                file.garbage += garbage;
            }
        }
    }

    /// The files of values that no table leads to are gone, or wait to go.
    fn needed(self) -> Vec<DataFile> {
        let mut needed = BTreeMap::new();
        for (family, values) in self.values {
            let tables = self.tables.get(&family).into_iter().flat_map(BTreeMap::values);
            let linked: BTreeSet<_> = tables.map(|table| table.oldest_values).filter(|n| *n > 0).collect();
            let Some(oldest) = linked.first() else { continue };
            let in_use = values.into_values().filter(|file| {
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
