#!/usr/bin/env bash
# Installs dependencies, builds Kvorum and starts a local cluster. Works on a fresh Debian or Ubuntu machine.
# Other systems get a plain `cargo build`, which is untested.
#
#   ./run.sh [ARGUMENT...]   installs, builds, then runs `kvorum local ARGUMENT...`
#   ./run.sh build           installs and builds; the last line is the binary's path
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/scripts/lib.sh"

# Builds with Cargo alone, which also compiles RocksDB and jemalloc.
build_untested() {
    say "Building on this system is untested, and takes about half an hour on two cores. Install these first:
  macOS    xcode-select --install
  Fedora   sudo dnf install clang clang-devel gcc-c++ make pkgconf
  Arch     sudo pacman -S base-devel clang
  others   a C++20 compiler, libclang, make and pkg-config"
    require_cargo
    (cd "$ROOT" && cargo_within_memory build "${SERVER[@]}")
}

build_with_progress() {
    local crates log reported=0
    crates=$(cd "$ROOT" && cargo tree --locked --package kvorum-bin --edges normal,build --prefix none |
        cut -d ' ' -f 1,2 | sort -u | wc -l)
    log=$(mktemp)
    {
        SECONDS=0
        while sleep 1 && [[ -e $log ]] && kill -0 $$ 2>/dev/null; do
            ((SECONDS >= reported + 30)) || continue
            reported=$SECONDS
            build_progress "$log" "$crates" "$SECONDS"
        done
        rm -f "$log"
    } >&2 &
    build "${SERVER[@]}" --quiet --message-format json-render-diagnostics >"$log"
    rm "$log"
    wait
}

# The README's quick start uses etcdctl, but Kvorum runs without it. etcd's server would take port 2379.
install_etcdctl() {
    command -v etcdctl >/dev/null || (install_packages etcd-client) ||
        say 'warning: failed to install etcdctl (package etcd-client); only one example in the README needs it'
}

report_memory
if command -v apt-get >/dev/null && command -v dpkg-query >/dev/null; then
    # shellcheck disable=SC2119  # the default packages are enough
    install_system_packages
    [[ ${1:-} == build ]] || install_etcdctl
    require_cargo
    build_with_progress
else
    build_untested
fi

if [[ ${1:-} == build ]]; then
    printf '%s\n' "$KVORUM_BIN"
    exit
fi
exec "$KVORUM_BIN" local "$@"
