//! The rules that map a directory's files to keys and back: a key is a prefix followed by a relative path.
//!
//! `apply` and `export --dir` share them, so that each reads exactly what the other writes.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// Linux's limit on the name of a file.
const MAX_NAME_BYTES: usize = 255;

/// Returns whether a directory entry holds no keys: it belongs to Git, or starts with `..` like the internals of a
/// mounted `ConfigMap`. Some file systems ignore case, so `.GIT` is Git's too.
pub(crate) fn is_skipped(name: &OsStr) -> bool {
    name.eq_ignore_ascii_case(".git") || name.as_bytes().starts_with(b"..")
}

/// Rejects a symbolic link that leaves the canonical path `root`, or enters `.git`. Anyone who can commit a link could
/// otherwise read or replace the credentials of a job that works on the checkout.
pub(crate) fn check_link(link: &Path, root: &Path) -> io::Result<()> {
    match link.canonicalize()?.strip_prefix(root) {
        Ok(inside) if inside.iter().all(|name| name != ".git") => Ok(()),
        Ok(_) => Err(io::Error::other("it is a symbolic link into .git")),
        Err(_) => Err(io::Error::other(format!("it is a symbolic link out of {}", root.display()))),
    }
}

/// Applies [`check_link`] to the links in a path under the working directory, which may come from a commit too.
pub(crate) fn check_directory(directory: &Path) -> Result<(), Failure> {
    if directory.is_absolute() || directory.starts_with("..") {
        return Ok(());
    }

    // Without its components, a trailing slash would hide a link.
    let directory: PathBuf = directory.components().collect();
    for link in directory.ancestors().filter(|path| path.is_symlink()) {
        Path::new(".").canonicalize().and_then(|root| check_link(link, &root)).map_err(|error| {
            Failure::cannot_read(link, error).hint("if that is intended, give an absolute path")
        })?;
    }
    Ok(())
}

/// Returns the path for the part of a key after the prefix. It stays inside any directory that it is joined to.
///
/// # Errors
/// The reason why no file maps to this key.
pub(crate) fn relative_path(suffix: &[u8]) -> Result<&Path, &'static str> {
    match suffix {
        [] => return Err("it equals the prefix"),
        [b'/', ..] => return Err("a slash follows the prefix"),
        [.., b'/'] => return Err("it ends in a slash"),
        _ => {}
    }

    for name in suffix.split(|byte| *byte == b'/') {
        match name {
            b"" => return Err("it has two slashes in a row"),
            b"." | b".." => return Err("a part of it is . or .."),
            _ if name.contains(&0) => return Err("it contains a NUL byte"),
            _ if name.len() > MAX_NAME_BYTES => return Err("a part of it is longer than 255 bytes"),
            _ if is_skipped(OsStr::from_bytes(name)) => return Err("a part of it is .git or starts with .."),
            _ => {}
        }
    }
    Ok(Path::new(OsStr::from_bytes(suffix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_keeps_the_bytes_of_a_key() {
        let longest = "x".repeat(MAX_NAME_BYTES);
        let texts = ["a", "a/b.c", ".env", ".gitignore", "a..b/c..", "-x y\n\\", longest.as_str()];
        for suffix in texts.map(str::as_bytes).into_iter().chain([b"\xff/\xfe".as_slice()]) {
            assert_eq!(relative_path(suffix).unwrap().as_os_str().as_bytes(), suffix);
        }
    }

    #[test]
    fn relative_path_rejects_keys_that_no_file_maps_to() {
        let too_long = "x".repeat(MAX_NAME_BYTES + 1);
        let malformed = ["", "/a", "a/", "a//b", ".", "a/./b", "../a", "a/..", "a\0", too_long.as_str()];
        let skipped = [".git/hooks/pre-commit", "a/.git", ".GIT/config", "..data/a"];
        for suffix in malformed.into_iter().chain(skipped) {
            assert!(relative_path(suffix.as_bytes()).is_err(), "{suffix:?}");
        }
    }
}
