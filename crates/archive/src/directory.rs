//! Folders that hold archives.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use object_store::local::LocalFileSystem;

/// From this age on, counted from its last write, an unfinished file belongs to nobody any more.
const OLDEST_UPLOAD: Duration = Duration::from_secs(86_400);

/// The folder, which is made if it is missing, for its owner alone; and its full path.
///
/// # Errors
/// Why it can't be used.
pub(crate) fn open(path: &Path) -> Result<(LocalFileSystem, PathBuf), String> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    let path = made.and_then(|()| fs::canonicalize(path));
    let path = path.map_err(|error| format!("opening or making the folder failed: {error}"))?;
    let folder = LocalFileSystem::new_with_prefix(&path).map_err(|error| error.to_string())?;
    Ok((folder.with_fsync(true), path))
}

/// Makes the folder of one archive, unless it is there, and closes it to all but its owner: the
/// target around it may have been there before, and be open to everybody.
///
/// # Errors
/// When the file system refuses.
pub(crate) fn make_private(folder: &Path) -> io::Result<()> {
    if folder.exists() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    // Its name has to last as long as what will be in it.
    folder.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Removes from `folder` the files of objects that were never finished because their process ended. They
/// have the object's name, `#` and a number, and no listing shows them.
///
/// # Errors
/// When the folder can't be read, or a file not removed. A missing folder has none.
pub(crate) fn remove_unfinished(folder: &Path) -> io::Result<()> {
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match fs::read_dir(folder) {
        Err(error) if is_missing(&error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let removed = entry.and_then(|entry| remove_if_abandoned(&entry));
        // Another node may have been quicker.
        if let Err(error) = removed
            && !is_missing(&error)
        {
            return Err(error);
        }
    }
    Ok(())
}

fn remove_if_abandoned(entry: &DirEntry) -> io::Result<()> {
    let name = entry.file_name();
    let number = name.to_str().and_then(|name| name.split_once('#')).map_or("", |(_, number)| number);
    if number.is_empty() || !number.bytes().all(|digit| digit.is_ascii_digit()) {
        return Ok(());
    }
    // One that was written in the future stays until then.
    let age = entry.metadata()?.modified()?.elapsed().unwrap_or_default();
    if age > OLDEST_UPLOAD { fs::remove_file(entry.path()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn a_missing_folder_is_made_for_its_owner_alone() {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("a/b");
        let (_, full) = open(&path).unwrap();
        assert_eq!(fs::metadata(&full).unwrap().permissions().mode() & 0o777, 0o700);
        let file = full.join("file");
        File::create(&file).unwrap();
        assert!(open(&file).is_err());
    }

    #[test]
    fn only_old_unfinished_files_are_removed() {
        let place = tempfile::tempdir().unwrap();
        for name in ["7#1", "7#x", "7", "8#1"] {
            let file = File::create(place.path().join(name)).unwrap();
            if name != "8#1" {
                file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            }
        }
        remove_unfinished(place.path()).unwrap();
        let left = fs::read_dir(place.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut left: Vec<_> = left.map(|name| name.into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left, ["7", "7#x", "8#1"]);
        remove_unfinished(&place.path().join("none")).unwrap();
    }
}
