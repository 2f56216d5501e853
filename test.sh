#!/usr/bin/env bash
# Installs dependencies and runs the test suite. Works on a fresh Debian or Ubuntu machine.
#
#   ./test.sh                 the short suite: checks, unit, nodes, cluster, mutants
#   ./test.sh more            all other parts
#   ./test.sh of FILE [NAME]  the tests of FILE's module or package; with NAME, the package's tests whose path
#                             contains NAME
#   ./test.sh PART            one part:
#
#     checks      formatting, lints and source structure
#     unit        the unit tests of every package
#     nodes       tests/cluster: real nodes that are killed, paused and partitioned
#     cluster     an end-to-end scenario on three nodes, driven by curl; and the generated references
#     mutants     checks that the short suite catches each planted bug
#
#     documents   rustdoc, doctests, and a compile check of the fuzz targets
#     torture     four minutes of fault injection (one fixed seed, one random), and two minutes of bit flips
#     simulate    the deterministic simulation, with fixed and random seeds
#     etcd        etcd's clients, and comparisons with etcd; further arguments go to tests/etcd/run.sh
#     monitoring  Prometheus scrapes a cluster and evaluates the alerts and the dashboard
#     archive     continuous backup to an S3 server, and restores from it
#     console     browser tests of the console
#     packages    the Debian package, the container image, the Compose file and the Kubernetes manifests
#
# Each step prints a line when it starts and when it finishes. Its output is shown if it fails or if VERBOSE is set.
# The last line counts the steps; a scenario part that was not reached counts as failed.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"
# shellcheck source=scripts/steps.sh
source "$ROOT/scripts/steps.sh"

MORE='`./test.sh more` runs the rest, in 15 to 25 minutes on two cores:
fault injection, simulation, etcd compatibility, browser tests, Prometheus, S3 backups,
packaging, documentation and the fuzz targets.'

# Most tests wait on a disk or a timer, so run more threads than there are cores.
THREADS=$((4 * $(nproc)))

# The test executables, one per line: package directory, target kind, target name, path.
PROGRAMS=$STEPS_WORK/programs
# The targets that contain the server's unit tests, as name and kind.
SERVER_TARGETS=('kvorum_core lib' 'kvorum_mvcc lib' 'kvorum lib' 'kvorum bin')
# The release binary under test. It is a copy, so that a concurrent build can't replace it and a stale binary can't
# mask a failed build.
BINARY=$STEPS_WORK/bin/kvorum

# ---- builds ----

server() {
    step 'build the server' build_and_keep SERVER kvorum
}

server_and_torture() {
    step 'build the server and the torture harness' build_and_keep FAULTS kvorum{,-torture} libkvorum_torture_preload.so
}

# build_and_keep SELECTION FILE...
build_and_keep() {
    local -n packages=$1
    (build "${packages[@]}") && (cd "$CARGO_TARGET_DIR/release" && install -D -t "${BINARY%/*}" "${@:2}")
}

tests() {
    step 'build the tests' build_tests
}

build_tests() {
    "$ROOT/scripts/rocksdb.sh" >/dev/null &&
        quick build --workspace --all-targets --message-format json-render-diagnostics |
        jq -r 'select(.profile.test and .executable)
            | [(.manifest_path | rtrimstr("/Cargo.toml")), .target.kind[0], .target.name, .executable] | @tsv' >"$PROGRAMS"
}

# run_program DIR PROGRAM [ARGUMENT...]: runs a test executable in its package directory, as Cargo does.
run_program() {
    (cd "$1" && exec "$2" --quiet --test-threads "$THREADS" "${@:3}")
}

# run_tests NAME KIND [ARGUMENT...]: runs the tests of one target.
run_tests() {
    local program
    program=$(awk -F '\t' -v name="$1" -v kind="$2" '$2 == kind && $3 == name { print $4; exit }' "$PROGRAMS")
    [[ -n $program ]] || { say "the tests of $1 were not built" && return 1; }
    run_program "$ROOT" "$program" "${@:3}"
}

# Creates and prints a scratch directory for the server's unit tests, on tmpfs if 4 GiB are free there. They open
# thousands of databases and only simulate power loss, so a real disk would double their run time for no benefit.
make_scratch() {
    local free
    free=$(df --output=avail /dev/shm 2>/dev/null | tail -n 1) || free=0
    if [[ -w /dev/shm ]] && ((free >= 4 << 20)); then mktemp -d -p /dev/shm; else mktemp -d; fi
}

# ---- the short suite ----

checks() {
    step 'format' cargo fmt --all --check
    step 'no call cycles or oversized structs' scripts/shape.py
    step 'lints' quick clippy --workspace --all-targets --quiet -- -D warnings
}

