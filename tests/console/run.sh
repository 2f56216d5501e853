#!/usr/bin/env bash
# The console in a real browser, before clusters of real nodes: what it shows, what it changes, and what becomes of it when
# nodes are killed.
#
#   tests/console/run.sh BINARY [NAME...]
#
# NAME is that of a part, such as `keys`, and all are run unless one is given. CONSOLE_BASE_PORT is the port of loopback
# below six that the nodes have. CONSOLE_FILES=1 takes the files of console/ from the repository instead of BINARY's.
# CONSOLE_DELAY_MS=400 holds each call of the page back for up to that long, and so finds tests that do not wait.
# ETCD_KEEP_WORK=1 leaves a picture of each page that failed.
set -euo pipefail

BASE_PORT=${CONSOLE_BASE_PORT:-27800}

# shellcheck source=tests/console/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

(($# > 0)) || die 'usage: run.sh BINARY [NAME...]'
BINARY=$(absolute "$1")
shift
[[ -x $BINARY ]] || die "there is no binary at $BINARY"

declare -A PARTS=(
    [screens]='every screen shows what there is, in both schemes and languages and on a phone'
    [keyboard]='a key is found and changed without a pointer'
    [keys]='nobody overwrites another unseen, and no value is more than text'
    [undo]='deletions are found and undone, and nobody loses newer work'
    [many_keys]='a million keys open at once'
    [live]='a pause, a filter and a killed node lose no change'
    [operations]='leases, backups and load'
    [users]='logins, users and roles'
    [read_only]='a console that may only read changes nothing'
    [failover]='an open page outlives the nodes'
    [outage]='with TLS and users the page opens, keeps the last hour and needs no majority'
    [growth]='an open page does not grow'
)
ORDER=(screens keyboard keys undo many_keys live operations users read_only failover outage growth)

chosen=("$@")
((${#chosen[@]} > 0)) || chosen=("${ORDER[@]}")
for name in "${chosen[@]}"; do [[ -v PARTS[$name] ]] || die "there is no part $name, but ${ORDER[*]}"; done

failed=0
install_browser
for port in 1 2 3 4 5 6; do require_free_port $((BASE_PORT + port)); done
for name in "${chosen[@]}"; do
    part "${PARTS[$name]}" attend in_browser --test --test-reporter=spec "$CONSOLE_TESTS/$name.test.mjs" || failed=1
done
# Figures are for people: nothing is judged by them.
[[ ! -f $ETCD_WORK/figures ]] || cat "$ETCD_WORK/figures" >&2
((failed == 0))
