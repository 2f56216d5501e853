#!/usr/bin/env bash
# Builds the Debian package, and prints its path as the last line of standard output. Works on a fresh machine.
#
#   packaging/deb.sh [--binary FILE] [ARGUMENT...]
#
# --binary packages a prebuilt server. Other arguments go to cargo-deb, for example --fast. Pass --maintainer 'NAME
# <ADDRESS>' if you distribute the package, because the address in Cargo.toml is a placeholder. The package contains
# the server as built by `./run.sh build`, and the man pages and shell completions that it generates. Everything
# else is defined in Cargo.toml and packaging/debian.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

CARGO_DEB_VERSION=3.7.0
TOOLS=$CACHE_DIR/tools
CARGO_DEB=$TOOLS/bin/cargo-deb
# cargo-deb's target directory, where the assets in Cargo.toml expect the server and the generated files.
STAGE=$(mktemp -d)
trap 'rm -rf "$STAGE"' EXIT
GENERATED=$STAGE/release/package

has_cargo_deb() {
    [[ $("$CARGO_DEB" --version 2>/dev/null) == "cargo-deb $CARGO_DEB_VERSION" ]]
}

install_cargo_deb() {
    has_cargo_deb && return
    say "building cargo-deb (first time only)"
    CARGO_TARGET_DIR=$TOOLS/target cargo install --quiet --locked --root "$TOOLS" \
        --version "$CARGO_DEB_VERSION" cargo-deb >&2
    rm -rf "$TOOLS/target"
    has_cargo_deb
}

# Prints a minimal Debian changelog that names the release and refers to the upstream changelog.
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

generate_files() {
    local shell
    mkdir -p "$GENERATED/doc"
    cp "$KVORUM_BIN" "$STAGE/release/kvorum"
    "$KVORUM_BIN" man "$GENERATED/man"
    for shell in bash fish zsh; do "$KVORUM_BIN" completions "$shell" >"$GENERATED/$shell"; done
    "$ROOT/scripts/licenses.sh" >"$GENERATED/THIRD-PARTY-LICENSES"
    debian_changelog "$@" >"$GENERATED/doc/changelog.Debian"
    cp "$ROOT/CHANGELOG.md" "$GENERATED/doc/changelog"
    gzip --best --no-name "$GENERATED"/{man,doc}/*
}

install_system_packages dpkg-dev
require_cargo
install_cargo_deb
if [[ ${1:-} == --binary ]]; then KVORUM_BIN=$(absolute "$2") && shift 2; else (build); fi
generate_files "$@"
[[ " $* " == *' --output '* ]] || set -- --output "$CARGO_TARGET_DIR/debian/" "$@"
cd "$ROOT"
CARGO_TARGET_DIR=$STAGE "$CARGO_DEB" --no-build --locked --package kvorum "$@"
