#!/usr/bin/env bash
# Installs dependencies and runs the test suite. Works on a fresh Debian or Ubuntu machine with Rust. Beyond the
# short suite, it also needs Node.js 26.
#
#   ./test.sh                 the short suite, with fixed seeds and no lints
#   ./test.sh ci              what .ci/run runs: the static checks, the short suite and the parts below
#   ./test.sh more            what is random or slow, or depends on third-party programs
#   ./test.sh release BINARY [PART...]
#                             what a release needs: `ci`, `more` and the long parts, one at a time, with BINARY as the
#                             server. It writes the test record, and runs only the parts that have not passed yet.
#   ./test.sh of FILE [NAME]  the tests of FILE's module or package; with NAME, the package's tests whose path
#                             contains NAME
#   ./test.sh PART            one part:
#
#   In the short suite:
#     unit        the unit tests of the libraries
#     binary      the unit tests of crates/bin
#     smoke       the cluster tests in tests/cluster/smoke.txt, which cover each feature and invariant
#     cluster     an end-to-end scenario on three nodes, driven by curl; and the generated references
#     mutants     checks that the unit tests catch each planted bug
#
#   In `ci`:
#     checks      formatting, source structure, dependencies, security advisories, Clippy and rustdoc; and for new
#                 files, ShellCheck, Ruff, mypy, ESLint, tsc, and Clippy in the simulation and the fuzz targets
#     integration all cluster tests, in tests/cluster: real nodes that are killed, paused and partitioned
#     tools       the unit tests of the test tools, and a build of the examples
#     doctests    the examples in the API documentation
#     simulate    the deterministic simulation, with fixed seeds
#     compare     etcdctl and generated requests against both etcd and Kvorum, with a fixed seed
#
#   In `more`:
#     torture     five minutes of fault injection (two fixed seeds, one random), and two minutes of bit flips
#     random      the unit tests and the simulation, with random seeds; and the tests of timing
#     limits      the most expensive log entry of each command, in 256 MiB of memory and on a nearly full disk;
#                 the memory of malformed requests, of idle connections, and of a node at its connection limit
#     size [GB]   the benchmark of a store 15 times its memory, by default of 1 GB; needs a memory cgroup
#     etcd        the whole etcd suite, with etcd's clients; further arguments go to tests/etcd/run.sh
#     monitoring  Prometheus scrapes a cluster and evaluates the alerts and the dashboard
#     archive     continuous backup to an S3 server, and restores from it
#     upgrade     a rolling upgrade from the last release, which it builds from the history once, and a rollback
#     kubernetes  kube-apiserver with over 100 MB of objects; skipped unless micromamba can install it
#     helm        the Helm chart: install, upgrade and scale, without a kubelet; skipped like `kubernetes`
#     openapi     clients generated from the OpenAPI description, and Schemathesis
#     examples    the example programs in four languages, through a leader failover and a frozen node
#     console     browser tests of the console
#     packages    the Debian package, the RPM, the images, the workflows, the Compose file and the Kubernetes manifests
#     docker      the manual's commands under Docker, while a client writes; skipped unless run as root on Debian
#     systemd     the same for the Debian package, on three machines with systemd
#     kubelet     the same for the Helm chart, on a kubeadm cluster; also needs micromamba and cgroup v1
#     fuzz-build  checks that the fuzz targets compile
#
#   Only in `release`:
#     seeds       1,000 random seeds of the simulation
#     faults      four more torture runs of two minutes, with random seeds
#     fuzz        each fuzz target for three minutes
#     soak        30 minutes of load and faults, to find leaks
#     other-etcds `compare` with a random seed and the releases in OTHER_ETCDS; skipped without those
#     benchmark   the benchmarks of benches/REPORT.md, beside the last etcd in OTHER_ETCDS and any Consul on the PATH;
#                 skipped like `other-etcds`
#
# Each step prints a line when it starts and when it finishes. Its output is shown if it fails or if VERBOSE is set.
# It times out after STEP_TIMEOUT seconds (default 1200), or three times that for builds and the longest suites.
# TEST_SEED (default 1) seeds the unit tests and the comparison with etcd. OTHER_ETCDS adds releases of etcd to
# `compare` and `etcd`: directories with etcd, etcdctl and etcdutl, separated by colons. RANDOM_SEED replaces the random
# seeds, and RELEASE_BINARY the server that a part would build.
#
# The short suite sees only the programs that a fresh machine has after this script has installed its packages.
# EXTRA_PROGRAMS names any others that your Cargo configuration needs, such as "sccache mold".
#
# The output ends with the reason for each test that this machine cannot run, the message of each failure, and the
# counts. A scenario part that was not reached counts as failed.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"
# shellcheck source=scripts/steps.sh
source "$ROOT/scripts/steps.sh"