unit() {
    TMPDIR=$SCRATCH step 'unit tests: server' server_tests
    step 'unit tests: other packages' other_tests
}

server_tests() {
    local target failed=0
    for target in "${SERVER_TARGETS[@]}"; do
        say "== $target"
        run_tests "${target% *}" "${target#* }" || failed=1
    done
    ((!failed))
}

other_tests() {
    local dir kind name program failed=0
    while IFS=$'\t' read -r -u 4 dir kind name program; do
        [[ " ${SERVER_TARGETS[*]} cluster test " != *" $name $kind "* ]] || continue
        say "== $name"
        run_program "$dir" "$program" || failed=1
    done 4<"$PROGRAMS"
    [[ -s $PROGRAMS ]] && ((!failed))
}

nodes() {
    TESTED_BINARY=$BINARY step 'cluster tests' run_tests cluster test
}

cluster() {
    step 'scenario' with_parts tests/scenario/cluster.sh "$BINARY"
    step 'generated references are current' scripts/reference.py "$BINARY" --check
}

# Runs a script that reports a result for each of its parts.
with_parts() {
    SCENARIO_RESULTS=$PARTS ETCD_RESULTS=$PARTS "$@"
}

mutants() {
    step 'planted bugs are caught' catch_mutants
}

# The test that tests/mutants.txt lists for a mutant must fail while that mutant is enabled. `unit` shows that it
# passes otherwise.
catch_mutants() {
    local mutant library test missed=0
    while read -r -u 4 mutant library test; do
        if [[ $(KVORUM_MUTANT=$mutant run_tests "$library" lib --exact "$test") != *'0 passed; 1 failed'* ]]; then
            say "$mutant is not caught by $test"
            missed=1
        fi
    done 4< <(grep '^[a-z]' tests/mutants.txt)
    ((!missed))
}

short() {
    lane server && await_lane
    lane cluster
    low_priority_lane tests && await_lane
    low_priority_lane checks
    lane nodes
    lane unit mutants
}

# ---- the extended suite ----

documents() {
    # RUSTDOCFLAGS affects only rustdoc, so no dependency is recompiled.
    RUSTDOCFLAGS='-D warnings' step 'documentation' quick doc --workspace --no-deps --quiet
    step 'doctests' quick test --workspace --doc --quiet
    # A separate workspace. Nothing is linked, so libFuzzer's C++ need not be compiled.
    CARGO_TARGET_DIR=$CACHE_DIR/fuzz CUSTOM_LIBFUZZER_PATH=/unused/libfuzzer.a \
        step 'fuzz targets' cargo check --locked --quiet --manifest-path proof/fuzz/Cargo.toml
}

# The fixed seed catches regressions, and the random seed looks for new bugs.
torture() {
    local seed
    for seed in 1 $((2 + RANDOM * RANDOM)); do
        step "torture: seed $seed" run_torture run --duration 120 --seed "$seed" \
            --preload "${BINARY%/*}/libkvorum_torture_preload.so"
    done
    step 'torture: bit flips' run_torture bitrot --corrupt 1 --seed 5000 --runs 30 --duration 100
    step 'torture: HTML report' run_tests kvorum_torture lib --ignored report::
}

run_torture() {
    local dir
    dir=$(mktemp -d)
    if "$BINARY-torture" "$@" --binary "$BINARY" --dir "$dir" || [[ -n ${terminated-} ]]; then
        rm -rf "$dir"
    else
        say "torture data and logs kept at $dir"
        return 1
    fi
}

# A short version of `./simulate.sh --seeds 1000`, with fixed seeds and random ones.
simulate() {
    local from=$((1 + RANDOM * RANDOM))
    step 'build the simulation' ./simulate.sh build || return
    step 'simulation: is deterministic and catches planted bugs' ./simulate.sh test
    step 'simulation: fixed seeds' ./simulate.sh --seeds 150
    step "simulation: random seeds from $from" ./simulate.sh --seeds 150 --from "$from"
}

# The conformance checker and the snapshot generator are test tools, so they come from the test build.
etcd() {
    local built=$CARGO_TARGET_DIR/quick/release
    CONFORMANCE=$built/kvorum-conformance SAMPLE=$built/examples/sample \
        step 'etcd' with_parts tests/etcd/run.sh "$BINARY" "${ARGUMENTS[@]}"
}

monitoring() {
    step 'monitoring' with_parts tests/monitoring/run.sh "$BINARY"
}

archive() {
    step 'archive' with_parts tests/archive/run.sh "$BINARY"
}

