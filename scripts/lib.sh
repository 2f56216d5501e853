# shellcheck shell=bash
# Shared helpers for the build and test scripts: system packages, the toolchain and Cargo invocations. Source this
# file; don't run it.

# Clear CDPATH, which could redirect `cd` and make it print the directory.
ROOT=$(CDPATH='' cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}/kvorum

# Prints a path as an absolute one. Cargo runs in the repository, but the caller may be elsewhere.
absolute() {
    if [[ $1 == /* ]]; then printf '%s\n' "$1"; else printf '%s\n' "$PWD/$1"; fi
}

CARGO_TARGET_DIR=$(absolute "${CARGO_TARGET_DIR:-$CACHE_DIR/target}")
export CARGO_TARGET_DIR

# Each selection is a fixed package list, so that Cargo resolves the same features every time and recompiles
# nothing. The libraries are listed so that `build` can compile them before RocksDB is ready to link.
SERVER=(--release --locked -p kvorum-bin -p kvorum -p kvorum-bench -p kvorum-cli)
# shellcheck disable=SC2034  # read by the scripts that source this file
FAULTS=("${SERVER[@]}" -p kvorum-torture -p kvorum-torture-preload)

# shellcheck disable=SC2034  # read by the scripts that source this file
KVORUM_BIN=$CARGO_TARGET_DIR/release/kvorum

# The target architecture. packaging/release.sh sets BUILD_FOR to cross-compile.
ARCH=${BUILD_FOR:-$(uname -m)}

say() {
    printf '%s\n' "$*" >&2
}

die() {
    say "error: $*"
    exit 1
}

# shellcheck source=scripts/memory.sh
source "$ROOT/scripts/memory.sh"

# skip TEST REASON: reports a test that this machine cannot run, for the summary of test.sh.
skip() {
    say "skipped $1: $2"
    printf '%s: %s\n' "$1" "$2" >>"${SKIPPED_TESTS:-/dev/null}"
}

# skip_all TEST REASON: skips the whole script. It exits with 77, which means "skipped" to Automake and Meson too.
skip_all() {
    skip "$@"
    exit 77
}

# Prints those of the given Debian packages that are not installed.
missing_packages() {
    local package state
    for package in "$@"; do
        state=$(dpkg-query -W -f='${db:Status-Status}' "$package" 2>/dev/null || true)
        [[ $state == installed ]] || printf '%s\n' "$package"
    done
}

# Prints the missing commands that the given packages provide. For systems without apt, where package names differ.
missing_commands() {
    local package command PATH=$PATH:/usr/sbin:/sbin
    for package in clang g++ make pkg-config "$@"; do
        case $package in
            e2fsprogs) command=mkfs.ext4 ;;
            etcd-client) command=etcdctl ;;
            etcd-server) command=etcd ;;
            iproute2) command=ip ;;
            protobuf-compiler) command=protoc ;;
            libprotobuf-dev | python3-pip | python3-venv) continue ;;
            *) command=$package ;;
        esac
        command -v "$command" >/dev/null || printf '%s\n' "$command"
    done
}

# Updates the package lists. apt waits for the install lock, but not for the lists lock, which a new machine holds
# during its automatic update after the first boot.
update_package_lists() {
    local output end=$((SECONDS + 300))
    until output=$("$@" env LC_ALL=C apt-get update -qq 2>&1); do
        # Continue after other errors: the source that failed may not be the one with our packages.
        if [[ $output != *'Could not get lock'* ]] || ((SECONDS >= end)); then
            say "$output"
            return
        fi
        sleep 1
    done
}

# Installs whichever of the build dependencies and the given packages are missing.
install_system_packages() {
    local missing=()
    if ! command -v apt-get >/dev/null || ! command -v dpkg-query >/dev/null; then
        mapfile -t missing < <(missing_commands curl "$@")
        ((${#missing[@]} == 0)) || die "this system has no apt-get, and these commands are missing: ${missing[*]}." \
            "Install them and libclang (on Fedora: clang clang-devel gcc-c++ make pkgconf curl jq) and retry."
        return
    fi
    install_packages ca-certificates clang curl g++ libclang-dev libjemalloc-dev make pkg-config "$@"
}

# Installs whichever of the given Debian packages are missing, without those that they recommend.
install_packages() {
    local missing=() as_root=()
    mapfile -t missing < <(missing_packages "$@")
    ((${#missing[@]} > 0)) || return 0
    if ((EUID != 0)); then
        command -v sudo >/dev/null || die "run this as root, or install these packages: ${missing[*]}"
        as_root=(sudo ${NON_INTERACTIVE:+--non-interactive})
    fi
    say "installing ${missing[*]}"
    update_package_lists "${as_root[@]}"
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 \
        install -y -qq --no-install-recommends "${missing[@]}" >&2
}

# Finds Cargo, even if rustup's bin directory is not on the PATH.
require_cargo() {
    local home=${CARGO_HOME:-$HOME/.cargo}
    if ! command -v cargo >/dev/null && [[ -x $home/bin/cargo ]]; then
        PATH=$home/bin:$PATH
    fi
    command -v cargo >/dev/null || die "cargo is not installed. Install Rust from https://rustup.rs:" \
        "curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh"
}

# Fails unless Node.js is recent enough. Like Rust, it is not installed from Debian's packages, which are too old.
require_node() {
    local required=26 found
    found=$(node --print 'parseInt(process.versions.node)' 2>/dev/null) || found=0
    ((found >= required)) || die "this needs Node.js $required or later, with npm. Install it from https://nodejs.org"
}

# link_programs DIR PROGRAM...: fills DIR with links to those of the programs that exist, for use as the whole PATH.
link_programs() {
    local program found
    mkdir -p "$1"
    for program in "${@:2}"; do
        found=$(PATH=$PATH:/usr/sbin:/sbin type -P "$program") || continue
        ln -sf "$(absolute "$found")" "$1/$program"
    done
}

# Prints a package's version from Cargo.lock.
locked_version() {
    sed -n "/^name = \"$1\"\$/{n;s/^version = \"\(.*\)\"\$/\1/p}" "$ROOT/Cargo.lock"
}

# source_of PACKAGE METADATA: prints the directory in which Cargo keeps a package's sources.
source_of() {
    local manifest
    manifest=$(grep -o "\"manifest_path\":\"[^\"]*/$1-[^/\"]*/Cargo.toml\"" <<<"$2" | head -n 1 | cut -d '"' -f 4)
    printf '%s\n' "${manifest%/*}"
}

# claim_target_dir DIR WORKSPACE: removes our own crates from a target directory that another checkout used last.
#
# Cargo compares modification times only, so it would take the other checkout's newer artifacts for this one's.
# Dependencies are identified by their versions, and stay shared.
claim_target_dir() (
    local marker=$1/checkout packages=() selection
    mkdir -p "$1" && exec 9>>"$marker" && flock 9 || return
    [[ $(<"$marker") != "$ROOT" ]] || return 0
    # A package without a source is a path dependency or a member of the workspace.
    mapfile -t packages < <(awk -v RS= -F '"' '/^\[\[package/ && !/\nsource = / { print "--package=" $2 }' "$2/Cargo.lock")
    for selection in --profile={dev,release} "--release --target="{aarch64,x86_64}-unknown-linux-gnu; do
        [[ $selection != *--target=* || -d $1/${selection#*=} ]] || continue
        # shellcheck disable=SC2086  # one or two arguments
        (cd "$2" && CARGO_TARGET_DIR=$1 cargo clean --quiet --locked $selection "${packages[@]}") || return
    done
    printf '%s\n' "$ROOT" >"$marker"
)

# Points Cargo at prebuilt libraries, so that it links them instead of compiling them. RocksDB's directory may stay
# empty until link time, so Cargo can compile in parallel. jemalloc is the system's.
use_libraries() {
    local allocator
    claim_target_dir "$CARGO_TARGET_DIR" "$ROOT" || die "failed to remove another checkout's builds from $CARGO_TARGET_DIR"
    allocator=/usr/lib/$ARCH-linux-gnu/libjemalloc_pic.a
    [[ ! -f $allocator ]] || export JEMALLOC_OVERRIDE=$allocator
    ROCKSDB_LIB_DIR=$("$ROOT/scripts/rocksdb.sh" dir)
    export ROCKSDB_LIB_DIR
    # Either variable would make the crate compile RocksDB itself, or require the library too early.
    unset ROCKSDB_COMPILE ROCKSDB_STATIC
}

# build [SELECTION...]: builds the server, or the selected packages. Further arguments go to Cargo.
build() {
    local rocksdb_pid selection=("$@")
    ((${#selection[@]} > 0)) || selection=("${SERVER[@]}")
    use_libraries
    if [[ -f $ROCKSDB_LIB_DIR/librocksdb.a ]]; then
        say "building Kvorum: 3 to 20 minutes on two cores, seconds if nothing has changed"
    else
        say "building RocksDB (first time only) and Kvorum: 5 to 30 minutes on two cores"
    fi
    # Use a separate process group, which is killed when this script exits.
    set -m
    "$ROOT/scripts/rocksdb.sh" </dev/null >/dev/null &
    rocksdb_pid=$!
    set +m
    # shellcheck disable=SC2064  # expand the group ID now
    trap "kill -- -$rocksdb_pid 2>/dev/null || true" EXIT
    (cd "$ROOT" && cargo_within_memory build "${selection[@]}" --lib) || return
    # Return instead of exiting, because the caller may have more to do.
    wait "$rocksdb_pid" || {
        trap - EXIT
        say "error: failed to build RocksDB; see the compiler output above"
        return 1
    }
    trap - EXIT
    (cd "$ROOT" && cargo_within_memory build "${selection[@]}")
}

# build_progress LOG CRATES SECONDS: prints how far a build of CRATES crates has come, from Cargo's JSON messages.
#
# The count predicts no remaining time, because the server alone takes as long as 200 of its dependencies.
build_progress() {
    local compiled fresh
    read -r compiled fresh < <(awk -F '"package_id":"' '
        /^[{]"reason":"compiler-artifact"/ && !/"custom-build"/ && !seen[substr($2, 1, index($2, "\""))]++ {
            if (/"fresh":true/) fresh++; else compiled++
        }
        END { print compiled + 0, fresh + 0 }' "$1")
    local crates=$(($2 - fresh))
    printf '%2d:%02d  compiled %d of %d crates\n' $(($3 / 60)) $(($3 % 60)) "$compiled" "$crates"
}

# unoptimized COMMAND [ARGUMENT...]: runs Cargo with the packages in the array UNOPTIMIZED compiled incrementally and
# without optimization, and with all others reused from the release build. A profile can't do this, because each
# profile has its own output directory. Executables go to quick/, so that they don't overwrite the optimized ones.
unoptimized() {
    local package setting settings=()
    for package in "${UNOPTIMIZED[@]}"; do
        for setting in opt-level=0 incremental=true codegen-units=256; do
            settings+=(--config "profile.release.package.$package.$setting")
        done
    done
    # The state of incremental compilation would not fit beside the server's unit tests.
    if saves_memory; then settings+=(--config profile.release.package.kvorum.incremental=false); fi
    CARGO_BUILD_BUILD_DIR=$CARGO_TARGET_DIR CARGO_TARGET_DIR=$CARGO_TARGET_DIR/quick \
        cargo_within_memory "$1" --release --locked "${settings[@]}" "${@:2}"
}

# quick COMMAND [ARGUMENT...]: runs Cargo for tests, lints and documentation, with Kvorum's own packages unoptimized.
quick() {
    local dir UNOPTIMIZED=(kvorum kvorum-examples kvorum-torture-preload)
    for dir in "$ROOT"/crates/* "$ROOT"/testing/{conformance,test-support,mock-server,harness,torture}; do
        UNOPTIMIZED+=("kvorum-${dir##*/}")
    done
    unoptimized "$@"
}

# Replaces the shell with a command that runs in its own mount namespace, if this user may create one. Otherwise
# another program's new namespace could keep a torture disk mounted, which then never recovers from a power loss.
exec_with_private_mounts() {
    if unshare --mount true 2>/dev/null; then exec unshare --mount "$@"; fi
    exec "$@"
}
