//! Packed files, known by their first bytes: backup jobs often pack a snapshot before they store it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// A format in which files are packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packing {
    /// The format's name.
    pub name: &'static str,
    /// The command that unpacks it, without the name of the file.
    pub command: &'static str,
    /// The place of `magic` in the file, in bytes.
    offset: u64,
    magic: &'static [u8],
}

impl Packing {
    /// The format of gzip.
    pub const GZIP: Self = Self { name: "gzip", command: "gzip -dk", offset: 0, magic: b"\x1f\x8b" };

    const ALL: [Self; 6] = [
        Self::GZIP,
        Self { name: "zip", command: "unzip", offset: 0, magic: b"PK\x03\x04" },
        Self { name: "zstd", command: "zstd -d", offset: 0, magic: b"\x28\xb5\x2f\xfd" },
        Self { name: "xz", command: "xz -dk", offset: 0, magic: b"\xfd7zXZ\0" },
        Self { name: "bzip2", command: "bzip2 -dk", offset: 0, magic: b"BZh" },
        Self { name: "tar", command: "tar -xf", offset: 257, magic: b"ustar" },
    ];

    /// The format in which `file` is packed; `None` if it is not, or can't be read.
    pub fn of(file: &File) -> Option<Self> {
        Self::ALL.into_iter().find(|packing| {
            let mut found = vec![0; packing.magic.len()];
            file.read_exact_at(&mut found, packing.offset).is_ok() && found == packing.magic
        })
    }
}