console() {
    step 'console' with_parts tests/console/run.sh "$BINARY"
}

packages() {
    step 'packages' with_parts packaging/check.sh "$BINARY"
}

# install_for PART...: installs the system packages that these parts need up front, because sudo can't prompt for a
# password inside a lane.
install_for() {
    local required=()
    if [[ $* == *etcd* ]]; then
        required+=(etcd-server etcd-client libprotobuf-dev openssl perl protobuf-compiler)
    fi
    if [[ $* == *packages* ]]; then required+=(adduser dpkg-dev iproute2 lintian man-db systemd util-linux); fi
    if [[ $* == *console* ]] && ! command -v chromium >/dev/null; then required+=(chromium); fi
    if [[ $* =~ etcd|console ]] && ! command -v npm >/dev/null; then required+=(nodejs npm); fi
    if [[ $* == *torture* ]] && ! command -v node >/dev/null; then required+=(nodejs); fi
    if [[ $* =~ etcd|monitoring|archive|packages ]] && ! python3 -c 'import ensurepip, pip, venv' 2>/dev/null; then
        required+=(python3 python3-pip python3-venv)
    fi
    install_system_packages "${required[@]}"
}

more() {
    low_priority_lane simulate
    lane server_and_torture tests
    install_for torture console etcd monitoring archive packages
    await_lane
    low_priority_lane documents
    lane torture console
    lane etcd monitoring archive packages
}

# ---- tests for one file ----

# Compiles only what these tests need, and shows Cargo's output directly.
tests_of() {
    local file module cargo=(quick test)
    [[ -e ${1-} ]] || die "usage: ./test.sh of FILE [NAME]; no such file: ${1-}"
    file=$(realpath --relative-to "$ROOT" "$1")
    cd "$ROOT"
    case $file in
        crates/bin/*) cargo+=(-p kvorum-bin --bin kvorum) module= && export TMPDIR=$SCRATCH ;;
        crates/mvcc/*) cargo+=(-p kvorum-mvcc --lib) module= && export TMPDIR=$SCRATCH ;;
        # A module's tests are in its own file or elsewhere in its top-level directory.
        src/*) cargo+=(-p kvorum --lib) module=${file#src/} && module=${module%%[/.]*}:: && export TMPDIR=$SCRATCH ;;
        tests/cluster/*) cargo+=(-p kvorum-bin --test cluster) module=${file#tests/cluster/} && module=${module%%[/.]*}:: ;;
        proof/fuzz* | proof/simulation*) die "$file is in a separate workspace; ./test.sh --help lists the parts" ;;
        # Built alone, a package enables fewer dependency features than the server, so it needs its own build
        # anyway.
        crates/* | proof/*)
            cargo=(cargo test --locked --tests --manifest-path "$(cut -d / -f 1,2 <<<"$file")/Cargo.toml") module= ;;
        *) die "no tests are specific to $file; ./test.sh --help lists the parts of the suite" ;;
    esac
    [[ ${cargo[0]} == cargo ]] || scripts/rocksdb.sh >/dev/null
    "${cargo[@]}" --quiet -- --test-threads "$THREADS" "${2-$module}" | tee "$STEPS_WORK/output"
    grep -q '^test result: ok. [1-9]' "$STEPS_WORK/output" ||
        die "no test path contains '${2-$module}'; pass another NAME, or run ./test.sh unit"
}

usage() {
    sed -n '2,/^set /s/^# \?//p' "$ROOT/test.sh"
}

PART=${1:-short}
ARGUMENTS=("${@:2}")
# The builds that each part depends on.
case $PART in
    short | more | of | checks | simulate) builds=() ;;
    unit | mutants | documents) builds=(tests) ;;
    cluster | monitoring | archive | console | packages) builds=(server) ;;
    nodes | etcd) builds=(server tests) ;;
    torture) builds=(server_and_torture tests) ;;
    -h | --help | help) usage && exit ;;
    *) die "unknown part $PART; ./test.sh --help lists the parts" ;;
esac
[[ $PART == of || $PART == etcd ]] || ((${#ARGUMENTS[@]} == 0)) || die "$PART takes no arguments; see ./test.sh --help"

install_system_packages e2fsprogs jq mount python3
require_cargo
use_libraries
SCRATCH=$(make_scratch)
TEMP_DIRS+=("$SCRATCH")
if [[ $PART == of ]]; then tests_of "${ARGUMENTS[@]}"; exit; fi
cd "$ROOT"

case $PART in
    short) short ;;
    more) more ;;
    *) install_for "$PART"; lane "${builds[@]}" "$PART" ;;
esac
print_summary "$([[ $PART != short ]] || echo "$MORE")"
