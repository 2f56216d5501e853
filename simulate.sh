#!/usr/bin/env bash
# Runs the deterministic cluster simulation, and reports the seeds that violate a guarantee.
#
#   ./simulate.sh --seeds N [--from S]   run N seeds on all cores
#   ./simulate.sh --seed S --show        run one seed and print its events
#   ./simulate.sh --scenario JSON        run one scripted fault and print what the clients saw
#   ./simulate.sh test [NAME]            check determinism, the mutants and the scenarios
#   ./simulate.sh build                  build only
#   ./simulate.sh --quick ...            any of these, unoptimized: it rebuilds in seconds, but runs slowly
#
# See testing/simulation/src/main.rs for what is simulated and what is real.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"

# The simulation is a separate workspace with different features and a fake RocksDB. It shares no artifacts with the
# server, so it has its own target directory and does not block server builds.
CARGO_TARGET_DIR=$(absolute "${KVORUM_SIMULATION_TARGET_DIR:-$CACHE_DIR/simulation}")
# Only Rust is compiled, so a linker is the only system dependency.
# shellcheck disable=SC2119  # the default packages are enough
command -v cc >/dev/null || install_system_packages
require_cargo
cd "$ROOT/testing/simulation"
claim_target_dir "$CARGO_TARGET_DIR" "$PWD"

optimized() {
    cargo_within_memory "$1" --release --locked "${@:2}"
}

cargo=optimized program=$CARGO_TARGET_DIR/release/kvorum-simulation
if [[ ${1:-} == --quick ]]; then
    shift
    # shellcheck disable=SC2034  # read by `unoptimized`
    UNOPTIMIZED=(kvorum kvorum-simulation)
    cargo=unoptimized program=$CARGO_TARGET_DIR/quick/release/kvorum-simulation
fi

case ${1:-} in
    build) "$cargo" test --quiet --test runs --test scenarios --no-run >&2 ;;
    test) "$cargo" test --quiet --test runs --test scenarios -- "${@:2}" >&2 ;;
    *)
        "$cargo" build --quiet >&2
        exec "$program" "$@"
        ;;
esac
