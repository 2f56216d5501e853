# shellcheck shell=bash
# Sourced by the findings on Openraft 0.10.2.

# Builds and runs the Rust program on standard input in a temporary directory, with cluster.rs as a module.
run_with_openraft() (
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    mkdir "$work/src"
    cat >"$work/src/main.rs"
    cp "$(dirname "${BASH_SOURCE[0]}")/cluster.rs" "$work/src"
    cat >"$work/Cargo.toml" <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
futures-util = "0.3"
openraft = { version = "=0.10.2", default-features = false, features = ["tokio-rt", "type-alias"] }
openraft-macros = "=0.10.2"
openraft-rt = "=0.10.2"
openraft-rt-tokio = "=0.10.2"
tokio = { version = "1", features = ["macros", "rt", "test-util", "time"] }
TOML
    cargo run --quiet --manifest-path "$work/Cargo.toml"
)
