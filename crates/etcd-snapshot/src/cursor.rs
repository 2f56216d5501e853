//! Cursor over one bucket's B+tree in an untrusted bbolt database.
//!
//! For each page, only the element headers or one page size of bytes are kept in memory; longer records are
//! read one at a time. Traversal terminates on any input: depth is limited, pages below the root must not be
//! empty, and keys must ascend, so revisiting a page is an error.

use std::cmp::Ordering;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;

use crate::page::{
    BRANCH, BUCKET_BYTES, BUCKET_FLAG, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF, u32_at, u64_at,
};
use crate::reader::ReadError;

/// Maximum tree depth. Even trees of 1 KiB pages with the longest keys in use stay far below it.
const MAX_DEPTH: usize = 32;
/// Maximum combined size of a key and its value, so that a corrupt length cannot exhaust memory. It is twice
/// the writer's limit, because it protects memory and is not part of the format.
const MAX_RECORD_BYTES: u64 = 1 << 31;
/// The first page after the two meta pages.
const FIRST_PAGE: u64 = 2;

/// A bbolt database file.
#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) file: File,
    pub(crate) page_size: u32,
    /// The first unused page id.
    pub(crate) high_water: u64,
}

/// The root of a bucket's tree.
#[derive(Debug, Clone)]
pub(crate) enum Root {
    Page(u64),
    /// An inline bucket, whose only page is stored in the parent's record.
    Inline(Bytes),
}

impl Root {
    /// Decodes a bucket's record in its parent bucket.
    pub(crate) fn decode(record: &Bytes) -> Option<Self> {
        let root = u64_at(record, 0)?;
        if record.len() < BUCKET_BYTES {
            return None;
        }
        Some(if root == 0 { Self::Inline(record.slice(BUCKET_BYTES..)) } else { Self::Page(root) })
    }
}

/// A key with its value, or with the record of a nested bucket.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) is_bucket: bool,
    /// Id of the containing page, for error messages.
    pub(crate) page: u64,
}

/// A leaf or branch page.
#[derive(Debug)]
struct Page {
    id: u64,
    is_leaf: bool,
    count: u64,
    /// Total size in bytes, including overflow pages.
    extent: u64,
    /// The start of the page, including at least all element headers.
    head: Bytes,
}

fn corrupt(page: u64, reason: &'static str) -> ReadError {
    ReadError::Corrupt { page, reason }
}

fn decode_header(page: u64, head: &[u8]) -> Result<Header, ReadError> {
    Header::decode(head).ok_or_else(|| corrupt(page, "page is too short"))
}

impl Page {
    fn load(database: &Database, id: u64) -> Result<Self, ReadError> {
        let size = u64::from(database.page_size);
        let Some(pages_left) =
            database.high_water.checked_sub(id).filter(|left| *left > 0 && id >= FIRST_PAGE)
        else {
            return Err(corrupt(id, "page id is out of range"));
        };
        // Cannot overflow: `id` is below the high-water mark, and the file holds that many pages.
        let head = database.read(id * size, size)?;
        let header = decode_header(id, &head)?;
        if header.id != id {
            return Err(corrupt(id, "page header has a different id"));
        }
        let pages = u64::from(header.overflow) + 1;
        if pages > pages_left {
            return Err(corrupt(id, "page extends past the end of the database"));
        }
        let mut page = Self::new(id, header, head, pages * size)?;
        let fixed = page.fixed_bytes();
        if fixed > size {
            page.head = database.read(id * size, fixed)?;
        }
        Ok(page)
    }

    fn inline(record: Bytes) -> Result<Self, ReadError> {
        let extent = record.len() as u64;
        Self::new(0, decode_header(0, &record)?, record, extent)
    }

    fn new(id: u64, header: Header, head: Bytes, extent: u64) -> Result<Self, ReadError> {
        let is_leaf = match header.flags {
            LEAF => true,
            BRANCH => false,
            _ => return Err(corrupt(id, "page is neither a leaf nor a branch")),
        };
        let page = Self { id, is_leaf, count: u64::from(header.count), extent, head };
        if page.fixed_bytes() > extent {
            return Err(corrupt(id, "elements extend past the end of the page"));
        }
        Ok(page)
    }

