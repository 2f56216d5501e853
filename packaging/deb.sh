#!/usr/bin/env bash
# Builds the Debian package, also from a fresh machine. The last line on standard output is its path.
#
#   packaging/deb.sh [--binary FILE] [ARGUMENT...]
#
# With --binary it takes a server that is already built. The arguments are for cargo-deb, such as --fast, or
# --maintainer 'NAME <ADDRESS>' for a package that others get: the address in Cargo.toml is a placeholder.
# The package holds the server as `./run.sh build` makes it, with the manual and the completions that the
# server writes itself. All else is said in Cargo.toml and in packaging/debian.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

CARGO_DEB_VERSION=3.7.0
TOOLS=$CACHE_DIR/tools
CARGO_DEB=$TOOLS/bin/cargo-deb
# cargo-deb takes this for its target folder, in which Cargo.toml looks for the server and for what is made here.
STAGE=$(mktemp -d)
trap 'rm -rf "$STAGE"' EXIT
MADE=$STAGE/release/package

has_cargo_deb() {
    [[ $("$CARGO_DEB" --version 2>/dev/null) == "cargo-deb $CARGO_DEB_VERSION" ]]
}

install_cargo_deb() {
    has_cargo_deb && return
    say "building cargo-deb, only this once"
    CARGO_TARGET_DIR=$TOOLS/target cargo install --quiet --locked --root "$TOOLS" \
        --version "$CARGO_DEB_VERSION" cargo-deb >&2
    rm -rf "$TOOLS/target"
    has_cargo_deb
}

# A changelog as Debian has it, which names the release; the changes are in the other one.
debian_changelog() {
    local version maintainer argument previous=''
    version=$("$KVORUM_BIN" --version)
    maintainer=$(sed -n 's/^maintainer = "\(.*\)"$/\1/p' "$ROOT/Cargo.toml")
    for argument; do
        [[ $previous != --maintainer ]] || maintainer=$argument
        previous=$argument
    done
    printf 'kvorum (%s-1) unstable; urgency=medium\n\n  * See changelog.gz.\n\n -- %s  %s\n' \
        "${version#* }" "$maintainer" "$(date --rfc-email --reference "$ROOT/CHANGELOG.md")"
}

make_files() {
    local shell
    mkdir -p "$MADE/doc"
    cp "$KVORUM_BIN" "$STAGE/release/kvorum"
    "$KVORUM_BIN" man "$MADE/man"
    for shell in bash fish zsh; do "$KVORUM_BIN" completions "$shell" >"$MADE/$shell"; done
    debian_changelog "$@" >"$MADE/doc/changelog.Debian"
    cp "$ROOT/CHANGELOG.md" "$MADE/doc/changelog"
    gzip --best --no-name "$MADE"/{man,doc}/*
}

install_system_packages dpkg-dev
require_cargo
install_cargo_deb
if [[ ${1:-} == --binary ]]; then KVORUM_BIN=$(absolute "$2") && shift 2; else (build); fi
make_files "$@"
[[ " $* " == *' --output '* ]] || set -- --output "$CARGO_TARGET_DIR/debian/" "$@"
cd "$ROOT"
CARGO_TARGET_DIR=$STAGE "$CARGO_DEB" --no-build --locked --package kvorum "$@"
