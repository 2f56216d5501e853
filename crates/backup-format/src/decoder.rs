//! Takes a backup apart as its bytes come, wherever these are cut.

use std::path::{Component, Path};

use kvorum_rocksdb_manifest::Passing;

use crate::{
    CHUNK_BYTES, FORMAT, Header, MAGIC, MOST_HEADER_BYTES, START_BYTES, SUM_BYTES, checksum, chunk_bytes,
};

/// The bytes before a name: its length.
const LENGTH_BYTES: usize = 2;
/// The bytes behind a name: the size of the file.
const SIZE_BYTES: usize = 8;

/// Why something is no whole backup that this release can read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// It does not begin as backups do.
    #[error("this is no backup of a Kvorum cluster")]
    NotBackup,
    /// A newer release has made it.
    #[error("its format version is {found}, and this release reads up to {FORMAT}")]
    Newer {
        /// Its format version.
        found: u32,
    },
    /// It is not as it was made.
    #[error("it is damaged at byte {at}: {why}")]
    Damaged {
        /// The place where the damaged part begins.
        at: u64,
        /// How the damage shows.
        why: &'static str,
    },
    /// It is as it was made, and a file in it was damaged by then.
    #[error("the state in it was damaged before it was made: {0}")]
    Spoiled(kvorum_rocksdb_manifest::Fault),
}

impl Fault {
    /// The way out, for somebody who has this as a file.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::NotBackup => "name a file that `kvorum backup create` has made",
            Self::Newer { .. } => "use the release that has made it, or a newer one",
            Self::Damaged { .. } => "take another copy of it, or another backup",
            Self::Spoiled(_) => "take another backup, and look at the node that has made it: `kvorum status`",
        }
    }
}

/// A part of a backup, in the order in which they come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The header; the first part.
    Header(Header),
    /// A file begins, and its bytes follow.
    File {
        /// Its name, a plain one. Files come in the order of their names.
        name: String,
        /// Its size in bytes.
        size: u64,
    },
    /// The next bytes of the file.
    Data(Vec<u8>),
    /// All files were whole; the last part.
    End,
}

/// Takes a backup apart. It holds one part at a time, and none that is larger than a chunk.
#[derive(Debug)]
pub struct Decoder {
    /// The bytes of the part under way.
    buffer: Vec<u8>,
    /// How many of them tell the next thing about it, or are all of it.
    needed: usize,
    expected: Expected,
    /// The place where the part begins.
    at: u64,
    /// The checksum of the part before.
    sum: u64,
    files: u64,
    /// The name of the last file.
    name: String,
    /// Holds the files against the checksums that were made when they were written.
    passing: Passing,
}

/// The next thing to come.
#[derive(Debug, Clone, Copy)]
enum Expected {
    /// Magic, format version and length of the header.
    Start,
    /// The same with the header behind it.
    Header,
    /// The length of a name.
    Length,
    /// The same with the name and the size of a file, or the end.
    Entry,
    /// A chunk of a file of which so many bytes are left.
    Chunk { left: u64 },
    /// Nothing more.
    Nothing,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            buffer: Vec::new(),
            needed: START_BYTES,
            expected: Expected::Start,
            at: 0,
            sum: 0,
            files: 0,
            name: String::new(),
            passing: Passing::default(),
        }
    }
}

impl Decoder {
    /// Takes bytes from the front of `input` until a part is whole; `None` once nothing is left.
    ///
    /// # Errors
    /// The first fault. Nothing that follows it makes sense any more.
    pub fn next(&mut self, input: &mut &[u8]) -> Result<Option<Part>, Fault> {
        loop {
            if matches!(self.expected, Expected::Nothing) {
                if input.is_empty() {
                    return Ok(None);
                }
                return Err(damaged(self.at, "there is more after its end"));
            }
            let missing = self.needed.saturating_sub(self.buffer.len());
            self.buffer.reserve_exact(missing);
            let (taken, rest) = input.split_at(missing.min(input.len()));
            self.buffer.extend_from_slice(taken);
            *input = rest;
            if self.buffer.len() < self.needed {
                return Ok(None);
            }
            if let Some(part) = self.read()? {
                return Ok(Some(part));
            }
        }
    }

    /// Checks that nothing is missing, when there are no more bytes.
    ///
    /// # Errors
    /// When the end did not come.
    pub fn finish(&self) -> Result<(), Fault> {
        match self.expected {
            Expected::Nothing => Ok(()),
            Expected::Start if !self.buffer.starts_with(&MAGIC) => Err(Fault::NotBackup),
            Expected::Start
            | Expected::Header
            | Expected::Length
            | Expected::Entry
            | Expected::Chunk { .. } => {
                Err(damaged(self.at + self.buffer.len() as u64, "the rest of it is missing"))
            }
        }
    }

