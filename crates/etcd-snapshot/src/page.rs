//! bbolt's page format: headers, elements and the two meta pages.
//!
//! A database is a sequence of fixed-size pages. A page that needs more space (for a large value) records how
//! many overflow pages follow it. Integers are little-endian, as on every platform that etcd supports.

/// Page size used for writing. When reading, the file's meta page gives the size.
pub(crate) const PAGE_SIZE: usize = 4096;
/// Size of a page header: page id, flags, element count and overflow page count.
pub(crate) const HEADER_BYTES: usize = 16;
/// Size of an element header in a leaf or branch page.
pub(crate) const ELEMENT_BYTES: usize = 16;
/// Size of a bucket's record in its parent: root page and sequence, 64 bits each.
pub(crate) const BUCKET_BYTES: usize = 16;

pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
const META: u16 = 0x04;
pub(crate) const FREELIST: u16 = 0x10;

/// Set on a leaf element whose value is a bucket.
pub(crate) const BUCKET_FLAG: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Size of a meta page's content: the page header plus 64 bytes.
pub(crate) const META_BYTES: usize = HEADER_BYTES + 64;
/// The bytes of a meta page that its checksum covers.
const CHECKED_BYTES: std::ops::Range<usize> = HEADER_BYTES..META_BYTES - 8;

pub(crate) const MIN_PAGE_SIZE: u32 = 1024;
pub(crate) const MAX_PAGE_SIZE: u32 = 65_536;

/// A page header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) id: u64,
    pub(crate) flags: u16,
    pub(crate) count: u16,
    pub(crate) overflow: u32,
}

impl Header {
    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        put(&mut out, 0, &self.id.to_le_bytes());
        put(&mut out, 8, &self.flags.to_le_bytes());
        put(&mut out, 10, &self.count.to_le_bytes());
        put(&mut out, 12, &self.overflow.to_le_bytes());
        out
    }

    /// Returns `None` if `bytes` is too short.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self {
            id: u64_at(bytes, 0)?,
            flags: u16::from_le_bytes(array_at(bytes, 8)?),
            count: u16::from_le_bytes(array_at(bytes, 10)?),
            overflow: u32_at(bytes, 12)?,
        })
    }
}

/// A meta page, which locates the root bucket and the end of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_size: u32,
    /// Root page of the bucket that contains all top-level buckets.
    pub(crate) root: u64,
    /// The freelist page; `u64::MAX` if the database stores no freelist.
    pub(crate) freelist: u64,
    /// The first page id that has never been used.
    pub(crate) high_water: u64,
    /// Transaction id. Of the two meta pages, the one with the higher id is current.
    pub(crate) transaction: u64,
}

impl Meta {
    /// Encodes the start of meta page `id` (0 or 1).
    pub(crate) fn encode(self, id: u64) -> [u8; META_BYTES] {
        let mut out = [0; META_BYTES];
        put(&mut out, 0, &Header { id, flags: META, count: 0, overflow: 0 }.encode());
        put(&mut out, 16, &MAGIC.to_le_bytes());
        put(&mut out, 20, &VERSION.to_le_bytes());
        put(&mut out, 24, &self.page_size.to_le_bytes());
        // Bytes 28..32 are unused flags; 40..48 are the root bucket's sequence.
        put(&mut out, 32, &self.root.to_le_bytes());
        put(&mut out, 48, &self.freelist.to_le_bytes());
        put(&mut out, 56, &self.high_water.to_le_bytes());
        put(&mut out, 64, &self.transaction.to_le_bytes());
        let checksum = fnv_1a(out.get(CHECKED_BYTES).unwrap_or_default());
        put(&mut out, 72, &checksum.to_le_bytes());
        out
    }

    /// Returns `None` unless `bytes` starts with a valid meta page whose checksum matches.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let meta = Self {
            page_size: u32_at(bytes, 24)?,
            root: u64_at(bytes, 32)?,
            freelist: u64_at(bytes, 48)?,
            high_water: u64_at(bytes, 56)?,
            transaction: u64_at(bytes, 64)?,
        };
        let size = meta.page_size;
        let is_valid = Header::decode(bytes)?.flags == META
            && u32_at(bytes, 16)? == MAGIC
            && u32_at(bytes, 20)? == VERSION
            && u64_at(bytes, 72)? == fnv_1a(bytes.get(CHECKED_BYTES)?)
            && (MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&size)
            && size.is_power_of_two();
        is_valid.then_some(meta)
    }
}

/// Encodes a bucket's record in its parent. Root 0 marks an inline bucket, whose only page follows in the
/// record itself.
pub(crate) fn bucket_record(root: u64) -> [u8; BUCKET_BYTES] {
    let mut out = [0; BUCKET_BYTES];
    put(&mut out, 0, &root.to_le_bytes());
    out
}

/// Computes the 64-bit FNV-1a hash.
fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    array_at(bytes, at).map(u32::from_le_bytes)
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    array_at(bytes, at).map(u64::from_le_bytes)
}

/// Copies `field` into `out` at a fixed offset.
fn put(out: &mut [u8], at: usize, field: &[u8]) {
    let slot = out.get_mut(at..at + field.len()).expect("field offsets lie within the record");
    slot.copy_from_slice(field);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv_1a_matches_test_vectors() {
        assert_eq!(fnv_1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv_1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv_1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn meta_page_round_trips_and_detects_bit_flips() {
        let meta = Meta { page_size: 4096, root: 7, freelist: 2, high_water: 8, transaction: 3 };
        let bytes = meta.encode(1);
        assert_eq!(Meta::decode(&bytes), Some(meta));
        for at in CHECKED_BYTES.start..META_BYTES {
            for bit in 0..8 {
                let mut changed = bytes;
                changed[at] ^= 1 << bit;
                assert_eq!(Meta::decode(&changed), None, "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn header_round_trips_and_rejects_short_input() {
        let header = Header { id: 9, flags: LEAF, count: 3, overflow: 70_000 };
        assert_eq!(Header::decode(&header.encode()), Some(header));
        assert_eq!(Header::decode(&header.encode()[..15]), None);
    }
}
