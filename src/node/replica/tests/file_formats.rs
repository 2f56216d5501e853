//! Checks that RocksDB writes the file formats that the previous release reads. If an upgrade of RocksDB fails here,
//! see "Rollback" in CONTRIBUTING.md.

use std::fs;
use std::path::Path;

use super::*;

/// The end of an SST file: `format_version` 7 and the magic number of block-based tables.
const SST_END: [u8; 12] = *b"\x07\0\0\0\xf7\xcf\xf4\x85\xb7\x41\xe2\x88";
/// The footer's size in bytes. Its first byte is the checksum type.
const SST_FOOTER_BYTES: usize = 53;
const XXH3: u8 = 4;
/// The start of a blob file: its magic number and version 1.
const BLOB_START: [u8; 8] = *b"\x37\x8f\x24\0\x01\0\0\0";

/// Returns the contents of the files under `dir` whose names satisfy `is_wanted`, and checks that there are some.
fn contents(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<Vec<u8>> {
    let mut paths = vec![dir.to_owned()];
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if is_wanted(path.file_name().unwrap().to_str().unwrap()) {
            found.push(fs::read(path).unwrap());
        }
    }
    assert!(!found.is_empty(), "{} has no such files", dir.display());
    found
}

#[test]
fn log_and_state_are_written_in_the_pinned_formats() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("data");
    // The log is flushed when it is opened again.
    for _ in 0..2 {
        let is_new = !root.exists();
        let start = if is_new { Node::start_single_voter } else { Node::start };
        let node = start(NOWHERE, |config: &mut Config| config.data_dir.clone_from(&root));
        if is_new {
            node.run(node.anonymous().write(Command::put("k", vec![7; 100_000]))).unwrap();
            node.replica.state_machine.flush().unwrap();
        }
    }

    let has_extension = |name: &str, wanted: &str| name.rsplit_once('.').is_some_and(|(_, it)| it == wanted);
    for database in ["log", "state"].map(|name| root.join(name)) {
        for table in contents(&database, |name| has_extension(name, "sst")) {
            let footer = &table[table.len() - SST_FOOTER_BYTES..];
            assert!(footer[0] == XXH3 && footer.ends_with(&SST_END), "{}: {footer:x?}", database.display());
        }

        // This also covers the column families that have no file yet. Nothing is written to the default one.
        for options in contents(&database, |name| name.starts_with("OPTIONS-")) {
            let options = String::from_utf8(options).unwrap();
            let tables = options.split("[TableOptions/BlockBasedTable ").skip(1);
            let tables: Vec<_> = tables.filter(|table| !table.starts_with("\"default\"")).collect();
            assert!(tables.len() >= 2, "{options}");
            for setting in ["format_version=7", "checksum=kXXH3", "use_delta_encoding=true"] {
                let is_set = |table: &&str| table.lines().any(|line| line.trim() == setting);
                assert!(tables.iter().all(is_set), "{setting} is missing from {options}");
            }
        }
    }
    for blobs in contents(&root.join("state"), |name| has_extension(name, "blob")) {
        assert_eq!(blobs[..BLOB_START.len()], BLOB_START);
    }
}