    fn fixed_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + self.count * ELEMENT_BYTES as u64
    }

    /// Returns the offset and header of element `index`.
    fn element(&self, index: u64) -> Option<(u64, &[u8])> {
        if index >= self.count {
            return None;
        }
        let at = HEADER_BYTES + index as usize * ELEMENT_BYTES;
        Some((at as u64, self.head.get(at..at + ELEMENT_BYTES)?))
    }

    /// Returns the child page id of branch element `index`.
    fn child(&self, index: u64) -> Option<u64> {
        self.element(index).and_then(|(_, element)| u64_at(element, 8))
    }

    fn record(&self, database: &Database, index: u64) -> Result<Record, ReadError> {
        let parts = self.element(index).and_then(|(at, element)| {
            let [flags, position, key, value] = [0, 4, 8, 12].map(|field| u32_at(element, field));
            Some((at + u64::from(position?), u64::from(key?), u64::from(value?), flags?))
        });
        let Some((start, key_bytes, value_bytes, flags)) = parts else {
            return Err(corrupt(self.id, "truncated element"));
        };
        let length = key_bytes + value_bytes;
        if start < self.fixed_bytes() || start + length > self.extent {
            return Err(corrupt(self.id, "record is out of bounds"));
        }
        if length > MAX_RECORD_BYTES {
            return Err(corrupt(self.id, "record exceeds the maximum size"));
        }
        let mut record = if start + length <= self.head.len() as u64 {
            self.head.slice(start as usize..(start + length) as usize)
        } else {
            database.read(self.id * u64::from(database.page_size) + start, length)?
        };
        let key = record.split_to(key_bytes as usize);
        Ok(Record { key, value: record, is_bucket: flags & BUCKET_FLAG != 0, page: self.id })
    }
}

impl Database {
    /// Reads `length` bytes at offset `at`. The caller has checked that they lie within the file.
    fn read(&self, at: u64, length: u64) -> io::Result<Bytes> {
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(bytes.into())
    }

    fn root_page(&self, root: &Root) -> Result<Page, ReadError> {
        match root {
            Root::Page(id) => Page::load(self, *id),
            Root::Inline(record) => Page::inline(record.clone()),
        }
    }

    /// Returns the bucket's record with the highest key.
    pub(crate) fn last(&self, root: &Root) -> Result<Option<Record>, ReadError> {
        let mut page = self.root_page(root)?;
        for _ in 0..MAX_DEPTH {
            let Some(last) = page.count.checked_sub(1) else { return Ok(None) };
            if page.is_leaf {
                return page.record(self, last).map(Some);
            }
            let child = page.child(last).ok_or_else(|| corrupt(page.id, "truncated element"))?;
            page = Page::load(self, child)?;
        }
        Err(corrupt(page.id, "tree exceeds the maximum depth"))
    }

    /// Iterates over a bucket's records in ascending key order.
    pub(crate) fn walk<'a>(&'a self, root: &'a Root) -> Walk<'a> {
        Walk { database: self, root: Some(root), path: Vec::new(), last_key: None, is_reversed: false }
    }
}

/// Iterator over a bucket's records. Stops after the first error.
#[derive(Debug)]
pub(crate) struct Walk<'a> {
    database: &'a Database,
    /// `Some` until iteration starts.
    root: Option<&'a Root>,
    /// The pages from the root down, each with the number of its elements that have been visited.
    path: Vec<(Page, u64)>,
    last_key: Option<Bytes>,
    is_reversed: bool,
}

impl Walk<'_> {
    /// Makes a walk that has not started go in descending key order.
    pub(crate) fn reversed(self) -> Self {
        Self { is_reversed: true, ..self }
    }

    fn step(&mut self) -> Result<Option<Record>, ReadError> {
        if let Some(root) = self.root.take() {
            self.path.push((self.database.root_page(root)?, 0));
        }
        // `path` holds the pages from the root down, each with the number of elements already visited.
        while let Some((page, next)) = self.path.last_mut() {
            if *next == page.count {
                self.path.pop();
                continue;
            }
            let index = if self.is_reversed { page.count - 1 - *next } else { *next };
            *next += 1;

            if page.is_leaf {
                let record = page.record(self.database, index)?;
                let order = if self.is_reversed { Ordering::Greater } else { Ordering::Less };
                if self.last_key.as_ref().is_some_and(|last| last.cmp(&record.key) != order) {
                    return Err(corrupt(record.page, "keys are not in ascending order"));
                }
                self.last_key = Some(record.key.clone());
                return Ok(Some(record));
            }

            // Descend. The depth limit also ends a cycle of pages in a corrupt file.
            let child = page.child(index).ok_or_else(|| corrupt(page.id, "truncated element"))?;
            let child = Page::load(self.database, child)?;
            if child.count == 0 {
                return Err(corrupt(child.id, "non-root page is empty"));
            }
            if self.path.len() == MAX_DEPTH {
                return Err(corrupt(child.id, "tree exceeds the maximum depth"));
            }
            self.path.push((child, 0));
        }
        Ok(None)
    }
}

impl Iterator for Walk<'_> {
    type Item = Result<Record, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.path.clear();
        }
        step.transpose()
    }
}
