//! Tests of the parts of a cluster, without a server.

mod certificates;
mod control;
mod disk;
mod node;
mod status;

use std::path::PathBuf;

/// The library that is loaded into nodes, which cargo has put beside the running program or into `deps`.
fn preload() -> PathBuf {
    let (program, name) = (std::env::current_exe().unwrap(), "libkvorum_torture_preload.so");
    let folders = program.ancestors().skip(1).take(2);
    let mut paths = folders.flat_map(|folder| [folder.join(name), folder.join("deps").join(name)]);
    paths.find(|path| path.exists()).unwrap()
}
