//! Turns bits in a file of a node's data folder, as a bad disk does.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kvorum_rig::rng::Dice;

/// The last bytes of a write-ahead log that certainly belong to what was written last.
const LAST: u64 = 12;

/// A kind of file in a data folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileKind {
    /// A table of the Raft log.
    LogTable,
    /// A write-ahead log of the Raft log, but for its end: what comes after the damage proves it.
    LogAhead,
    /// The last batch in the newest write-ahead log of the Raft log. The vote may be in it.
    LogEnd,
    /// One of the files by which the Raft log's database finds its others.
    LogGuide,
    /// A table of the state.
    StateTable,
    /// Large values of the state.
    StateBlob,
    /// One of the files by which the state is found, and its database finds its others.
    StateGuide,
    /// A file of a snapshot that the state does not share with it.
    Snapshot,
    /// A small file beside the databases.
    Note,
}

impl FileKind {
    /// All of them.
    pub const ALL: [Self; 9] = [
        Self::LogTable,
        Self::LogAhead,
        Self::LogEnd,
        Self::LogGuide,
        Self::StateTable,
        Self::StateBlob,
        Self::StateGuide,
        Self::Snapshot,
        Self::Note,
    ];

    /// The folders of its files, and how names of these begin and end.
    fn search(self, data: &Path) -> Result<(Vec<PathBuf>, &'static [Name])> {
        let log = || vec![data.join("log")];
        Ok(match self {
            Self::LogTable => (log(), &[Name("", ".sst")]),
            Self::LogAhead | Self::LogEnd => (log(), &[Name("", ".log")]),
            Self::LogGuide => (log(), GUIDES),
            Self::StateTable => (folders(&data.join("state"))?, &[Name("", ".sst")]),
            Self::StateBlob => (folders(&data.join("state"))?, &[Name("", ".blob")]),
            Self::StateGuide => {
                let state = data.join("state");
                ([folders(&state)?, vec![state]].concat(), GUIDES)
            }
            Self::Snapshot => (folders(&data.join("snapshots"))?, GUIDES),
            Self::Note => (
                vec![data.to_owned()],
                &[Name("membership.json", ""), Name("peer-key", ""), Name("revision-times", "")],
            ),
        })
    }

    /// The bytes of a file that are meant, from the first to the one behind the last.
    fn part(self, length: u64) -> (u64, u64) {
        match self {
            Self::LogAhead => (0, (length / 4 * 3).max(1)),
            Self::LogEnd => (length.saturating_sub(LAST), length),
            Self::LogTable
            | Self::LogGuide
            | Self::StateTable
            | Self::StateBlob
            | Self::StateGuide
            | Self::Snapshot
            | Self::Note => (0, length),
        }
    }
}

/// The beginning and the end of a file's name.
struct Name(&'static str, &'static str);

const GUIDES: &[Name] = &[Name("CURRENT", ""), Name("MANIFEST-", "")];

/// Turns some bits of one file in a data folder, and says which: of that kind, or of
/// another one if there is none of it. `None` if there is nothing to damage.
pub fn flip(data: &Path, place: FileKind, seed: u64, bits: usize) -> Result<Option<String>> {
    let places = [place, FileKind::StateTable, FileKind::LogTable, FileKind::LogAhead];
    let found =
        places.into_iter().map(|place| Ok((place, files_of(data, place)?))).collect::<Result<Vec<_>>>()?;
    let Some((place, files)) = found.iter().find(|(_, files)| !files.is_empty()) else { return Ok(None) };
    let mut dice = Dice::new(seed);
    // The newest one has the end.
    let newest = files.last().filter(|_| *place == FileKind::LogEnd);
    let path = newest.unwrap_or_else(|| draw(files, &mut dice));
    let what = || format!("damaging {}", path.display());
    let file = File::options().read(true).write(true).open(path).with_context(what)?;
    let length = file.metadata().with_context(what)?.len();
    let (from, to) = place.part(length);
    let mut turned = Vec::new();
    for _ in 0..bits {
        let at = from + dice.below((to - from).max(1) as usize) as u64;
        let bit = dice.below(8);
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).with_context(what)?;
        let [old] = byte;
        file.write_all_at(&[old ^ (1 << bit)], at).with_context(what)?;
        turned.push(format!("{at}.{bit}"));
    }
    file.sync_all().with_context(what)?;
    let inside = path.strip_prefix(data).unwrap_or(path).display();
    let bits = if bits == 1 { "bit" } else { "bits" };
    Ok(Some(format!("{bits} {} of {inside} ({length} bytes)", turned.join(", "))))
}

