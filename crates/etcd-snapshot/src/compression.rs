//! Detection of compressed and archived files by magic number. Backup jobs often compress a snapshot before
//! storing it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// A compression or archive format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompressionFormat {
    /// The format's name.
    pub name: &'static str,
    /// The command that extracts it, without the file name.
    pub command: &'static str,
    /// Byte offset of `magic` in the file.
    offset: u64,
    magic: &'static [u8],
}

impl CompressionFormat {
    /// The gzip format.
    pub const GZIP: Self = Self { name: "gzip", command: "gzip -dk", offset: 0, magic: b"\x1f\x8b" };

    const ALL: [Self; 6] = [
        Self::GZIP,
        Self { name: "zip", command: "unzip", offset: 0, magic: b"PK\x03\x04" },
        Self { name: "zstd", command: "zstd -d", offset: 0, magic: b"\x28\xb5\x2f\xfd" },
        Self { name: "xz", command: "xz -dk", offset: 0, magic: b"\xfd7zXZ\0" },
        Self { name: "bzip2", command: "bzip2 -dk", offset: 0, magic: b"BZh" },
        Self { name: "tar", command: "tar -xf", offset: 257, magic: b"ustar" },
    ];

    /// Detects the format of `file`. Returns `None` if no format matches or the file cannot be read.
    pub fn detect(file: &File) -> Option<Self> {
        Self::ALL.into_iter().find(|format| {
            let mut found = vec![0; format.magic.len()];
            file.read_exact_at(&mut found, format.offset).is_ok() && found == format.magic
        })
    }
}
