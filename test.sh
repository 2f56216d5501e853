#!/usr/bin/env bash
# From a fresh Debian or Ubuntu machine to a green suite.
#
#   ./test.sh                 the short suite: checks, unit, nodes, cluster, mutants
#   ./test.sh more            all other parts
#   ./test.sh of FILE [NAME]  the tests of the module or package that FILE is in; with NAME, the package's tests
#                             that have it in their path
#   ./test.sh PART            one part:
#
#     checks      format, lints, and the shape of the source
#     unit        the tests of every package
#     nodes       the tests in tests/cluster, of real nodes that are killed, frozen and cut off
#     cluster     the scenario: three real processes, driven with curl; and the generated references
#     mutants     each planted bug makes a test of the short suite fail
#
#     documents   the documentation of the code, its examples, and that the fuzz targets compile
#     torture     four minutes of faults, with a fixed seed and with a random one, and two of flipped bits
#     simulate    simulated clusters, some seeds fixed and some new
#     etcd        etcd's clients, and etcd itself beside Kvorum; further arguments are for tests/etcd/run.sh
#     monitoring  Prometheus reads a cluster and evaluates the alerts and the dashboard
#     archive     continuous backups on an S3 server, and restores out of them
#     console     the console in a browser
#     packages    the Debian package, and the forms of all that containers are started by
#
# A step prints a line as it begins and ends, and all of its output if it fails or if VERBOSE is set. The last
# line counts the steps; a part of the scenario that was not reached counts as failed.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"
# shellcheck source=scripts/steps.sh
source "$ROOT/scripts/steps.sh"

MORE='`./test.sh more` does the rest, in 15 to 25 minutes on two cores:
the torture, the simulation, the clients of etcd, the console in a browser, Prometheus, backups on S3,
the packages, the documentation and the fuzz targets.'

# Most tests wait for a disk or for a timer, so more of them run at once than there are cores.
THREADS=$((4 * $(nproc)))

# The programs with tests, a line for each: package's folder, target's kind, its name, program.
PROGRAMS=$STEPS_WORK/programs
# The targets with the server's unit tests, by name and kind.
SERVER_TARGETS=('kvorum_core lib' 'kvorum_mvcc lib' 'kvorum lib' 'kvorum bin')
# The server for users. It is a copy, so that nothing that is built meanwhile replaces it, and so that
# an older one can't stand in for one that does not build.
BINARY=$STEPS_WORK/bin/kvorum

# ---- what is compiled ----

server() {
    step 'build of the server' build_and_keep SERVER kvorum
}

server_and_torture() {
    step 'build of the server and the torture' build_and_keep FAULTS kvorum{,-torture} libkvorum_torture_preload.so
}

# build_and_keep SELECTION FILE...
build_and_keep() {
    local -n packages=$1
    (build "${packages[@]}") && (cd "$CARGO_TARGET_DIR/release" && install -D -t "${BINARY%/*}" "${@:2}")
}

tests() {
    step 'build of the tests' build_tests
}

build_tests() {
    "$ROOT/scripts/rocksdb.sh" >/dev/null &&
        quick build --workspace --all-targets --message-format json-render-diagnostics |
        jq -r 'select(.profile.test and .executable)
            | [(.manifest_path | rtrimstr("/Cargo.toml")), .target.kind[0], .target.name, .executable] | @tsv' >"$PROGRAMS"
}

# run_program FOLDER PROGRAM [ARGUMENT...]: tests run in their package's folder, as they do under cargo.
run_program() {
    (cd "$1" && exec "$2" --quiet --test-threads "$THREADS" "${@:3}")
}

# run_tests NAME KIND [ARGUMENT...]: the tests of one target.
run_tests() {
    local program
    program=$(awk -F '\t' -v name="$1" -v kind="$2" '$2 == kind && $3 == name { print $4; exit }' "$PROGRAMS")
    [[ -n $program ]] || { say "the tests of $1 were not built" && return 1; }
    run_program "$ROOT" "$program" "${@:3}"
}