MORE='`.ci/run` adds the static checks, the other cluster tests, the simulation and the comparison with etcd.
`./test.sh more` runs fault injection, random seeds, etcd clients, the console and packaging.'

# Most tests wait on a disk or a timer, so run more threads than there are cores, as far as memory allows.
THREADS=$((4 * $(nproc)))
if ((THREADS > BUILD_MEMORY_MIB / 400)); then THREADS=$((1 + BUILD_MEMORY_MIB / 400)); fi

# use_seed SEED: seeds the property tests, and the tests that crash a store.
use_seed() {
    export TEST_SEED=$1 PROPTEST_RNG_SEED=$1
}
use_seed "${TEST_SEED:-1}"
RANDOM_SEED=${RANDOM_SEED:-$((1000 + RANDOM * RANDOM))}

# Holds a list of test executables for each build: `libraries`, `binary` and `tools`. A line has the package directory,
# the target's kind and name, and the path.
PROGRAMS=$STEPS_WORK/programs
mkdir "$PROGRAMS"
# The targets that contain the server's unit tests, as name and kind.
SERVER_TARGETS=('kvorum_core lib' 'kvorum_mvcc lib' 'kvorum lib')
# The release binary under test. It is a copy, so that a concurrent build can't replace it and a stale binary can't
# mask a failed build.
BINARY=$STEPS_WORK/bin/kvorum
# The commit of the last release, 0.1.0, from which `upgrade` starts.
LAST_RELEASE=f2d7b8e74b552835a5eaeb04e071efbcd951e91b

# ---- the PATH of the short suite ----

# The packages that every part installs, in addition to the build dependencies.
PACKAGES=(e2fsprogs etcd-client iproute2 jq mount python3)
# The programs of those packages and of the build dependencies.
INSTALLED_PROGRAMS=(
    ar as c++ cc clang clang++ curl g++ gcc ld make objcopy pkg-config ranlib
    e2fsck etcdctl ip jq mkfs.ext4 mount python3 umount
)
TOOLCHAIN=(cargo rustc rustdoc rustup)
# Utilities that every Debian or Ubuntu system has, even a minimal container.
BASE_UTILITIES=(
    awk base64 basename bash cat chmod cksum cp cut date dd df diff dirname env fallocate find flock grep gzip head
    install ln ls mkdir mkfifo mktemp mv nproc printf prlimit readlink realpath rm sed seq sh sha256sum sleep sort
    split stat tail tar tee timeout touch tr true false uname unshare wc xargs
)

# bare COMMAND...: runs a command with only those programs on its PATH. A test that needs another one then fails on
# every machine, and not just on those that lack it.
bare() {
    PATH=$STEPS_WORK/path "$@"
}

# ---- builds ----

server() {
    use_release_binary || bare long_step 'build the server' build_and_keep SERVER kvorum
}

server_and_torture() {
    long_step 'build the server and the torture harness' \
        build_and_keep FAULTS kvorum{,-torture} libkvorum_torture_preload.so || return
    use_release_binary || true
}

# It shares the target directory, so it must precede the builds of this checkout.
last_release() {
    long_step 'build the last release' scripts/build-commit.sh "$LAST_RELEASE"
}

# Makes RELEASE_BINARY the server under test, and fails if that is not set.
use_release_binary() {
    [[ -n ${RELEASE_BINARY-} ]] || return
    install -D "$RELEASE_BINARY" "$BINARY" || die "RELEASE_BINARY is not a file: $RELEASE_BINARY"
}

# build_and_keep SELECTION FILE...
build_and_keep() {
    local -n packages=$1
    (build "${packages[@]}") && (cd "$CARGO_TARGET_DIR/release" && install -D -t "${BINARY%/*}" "${@:2}")
}

# The server is compiled twice: optimized, and with its unit tests. No selection below may need its library unoptimized.

library_tests() {
    bare long_step 'build the unit tests' build_library_tests
}

