//! Flips bits in a file of a node's data directory, to simulate bit rot.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kvorum_harness::rng::SeededRng;

/// Number of trailing WAL bytes that certainly belong to the last write.
const WAL_TAIL_BYTES: u64 = 12;

/// A kind of file in a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileKind {
    /// An SST file of the Raft log.
    LogTable,
    /// A WAL of the Raft log, excluding its tail, so that later records prove the corruption.
    LogWal,
    /// The last batch in the newest WAL of the Raft log, which may contain the vote.
    LogWalTail,
    /// `CURRENT` or a MANIFEST of the Raft log's database.
    LogManifest,
    /// An SST file of the state machine.
    StateTable,
    /// A blob file (large values) of the state machine.
    StateBlob,
    /// `CURRENT` or a MANIFEST of the state machine.
    StateManifest,
    /// A snapshot file that is not shared with the state machine.
    Snapshot,
    /// A small metadata file next to the databases.
    Metadata,
}

impl FileKind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::LogTable,
        Self::LogWal,
        Self::LogWalTail,
        Self::LogManifest,
        Self::StateTable,
        Self::StateBlob,
        Self::StateManifest,
        Self::Snapshot,
        Self::Metadata,
    ];

    /// Returns the directories and name patterns of this kind's files.
    fn search(self, data: &Path) -> Result<(Vec<PathBuf>, &'static [NamePattern])> {
        let log = || vec![data.join("log")];
        Ok(match self {
            Self::LogTable => (log(), &[NamePattern("", ".sst")]),
            Self::LogWal | Self::LogWalTail => (log(), &[NamePattern("", ".log")]),
            Self::LogManifest => (log(), MANIFEST_FILES),
            Self::StateTable => (subdirs(&data.join("state"))?, &[NamePattern("", ".sst")]),
            Self::StateBlob => (subdirs(&data.join("state"))?, &[NamePattern("", ".blob")]),
            Self::StateManifest => {
                let state = data.join("state");
                ([subdirs(&state)?, vec![state]].concat(), MANIFEST_FILES)
            }
            Self::Snapshot => (subdirs(&data.join("snapshots"))?, MANIFEST_FILES),
            Self::Metadata => (
                vec![data.to_owned()],
                &[
                    NamePattern("membership.json", ""),
                    NamePattern("peer-key", ""),
                    NamePattern("revision-times", ""),
                ],
            ),
        })
    }

    /// Returns the half-open range of bytes that may be flipped.
    fn byte_range(self, length: u64) -> (u64, u64) {
        match self {
            Self::LogWal => (0, (length / 4 * 3).max(1)),
            Self::LogWalTail => (length.saturating_sub(WAL_TAIL_BYTES), length),
            Self::LogTable
            | Self::LogManifest
            | Self::StateTable
            | Self::StateBlob
            | Self::StateManifest
            | Self::Snapshot
            | Self::Metadata => (0, length),
        }
    }
}

/// A file name pattern: prefix and suffix.
struct NamePattern(&'static str, &'static str);

const MANIFEST_FILES: &[NamePattern] = &[NamePattern("CURRENT", ""), NamePattern("MANIFEST-", "")];

/// Flips `bits` bits in one file of the given kind, or of another kind if there is none. Returns a
/// description, or `None` if there is no file to corrupt.
pub fn flip(data: &Path, file_kind: FileKind, seed: u64, bits: usize) -> Result<Option<String>> {
    let file_kinds = [file_kind, FileKind::StateTable, FileKind::LogTable, FileKind::LogWal];
    let found = file_kinds
        .into_iter()
        .map(|file_kind| Ok((file_kind, list_files(data, file_kind)?)))
        .collect::<Result<Vec<_>>>()?;
    let Some((file_kind, files)) = found.iter().find(|(_, files)| !files.is_empty()) else { return Ok(None) };
    let mut rng = SeededRng::new(seed);
    // The tail of the log is in the newest WAL.
    let newest = files.last().filter(|_| *file_kind == FileKind::LogWalTail);
    let path = newest.unwrap_or_else(|| pick_file(files, &mut rng));
    let context = || format!("corrupting {}", path.display());
    let file = File::options().read(true).write(true).open(path).with_context(context)?;
    let length = file.metadata().with_context(context)?.len();
    let (from, to) = file_kind.byte_range(length);
    let mut flipped = Vec::new();
    for _ in 0..bits {
        let at = from + rng.below((to - from).max(1) as usize) as u64;
        let bit = rng.below(8);
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).with_context(context)?;
        let [old] = byte;
        file.write_all_at(&[old ^ (1 << bit)], at).with_context(context)?;
        flipped.push(format!("{at}.{bit}"));
    }
    file.sync_all().with_context(context)?;
    let inside = path.strip_prefix(data).unwrap_or(path).display();
    let bits = if bits == 1 { "bit" } else { "bits" };
    Ok(Some(format!("{bits} {} of {inside} ({length} bytes)", flipped.join(", "))))
}