    /// The bytes of memory that it takes for a part.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.buffer.capacity()
    }

    fn wait_for(&mut self, expected: Expected, needed: usize) {
        (self.expected, self.needed) = (expected, needed);
    }

    /// Waits for the next chunk of a file, or for what follows the file.
    fn wait_for_chunk(&mut self, left: u64) {
        if left == 0 {
            self.wait_for(Expected::Length, LENGTH_BYTES);
        } else {
            self.wait_for(Expected::Chunk { left }, chunk_bytes(left) + SUM_BYTES);
        }
    }

    /// Reads the part that is whole, or how long it will be.
    fn read(&mut self) -> Result<Option<Part>, Fault> {
        match self.expected {
            Expected::Start => {
                let length = header_bytes(&self.buffer)?;
                self.wait_for(Expected::Header, START_BYTES + length + SUM_BYTES);
                Ok(None)
            }
            Expected::Header => {
                let (at, part) = self.checked()?;
                let json = part.get(START_BYTES..).unwrap_or_default();
                let header =
                    serde_json::from_slice(json).map_err(|_| damaged(at, "its header can't be read"))?;
                self.wait_for(Expected::Length, LENGTH_BYTES);
                Ok(Some(Part::Header(header)))
            }
            Expected::Length => {
                let length = u16::from_le_bytes(front(&mut self.buffer.as_slice()));
                let needed = LENGTH_BYTES + usize::from(length) + SIZE_BYTES + SUM_BYTES;
                self.wait_for(Expected::Entry, needed);
                Ok(None)
            }
            Expected::Entry => {
                let (at, part) = self.checked()?;
                self.entry(at, &part).map(Some)
            }
            Expected::Chunk { left } => {
                let (_, data) = self.checked()?;
                self.passing.add(&data);
                self.wait_for_chunk(left.saturating_sub(data.len() as u64));
                Ok(Some(Part::Data(data)))
            }
            Expected::Nothing => Ok(None),
        }
    }

    /// The part that is whole, without its checksum, and the place where it begins.
    fn checked(&mut self) -> Result<(u64, Vec<u8>), Fault> {
        let at = self.at;
        let mut part = std::mem::take(&mut self.buffer);
        let (content, told) =
            part.split_last_chunk::<SUM_BYTES>().expect("every part ends with its checksum");
        let sum = checksum(self.sum, content);
        if sum != u64::from_le_bytes(*told) {
            return Err(damaged(at, "the checksum does not fit"));
        }
        self.sum = sum;
        self.at += part.len() as u64;
        part.truncate(part.len() - SUM_BYTES);
        Ok((at, part))
    }

    /// A file begins; or, without a name, this is the end, and the size the number of files.
    fn entry(&mut self, at: u64, part: &[u8]) -> Result<Part, Fault> {
        let (name, size) = part.split_last_chunk::<SIZE_BYTES>().expect("an entry ends with a size");
        let size = u64::from_le_bytes(*size);
        let name = name.get(LENGTH_BYTES..).unwrap_or_default();
        if name.is_empty() {
            if size != self.files {
                return Err(damaged(at, "it has another number of files than it says"));
            }
            self.passing.finish().map_err(Fault::Spoiled)?;
            self.wait_for(Expected::Nothing, 0);
            return Ok(Part::End);
        }
        let name = str::from_utf8(name).ok().filter(|name| is_plain(name));
        let name = name.ok_or_else(|| damaged(at, "a file in it has a name that is none"))?;
        // So each stands for one file, without a list of them.
        if name <= self.name.as_str() {
            return Err(damaged(at, "its files are not in order"));
        }
        name.clone_into(&mut self.name);
        self.passing.begin(name);
        self.files += 1;
        self.wait_for_chunk(size);
        Ok(Part::File { name: name.to_owned(), size })
    }
}

fn damaged(at: u64, why: &'static str) -> Fault {
    Fault::Damaged { at, why }
}

/// Takes the next bytes of a part that is known to have them.
fn front<const N: usize>(part: &mut &[u8]) -> [u8; N] {
    let (bytes, rest) = part.split_first_chunk().expect("a part is read once it is there");
    *part = rest;
    *bytes
}

/// The length of the header behind these first bytes.
fn header_bytes(mut start: &[u8]) -> Result<usize, Fault> {
    let magic: [u8; MAGIC.len()] = front(&mut start);
    if magic != MAGIC {
        return Err(Fault::NotBackup);
    }
    let found = u32::from_le_bytes(front(&mut start));
    if found > FORMAT {
        return Err(Fault::Newer { found });
    }
    let length = usize::try_from(u32::from_le_bytes(front(&mut start))).unwrap_or(usize::MAX);
    if found == 0 || length > MOST_HEADER_BYTES {
        return Err(damaged(MAGIC.len() as u64, "its first bytes make no sense"));
    }
    Ok(length)
}

/// Whether a name leads to a file in the folder to which it is joined, and nowhere else.
fn is_plain(name: &str) -> bool {
    let mut parts = Path::new(name).components();
    let (first, second) = (parts.next(), parts.next());
    let is_one = matches!(first, Some(Component::Normal(part)) if part == name) && second.is_none();
    is_one && !name.contains('\0')
}

const _: () = assert!(START_BYTES + MOST_HEADER_BYTES <= CHUNK_BYTES, "a chunk is the largest part");
