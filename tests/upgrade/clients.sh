# shellcheck shell=bash
# The clients of packaging/upgrade.sh, and the checks of what they saw. Sourced, never executed.
#
# Every change to a key is recorded when it is acknowledged. That record is the model with which the watches, the final
# state and the restores are compared.

# The writers are spread across the nodes and the releases.
WRITERS=4
# The number of writes that each writer makes between two steps.
WRITES_PER_STEP=5
# Prefix of the files with the revision, type, key, value and time of each acknowledged change.
ACKNOWLEDGED=$WORK/acknowledged
STOP=$WORK/stop
LOCK=app/lock

# ---- the model

# record WRITER REVISION TYPE KEY VALUE: WRITER is a writer's number, or `script`.
record() {
    printf '%s\t%s\t%s\t%s\t%s\n' "${@:2}" "${EPOCHREALTIME//[!0-9]/}" >>"$ACKNOWLEDGED-$1"
}

# record_response WRITER RESPONSE TYPE KEY VALUE
record_response() {
    [[ $2 =~ \"revision\":([0-9]+) ]] || return
    record "$1" "${BASH_REMATCH[1]}" "${@:3}"
}

# Prints the revision, type, key and value of each acknowledged change, in order.
acknowledged() { sort --numeric-sort "$ACKNOWLEDGED"-* | cut -f 1-4; }

last_acknowledged() { acknowledged | tail -n 1 | cut -f 1; }

# expected_keys REVISION: prints the key, value, modification revision and version of each key at that revision.
expected_keys() {
    acknowledged | awk -F '\t' -v OFS='\t' -v revision="$1" '
        $1 > revision { next }
        $2 == "put" { keys[$3] = $4 OFS $1 OFS (++versions[$3]) }
        $2 == "delete" { delete keys[$3]; delete versions[$3] }
        END { for (key in keys) print key, keys[key] }' | sort
}

# has_keys_of REVISION CLI ENDPOINTS: compares all keys with the model. A duplicated put would change a key's version.
has_keys_of() {
    expected_keys "$1" >"$WORK/expected-keys"
    as_root "$2" "$3" scan -o json | jq -r '.items[] | [.key, .value, .mod_revision, .version] | @tsv' |
        sort >"$WORK/actual-keys"
    diff "$WORK/expected-keys" "$WORK/actual-keys"
}

# put CLI ENDPOINTS KEY VALUE [OPTION...]: writes a key, and records that.
put() {
    local response
    response=$(as_app "$1" "$2" put "${@:3}" -o json) || return
    record_response script "$response" put "$3" "$4"
}

# record_deletion KEY: records the deletion of a leased key, whose revision no response reports.
record_deletion() {
    local revision
    revision=$(as_app "$NEW" "$(all_from 0)" history "$1" -o json |
        jq --exit-status '.versions[0] | select(.type == "delete").revision')
    record script "$revision" delete "$1" ''
}

# ---- writers

# until_known COMMAND...: retries while the outcome is unknown. Idempotency keys make this safe for writes.
until_known() {
    local status end=$((SECONDS + 2 * DEADLINE))
    while true; do
        status=0
        "$@" || status=$?
        ((status == 5 && SECONDS < end)) || return "$status"
    done
}

# write_loop WRITER CLI: alternately puts a new key and increments the counter, until the stop file exists.
write_loop() {
    local writer=$1 number=0 response key value revision status
    local options=(-o json --endpoints "$(all_from "$1")" --user "$APP_LOGIN")
    while [[ ! -e $STOP ]]; do
        number=$((number + 1))
        key=app/key/$writer/$number
        response=$(until_known "$2" put "${options[@]}" --idempotency-key "$key" "$key" "$number") || return
        record_response "$writer" "$response" put "$key" "$number" || return

        response=$(until_known "$2" get "${options[@]}" app/counter) || return
        [[ $response =~ \"mod_revision\":([0-9]+).*\"value\":\"([0-9]+)\" ]] || return
        revision=${BASH_REMATCH[1]} value=$((BASH_REMATCH[2] + 1)) status=0
        response=$(until_known "$2" put "${options[@]}" --idempotency-key "counter/$writer/$number" \
            --if-revision "$revision" app/counter "$value") || status=$?
        # The compare-and-swap may lose to another writer.
        ((status != 4)) || continue
        ((status == 0)) || return "$status"
        record_response "$writer" "$response" put app/counter "$value" || return
    done 2>>"$WORK/client-writer-$writer.log"
}

start_writers() {
    local writer clis=("$OLD" "$NEW")
    put "$OLD" "$(all_from 0)" app/counter 0
    for ((writer = 0; writer < WRITERS; writer++)); do
        : >"$ACKNOWLEDGED-$writer"
        spawn_group write_loop "$writer" "${clis[writer % 2]}"
    done
    await_progress
}

# have_written COUNT...: succeeds if each writer has at least its count of acknowledged writes.
have_written() {
    local writer=0 count
    for count in "$@"; do
        (($(wc -l <"$ACKNOWLEDGED-$writer") >= count)) || return
        writer=$((writer + 1))
    done
}

# Waits until each writer has made WRITES_PER_STEP more writes. The model then has all writes from before the call.
await_progress() {
    local writer counts=()
    for ((writer = 0; writer < WRITERS; writer++)); do
        counts+=($(($(wc -l <"$ACKNOWLEDGED-$writer") + WRITES_PER_STEP)))
    done
    until_true 'all writers make progress' have_written "${counts[@]}"
}

stop_writers() {
    touch "$STOP"
    wait_groups
}

# Two increments from the same value would leave the counter below their number.
writes_applied_once() {
    local increments
    has_keys_of "$(last_acknowledged)" "$NEW" "$(all_from 0)"
    increments=$(cat "$ACKNOWLEDGED"-[0-9]* | grep --count $'\tapp/counter\t')
    prints "^$increments\$" as_app "$NEW" "$(all_from 0)" get app/counter
}

# All nodes must have the same state hash, at the revision of the last write.
states_match() {
    returns "[.nodes[] | select(.revision == $(last_acknowledged)).state_hash | strings]
        | length == 3 and (unique | length == 1)" as_root "$NEW" "$(all_from 0)" status
}

longest_write_gap() {
    cut -f 5 "$ACKNOWLEDGED"-[0-9]* | sort --numeric-sort |
        awk 'NR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { printf "%.2f\n", max / 1e6 }'
}

# ---- watches

# start_client NAME COMMAND...: starts a client that runs until it is stopped. Its output goes to the file NAME.
start_client() {
    "${@:2}" >"$WORK/$1" 2>"$WORK/client-$1.log" </dev/null &
    PIDS+=($!)
    # For `stop_node client NAME`.
    NODE_PIDS["client-$1"]=$!
}

# Uses the CLIs of both releases, and etcdctl.
start_watches() {
    local options=(--prefix app/ --from-revision 1 -o json --user "$APP_LOGIN")
    start_client watch-old "$OLD" watch "${options[@]}" --endpoints "$(all_from 0)"
    start_client watch-new "$NEW" watch "${options[@]}" --endpoints "$(all_from 1)"
    start_client watch-etcd etcdctl watch --prefix app/ --rev 1 --write-out json --user "$APP_LOGIN" \
        --dial-timeout "${DEADLINE}s" --endpoints "$(endpoints "$BASE_PORT" 3)"
}

# watch_events WATCH: prints the revision, type, key and value of each event.
watch_events() {
    local events='.events[] | [.mod_revision, .type, .key, .value]'
    [[ $1 != etcd ]] ||
        events='.Events[] | [.kv.mod_revision, ["put", "delete"][.type // 0], (.kv.key, .kv.value // "" | @base64d)]'
    jq -r "$events | @tsv" "$WORK/watch-$1"
}

has_delivered() { (($(watch_events "$1" | awk '{ last = $1 } END { print last + 0 }') >= $2)); }

watches_are_complete() {
    local watch last
    last=$(last_acknowledged)
    for watch in old new etcd; do
        cat "$WORK/client-watch-$watch.log"
        not has_exited "${NODE_PIDS["client-watch-$watch"]}"
        until_true "the watch '$watch' has delivered revision $last" has_delivered "$watch" "$last"
        diff <(acknowledged) <(watch_events "$watch")
    done
}

# ---- the lock and leases

# Prints the keys of the lock's holder and waiters, in that order.
lock_queue() {
    as_app "$NEW" "$(all_from 0)" scan "$LOCK/" -o json | jq --compact-output '.items | sort_by(.create_revision)[]'
}

lock_queue_has() { (($(lock_queue | wc -l) == $1)); }

# start_contender NAME CLI: queues for the lock. The CLI prints a line once it holds it.
start_contender() {
    start_client "$1" "$2" lock "$LOCK" --ttl "${DEADLINE}s" -o json --endpoints "$(all_from 0)" --user "$APP_LOGIN"
}

start_lock() {
    local revision key value
    start_contender holder "$OLD"
    until_true 'the old CLI holds the lock' test -s "$WORK/holder"
    start_contender waiter "$NEW"
    until_true 'the new CLI waits for the lock' lock_queue_has 2

    lock_queue >"$WORK/lock-queue"
    while IFS=$'\t' read -r revision key value; do
        record script "$revision" put "$key" "$value"
    done < <(jq -r '[.create_revision, .key, .value] | @tsv' "$WORK/lock-queue")
}

# holds_lock NAME POSITION: succeeds if a contender has reported the key, lease and revision of that place in the queue.
holds_lock() {
    diff <(jq --slurp ".[$2] | [.key, .lease, .create_revision]" "$WORK/lock-queue") \
        <(jq '[.key, .lease, .revision]' "$WORK/$1")
}

lock_is_handed_over() {
    diff "$WORK/lock-queue" <(lock_queue)
    holds_lock holder 0
    not test -s "$WORK/waiter"

    # A holder that had lost the lock would have exited with 6.
    stop_node client holder
    record_deletion "$(jq -r .key "$WORK/holder")"
    until_true 'the new CLI holds the lock' test -s "$WORK/waiter"
    holds_lock waiter 1

    stop_node client waiter
    record_deletion "$(jq -r .key "$WORK/waiter")"
}

# Every node must report the expiry, whichever release it runs.
lease_expires() {
    local node key
    key=app/session/$(last_acknowledged)
    # On a busy machine, the lease can expire before the key is written.
    until_true 'the leased key is written' put "$OLD" "$(all_from 0)" "$key" online --ttl 2s
    for node in "${NODES[@]}"; do
        until_true "node $((node + 1)) reports the expiry" \
            returns '.versions[0].author.type == "lease_expiry"' as_app "$NEW" "$(http "$node")" history "$key"
    done
    record_deletion "$key"
}
