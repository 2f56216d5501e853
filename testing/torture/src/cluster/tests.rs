//! Unit tests of the cluster harness, which need no server binary.

mod certificates;
mod control;
mod disk;
mod node;
mod status;

use std::path::PathBuf;

/// Returns the path of the preload library, which cargo puts next to the test binary or in `deps`.
fn preload() -> PathBuf {
    let (program, name) = (std::env::current_exe().unwrap(), "libkvorum_torture_preload.so");
    let dirs = program.ancestors().skip(1).take(2);
    let mut paths = dirs.flat_map(|dir| [dir.join(name), dir.join("deps").join(name)]);
    paths.find(|path| path.exists()).unwrap()
}