# Prints a new folder for the server's own tests: one in memory, if there are 4 GiB. They open thousands of
# databases and only act out a loss of power, so a disk would double their time and show nothing more.
make_scratch() {
    local free
    free=$(df --output=avail /dev/shm 2>/dev/null | tail -n 1) || free=0
    if [[ -w /dev/shm ]] && ((free >= 4 << 20)); then mktemp -d -p /dev/shm; else mktemp -d; fi
}

# ---- the short suite ----

checks() {
    step 'format' cargo fmt --all --check
    step 'no circle of calls, no large struct' scripts/shape.py
    step 'lints' quick clippy --workspace --all-targets --quiet -- -D warnings
}

unit() {
    TMPDIR=$SCRATCH step 'tests of the server' server_tests
    step 'tests of the other packages' other_tests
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
    local folder kind name program failed=0
    while IFS=$'\t' read -r -u 4 folder kind name program; do
        [[ " ${SERVER_TARGETS[*]} cluster test " != *" $name $kind "* ]] || continue
        say "== $name"
        run_program "$folder" "$program" || failed=1
    done 4<"$PROGRAMS"
    [[ -s $PROGRAMS ]] && ((!failed))
}

nodes() {
    TESTED_BINARY=$BINARY step 'tests of real nodes' run_tests cluster test
}

cluster() {
    step 'scenario' with_parts tests/scenario/cluster.sh "$BINARY"
    step 'generated references are current' scripts/reference.py "$BINARY" --check
}

# Runs a script that tells its parts.
with_parts() {
    SCENARIO_RESULTS=$PARTS ETCD_RESULTS=$PARTS "$@"
}

mutants() {
    step 'planted bugs are caught' catch_mutants
}

# The test that tests/mutants.txt names for a bug must fail while that one is awake. `unit` shows that it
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
    spare_lane tests && await_lane
    spare_lane checks
    lane nodes
    lane unit mutants
}

# ---- what takes longer ----

documents() {
    # Only rustdoc reads its flags, so no dependency is compiled again for them.
    RUSTDOCFLAGS='-D warnings' step 'documentation' quick doc --workspace --no-deps --quiet
    step 'examples in the documentation' quick test --workspace --doc --quiet
    # A workspace of its own. Nothing is linked, so the fuzzer's C++ need not be compiled.
    CARGO_TARGET_DIR=$CACHE_DIR/fuzz CUSTOM_LIBFUZZER_PATH=/unused/libfuzzer.a \
        step 'fuzz targets' cargo check --locked --quiet --manifest-path proof/fuzz/Cargo.toml
}

# What one seed does must stay found, and every run looks for something new.
torture() {
    local seed
    for seed in 1 $((2 + RANDOM * RANDOM)); do
        step "torture: seed $seed" run_torture run --duration 120 --seed "$seed" \
            --preload "${BINARY%/*}/libkvorum_torture_preload.so"
    done
    step 'torture: flipped bits' run_torture bitrot --corrupt 1 --seed 5000 --runs 30 --duration 100
    step 'torture: the page of a run' run_tests kvorum_torture lib --ignored report::
}

run_torture() {
    local folder
    folder=$(mktemp -d)
    if "$BINARY-torture" "$@" --binary "$BINARY" --dir "$folder" || [[ -n ${told_to_end-} ]]; then
        rm -rf "$folder"
    else
        say "what is left of the torture: $folder"
        return 1
    fi
}

# A short form of what `./simulate.sh --seeds 1000` does: the same seeds each time, and new ones.
simulate() {
    local from=$((1 + RANDOM * RANDOM))
    step 'build of the simulation' ./simulate.sh build || return
    step 'simulation: it repeats, and finds planted bugs' ./simulate.sh test
    step 'simulated clusters, fixed seeds' ./simulate.sh --seeds 150
    step "simulated clusters, new seeds from $from" ./simulate.sh --seeds 150 --from "$from"
}

# The programs that ask servers and write snapshot files are none for users.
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

