#!/usr/bin/env bash
# Builds the server of an earlier commit, unless it is cached, and prints the binary's path.
#
#   scripts/build-commit.sh COMMIT
#
# The build shares the dependencies in the target directory, so run no other build meanwhile. The next one recompiles
# Kvorum's own crates.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

(($# == 1)) || die 'usage: scripts/build-commit.sh COMMIT'
commit=$(git -C "$ROOT" rev-parse --quiet --verify "$1^{commit}") ||
    die "the history of this checkout lacks commit $1; use a full clone, or run: git fetch --unshallow"
binary=$CACHE_DIR/commits/$commit/kvorum

if [[ ! -x $binary ]]; then
    sources=$(mktemp -d)
    trap 'rm -rf "$sources"' EXIT
    git -C "$ROOT" archive "$commit" | tar -x -C "$sources"
    built=$("$sources/run.sh" build | tail -n 1)

    # An interrupted copy must not count as cached.
    install -D "$built" "$binary.new"
    mv "$binary.new" "$binary"
fi
printf '%s\n' "$binary"
