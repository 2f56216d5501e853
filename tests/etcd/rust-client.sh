#!/usr/bin/env bash
# Runs the test suite that ships with the Rust crate etcd-client.
#
#   tests/etcd/rust-client.sh HOST:PORT [--range-stream|--logins]
#
# --range-stream adds the streamed range tests (etcd 3.7 and later). --logins runs only the tests that
# enable authentication: they require the user root with the password rootpwd, and a token TTL of at most 3
# seconds.
set -euo pipefail

# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

SKIPPED=(
    # Run by --logins instead, because they wait half a minute for tokens to expire.
    --skip test_auth
    # Ignored by the crate itself: test_cluster starts a fourth node by hand while it runs.
)

# Fetches the crate with cargo, and patches the constant that holds its tests' endpoint.
unpack() {
    local probe=$1/probe source
    mkdir -p "$probe/src"
    : >"$probe/src/lib.rs"
    printf '[package]\nname = "probe"\nedition = "2024"\n[dependencies]\netcd-client = "=%s"\n' \
        "$ETCD_CLIENT_VERSION" >"$probe/Cargo.toml"
    (cd "$probe" && cargo fetch --quiet) || return
    source=$(find "${CARGO_HOME:-$HOME/.cargo}/registry/src" -maxdepth 2 -name "etcd-client-$ETCD_CLIENT_VERSION" | head -n 1)
    cp -r "$source" "$1/crate" && rm -rf "$probe" && grep -q '"localhost:2379"' "$1/crate/tests/testing.rs" &&
        sed -i 's/"localhost:2379"/env!("TEST_ENDPOINT")/' "$1/crate/tests/testing.rs"
}

endpoint=${1:?usage: rust-client.sh HOST:PORT [--range-stream|--logins]}
install_system_packages protobuf-compiler libprotobuf-dev
require_cargo
once "$ETCD_CACHE/etcd-client-$ETCD_CLIENT_VERSION" unpack

run() {
    (cd "$ETCD_CACHE/etcd-client-$ETCD_CLIENT_VERSION/crate" &&
        TEST_ENDPOINT=$endpoint CARGO_TARGET_DIR=$ETCD_CACHE/target-etcd-client \
            cargo test --locked --quiet "$@")
}

if [[ ${2-} == --logins ]]; then
    run --test client -- test_auth
    exit
fi
run --test client --test namespace -- "${SKIPPED[@]}"
if [[ ${2-} == --range-stream ]]; then run --test client -- --ignored test_get_stream; fi