# install_for PART...: the system packages that these parts would install by themselves. In a lane,
# sudo can't ask for a password.
install_for() {
    local wanted=()
    if [[ $* == *etcd* ]]; then
        wanted+=(etcd-server etcd-client libprotobuf-dev openssl perl protobuf-compiler)
    fi
    if [[ $* == *packages* ]]; then wanted+=(adduser dpkg-dev iproute2 lintian man-db systemd util-linux); fi
    if [[ $* == *console* ]] && ! command -v chromium >/dev/null; then wanted+=(chromium); fi
    if [[ $* =~ etcd|console ]] && ! command -v npm >/dev/null; then wanted+=(nodejs npm); fi
    if [[ $* == *torture* ]] && ! command -v node >/dev/null; then wanted+=(nodejs); fi
    if [[ $* =~ etcd|monitoring|archive|packages ]] && ! python3 -c 'import ensurepip, pip, venv' 2>/dev/null; then
        wanted+=(python3 python3-pip python3-venv)
    fi
    install_system_packages "${wanted[@]}"
}

more() {
    spare_lane simulate
    lane server_and_torture tests
    install_for torture console etcd monitoring archive packages
    await_lane
    spare_lane documents
    lane torture console
    lane etcd monitoring archive packages
}

# ---- the tests of one file ----

# Cargo speaks for itself here, and compiles only what these tests need.
tests_of() {
    local file module cargo=(quick test)
    [[ -e ${1-} ]] || die "usage: ./test.sh of FILE [NAME]; there is no file ${1-}"
    file=$(realpath --relative-to "$ROOT" "$1")
    cd "$ROOT"
    case $file in
        crates/bin/*) cargo+=(-p kvorum-bin --bin kvorum) module= && export TMPDIR=$SCRATCH ;;
        crates/mvcc/*) cargo+=(-p kvorum-mvcc --lib) module= && export TMPDIR=$SCRATCH ;;
        # A module's tests lie in its file, or beside it in the folder that it shares with others.
        src/*) cargo+=(-p kvorum --lib) module=${file#src/} && module=${module%%[/.]*}:: && export TMPDIR=$SCRATCH ;;
        tests/cluster/*) cargo+=(-p kvorum-bin --test cluster) module=${file#tests/cluster/} && module=${module%%[/.]*}:: ;;
        proof/fuzz* | proof/simulation*) die "$file has a workspace of its own; ./test.sh --help lists the parts" ;;
        # Alone, it asks less of its dependencies than the server does, so it has a build of them anyway.
        crates/* | proof/*)
            cargo=(cargo test --locked --tests --manifest-path "$(cut -d / -f 1,2 <<<"$file")/Cargo.toml") module= ;;
        *) die "no tests belong to $file alone; ./test.sh --help lists the parts of the suite" ;;
    esac
    [[ ${cargo[0]} == cargo ]] || scripts/rocksdb.sh >/dev/null
    "${cargo[@]}" --quiet -- --test-threads "$THREADS" "${2-$module}" | tee "$STEPS_WORK/output"
    grep -q '^test result: ok. [1-9]' "$STEPS_WORK/output" ||
        die "no test has '${2-$module}' in its path; give a NAME that one has, or run ./test.sh unit"
}

usage() {
    sed -n '2,/^set /s/^# \?//p' "$ROOT/test.sh"
}

PART=${1:-short}
ARGUMENTS=("${@:2}")
# The builds that a part needs.
case $PART in
    short | more | of | checks | simulate) builds=() ;;
    unit | mutants | documents) builds=(tests) ;;
    cluster | monitoring | archive | console | packages) builds=(server) ;;
    nodes | etcd) builds=(server tests) ;;
    torture) builds=(server_and_torture tests) ;;
    -h | --help | help) usage && exit ;;
    *) die "there is no part $PART; ./test.sh --help lists them" ;;
esac
[[ $PART == of || $PART == etcd ]] || ((${#ARGUMENTS[@]} == 0)) || die "$PART takes no arguments; see ./test.sh --help"

install_system_packages e2fsprogs jq mount python3
require_cargo
use_libraries
SCRATCH=$(make_scratch)
TEMPORARY+=("$SCRATCH")
if [[ $PART == of ]]; then tests_of "${ARGUMENTS[@]}"; exit; fi
cd "$ROOT"

case $PART in
    short) short ;;
    more) more ;;
    *) install_for "$PART"; lane "${builds[@]}" "$PART" ;;
esac
conclude "$([[ $PART != short ]] || echo "$MORE")"
