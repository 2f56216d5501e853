#!/usr/bin/env bash
# Prints THIRD-PARTY-LICENSES: the license texts and notices of everything that the binary contains. Every artifact
# ships this file. Works on a fresh machine.
#
#   scripts/licenses.sh [ARCH]
#
# cargo-about covers the crates. It sees neither their NOTICE files nor the libraries that they vendor, so those are
# read from the crates' sources.
set -euo pipefail
shopt -s inherit_errexit

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

ARCH=${1:-$ARCH}
TRIPLE=$ARCH-unknown-linux-gnu
CARGO_ABOUT_VERSION=0.9.3
TOOLS=$CACHE_DIR/tools
CARGO_ABOUT=$TOOLS/bin/cargo-about

install_cargo_about() {
    [[ $("$CARGO_ABOUT" --version 2>/dev/null) != "cargo-about $CARGO_ABOUT_VERSION" ]] || return 0
    say "building cargo-about (first time only)"
    CARGO_TARGET_DIR=$TOOLS/target cargo install --quiet --locked --root "$TOOLS" --features cli \
        --version "$CARGO_ABOUT_VERSION" cargo-about >&2
    rm -rf "$TOOLS/target"
}

# section TITLE: prints a heading, and then standard input, which must not be empty.
section() {
    local rule text
    rule=$(printf '=%.0s' {1..80})
    text=$(cat)
    [[ -n $text ]] || die "found no text for \"$1\"; look for it in the new sources, and update $0"
    printf '\n%s\n%s\n%s\n\n%s\n' "$rule" "$1" "$rule" "$text"
}

bundled_libraries() {
    local rocksdb jemalloc swagger_ui dependencies
    rocksdb=$(source_of librocksdb-sys "$METADATA")/rocksdb
    section 'rocksdb' <"$rocksdb/LICENSE.Apache"
    section 'leveldb, as part of rocksdb' <"$rocksdb/LICENSE.leveldb"
    sed -n '/xxHash - Extremely Fast/,/\*\//{p;/\*\//q}' "$rocksdb/util/xxhash.h" | section 'xxhash, as part of rocksdb, lz4 and zstd'
    section 'lz4' <"$(source_of lz4-sys "$METADATA")/liblz4/lib/LICENSE"
    section 'zstd' <"$(source_of zstd-sys "$METADATA")/zstd/LICENSE"

    # Keep in sync with `use_libraries`.
    jemalloc=$(source_of tikv-jemalloc-sys "$METADATA")/jemalloc/COPYING
    [[ ! -f /usr/lib/$ARCH-linux-gnu/libjemalloc_pic.a ]] || jemalloc=/usr/share/doc/libjemalloc-dev/copyright
    section 'jemalloc' <"$jemalloc"

    swagger_ui=$(find "$(source_of utoipa-swagger-ui-vendored "$METADATA")" -name 'v*.zip')
    unzip -p -W "$swagger_ui" '*/NOTICE' '*/LICENSE' | section 'swagger-ui'
    cat "$ROOT"/src/network/openapi/licenses/*.txt | section 'Notices in the scripts of swagger-ui'
    dependencies=$ROOT/scripts/licenses/swagger-ui-$(basename "$swagger_ui" .zip).txt
    [[ -f $dependencies ]] || die "$dependencies is missing; generate it with scripts/licenses/swagger-ui.sh"
    section 'The JavaScript libraries in swagger-ui' <"$dependencies"

    section 'Protobuf definitions' <"$ROOT/crates/etcd-proto/proto/NOTICE"
}

# The Apache License requires these files to be passed on.
notices_of_crates() {
    local crates manifest notice
    crates=$(cargo tree --locked --quiet --package kvorum-bin --edges normal --target "$TRIPLE" --prefix none |
        sed -E 's/ v([^ ]+).*/-\1/' | sort -u)
    for manifest in $(jq -r '.packages[] | select(.source).manifest_path' <<<"$METADATA"); do
        grep -qxF "$(basename "${manifest%/*}")" <<<"$crates" || continue
        for notice in "${manifest%/*}"/NOTICE*; do
            [[ ! -f $notice ]] || section "${notice##*/} of $(basename "${manifest%/*}")" <"$notice"
        done
    done
}

install_system_packages jq unzip
require_cargo
install_cargo_about
cd "$ROOT"
# This also downloads the sources.
METADATA=$(cargo metadata --format-version 1 --locked --quiet)

cat <<END
Kvorum is licensed under the Apache License 2.0. Its binary also contains the
software below, and Rust's standard library, which is available under the same
license as Kvorum.
END
bundled_libraries
notices_of_crates
"$CARGO_ABOUT" generate --frozen --fail --target "$TRIPLE" --manifest-path crates/bin/Cargo.toml \
    --config scripts/licenses/about.toml scripts/licenses/about.hbs
