#!/usr/bin/env bash
# Tests a rolling upgrade, as described in docs/how-to/operations.md, while clients write and watch. No write may be
# lost or duplicated, and each watch must deliver every write exactly once. Midway, the upgraded nodes are rolled
# back.
#
#   packaging/upgrade.sh OLD NEW [--keep]
#
# OLD and NEW are server binaries or Debian packages. --keep keeps the directory with the data and logs.
# UPGRADE_BASE_PORT is the first of 13 loopback ports.
set -euo pipefail

BASE_PORT=${UPGRADE_BASE_PORT:-27720}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../tests/lib/lib.sh"

(($# == 2)) || [[ $# == 3 && $3 == --keep ]] || die "usage: upgrade.sh OLD NEW [--keep]"
(($# == 2)) || KEEP_WORK=1

NAME=node
NODES=(0 1 2)
# The clients are spread across the nodes.
CLIENTS=4
# The number of writes that each client makes between two steps.
WRITES_PER_STEP=10
# Revision, key, value and time of each acknowledged write.
ACKNOWLEDGED=$WORK/acknowledged
STOP=$WORK/stop

# unpack NAME FILE: copies or extracts a release's server binary, and prints its path.
unpack() {
    local dir=$WORK/$1
    if [[ $2 == *.deb ]]; then
        dpkg-deb --extract "$2" "$dir" && mv "$dir/usr/bin/kvorum" "$dir/kvorum" || return
    else
        # Copy it, because a concurrent build may overwrite the original.
        mkdir "$dir" && cp "$2" "$dir/kvorum" || return
    fi
    printf '%s\n' "$dir/kvorum"
}

http() { printf '127.0.0.1:%s\n' $((BASE_PORT + 10 + $1 % 3)); }

# all_from NODE: prints the endpoints of all nodes, starting with this one.
all_from() { printf '%s,%s,%s\n' "$(http "$1")" "$(http $(($1 + 1)))" "$(http $(($1 + 2)))"; }

# query_node NODE PATH [BODY]: prints a node's response.
query_node() { curl --silent --fail --noproxy '*' --max-time 5 ${3:+--data "$3"} "http://$(http "$1")$2"; }

# ---- clients

# until_known COMMAND...: retries while the outcome is unknown. Idempotency keys make this safe for writes.
until_known() {
    local status end=$((SECONDS + 2 * DEADLINE))
    while true; do
        status=0
        "$@" || status=$?
        ((status == 5 && SECONDS < end)) || return "$status"
    done
}

# acknowledge KEY VALUE RESPONSE
acknowledge() {
    [[ $3 =~ \"revision\":([0-9]+) ]] &&
        printf '%s\t%s\t%s\t%s\n' "${BASH_REMATCH[1]}" "$1" "$2" "${EPOCHREALTIME//[!0-9]/}"
}

# write_loop CLIENT SERVER: alternately puts a new key and increments the counter, until the stop file exists.
write_loop() {
    local client=$1 number=0 response key value revision status
    local options=(-o json --endpoints "$(all_from "$1")")
    while [[ ! -e $STOP ]]; do
        number=$((number + 1))
        key=key/$client/$number
        response=$(until_known "$2" put "${options[@]}" --idempotency-key "$key" "$key" "$number") &&
            acknowledge "$key" "$number" "$response" &&
            response=$(until_known "$2" get "${options[@]}" counter) || return
        [[ $response =~ \"mod_revision\":([0-9]+).*\"value\":\"([0-9]+)\" ]] || return
        revision=${BASH_REMATCH[1]} value=$((BASH_REMATCH[2] + 1)) status=0
        response=$(until_known "$2" put "${options[@]}" --idempotency-key "counter/$client/$number" \
            --if-revision "$revision" counter "$value") || status=$?
        # The compare-and-swap may lose to another client.
        if ((status == 0)); then acknowledge counter "$value" "$response"; elif ((status != 4)); then return 1; fi
    done >>"$ACKNOWLEDGED-$client" 2>>"$WORK/client-$client.log"
}

# start_watch NAME COMMAND...
start_watch() {
    "${@:2}" >"$WORK/watch-$1" 2>"$WORK/watch-$1.log" </dev/null &
    PIDS+=($!)
}

# Uses the CLIs of both releases, and etcdctl.
start_clients() {
    local client servers=("$OLD" "$NEW")
    "$OLD" put --endpoints "$(all_from 0)" counter 0 || return
    start_watch old "$OLD" watch --from-revision 1 -o json --endpoints "$(all_from 0)"
    start_watch new "$NEW" watch --from-revision 1 -o json --endpoints "$(all_from 1)"
    start_watch etcd etcdctl watch --prefix '' --rev 1 --write-out json --endpoints "$(endpoints "$BASE_PORT" 3)"
    for ((client = 0; client < CLIENTS; client++)); do
        : >"$ACKNOWLEDGED-$client"
        spawn_group write_loop "$client" "${servers[client % 2]}"
    done
    await_progress
}

# have_written COUNT...: succeeds if each client has at least its count of acknowledged writes.
have_written() {
    local client=0 count
    for count in "$@"; do
        (($(wc -l <"$ACKNOWLEDGED-$client") >= count)) || return
        client=$((client + 1))
    done
}

# Waits until each client has made WRITES_PER_STEP more writes.
await_progress() {
    local client counts=()
    for ((client = 0; client < CLIENTS; client++)); do
        counts+=($(($(wc -l <"$ACKNOWLEDGED-$client") + WRITES_PER_STEP)))
    done
    until_true 'all clients make progress' have_written "${counts[@]}"
}

# ---- nodes

leader() { "$NEW" member list --endpoints "$(all_from 0)" -o json | jq --exit-status '.leader_id - 1'; }

has_caught_up() {
    "$NEW" member list --endpoints "$(http "$1")" -o json |
        jq --exit-status --argjson id $(($1 + 1)) '.members[] | select(.id == $id) | .lag == 0' >/dev/null
}

# rejoin NODE SERVER
rejoin() {
    serve_kvorum "$NAME" "$2" "$BASE_PORT" "$1"
    until_true "node $(($1 + 1)) is ready" http_ok GET "$(http "$1")/ready" &&
        until_true "node $(($1 + 1)) has caught up" has_caught_up "$1" && await_progress
}

# replace NODE SERVER: restarts a node with another binary. Meanwhile the others keep writing and purge their logs,
# so most nodes have to catch up by snapshot, some from the other release.
replace() {
    stop_node "$NAME" "$1" && await_progress &&
        "$NEW" raft-snapshot --endpoints "$(http $(($1 + 1))),$(http $(($1 + 2)))" && rejoin "$1" "$2"
}

# replace_all SERVER NODE...: followers first, the leader last.
replace_all() {
    local node leader last=()
    leader=$(leader) || return
    for node in "${@:2}"; do
        if ((node == leader)); then last=("$node"); else replace "$node" "$1" || return; fi
    done
    for node in "${last[@]}"; do replace "$node" "$1" || return; done
}

# The highest feature level that each release supports.
OLD_LEVEL='' NEW_LEVEL=''

supported_level() { query_node "$1" /handshake '{}' | jq .feature_level; }

have_level() {
    local node
    for node in "${NODES[@]}"; do
        [[ $(query_node "$node" /v1/status | jq .feature_level) == "$1" ]] || return
    done
}

# Also transfers leadership to an upgraded node.
upgrade_all_but_one() {
    local leader
    OLD_LEVEL=$(supported_level 0) && leader=$(leader) || return
    UPGRADED=($(((leader + 1) % 3)) $(((leader + 2) % 3)))
    replace_all "$NEW" "${UPGRADED[@]}" && NEW_LEVEL=$(supported_level "${UPGRADED[0]}") &&
        "$NEW" leader transfer $((UPGRADED[0] + 1)) --endpoints "$(all_from 0)" && await_progress && have_level "$OLD_LEVEL"
}

level_rises() { until_true "all nodes use feature level $NEW_LEVEL" have_level "$NEW_LEVEL" && await_progress; }

# The old release must report why it can't start, and leave the data directory usable by the new one.
old_release_fails_to_start() {
    local status=0
    stop_node "$NAME" 0 || return
    timeout "$DEADLINE" "$OLD" serve --id 1 --data-dir "$WORK/$NAME-0" --http-addr "$(http 0)" \
        >"$WORK/downgrade.log" 2>&1 </dev/null || status=$?
    cat "$WORK/downgrade.log"
    ((status == 1)) && grep -q "uses feature level $NEW_LEVEL" "$WORK/downgrade.log" && rejoin 0 "$NEW"
}

# ---- final checks

stop_clients() {
    touch "$STOP"
    wait_groups || {
        tail "$WORK"/client-*.log
        return 1
    }
    sort --numeric-sort "$ACKNOWLEDGED"-* >"$ACKNOWLEDGED"
}

# A duplicated put would change the key's version, and a duplicated increment the counter's value.
writes_applied_once() {
    "$NEW" scan --endpoints "$(all_from 0)" -o json >"$WORK/state" &&
        diff <(grep --invert-match $'\tcounter\t' "$ACKNOWLEDGED" | cut -f 1-3 | sed 's/$/\t1/') \
            <(jq -r '.items[] | select(.key != "counter") | [.mod_revision, .key, .value, .version] | @tsv' \
                "$WORK/state" | sort --numeric-sort) &&
        diff <(grep --count $'\tcounter\t' "$ACKNOWLEDGED") \
            <(jq -r '.items[] | select(.key == "counter").value' "$WORK/state")
}

# watch_events WATCH: prints the revision, key and value of each event.
watch_events() {
    local events='.events[] | [.mod_revision, .key, .value]'
    [[ $1 != etcd ]] || events='.Events[].kv | [.mod_revision, (.key, .value | @base64d)]'
    jq -r "$events | @tsv" "$WORK/watch-$1"
}

has_delivered() { [[ $(watch_events "$1" | tail -n 1 | cut -f 1) == "$2" ]]; }

# The first event is the creation of the counter, before the clients started.
watches_are_complete() {
    local watch last
    last=$(tail -n 1 "$ACKNOWLEDGED" | cut -f 1)
    for watch in old new etcd; do
        until_true "the watch '$watch' has delivered revision $last" has_delivered "$watch" "$last" &&
            diff <(printf '2\tcounter\t0\n' && cut -f 1-3 "$ACKNOWLEDGED") <(watch_events "$watch") || return
    done
}

# All nodes must have the same state hash, at the revision of the last write.
states_match() {
    local last
    last=$(tail -n 1 "$ACKNOWLEDGED" | cut -f 1)
    "$NEW" status --endpoints "$(all_from 0)" -o json | jq --exit-status --argjson last "$last" \
        '[.nodes[] | [.revision, .state_hash]] | length == 3 and (unique | length == 1) and .[0][0] == $last'
}

longest_write_gap() {
    cut -f 4 "$ACKNOWLEDGED" | sort --numeric-sort |
        awk 'NR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { printf "%.2f\n", max / 1e6 }'
}

install_system_packages etcd-client jq
OLD=$(unpack old "$1")
NEW=$(unpack new "$2")
UPGRADED=()

PARTS_DEPEND=1
part 'cluster starts on the old release' start_kvorum "$NAME" "$OLD" "$BASE_PORT" 3
part 'clients write and watch' start_clients
part 'all nodes but one upgrade, and take over leadership' upgrade_all_but_one
part 'upgraded nodes roll back' replace_all "$OLD" "${UPGRADED[@]}"
part 'all nodes upgrade, the leader last' replace_all "$NEW" "${NODES[@]}"
if ((NEW_LEVEL > OLD_LEVEL)); then
    part "feature level rises from $OLD_LEVEL to $NEW_LEVEL" level_rises
    part 'old release no longer starts' old_release_fails_to_start
elif all_parts_passed; then
    say "both releases have feature level $NEW_LEVEL"
fi
part 'clients know the outcome of every write' stop_clients
part 'every write is applied exactly once' writes_applied_once
part 'watches deliver every write once, in order' watches_are_complete
part 'all nodes have the same state' until_true 'the state hashes match' states_match
all_parts_passed || {
    show_logs "$NAME"
    exit 1
}
say "$(wc -l <"$ACKNOWLEDGED") writes; longest gap between acknowledged writes: $(longest_write_gap) s"
