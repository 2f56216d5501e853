#!/usr/bin/env bash
# base2histogram 0.2.4, which Openraft 0.10.0-alpha.37 always uses: the first histogram takes 28 MiB.
#
# Expected: an empty histogram of 252 buckets needs a few KiB. Seen: it builds the lookup tables of all 16 bucket
# widths, not only of its own, and keeps them for the life of the process. Most of the 28 MiB is resident:
#
#   resident memory grew by 25 MiB
#
# Openraft creates a histogram in `Raft::new` even without its `runtime-stats` feature.
#
# For users: that is most of the heap of an idle Raft node. Without `runtime-stats` nothing reads the histograms, so
# `[patch.crates-io]` can replace the crate. Openraft 0.10.2 creates none without that feature.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
cat >"$work/Cargo.toml" <<'TOML'
[package]
name = "first-histogram"
edition = "2024"

[dependencies]
base2histogram = "=0.2.4"
TOML
cat >"$work/src/main.rs" <<'RUST'
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn main() {
    let before = resident_kib();
    drop(base2histogram::Histogram::<()>::new());
    println!("{}", (resident_kib() - before) / 1024);
}
RUST

grown=$(cd "$work" && CARGO_TARGET_DIR=$work/target cargo run --quiet)
echo "resident memory grew by $grown MiB"
if ((grown < 20)); then
    echo 'CHANGED: the first histogram no longer builds all tables'
    exit 1
fi