/// Draws a file: half of the time each is as likely as any other, so that small ones come up, and else each
/// byte is, as on a disk.
fn draw<'f>(files: &'f [PathBuf], dice: &mut Dice) -> &'f PathBuf {
    let any = dice.pick(files);
    let lengths = || files.iter().map(|path| fs::metadata(path).map_or(0, |about| about.len() as usize));
    if dice.chance(50) {
        return any;
    }
    let mut at = dice.below(lengths().sum::<usize>().max(1));
    let by_byte = files.iter().zip(lengths()).find(|(_, length)| {
        let is_here = at < *length;
        at = at.saturating_sub(*length);
        is_here
    });
    by_byte.map_or(any, |(path, _)| path)
}

/// The files of a kind that hold something, sorted.
fn files_of(data: &Path, place: FileKind) -> Result<Vec<PathBuf>> {
    let (folders, names) = place.search(data)?;
    let mut files = Vec::new();
    for folder in folders {
        files.extend(entries(&folder)?.into_iter().filter(|path| {
            let holds_something = || fs::metadata(path).is_ok_and(|about| about.is_file() && about.len() > 0);
            let file = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
            names.iter().any(|Name(from, to)| file.starts_with(from) && file.ends_with(to))
                && holds_something()
        }));
    }
    files.sort();
    Ok(files)
}

fn folders(folder: &Path) -> Result<Vec<PathBuf>> {
    Ok(entries(folder)?.into_iter().filter(|path| path.is_dir()).collect())
}

fn entries(folder: &Path) -> Result<Vec<PathBuf>> {
    let what = || format!("listing {}", folder.display());
    let list = match fs::read_dir(folder) {
        Ok(list) => list,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error).with_context(what),
    };
    list.map(|entry| entry.map(|entry| entry.path()).with_context(what)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files of a data folder, with the place that is struck in each.
    const FILES: [(&str, Option<FileKind>); 9] = [
        ("log/000001.sst", Some(FileKind::LogTable)),
        ("log/000002.log", Some(FileKind::LogAhead)),
        ("log/MANIFEST-000003", Some(FileKind::LogGuide)),
        ("log/LOG", None),
        ("state/gen-000001/000003.sst", Some(FileKind::StateTable)),
        ("state/gen-000001/000004.blob", Some(FileKind::StateBlob)),
        ("state/CURRENT", Some(FileKind::StateGuide)),
        ("snapshots/1/MANIFEST-000005", Some(FileKind::Snapshot)),
        ("revision-times", Some(FileKind::Note)),
    ];
    const LENGTH: usize = 5_000;

    fn turned(path: &Path) -> Vec<usize> {
        let content = fs::read(path).unwrap();
        let bits = |(place, byte): (usize, &u8)| vec![place; byte.count_ones() as usize];
        content.iter().enumerate().flat_map(bits).collect()
    }

    #[test]
    fn the_asked_bits_turn_in_a_file_of_the_asked_kind() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        for path in ["log", "state/gen-000001", "snapshots/1"] {
            fs::create_dir_all(data.join(path)).unwrap();
        }
        for place in FileKind::ALL {
            for (file, _) in FILES {
                fs::write(data.join(file), vec![0; LENGTH]).unwrap();
            }
            let damage = flip(data, place, 3, 4).unwrap().unwrap();
            // The end of the log is in the same file as what comes before it.
            let kind = if place == FileKind::LogEnd { FileKind::LogAhead } else { place };
            for (file, struck) in FILES {
                let turned = turned(&data.join(file));
                assert_eq!(turned.len(), if struck == Some(kind) { 4 } else { 0 }, "{place:?} {file}");
                assert_eq!(damage.contains(file), struck == Some(kind), "{damage}");
                let is_at_end = turned.iter().all(|at| *at >= LENGTH - LAST as usize);
                assert!(place != FileKind::LogEnd || is_at_end, "{turned:?}");
                assert!(
                    place != FileKind::LogAhead || turned.iter().all(|at| *at < LENGTH / 4 * 3),
                    "{turned:?}"
                );
            }
        }
        fs::write(data.join("log/000001.sst"), b"").unwrap();
        let damage = flip(data, FileKind::LogTable, 3, 4).unwrap().unwrap();
        assert!(damage.contains("000003.sst"), "an empty file has no bits, another kind is taken: {damage}");
        for (file, _) in FILES {
            fs::write(data.join(file), b"").unwrap();
        }
        assert_eq!(flip(data, FileKind::LogTable, 3, 4).unwrap(), None);
    }
}
