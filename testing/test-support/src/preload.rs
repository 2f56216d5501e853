//! Finds the library of `testing/preload`. Cargo tells a test the paths of programs, but not those of libraries.

use std::path::PathBuf;

/// Returns the path of the preload library, for a test whose package depends on it.
pub fn preload_library() -> PathBuf {
    // Each build of a package has its own directory, `build/PACKAGE/HASH/out`.
    let test = std::env::current_exe().expect("the test binary has a path");
    let packages = test.ancestors().nth(4).expect("the test binary is where Cargo built it");
    let builds = packages.join("kvorum-torture-preload").read_dir().expect("Cargo has built the package");

    // Builds with other settings stay around, and may be of older source.
    let mut libraries = Vec::new();
    for build in builds.flatten() {
        let path = build.path().join("out/libkvorum_torture_preload.so");
        if let Ok(modified) = path.metadata().and_then(|metadata| metadata.modified()) {
            libraries.push((modified, path));
        }
    }
    libraries.into_iter().max().expect("Cargo has built the library").1
}
