#!/usr/bin/env bash
# End-to-end tests of the console, in a real browser against real clusters, including node failures.
#
#   tests/console/run.sh BINARY [NAME...]
#
# NAME selects a suite, such as `keys`; by default, all run. Nodes use the six loopback ports above CONSOLE_BASE_PORT.
# CONSOLE_FILES=1 serves console/ from the repository instead of from BINARY.
# CONSOLE_DELAY_MS=400 delays each request by up to that long, to find tests that do not wait.
# KEEP_WORK=1 keeps a screenshot of each failed page.
set -euo pipefail

BASE_PORT=${CONSOLE_BASE_PORT:-27800}

# shellcheck source=tests/console/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

(($# > 0)) || die 'usage: run.sh BINARY [NAME...]'
BINARY=$(absolute "$1")
shift
[[ -x $BINARY ]] || die "binary not found: $BINARY"

declare -A PARTS=(
    [screens]='every screen renders in both themes and languages, and on a phone'
    [keyboard]='a key is found and edited by keyboard'
    [keys]='edits use compare-and-swap, and values are never rendered as markup'
    [editor]='the editor and History write only what they show'
    [widths]='every screen fits a phone and a narrow window'
    [usage]='sizes are loaded on request and summed over pages'
    [undo]='deletions are found and undone, and later writes are kept'
    [undo_cases]='undo plans what the CLI plans'
    [compare]='an undo writes what its button names, and times mean what the screen shows'
    [many_keys]='a tree of a million keys opens with few requests'
    [live]='pausing, filtering and failover lose no changes'
    [lists]='Live, Leases and Users cover everything, or say what they omit'
    [backups]='the commands restore what the Backups screen shows'
    [operations]='leases, backups and load'
    [users]='logins, users and roles'
    [logins]='logging out ends the token, and failovers and restarts do not'
    [read_only]='a read-only console cannot write'
    [proxy]='the console and the API documentation work under a path'
    [failover]='an open page survives node failures'
    [outage]='with TLS and authentication, the page works through failover and quorum loss'
    [nodes]='a hung node is left, a failed probe is repeated, and stale data is marked'
    [nginx]='behind nginx, the page survives its node'
    [user_change]='with JWTs, a change of user clears every tab, and a form outlasts its token'
    [client_certificate]='a client certificate logs in, also after failover'
    [load]='load is grouped by prefix, and advice is translated'
    [api_explorer]='the API explorer shows text, and obeys the console mode'
    [growth]='an open page does not leak memory'
)
ORDER=(screens keyboard keys editor widths usage undo undo_cases compare many_keys live lists backups operations users
    logins read_only proxy failover outage nodes nginx user_change client_certificate load api_explorer growth)

chosen=("$@")
((${#chosen[@]} > 0)) || chosen=("${ORDER[@]}")
for name in "${chosen[@]}"; do [[ -v PARTS[$name] ]] || die "unknown suite $name; expected one of: ${ORDER[*]}"; done

install_browser
[[ " ${chosen[*]} " != *' nginx '* ]] || install_nginx
for port in 1 2 3 4 5 6; do require_free_port $((BASE_PORT + port)); done
for name in "${chosen[@]}"; do
    part "${PARTS[$name]}" run_interruptible in_browser --test --test-reporter=spec "$CONSOLE_TESTS/$name.test.mjs"
done
# The metrics are informational only.
[[ ! -f $WORK/metrics ]] || cat "$WORK/metrics" >&2