binary_tests() {
    bare long_step 'build the cluster tests' build_binary_tests
}

test_tools() {
    bare long_step 'build the test tools and the examples' build_tools
}

# select_packages tools|libraries FILTER: applies a jq filter to Cargo's description of the packages in testing/ and
# examples/, or of those in crates/ except the binary.
select_packages() {
    cargo metadata --locked --no-deps --format-version 1 | jq -r --arg group "$1" '
        {tools: "^/(testing|examples)/", libraries: "^/crates/(?!bin/)"}[$group] as $pattern | .workspace_root as $root
        | .packages[] | select(.manifest_path | ltrimstr($root) | test($pattern)) | '"$2"
}

# A filter that prints Cargo's options for the test targets that `--lib` does not select.
OTHER_TEST_TARGETS='.targets[] | select(.test and (.kind == ["bin"] or .kind == ["test"])) | "--\(.kind[0])=\(.name)"'

# build_tests LIST CARGO [ARGUMENT...]: builds tests with the function CARGO, and lists their executables.
build_tests() {
    local list=$STEPS_WORK/$1.new
    "$ROOT/scripts/rocksdb.sh" >/dev/null &&
        "$2" test --no-run --message-format json-render-diagnostics "${@:3}" |
        jq -r 'select(.profile.test and .executable)
            | [(.manifest_path | rtrimstr("/Cargo.toml")), .target.kind[0], .target.name, .executable] | @tsv' \
            >"$list" && [[ -s $list ]] && mv "$list" "$PROGRAMS/$1"
}

# Every selection includes kvorum-bin, so that the dependencies have the features of the release build.
# shellcheck disable=SC2046  # lists of options
build_library_tests() {
    build_tests libraries quick -p kvorum-bin -p kvorum --lib \
        $(select_packages libraries '"--package=" + .name') $(select_packages libraries "$OTHER_TEST_TARGETS")
}

# These link the libraries of the release build. Selecting the server's package too would enable its mutants.
build_binary_tests() {
    # shellcheck disable=SC2034  # read by `unoptimized`
    local UNOPTIMIZED=(kvorum-bin kvorum-harness kvorum-test-support)
    build_tests binary unoptimized -p kvorum-bin
}

# shellcheck disable=SC2046  # lists of options
build_tools() {
    quick build --workspace --examples $(select_packages tools '.targets[] | select(.kind == ["bin"]) | "--bin=" + .name') &&
        build_tests tools quick -p kvorum-bin --lib \
            $(select_packages tools '"--package=" + .name') $(select_packages tools "$OTHER_TEST_TARGETS")
}

simulator() {
    long_step 'build the simulation' ./simulate.sh build
}

# The simulation compiles the server's source too, and two such compiler processes need twice the memory.
build_simulator_first_if_memory_is_short() {
    if ((BUILD_MEMORY_MIB < 2 * FULL_BUILD_MIB)); then lane simulator && await_lane; fi
}

# run_program DIR PROGRAM [ARGUMENT...]: runs a test executable in its package directory, as Cargo does.
run_program() {
    local code=0
    (cd "$1" && exec "$2" --quiet --test-threads "$THREADS" "${@:3}") || code=$?
    # The test harness exits with 101 once it has named the tests that failed.
    ((code == 0 || code == 101)) || say $'\n'"crashed: ${2##*/} exited with $code"
    return "$code"
}

