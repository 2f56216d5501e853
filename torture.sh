#!/usr/bin/env bash
# Builds and runs the torture harness, which injects faults into a cluster of real processes.
#
#   ./torture.sh                              five minutes, all faults, a random seed
#   ./torture.sh --duration 60 --seed 7       replay the fault schedule of a seed
#   ./torture.sh --faults kill-leader,one-way inject only these faults
#   ./torture.sh --restores 60                more point-in-time restores from the cluster's archive
#   ./torture.sh --each 1                     run each fault once, in isolation
#   ./torture.sh bitrot --runs 500            flip bits in data files, in many short runs
#   ./torture.sh mutants                      verify that each planted bug is caught
#   ./torture.sh check DIR                    recheck a recorded run
#   ./torture.sh faults                       list all faults
#   ./torture.sh --help                       show all options
#
# The verdict is printed last. The exit code is 1 if a guarantee was violated.
# See docs/design/testing.md for what is checked and how.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"

TORTURE=$CARGO_TARGET_DIR/release/kvorum-torture
PRELOAD=$CARGO_TARGET_DIR/release/libkvorum_torture_preload.so
MUTANTS=$CARGO_TARGET_DIR/release/kvorum-with-mutants

install_system_packages e2fsprogs mount
require_cargo

if [[ ${1:-} == mutants ]]; then
    shift
    # Mutants are a Cargo feature, so this build overwrites the `kvorum` binary. Save it under another name, then
    # rebuild the normal one.
    build "${FAULTS[@]}" --features kvorum/mutants
    cp "$KVORUM_BIN" "$MUTANTS.new"
    mv "$MUTANTS.new" "$MUTANTS"
    build "${FAULTS[@]}"
    exec_with_private_mounts "$TORTURE" mutants --binary "$MUTANTS" --preload "$PRELOAD" "$@"
fi

build "${FAULTS[@]}"
case ${1:-} in
    check | faults) exec "$TORTURE" "$@" ;;
esac
commit=$(git -C "$ROOT" describe --always --dirty --abbrev=10 2>/dev/null || printf 'unknown')
if [[ ${1:-} == bitrot ]]; then
    shift
    exec_with_private_mounts "$TORTURE" bitrot --binary "$KVORUM_BIN" --commit "$commit" "$@"
fi
exec_with_private_mounts "$TORTURE" run --binary "$KVORUM_BIN" --preload "$PRELOAD" --commit "$commit" "$@"
