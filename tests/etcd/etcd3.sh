#!/usr/bin/env bash
# Runs etcd3.mjs, which exercises every feature of the npm package etcd3. The package ships no tests.
#
#   tests/etcd/etcd3.sh HOST:PORT
set -euo pipefail

# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# The lock file pins the package and its dependencies.
unpack() {
    cp "$ETCD_TESTS"/npm/package*.json "$1" && (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --silent)
}

endpoint=${1:?usage: etcd3.sh HOST:PORT}
require_node
installed=$ETCD_CACHE/etcd3-$(sha256sum "$ETCD_TESTS/npm/package-lock.json" | cut -c 1-16)
once "$installed" unpack
cd "$installed"
node "$ETCD_TESTS/etcd3.mjs" "$endpoint"