# run_tests NAME KIND [ARGUMENT...]: runs the tests of one target.
run_tests() {
    local program
    program=$(awk -F '\t' -v name="$1" -v kind="$2" '$2 == kind && $3 == name { print $4; exit }' "$PROGRAMS"/*)
    [[ -n $program ]] || { say "the tests of $1 were not built" && return 1; }
    run_program "$ROOT" "$program" "${@:3}"
}

# Creates and prints a scratch directory for the server's unit tests, on tmpfs if memory allows. They open thousands
# of databases and only simulate power loss, so a real disk would double their run time for no benefit.
make_scratch() {
    local free
    free=$(df --output=avail /dev/shm 2>/dev/null | tail -n 1) || free=0
    if [[ -w /dev/shm ]] && ((free >= 4 << 20)) && ! saves_memory; then mktemp -d -p /dev/shm; else mktemp -d; fi
}

# ---- the short suite ----

unit() {
    TMPDIR=$SCRATCH bare long_step "unit tests: server (seed $TEST_SEED)" server_tests
    bare step "unit tests: other libraries (seed $TEST_SEED)" other_tests libraries
}

binary() {
    TMPDIR=$SCRATCH bare step 'unit tests: binary' other_tests binary
}

server_tests() {
    local target failed=0
    for target in "${SERVER_TARGETS[@]}"; do
        say "== $target"
        run_tests "${target% *}" "${target#* }" || failed=1
    done
    ((!failed))
}

# other_tests LIST: runs the test executables of a build, except those that have steps of their own.
other_tests() {
    local dir kind name program failed=0
    while IFS=$'\t' read -r -u 4 dir kind name program; do
        [[ " ${SERVER_TARGETS[*]} cluster test " != *" $name $kind "* ]] || continue
        say "== $name"
        run_program "$dir" "$program" || failed=1
    done 4<"$PROGRAMS/$1"
    [[ -s $PROGRAMS/$1 ]] && ((!failed))
}

smoke() {
    TESTED_BINARY=$BINARY bare step 'smoke tests' run_smoke_tests
}

# run_smoke_tests [ARGUMENT...]: fails if a listed test does not exist, which the test harness would not notice.
run_smoke_tests() {
    local names unknown
    mapfile -t names < <(grep '^[a-z]' tests/cluster/smoke.txt)
    if unknown=$(printf '%s\n' "${names[@]}" | grep -vxFf <(run_tests cluster test --list | sed 's/: test$//')); then
        say "tests/cluster/smoke.txt names tests that do not exist: $unknown"
        return 1
    fi
    run_tests cluster test --exact "${names[@]}" "$@"
}

cluster() {
    bare step 'scenario' with_parts tests/scenario/cluster.sh "$BINARY"
    bare step 'generated references are current' scripts/reference.py "$BINARY" --check
}

# Runs a script that reports a result for each of its parts.
with_parts() {
    PART_RESULTS=$PARTS "$@"
}

mutants() {
    bare step 'planted bugs are caught' catch_mutants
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
    build_server_and_tests || return 0
    lane smoke
    lane unit binary mutants
}

# Cargo runs one build at a time. The scenario needs only the server, so it runs while the tests compile.
build_server_and_tests() {
    lane server && await_lane
    ! has_failed || return
    lane cluster
    lane library_tests binary_tests && await_lane
    [[ -s $PROGRAMS/libraries && -s $PROGRAMS/binary ]]
}

# ---- the rest of CI ----

# Runs all checks that need no compilation, and the others only if those pass.
checks() {
    local SHOW_WARNINGS=1
    step 'format' check_format
    step 'structure: layers and conventions' check_tidy
    step 'structure: call cycles' scripts/shape.py
    step 'format fixtures are unchanged' tests/format_fixtures/check.sh
    step 'dependencies: bans, licenses, sources' \
        scripts/cargo-deny.sh --locked check --hide-inclusion-graph bans licenses sources
    step 'dependencies: minimum Rust version' check_rust_version
    step 'dependencies: security advisories' check_advisories
    step 'new files' with_parts scripts/lint.sh
    ! has_failed || return
    long_step 'Clippy' quick clippy --workspace --all-targets --keep-going --quiet -- -D warnings || return
    long_step 'Clippy on new files' with_parts scripts/lint.sh clippy || return
    # RUSTDOCFLAGS affects only rustdoc, so no dependency is recompiled.
    RUSTDOCFLAGS='-D warnings' long_step 'rustdoc' \
        quick doc --workspace --no-deps --document-private-items --keep-going --quiet
}

check_format() {
    local dir failed=0
    for dir in . testing/fuzz testing/simulation; do
        cargo fmt --all --check --manifest-path "$dir/Cargo.toml" || failed=1
    done
    ((!failed))
}

# Cargo would first build the server, which these tests don't use.
check_tidy() {
    CARGO_MANIFEST_DIR=$ROOT rustc --edition 2024 --test tests/tidy.rs -o "$STEPS_WORK/tidy" &&
        run_program "$ROOT" "$STEPS_WORK/tidy"
}

# `cargo update` respects `rust-version` for each crate, but not for the crates that its new version requires.
check_rust_version() {
    cargo metadata --locked --quiet --format-version 1 | jq -r '
        def minor: .rust_version // "1.0" | split(".")[1] | tonumber;
        (.packages[] | select(.name == "kvorum") | minor) as $ours
        | .packages[] | select(minor > $ours) | "\(.name) \(.version) needs Rust \(.rust_version)\n" | halt_error'
}

check_advisories() {
    if scripts/advisories.py age; then
        scripts/advisories.py check
    else
        skip_all 'security advisories' 'there is no copy of the database; create one with `scripts/advisories.py renew`'
    fi
}

integration() {
    bare step 'smoke tests exist' run_smoke_tests --list
    TESTED_BINARY=$BINARY bare long_step 'cluster tests' run_tests cluster test
}

tools() {
    bare step "unit tests: test tools (seed $TEST_SEED)" other_tests tools
}

doctests() {
    # The server has no examples, and would be compiled once more.
    step 'doctests' quick test --workspace --exclude kvorum --doc --quiet
    step 'self-test of the advisory check' tests/advisories.sh
    step 'self-test of the checks for new files' tests/lint.sh
    step 'self-test of the test scripts' tests/scripts.sh
    step 'self-test of the script library' tests/lib/self-test.sh
    step 'self-test of the release tests' tests/qualify.sh
}

simulate() {
    long_step 'simulation: determinism, planted bugs and scenarios' ./simulate.sh test
    long_step 'simulation: seeds 1 to 150' ./simulate.sh --seeds 150
}

compare() {
    etcd_suite --compare --seed "$TEST_SEED"
}

# The conformance checker and the snapshot generator are test tools, so they come from the test build.
etcd_suite() {
    local built=$CARGO_TARGET_DIR/quick/release
    CONFORMANCE=$built/kvorum-conformance SAMPLE=$built/examples/sample \
        long_step 'etcd' with_parts tests/etcd/run.sh "$BINARY" "$@"
}

# The total time is shortest if no core is ever idle. The simulation has its own target directory, so it fills the
# phases in which a build of the server uses one core. The tests that mostly wait all start as early as possible.
ci() {
    install_for checks compare
    lane checks && await_lane
    ! has_failed || return 0
    build_simulator_first_if_memory_is_short
    lane simulator simulate
    build_server_and_tests || return 0
    lane integration
    lane test_tools compare tools
    lane unit binary mutants doctests
}

# ---- the extended suite ----

# A separate workspace. Nothing is linked, so libFuzzer's C++ need not be compiled.
fuzz-build() {
    claim_target_dir "$CACHE_DIR/fuzz" "$ROOT/testing/fuzz"
    CARGO_TARGET_DIR=$CACHE_DIR/fuzz CUSTOM_LIBFUZZER_PATH=/unused/libfuzzer.a \
        long_step 'fuzz targets compile' cargo check --locked --quiet --manifest-path testing/fuzz/Cargo.toml
}

# The fixed seed catches regressions, and the random seed looks for new bugs.
torture() {
    torture_with_seeds 1 "$RANDOM_SEED"
    # Thrifty replication needs three voters that acknowledge within 4 ms. This seed leaves a follower without readers.
    TMPDIR=${SCRATCH%/*} step 'torture: low latency' run_torture run --duration 60 --seed 102005 --nodes 3 \
        --clients 3 --pause 1 --tls false --restores 0
    step 'torture: bit flips' run_torture bitrot --corrupt 1 --seed 5000 --runs 30 --duration 100
    step 'torture: HTML report' run_tests kvorum_torture lib --ignored report::
}

torture_with_seeds() {
    local seed
    for seed in "$@"; do
        step "torture: seed $seed" run_torture run --duration 120 --seed "$seed" \
            --preload "${BINARY%/*}/libkvorum_torture_preload.so"
    done
}

run_torture() {
    local dir
    dir=$(mktemp -d)
    say "torture data and logs are in $dir, and are kept unless the run passes"
    (exec_with_private_mounts "$BINARY-torture" "$@" --binary "$BINARY" --dir "$dir") && rm -rf "$dir"
}

# `TEST_SEED=N ./test.sh unit` repeats the unit tests.
random() {
    use_seed "$RANDOM_SEED"
    unit
    tools
    step 'unit tests: timing' run_tests kvorum lib --ignored popular_key
    TESTED_BINARY=$BINARY step 'cluster tests: timing' run_tests cluster test --ignored
    long_step "simulation: 150 seeds from $TEST_SEED" ./simulate.sh --seeds 150 --from "$TEST_SEED"
}

limits() {
    SHOW_WARNINGS=1 long_step 'limits' with_parts tests/worst_cases.py "$BINARY"
    long_step 'limits: connections' with_parts tests/connection_memory.py "$BINARY"
    long_step 'limits: requests' with_parts tests/request_memory.py "$BINARY"
}

size() {
    local gigabytes=${ARGUMENTS[0]-1}
    VERBOSE=1 long_step 'size' with_parts benches/size.py "$BINARY" "$gigabytes"
}

etcd() {
    etcd_suite --seed "$RANDOM_SEED" "${ARGUMENTS[@]}"
}

monitoring() {
    step 'monitoring' with_parts tests/monitoring/run.sh "$BINARY"
}

archive() {
    step 'archive' with_parts tests/archive/run.sh "$BINARY"
}

upgrade() {
    local old
    old=$(scripts/build-commit.sh "$LAST_RELEASE") || return
    long_step 'upgrade' with_parts packaging/upgrade.sh "$old" "$BINARY"
}

kubernetes() {
    SHOW_WARNINGS=1 step 'kubernetes' with_parts tests/kubernetes/run.sh "$BINARY"
}

helm() {
    SHOW_WARNINGS=1 step 'helm' with_parts tests/helm/run.sh "$BINARY"
}

openapi() {
    step 'openapi' with_parts tests/openapi/run.sh "$BINARY"
}

examples() {
    RUST_EXAMPLES=$CARGO_TARGET_DIR/quick/release SHOW_WARNINGS=1 \
        long_step 'examples' with_parts tests/examples/run.sh "$BINARY"
}

console() {
    long_step 'console' with_parts tests/console/run.sh "$BINARY"
}

packages() {
    SHOW_WARNINGS=1 long_step 'packages' with_parts packaging/check.sh "$BINARY"
}

on_platform() {
    SHOW_WARNINGS=1 long_step "$1" with_parts tests/platforms/run.sh "$BINARY" "$1"
}

docker() {
    on_platform docker
}

systemd() {
    on_platform systemd
}

kubelet() {
    on_platform kubelet
}

# install_for PART...: installs the system packages that these parts need up front, because sudo can't prompt for a
# password inside a lane.
install_for() {
    local required=()
    if [[ $* =~ checks|doctests|torture|etcd|console|upgrade|openapi|examples ]]; then require_node; fi
    if [[ $* =~ etcd|compare|kubernetes ]]; then required+=(etcd-server openssl perl); fi
    if [[ $* == *helm* ]]; then required+=(iproute2 openssl util-linux); fi
    if [[ $* =~ etcd|benchmark ]]; then required+=(libprotobuf-dev protobuf-compiler strace); fi
    if [[ $* == *packages* ]]; then required+=(adduser dpkg-dev iproute2 lintian man-db rpm systemd util-linux); fi
    if [[ $* == *packages* ]]; then required+=(tzdata); fi
    if [[ $* =~ console|upgrade ]] && ! command -v chromium >/dev/null; then required+=(chromium); fi
    if [[ $* == *upgrade* ]] && ! command -v git >/dev/null; then required+=(git); fi
    if [[ $* =~ checks|doctests ]] && ! command -v git >/dev/null; then required+=(git); fi
    if [[ $* =~ checks|doctests|compare|etcd|monitoring|archive|openapi|examples|packages|soak ]] &&
        ! python3 -c 'import ensurepip, pip, venv' 2>/dev/null; then
        required+=(python3 python3-pip python3-venv)
    fi
    install_system_packages "${required[@]}"
}

# The parts of `more`, in two lanes that take about as long.
MORE_FIRST=(torture console openapi examples limits size docker systemd)
MORE_SECOND=(etcd monitoring archive upgrade kubernetes helm packages kubelet random)

more() {
    install_for torture console etcd monitoring archive upgrade helm packages
    build_simulator_first_if_memory_is_short
    lane simulator
    lane last_release server_and_torture library_tests binary_tests test_tools && await_lanes
    ! has_failed || return 0
    lane lower_priority fuzz-build
    lane "${MORE_FIRST[@]}"
    lane "${MORE_SECOND[@]}"
}

# ---- the release ----

RELEASE_PARTS=(ci "${MORE_FIRST[@]}" "${MORE_SECOND[@]}" fuzz-build seeds faults fuzz soak other-etcds benchmark)
CARGO_FUZZ_VERSION=0.13.2

release() {
    ((${#ARGUMENTS[@]} > 0)) || die 'usage: ./test.sh release BINARY [PART...]'
    rm -rf "${TEMP_DIRS[@]}"
    exec "$ROOT/scripts/qualify.py" "${ARGUMENTS[0]}" "${RELEASE_PARTS[*]}" "${ARGUMENTS[@]:1}"
}

seeds() {
    long_step "simulation: 1,000 seeds from $RANDOM_SEED" ./simulate.sh --seeds 1000 --from "$RANDOM_SEED"
}

faults() {
    torture_with_seeds $((RANDOM_SEED + 1)) $((RANDOM_SEED + 2)) $((RANDOM_SEED + 3)) $((RANDOM_SEED + 4))
}

# A target runs on one core, so each core gets a lane.
fuzz() {
    local cores core
    cores=$(nproc)
    claim_target_dir "$CACHE_DIR/fuzz" "$ROOT/testing/fuzz"
    local -x CARGO_TARGET_DIR=$CACHE_DIR/fuzz PATH=$CACHE_DIR/cargo-fuzz/bin:$PATH
    lane fuzzers && await_lane
    ! has_failed || return 0
    for ((core = 0; core < cores; core++)); do lane fuzz_share; done
}

fuzzers() {
    long_step 'install cargo-fuzz' \
        cargo install --locked --quiet --root "$CACHE_DIR/cargo-fuzz" "cargo-fuzz@$CARGO_FUZZ_VERSION" &&
        long_step 'build the fuzz targets' testing/fuzz/fuzz.sh --seconds 1 --seed 1
}

# Runs the share of the targets that falls to `core`.
fuzz_share() {
    local target index=0
    for target in $(cargo fuzz list --fuzz-dir testing/fuzz); do
        ((index++ % cores == core)) || continue
        step "fuzz: $target" testing/fuzz/fuzz.sh --seconds 180 --seed "$RANDOM_SEED" "$target"
    done
}

soak() {
    local results=$ROOT/target/soak/latest
    rm -rf "$results"
    long_step "soak: seed $RANDOM_SEED" tests/soak/run.sh "$BINARY" --minutes 30 --seed "$RANDOM_SEED" --out "$results"
}

other-etcds() {
    step 'further releases of etcd' print_other_etcds && [[ -n ${OTHER_ETCDS-} ]] || return 0
    etcd_suite --compare --seed "$RANDOM_SEED"
}

# Prints every table of benches/REPORT.md.
benchmark() {
    local VERBOSE=1 newest=${OTHER_ETCDS-} consul
    newest=${newest##*:}
    OTHER_ETCDS=$newest step 'the newest release of etcd' print_other_etcds && [[ -n $newest ]] || return 0
    consul=$(command -v consul) || true

    long_step 'benchmark: requests' benches/etcd-client/run.py "$BINARY" "$newest/etcd"
    long_step 'benchmark: five million keys' benchmark_five_million_keys "$newest/etcd"
    long_step 'benchmark: whole store' benches/whole_store.py "Kvorum=$BINARY" --etcd "$newest"
    long_step 'benchmark: apply' benches/apply.py "$BINARY" ${consul:+--consul "$consul"}
    step 'benchmark: failover' \
        benches/run.sh --binary "$BINARY" --parts failover,handover --keys 10000 --rounds 7 --duration 3 --warmup 1
    long_step 'benchmark: a store of 8 GB' benches/size.py "$BINARY" 8
}

# benchmark_five_million_keys ETCD
benchmark_five_million_keys() {
    (($(memory_limit_mib) >= 20000)) || skip_all 'five million keys' 'etcd needs 18 GB of memory for them'
    benches/etcd-client/run.py "$BINARY" "$1" 3 million
}

# Prints the version of each release in OTHER_ETCDS, for the test record. Skips its step if there is none.
print_other_etcds() {
    local dirs dir
    IFS=: read -ra dirs <<<"${OTHER_ETCDS-}"
    ((${#dirs[@]} > 0)) || skip_all "$PART" 'OTHER_ETCDS names no release of etcd'
    for dir in "${dirs[@]}"; do "$dir/etcd" --version || return; done
}

# ---- tests for one file ----

# Compiles only what these tests need, and shows Cargo's output directly.
#
# Cargo derives the features of dependencies from the selected packages, and recompiles whatever they change. So each
# selection is either the workspace, or includes kvorum-bin, which has all features and no library to test.
tests_of() {
    local file dir package test module='' cargo=(quick test)
    [[ -e ${1-} ]] || die "usage: ./test.sh of FILE [NAME]; no such file: ${1-}"
    file=$(realpath --relative-to "$ROOT" "$1")
    cd "$ROOT"
    case $file in
        # A module's tests are in its own file or elsewhere in its top-level directory.
        src/*) cargo+=(-p kvorum -p kvorum-bin --lib) module=${file#src/} && module=${module%%[/.]*}:: ;;
        tests/cluster/*) cargo+=(--workspace --test cluster) module=${file#tests/cluster/} && module=${module%%[/.]*}:: ;;
        crates/bin | crates/bin/*) cargo+=(--workspace --bin kvorum) ;;
        testing/fuzz* | testing/simulation*) die "$file is in a separate workspace; ./test.sh --help lists the parts" ;;
        crates/* | testing/*)
            dir=$(cut -d / -f 1,2 <<<"$file")
            package=$(sed -n '/^name = /{s/.*"\(.*\)"/\1/p;q}' "$dir/Cargo.toml")
            cargo+=(-p "$package" -p kvorum-bin --lib)
            [[ $package != kvorum-core && $package != kvorum-mvcc ]] || cargo+=(--features kvorum-core/mutants)
            [[ ! -f $dir/src/main.rs ]] || cargo+=(--bin "$package")
            for test in "$dir"/tests/*.rs "$dir"/tests/*/main.rs; do
                [[ ! -f $test ]] || cargo+=(--test "$(basename "${test%/main.rs}" .rs)")
            done
            ;;
        *) die "no tests are specific to $file; ./test.sh --help lists the parts of the suite" ;;
    esac
    [[ ! $file =~ ^(src|crates/bin|crates/mvcc) ]] || export TMPDIR=$SCRATCH
    # An unoptimized server would shed their load.
    if [[ $file == tests/cluster/bursts.rs ]]; then build_and_keep SERVER kvorum && export TESTED_BINARY=$BINARY; fi
    scripts/rocksdb.sh >/dev/null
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
    short | ci | more | release | of | checks | fuzz-build | fuzz) builds=() ;;
    unit | mutants | doctests) builds=(library_tests) ;;
    tools) builds=(test_tools) ;;
    simulate | seeds) builds=(simulator) ;;
    random) builds=(server library_tests binary_tests test_tools simulator) ;;
    cluster | limits | size | monitoring | archive | kubernetes | helm | openapi | console | packages) builds=(server) ;;
    docker | systemd | kubelet | soak | benchmark) builds=(server) ;;
    upgrade) builds=(last_release server) ;;
    binary | smoke | integration) builds=(server binary_tests) ;;
    compare | etcd | examples) builds=(server test_tools) ;;
    other-etcds) if [[ -n ${OTHER_ETCDS-} ]]; then builds=(server test_tools); else builds=(); fi ;;
    torture) builds=(server_and_torture test_tools) ;;
    faults) builds=(server_and_torture) ;;
    -h | --help | help) usage && exit ;;
    *) die "unknown part $PART; ./test.sh --help lists the parts" ;;
esac
[[ $PART =~ ^(of|etcd|size|release)$ ]] || ((${#ARGUMENTS[@]} == 0)) || die "$PART takes no arguments; see ./test.sh --help"

report_memory
install_system_packages "${PACKAGES[@]}"
[[ $PART != release ]] || release
require_cargo
# shellcheck disable=SC2086  # a list of names
link_programs "$STEPS_WORK/path" "${TOOLCHAIN[@]}" "${BASE_UTILITIES[@]}" "${INSTALLED_PROGRAMS[@]}" ${EXTRA_PROGRAMS-}
use_libraries
SCRATCH=$(make_scratch)
TEMP_DIRS+=("$SCRATCH")
if [[ $PART == of ]]; then bare tests_of "${ARGUMENTS[@]}"; exit; fi
cd "$ROOT"

case $PART in
    short | ci | more | fuzz) "$PART" ;;
    *)
        install_for "$PART"
        lane "${builds[@]}" && await_lane
        has_failed || lane "$PART"
        ;;
esac
print_summary "$([[ $PART != short ]] || echo "$MORE")"
