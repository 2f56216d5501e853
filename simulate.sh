#!/usr/bin/env bash
# Runs simulated clusters, each from a seed, and says which ones broke a promise.
#
#   ./simulate.sh --seeds N [--from S]   N seeds on all cores
#   ./simulate.sh --seed S --show        one seed, with what happens in it
#   ./simulate.sh test                   that it repeats, and finds planted bugs
#   ./simulate.sh build                  only what takes long
#
# proof/simulation/src/main.rs tells what is simulated and what is real.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"

# A workspace of its own, with other features and another RocksDB: it shares nothing with
# the server's artefacts, and must not be in the way of whoever builds them.
CARGO_TARGET_DIR=$(absolute "${KVORUM_SIMULATION_TARGET_DIR:-$CACHE_DIR/simulation}")
# Nothing but Rust is compiled, which needs a linker.
# shellcheck disable=SC2119  # the packages named there suffice
command -v cc >/dev/null || install_system_packages
require_cargo
(cd "$ROOT/proof/simulation" && cargo build --release --locked --quiet) >&2
case ${1:-} in
    build) (cd "$ROOT/proof/simulation" && exec cargo test --release --locked --quiet --test runs --no-run) >&2 ;;
    test) (cd "$ROOT/proof/simulation" && exec cargo test --release --locked --quiet --test runs) >&2 ;;
    *) exec "$CARGO_TARGET_DIR/release/kvorum-simulation" "$@" ;;
esac
