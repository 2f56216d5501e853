#!/usr/bin/env bash
# Prints the times and authors that a build reads from its own fixture, and what it restores at each of those times.
# make.sh stores these JSON lines as NAME.times.
#
#   tests/format_fixtures/record-times.sh KVORUM NAME.tar.gz
set -euo pipefail

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

(($# == 2)) || die 'usage: record-times.sh KVORUM NAME.tar.gz'
BINARY=$(realpath "$1")
ADDR=127.0.0.1:${PORT:-24471}
KEYS=(authored compacted large versions)

# record_history SOURCE OPTION...
record_history() {
    local key
    for key in "${KEYS[@]}"; do
        "$BINARY" history "$key" --limit 100 -o json "${@:2}" | jq -c --arg source "$1" \
            '{source: $source, key, versions: [.versions[] | [.revision, .time_ms, .author]]}'
    done
}

# record_archive SOURCE OPTION...
record_archive() {
    local time_ms at
    record_history "$1" --archive "$@" | tee history

    jq '.versions[][1] // empty' history | sort -u | while read -r time_ms; do
        at=$(date -u -d "@${time_ms%???}.${time_ms: -3}" +%FT%T.%3NZ)
        "$BINARY" restore --dry-run --at "$at" -o json --from "$@" |
            jq -c --arg source "$1" --arg at "$at" '{source: $source, at: $at, restored: [.revision, .keys]}'
    done
}

tar -xzf "$2" -C "$WORK"
cd "$WORK"
record_history backup --archive backup
record_archive archive
record_archive encrypted --key-file archive.key

start_node node 1 "$BINARY" serve --id 1 --data-dir data --http-addr "$ADDR"
until_true 'the node is ready' http_ok GET "$ADDR/ready"
record_history data --endpoints "$ADDR" --token-file data/operator-token
stop_node node 1