/// Picks a file. Half of the time all files are equally likely, so that small ones are covered; otherwise
/// they are weighted by size, as on a real disk.
fn pick_file<'f>(files: &'f [PathBuf], rng: &mut SeededRng) -> &'f PathBuf {
    let any = rng.pick(files);
    let lengths =
        || files.iter().map(|path| fs::metadata(path).map_or(0, |metadata| metadata.len() as usize));
    if rng.chance(50) {
        return any;
    }
    let mut at = rng.below(lengths().sum::<usize>().max(1));
    let by_byte = files.iter().zip(lengths()).find(|(_, length)| {
        let is_here = at < *length;
        at = at.saturating_sub(*length);
        is_here
    });
    by_byte.map_or(any, |(path, _)| path)
}

/// Returns the non-empty files of a kind, sorted.
fn list_files(data: &Path, file_kind: FileKind) -> Result<Vec<PathBuf>> {
    let (dirs, names) = file_kind.search(data)?;
    let mut files = Vec::new();
    for dir in dirs {
        files.extend(entries(&dir)?.into_iter().filter(|path| {
            let is_non_empty =
                || fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
            let file = path.file_name().map_or_default(|name| name.to_string_lossy());
            names.iter().any(|NamePattern(from, to)| file.starts_with(from) && file.ends_with(to))
                && is_non_empty()
        }));
    }
    files.sort();
    Ok(files)
}

fn subdirs(dir: &Path) -> Result<Vec<PathBuf>> {
    Ok(entries(dir)?.into_iter().filter(|path| path.is_dir()).collect())
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let context = || format!("listing {}", dir.display());
    let list = match fs::read_dir(dir) {
        Ok(list) => list,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(context),
    };
    list.map(|entry| entry.map(|entry| entry.path()).with_context(context)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files of a data directory, each with the kind that selects it.
    const FILES: [(&str, Option<FileKind>); 9] = [
        ("log/000001.sst", Some(FileKind::LogTable)),
        ("log/000002.log", Some(FileKind::LogWal)),
        ("log/MANIFEST-000003", Some(FileKind::LogManifest)),
        ("log/LOG", None),
        ("state/gen-000001/000003.sst", Some(FileKind::StateTable)),
        ("state/gen-000001/000004.blob", Some(FileKind::StateBlob)),
        ("state/CURRENT", Some(FileKind::StateManifest)),
        ("snapshots/1/MANIFEST-000005", Some(FileKind::Snapshot)),
        ("revision-times", Some(FileKind::Metadata)),
    ];
    const LENGTH: usize = 5_000;

    fn flipped(path: &Path) -> Vec<usize> {
        let content = fs::read(path).unwrap();
        let bits = |(offset, byte): (usize, &u8)| vec![offset; byte.count_ones() as usize];
        content.iter().enumerate().flat_map(bits).collect()
    }

    #[test]
    fn flip_corrupts_requested_bits_in_requested_kind() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        for path in ["log", "state/gen-000001", "snapshots/1"] {
            fs::create_dir_all(data.join(path)).unwrap();
        }
        for file_kind in FileKind::ALL {
            for (file, _) in FILES {
                fs::write(data.join(file), vec![0; LENGTH]).unwrap();
            }
            let description = flip(data, file_kind, 3, 4).unwrap().unwrap();
            // The WAL's tail is in the same file as the rest of it.
            let kind = if file_kind == FileKind::LogWalTail { FileKind::LogWal } else { file_kind };
            for (file, selected_by) in FILES {
                let flipped = flipped(&data.join(file));
                assert_eq!(
                    flipped.len(),
                    if selected_by == Some(kind) { 4 } else { 0 },
                    "{file_kind:?} {file}"
                );
                assert_eq!(description.contains(file), selected_by == Some(kind), "{description}");
                let is_at_end = flipped.iter().all(|at| *at >= LENGTH - WAL_TAIL_BYTES as usize);
                assert!(file_kind != FileKind::LogWalTail || is_at_end, "{flipped:?}");
                assert!(
                    file_kind != FileKind::LogWal || flipped.iter().all(|at| *at < LENGTH / 4 * 3),
                    "{flipped:?}"
                );
            }
        }
        fs::write(data.join("log/000001.sst"), b"").unwrap();
        let description = flip(data, FileKind::LogTable, 3, 4).unwrap().unwrap();
        assert!(
            description.contains("000003.sst"),
            "an empty file cannot be corrupted, so another kind is used: {description}"
        );
        for (file, _) in FILES {
            fs::write(data.join(file), b"").unwrap();
        }
        assert_eq!(flip(data, FileKind::LogTable, 3, 4).unwrap(), None);
    }
}
