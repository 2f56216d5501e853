//! The input file of a restore. A gzip file is decompressed into a temporary directory, because snapshots
//! need random access. Other compression formats are rejected, with the command that decompresses them.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use flate2::read::MultiGzDecoder;
use kvorum_etcd_snapshot::CompressionFormat;

use super::staging_dir::StagingDir;
use crate::recovery::error::{RecoveryError, source_error};

/// An uncompressed input file. It displays as the name that the user gave.
#[derive(derive_more::Display)]
#[display("{name}")]
pub(super) struct Input {
    name: String,
    /// The file to read.
    pub(super) path: PathBuf,
    /// Holds the decompressed file, which is deleted on drop.
    _staging: Option<StagingDir>,
}

impl Input {
    /// Opens the file `name`, decompressing it if it is gzipped.
    ///
    /// # Errors
    /// [`RecoveryError`] if it cannot be read or decompressed, or uses another compression format.
    pub(super) fn open(name: &str) -> Result<Self, RecoveryError> {
        let open = |path: &PathBuf| {
            File::open(path).map_err(|error| source_error(format!("cannot read {name}: {error}")))
        };
        let mut path = PathBuf::from(name);
        let mut staging = None;
        let mut file = open(&path)?;

        // Decompress into a temporary directory, which lasts as long as the input.
        if CompressionFormat::detect(&file) == Some(CompressionFormat::GZIP) {
            path =
                staging.insert(StagingDir::temporary()?).state().join(path.file_stem().unwrap_or_default());
            let copied =
                File::create(&path).and_then(|mut to| io::copy(&mut MultiGzDecoder::new(&file), &mut to));
            copied.map_err(|error| {
                source_error(format!("cannot decompress {name} into {}: {error}", path.display())).hint(
                    "use another copy if it is corrupt; if the disk is full, set TMPDIR to another directory",
                )
            })?;
            file = open(&path)?;
        }

        let Some(CompressionFormat { name: format, command, .. }) = CompressionFormat::detect(&file) else {
            return Ok(Self { name: name.to_owned(), path, _staging: staging });
        };
        let hint = format!("decompress it first: `{command} {name}`");
        Err(source_error(format!("{name} is compressed with {format}")).hint(hint))
    }
}
