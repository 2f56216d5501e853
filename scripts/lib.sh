# shellcheck shell=bash
# Shared by run.sh, test.sh and .ci/run: system packages, the toolchain, and how cargo is
# called. Sourced, never run.

# A CDPATH would send `cd` elsewhere, and make it print where.
ROOT=$(CDPATH='' cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
CACHE_DIR=${XDG_CACHE_HOME:-$HOME/.cache}/kvorum

# Makes a path absolute: cargo runs in the repository, and the caller may be elsewhere.
absolute() {
    if [[ $1 == /* ]]; then printf '%s\n' "$1"; else printf '%s\n' "$PWD/$1"; fi
}

CARGO_TARGET_DIR=$(absolute "${CARGO_TARGET_DIR:-$CACHE_DIR/target}")
export CARGO_TARGET_DIR

# The packages of a selection are always the same ones, so that cargo finds the features of its
# last call and compiles nothing anew.
# The libraries are named so that `build` can compile them before RocksDB is there to link.
SERVER=(--release --locked -p kvorum-bin -p kvorum -p kvorum-cli)
# shellcheck disable=SC2034  # read by the scripts that source this file
FAULTS=("${SERVER[@]}" -p kvorum-torture -p kvorum-torture-preload)

# shellcheck disable=SC2034  # read by the scripts that source this file
KVORUM_BIN=$CARGO_TARGET_DIR/release/kvorum

# The processor that is built for. BUILD_FOR names another than this machine's; packaging/release.sh does that.
ARCH=${BUILD_FOR:-$(uname -m)}

say() {
    printf '%s\n' "$*" >&2
}

die() {
    say "error: $*"
    exit 1
}

# Prints the packages of those named that this Debian or Ubuntu lacks.
missing_packages() {
    local package state
    for package in "$@"; do
        state=$(dpkg-query -W -f='${db:Status-Status}' "$package" 2>/dev/null || true)
        [[ $state == installed ]] || printf '%s\n' "$package"
    done
}

# Prints the commands that are missing of the packages named; for systems without apt,
# whose packages have other names.
missing_commands() {
    local package command PATH=$PATH:/usr/sbin:/sbin
    for package in clang g++ make pkg-config "$@"; do
        case $package in
            e2fsprogs) command=mkfs.ext4 ;;
            etcd-client) command=etcdctl ;;
            etcd-server) command=etcd ;;
            nodejs) command=node ;;
            protobuf-compiler) command=protoc ;;
            libprotobuf-dev | python3-pip | python3-venv) continue ;;
            *) command=$package ;;
        esac
        command -v "$command" >/dev/null || printf '%s\n' "$command"
    done
}

# Brings the lists of packages up to date. apt itself waits for others who install, but not
# for those who read the lists, as a new machine does by itself after its first start.
update_package_lists() {
    local answer end=$((SECONDS + 300))
    until answer=$("$@" env LC_ALL=C apt-get update -qq 2>&1); do
        # One source that fails need not be the one with these packages.
        if [[ $answer != *'Could not get lock'* ]] || ((SECONDS >= end)); then
            say "$answer"
            return
        fi
        sleep 1
    done
}

# Installs what the build needs, and the packages named besides; only what is missing.
install_system_packages() {
    local packages=(ca-certificates clang curl g++ libclang-dev libjemalloc-dev make pkg-config "$@")
    local missing=() as_root=()
    if ! command -v apt-get >/dev/null || ! command -v dpkg-query >/dev/null; then
        mapfile -t missing < <(missing_commands curl "$@")
        ((${#missing[@]} == 0)) || die "this system has no apt-get, and these commands are missing: ${missing[*]}." \
            "Install them and libclang (on Fedora: clang clang-devel gcc-c++ make pkgconf curl jq) and start again."
        return
    fi
    mapfile -t missing < <(missing_packages "${packages[@]}")
    ((${#missing[@]} > 0)) || return 0
    if ((EUID != 0)); then
        command -v sudo >/dev/null || die "run this as root, or install these packages: ${missing[*]}"
        as_root=(sudo ${NO_QUESTIONS:+--non-interactive})
    fi
    say "installing ${missing[*]}"
    update_package_lists "${as_root[@]}"
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 \
        install -y -qq --no-install-recommends "${missing[@]}" >&2
}

# Finds cargo, also where rustup puts it without the shell's knowing.
require_cargo() {
    local home=${CARGO_HOME:-$HOME/.cargo}
    if ! command -v cargo >/dev/null && [[ -x $home/bin/cargo ]]; then
        PATH=$home/bin:$PATH
    fi
    command -v cargo >/dev/null || die "cargo is not installed. Install Rust as https://rustup.rs says:" \
        "curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh"
}

# The version of a package in the lock file.
locked_version() {
    sed -n "/^name = \"$1\"\$/{n;s/^version = \"\(.*\)\"\$/\1/p}" "$ROOT/Cargo.lock"
}

# The folder in which cargo keeps the sources of a package: source_of PACKAGE METADATA
source_of() {
    local manifest
    manifest=$(grep -o "\"manifest_path\":\"[^\"]*/$1-[^/\"]*/Cargo.toml\"" <<<"$2" | head -n 1 | cut -d '"' -f 4)
    printf '%s\n' "${manifest%/*}"
}

# Names the libraries that cargo then links instead of compiling them. The folder of RocksDB may be
# empty until something is linked, so cargo can compile meanwhile. The allocator is the system's own.
use_libraries() {
    local allocator
    allocator=/usr/lib/$ARCH-linux-gnu/libjemalloc_pic.a
    [[ ! -f $allocator ]] || export JEMALLOC_OVERRIDE=$allocator
    ROCKSDB_LIB_DIR=$("$ROOT/scripts/rocksdb.sh" folder)
    export ROCKSDB_LIB_DIR
    # Either would have the crate compile RocksDB itself, or ask for the library too early.
    unset ROCKSDB_COMPILE ROCKSDB_STATIC
}

# build [SELECTION...]: builds the server, or the packages selected; all that is printed
# goes to standard error.
build() {
    local library selection=("$@")
    ((${#selection[@]} > 0)) || selection=("${SERVER[@]}")
    use_libraries
    if [[ -f $ROCKSDB_LIB_DIR/librocksdb.a ]]; then
        say "building Kvorum: up to nine minutes on two cores, seconds if nothing has changed"
    else
        say "building RocksDB, only this once, and Kvorum: about eleven minutes on two cores"
    fi
    # In a process group of its own, which ends with this script.
    set -m
    "$ROOT/scripts/rocksdb.sh" </dev/null >/dev/null &
    library=$!
    set +m
    # shellcheck disable=SC2064  # this very group
    trap "kill -- -$library 2>/dev/null || true" EXIT
    (cd "$ROOT" && cargo build "${selection[@]}" --lib) >&2 || return
    # The caller may have other things to do, so this does not end it.
    wait "$library" || {
        trap - EXIT
        say "error: RocksDB could not be built; the compiler's words are above"
        return 1
    }
    trap - EXIT
    (cd "$ROOT" && cargo build "${selection[@]}") >&2
}

# quick COMMAND [ARGUMENT...]: cargo for tests, lints and documentation. Kvorum's own packages are
# compiled without the optimiser, and all others are taken as `build` has left them. No profile can
# say that, as each has a folder of its own. Programs go to quick/, so none replaces the one for users.
quick() {
    # Clap finds contradictions among options only by its assertions.
    local folder package setting settings=(--config=profile.release.package.clap_builder.{opt-level=0,debug-assertions=true})
    # The file of proof/preload has no hash in its name, so there is room for one build of it.
    for folder in "$ROOT"/crates/* "$ROOT"/proof/{conformance,mock-server,rig,torture} ''; do
        package=kvorum${folder:+-${folder##*/}}
        for setting in opt-level=0 incremental=true codegen-units=256; do
            settings+=(--config "profile.release.package.$package.$setting")
        done
    done
    CARGO_BUILD_BUILD_DIR=$CARGO_TARGET_DIR CARGO_TARGET_DIR=$CARGO_TARGET_DIR/quick \
        cargo "$1" --release --locked "${settings[@]}" "${@:2}"
}
