#!/usr/bin/env bash
# An upgrade node by node, as docs/how-to/operations.md has it, while clients write and watch: no write is lost, none
# happens twice, and watches tell of each once. Before it is done, upgraded nodes go back to the earlier release.
#
#   packaging/upgrade.sh OLD NEW [--keep]
#
# OLD and NEW are servers, or Debian packages with them. --keep leaves the folder with data and logs.
# UPGRADE_BASE_PORT is the first of 13 ports of loopback.
set -euo pipefail

BASE_PORT=${UPGRADE_BASE_PORT:-27720}

# How nodes are started, waited for and ended.
# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../tests/etcd/lib.sh"

(($# == 2)) || [[ $# == 3 && $3 == --keep ]] || die "usage: upgrade.sh OLD NEW [--keep]"
(($# == 2)) || ETCD_KEEP_WORK=1

NAME=node
NODES=(0 1 2)
# Each of them begins with another node.
CLIENTS=4
# Writes of each client from one step to the next.
PACE=10
# Revision, key, value and time of each acknowledged write.
ACKNOWLEDGED=$ETCD_WORK/acknowledged
STOP=$ETCD_WORK/stop

# unpack NAME FILE: prints where the server of a release is.
unpack() {
    local folder=$ETCD_WORK/$1
    if [[ $2 == *.deb ]]; then
        dpkg-deb --extract "$2" "$folder" && mv "$folder/usr/bin/kvorum" "$folder/kvorum" || return
    else
        # Something else may be built in its place meanwhile.
        mkdir "$folder" && cp "$2" "$folder/kvorum" || return
    fi
    printf '%s\n' "$folder/kvorum"
}

http() { printf '127.0.0.1:%s\n' $((BASE_PORT + 10 + $1 % 3)); }

# all_from NODE: the endpoints of all nodes, this one first.
all_from() { printf '%s,%s,%s\n' "$(http "$1")" "$(http $(($1 + 1)))" "$(http $(($1 + 2)))"; }

# asked NODE PATH [BODY]: prints what a node answers.
asked() { curl --silent --fail --noproxy '*' --max-time 5 ${3:+--data "$3"} "http://$(http "$1")$2"; }

# ---- clients

# until_known COMMAND...: repeats a call as long as nobody knows what came of it. Writes have a token for that.
until_known() {
    local status end=$((SECONDS + 2 * DEADLINE))
    while true; do
        status=0
        "$@" || status=$?
        ((status == 5 && SECONDS < end)) || return "$status"
    done
}

# acknowledge KEY VALUE ANSWER
acknowledge() {
    [[ $3 =~ \"revision\":([0-9]+) ]] &&
        printf '%s\t%s\t%s\t%s\n' "${BASH_REMATCH[1]}" "$1" "$2" "${EPOCHREALTIME//[!0-9]/}"
}

# write_on CLIENT SERVER: sets a new key and counts on, in turns, until it is told to stop.
write_on() {
    local client=$1 number=0 answer key value revision status
    local options=(-o json --endpoints "$(all_from "$1")")
    while [[ ! -e $STOP ]]; do
        number=$((number + 1))
        key=key/$client/$number
        answer=$(until_known "$2" put "${options[@]}" --idempotency-key "$key" "$key" "$number") &&
            acknowledge "$key" "$number" "$answer" &&
            answer=$(until_known "$2" get "${options[@]}" counter) || return
        [[ $answer =~ \"mod_revision\":([0-9]+).*\"value\":\"([0-9]+)\" ]] || return
        revision=${BASH_REMATCH[1]} value=$((BASH_REMATCH[2] + 1)) status=0
        answer=$(until_known "$2" put "${options[@]}" --idempotency-key "counter/$client/$number" \
            --if-revision "$revision" counter "$value") || status=$?
        # Another client may have been faster.
        if ((status == 0)); then acknowledge counter "$value" "$answer"; elif ((status != 4)); then return 1; fi
    done >>"$ACKNOWLEDGED-$client" 2>>"$ETCD_WORK/client-$client.log"
}

# watch_on NAME COMMAND...
watch_on() {
    "${@:2}" >"$ETCD_WORK/watch-$1" 2>"$ETCD_WORK/watch-$1.log" </dev/null &
    PIDS+=($!)
}

# Both releases' command lines take part, and etcd's.
start_clients() {
    local client servers=("$OLD" "$NEW")
    "$OLD" put --endpoints "$(all_from 0)" counter 0 || return
    watch_on old "$OLD" watch --from-revision 1 -o json --endpoints "$(all_from 0)"
    watch_on new "$NEW" watch --from-revision 1 -o json --endpoints "$(all_from 1)"
    watch_on etcd etcdctl watch --prefix '' --rev 1 --write-out json --endpoints "$(endpoints "$BASE_PORT" 3)"
    for ((client = 0; client < CLIENTS; client++)); do
        : >"$ACKNOWLEDGED-$client"
        spawn_group write_on "$client" "${servers[client % 2]}"
    done
    go_on
}

# have_written COUNT...: whether each client has that many acknowledged writes.
have_written() {
    local client=0 count
    for count in "$@"; do
        (($(wc -l <"$ACKNOWLEDGED-$client") >= count)) || return
        client=$((client + 1))
    done
}

# Waits until each client has written some more.
go_on() {
    local client counts=()
    for ((client = 0; client < CLIENTS; client++)); do
        counts+=($(($(wc -l <"$ACKNOWLEDGED-$client") + PACE)))
    done
    until_true 'all clients write' have_written "${counts[@]}"
}

# ---- nodes

leader() { "$NEW" member list --endpoints "$(all_from 0)" -o json | jq --exit-status '.leader_id - 1'; }

has_caught_up() {
    "$NEW" member list --endpoints "$(http "$1")" -o json |
        jq --exit-status --argjson id $(($1 + 1)) '.members[] | select(.id == $id) | .lag == 0' >/dev/null
}

# stop NODE: in order, as a service manager does.
stop() {
    local pid=${KVORUM_NODES[$NAME-$1]} status=0
    kill -TERM "$pid"
    wait "$pid" || status=$?
    forget "$pid"
    ((status == 0)) || say "node $(($1 + 1)) ended with $status"
    return "$status"
}

start() {
    serve_kvorum "$NAME" "$2" "$BASE_PORT" "$1"
    until_true "node $(($1 + 1)) is ready" http_ok GET "$(http "$1")/ready" &&
        until_true "node $(($1 + 1)) has caught up" has_caught_up "$1" && go_on
}

# replace NODE SERVER: the others write on and drop their logs meanwhile, so that most nodes are sent a snapshot, some of
# the other release.
replace() {
    stop "$1" && go_on && "$NEW" snapshot --endpoints "$(http $(($1 + 1))),$(http $(($1 + 2)))" && start "$1" "$2"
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

# The highest feature level that each release understands.
OLD_LEVEL='' NEW_LEVEL=''

understood() { asked "$1" /handshake '{}' | jq .feature_level; }

have_level() {
    local node
    for node in "${NODES[@]}"; do
        [[ $(asked "$node" /v1/status | jq .feature_level) == "$1" ]] || return
    done
}

# One of the upgraded nodes leads for a while.
upgrade_all_but_one() {
    local leader
    OLD_LEVEL=$(understood 0) && leader=$(leader) || return
    UPGRADED=($(((leader + 1) % 3)) $(((leader + 2) % 3)))
    replace_all "$NEW" "${UPGRADED[@]}" && NEW_LEVEL=$(understood "${UPGRADED[0]}") &&
        "$NEW" leader transfer $((UPGRADED[0] + 1)) --endpoints "$(all_from 0)" && go_on && have_level "$OLD_LEVEL"
}

level_rises() { until_true "all use feature level $NEW_LEVEL" have_level "$NEW_LEVEL" && go_on; }

# It says why, and leaves the folder to the later one.
earlier_release_is_refused() {
    local status=0
    stop 0 || return
    timeout "$DEADLINE" "$OLD" serve --id 1 --data-dir "$ETCD_WORK/$NAME-0" --http-addr "$(http 0)" \
        >"$ETCD_WORK/refused.log" 2>&1 </dev/null || status=$?
    cat "$ETCD_WORK/refused.log"
    ((status == 1)) && grep -q "uses feature level $NEW_LEVEL" "$ETCD_WORK/refused.log" && start 0 "$NEW"
}

# ---- what must hold in the end

clients_end() {
    touch "$STOP"
    wait_groups || {
        tail "$ETCD_WORK"/client-*.log
        return 1
    }
    sort --numeric-sort "$ACKNOWLEDGED"-* >"$ACKNOWLEDGED"
}

# A key that was written twice has another version, and a count that happened twice another value.
all_is_there() {
    "$NEW" scan --endpoints "$(all_from 0)" -o json >"$ETCD_WORK/state" &&
        diff <(grep --invert-match $'\tcounter\t' "$ACKNOWLEDGED" | cut -f 1-3 | sed 's/$/\t1/') \
            <(jq -r '.items[] | select(.key != "counter") | [.mod_revision, .key, .value, .version] | @tsv' \
                "$ETCD_WORK/state" | sort --numeric-sort) &&
        diff <(grep --count $'\tcounter\t' "$ACKNOWLEDGED") \
            <(jq -r '.items[] | select(.key == "counter").value' "$ETCD_WORK/state")
}

# told WATCH: prints revision, key and value of each change.
told() {
    local events='.events[] | [.mod_revision, .key, .value]'
    [[ $1 != etcd ]] || events='.Events[].kv | [.mod_revision, (.key, .value | @base64d)]'
    jq -r "$events | @tsv" "$ETCD_WORK/watch-$1"
}

has_told() { [[ $(told "$1" | tail -n 1 | cut -f 1) == "$2" ]]; }

# The counter was there before the clients.
watches_told_all() {
    local watch last
    last=$(tail -n 1 "$ACKNOWLEDGED" | cut -f 1)
    for watch in old new etcd; do
        until_true "the watch '$watch' has told of revision $last" has_told "$watch" "$last" &&
            diff <(printf '2\tcounter\t0\n' && cut -f 1-3 "$ACKNOWLEDGED") <(told "$watch") || return
    done
}

# With the revision of the last write.
are_equal() {
    local last
    last=$(tail -n 1 "$ACKNOWLEDGED" | cut -f 1)
    "$NEW" status --endpoints "$(all_from 0)" -o json | jq --exit-status --argjson last "$last" \
        '[.nodes[] | [.revision, .state_hash]] | length == 3 and (unique | length == 1) and .[0][0] == $last'
}

longest_pause() {
    cut -f 4 "$ACKNOWLEDGED" | sort --numeric-sort |
        awk 'NR > 1 && $1 - last > most { most = $1 - last } { last = $1 } END { printf "%.2f\n", most / 1e6 }'
}

install_debian_etcd
OLD=$(unpack old "$1")
NEW=$(unpack new "$2")
UPGRADED=()

all_parts() {
    part 'a cluster of the earlier release serves' start_kvorum "$NAME" "$OLD" "$BASE_PORT" 3 &&
        part 'clients write and watch' start_clients &&
        part 'all nodes but one are upgraded, and lead' upgrade_all_but_one &&
        part 'they go back' replace_all "$OLD" "${UPGRADED[@]}" &&
        part 'all nodes are upgraded, the leader last' replace_all "$NEW" "${NODES[@]}" || return
    if ((NEW_LEVEL > OLD_LEVEL)); then
        part "the feature level rises from $OLD_LEVEL to $NEW_LEVEL" level_rises &&
            part 'the earlier release does not start any more' earlier_release_is_refused || return
    else
        say "both releases have feature level $NEW_LEVEL"
    fi
    part 'clients know what became of each write' clients_end &&
        part 'each write is there, once' all_is_there &&
        part 'watches told of each once, in order' watches_told_all &&
        part 'all nodes are equal' until_true 'all nodes are equal' are_equal
}

all_parts || {
    show_logs "$NAME"
    exit 1
}
say "$(wc -l <"$ACKNOWLEDGED") writes; the longest time without one that was acknowledged: $(longest_pause) s"
