//! The single file from which a state is restored. One that gzip has packed is unpacked among temporary
//! files, because snapshots are not read from front to back. Other formats are refused with their command.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use flate2::read::MultiGzDecoder;
use kvorum_etcd_snapshot::Packing;

use super::report::{Failure, unusable};
use super::staging_dir::Site;

/// A file that is not packed, or no longer. It shows itself by the name that was given.
#[derive(derive_more::Display)]
#[display("{name}")]
pub(super) struct Input {
    name: String,
    /// The file to read.
    pub(super) path: PathBuf,
    /// Holds the unpacked file, which goes with it.
    _site: Option<Site>,
}

impl Input {
    /// Opens the file `name`, and unpacks it if gzip has packed it.
    ///
    /// # Errors
    /// When it can't be read or unpacked, or is packed in another way.
    pub(super) fn open(name: &str) -> Result<Self, Failure> {
        let open = |path: &PathBuf| {
            File::open(path).map_err(|error| unusable(format!("cannot read {name}: {error}")))
        };
        let (mut path, mut site) = (PathBuf::from(name), None);
        let mut file = open(&path)?;
        if Packing::of(&file) == Some(Packing::GZIP) {
            path = site.insert(Site::temporary()?).state().join(path.file_stem().unwrap_or_default());
            let copied =
                File::create(&path).and_then(|mut to| io::copy(&mut MultiGzDecoder::new(&file), &mut to));
            copied.map_err(|error| {
                unusable(format!("cannot unpack {name} into {}: {error}", path.display())).hint(
                    "take another copy if it is damaged; if room is short, name another folder in TMPDIR",
                )
            })?;
            file = open(&path)?;
        }
        let Some(Packing { name: format, command, .. }) = Packing::of(&file) else {
            return Ok(Self { name: name.to_owned(), path, _site: site });
        };
        let hint = format!("unpack it first: `{command} {name}`");
        Err(unusable(format!("{name} is packed by {format}")).hint(hint))
    }
}
