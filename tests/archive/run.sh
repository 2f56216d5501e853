#!/usr/bin/env bash
# Tests continuous archiving to S3. Three nodes must archive every write, across an S3 outage and a leader
# failover. Also covers point-in-time recovery, and restoring an encrypted archive, which requires its key.
# Then come the faults of real stores: SlowDown, a missing segment, and the lack of conditional writes.
#
#   tests/archive/run.sh BINARY
#
# ARCHIVE_BASE_PORT is the first of 61 loopback ports.
set -euo pipefail

BASE_PORT=${ARCHIVE_BASE_PORT:-27600}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "no executable at $BINARY"

# The S3 server is moto. Changing the version triggers a reinstall.
MOTO_VERSION=5.2.7
REQUIREMENTS=(
    blinker==1.9.0 boto3==1.45.5 botocore==1.45.5 certifi==2026.10.19.post1 cffi==2.1.1 charset-normalizer==3.5.3
    click==8.5.1 cryptography==51.0.1 flask==3.1.3 flask-cors==6.0.5 idna==3.22 itsdangerous==2.2.0 jinja2==3.1.6
    jmespath==1.1.0 markupsafe==3.0.4 pycparser==3.12 python-dateutil==4.0.0 pyyaml==6.0.5 requests==2.34.2
    responses==0.26.3 s3transfer==0.19.4 tzdata==2026.6 urllib3==2.8.1 werkzeug==3.1.9 xmltodict==1.1.1
)
# The virtual environment's scripts hard-code the temporary installation path, so run its Python directly.
PYTHON=$CACHE_DIR/moto-$MOTO_VERSION/bin/python

NODES=3
PROXY_PORT=$((BASE_PORT + 20)) S3_PORT=$((BASE_PORT + 21)) RESTORED_PORT=$((BASE_PORT + 30)) ENCRYPTED_PORT=$((BASE_PORT + 50))
SLOW_PROXY_PORT=$((BASE_PORT + 22)) UNCONDITIONAL_PROXY_PORT=$((BASE_PORT + 23))
DAMAGED_PORT=$((BASE_PORT + 48)) UNCONDITIONAL_PORT=$((BASE_PORT + 49))

# Don't pass the caller's AWS settings to the nodes.
for variable in "${!AWS_@}"; do unset "$variable"; done
export AWS_ENDPOINT_URL=http://127.0.0.1:$PROXY_PORT AWS_ALLOW_HTTP=true AWS_REGION=us-east-1
export AWS_ACCESS_KEY_ID=tests AWS_SECRET_ACCESS_KEY=tests

# The cluster under test, its archive, and the archive's encryption key options.
ENDPOINTS=$(endpoints $((BASE_PORT + 10)) "$NODES") ARCHIVE=s3://backups/kvorum KEY_OPTIONS=()

# ---- the S3 server

install_moto() {
    python3 -m venv "$1" &&
        "$1/bin/python" -m pip install --quiet --no-deps "moto==$MOTO_VERSION" "${REQUIREMENTS[@]}"
}

# moto keeps objects in memory, so it must keep running. Outages are simulated by stopping the proxy in front of it.
start_server() {
    "$PYTHON" -m moto.server -H 127.0.0.1 -p "$S3_PORT" >"$WORK/server.log" 2>&1 </dev/null &
    PIDS+=($!)
    until_true 'the bucket is created' http_ok PUT "127.0.0.1:$S3_PORT/backups" '' || {
        tail -n 20 "$WORK/server.log"
        return 1
    }
}

start_proxy() {
    "$PYTHON" "$ROOT/tests/archive/proxy.py" "$PROXY_PORT" "$S3_PORT" >>"$WORK/proxy.log" 2>&1 </dev/null &
    PROXY_PID=$!
    PIDS+=("$PROXY_PID")
}

stop_proxy() {
    kill -9 "$PROXY_PID"
    wait "$PROXY_PID" 2>/dev/null || true
    forget "$PROXY_PID"
}

# start_faulty_proxy PORT FAULT: starts another proxy, which logs the faults that it causes to FAULT.log.
start_faulty_proxy() {
    "$PYTHON" "$ROOT/tests/archive/faulty_proxy.py" "$1" "$S3_PORT" "$2" >"$WORK/$2.log" 2>&1 </dev/null &
    PIDS+=($!)
    until_true 'the proxy listens' not port_is_free "$1"
}

# s3 METHOD PATH: sends a request for a path in the bucket directly to the server.
s3() {
    curl --silent --show-error --fail --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --request "$1" "http://127.0.0.1:$S3_PORT/backups$2"
}

# objects KIND: prints the keys of the archive's objects in base or log, in order.
objects() {
    s3 GET "?prefix=${ARCHIVE##*/}" | grep --only-matching "<Key>[^<]*/$1/[^<]*" | cut -d '>' -f 2
}

# ---- the cluster

# start_single NAME PORT: starts a cluster of one node with its own archive, and makes it the one under test.
start_single() {
    ENDPOINTS=127.0.0.1:$(($2 + 10)) ARCHIVE=s3://backups/$1 KEY_OPTIONS=()
    start_kvorum "$1" "$BINARY" "$2" 1 --archive-url "$ARCHIVE" --archive-interval 1s
}

# change WORD: creates, updates and deletes keys.
change() {
    local key
    for key in passing lasting "$1"; do "$BINARY" put --endpoints "$ENDPOINTS" "key/$key" "$1" || return; done
    "$BINARY" del --endpoints "$ENDPOINTS" key/passing
}

# save_state WORD: exports all keys under that label, and records their revision.
declare -A REVISIONS=()
save_state() {
    "$BINARY" export --endpoints "$ENDPOINTS" --out "$WORK/$1.jsonl" --json >"$WORK/$1.json" &&
        REVISIONS[$1]=$(jq .revision "$WORK/$1.json")
}

# Prints the total number of failed archiving attempts on all nodes.
failures() {
    local node
    for ((node = 0; node < NODES; node++)); do
        curl --silent --noproxy '*' --header 'Accept: text/plain' "http://127.0.0.1:$((BASE_PORT + 10 + node))/metrics"
    done | awk '$1 == "kvorum_backup_failures_total" { sum += $2 } END { print sum + 0 }'
}

failed_since() {
    (($(failures) > $1))
}

leader() {
    "$BINARY" status --endpoints "$ENDPOINTS" --json | jq .leader_id
}

# ---- the archive

# archive_status EXPRESSION: evaluates a jq expression on the archive's status. Ignores the command's exit
# code, which also reflects other conditions.
archive_status() {
    { "$BINARY" backup status --from "$ARCHIVE" "${KEY_OPTIONS[@]}" --json || true; } | jq --exit-status --slurp ".[0].clusters[0] | $1"
}

# is_archived WORD: succeeds if the archive has reached the saved state's revision.
is_archived() {
    archive_status ".windows[-1].to.revision >= ${REVISIONS[$1]}" >/dev/null
}

# archive_change WORD: changes keys, saves the state, and waits until it is archived.
archive_change() {
    until_true 'the node accepts writes' change "$1"
    save_state "$1"
    until_true 'the archive has caught up' is_archived "$1"
}

# cluster_status [OPTION...]: asks the cluster about its archive.
cluster_status() {
    "$BINARY" backup status --endpoints "$ENDPOINTS" "$@"
}

has_test_restore() {
    cluster_status --json | jq --exit-status --slurp '.[0].last_test_restore | . != null and .error == null' >/dev/null
}

# has_base_after KEY: succeeds if the archive has a later base backup than that one.
has_base_after() {
    [[ $(objects base | tail -n 1) > $1 ]]
}

# is_damaged_or_repaired KEY: succeeds if the cluster reports damage, or has replaced that base backup already.
is_damaged_or_repaired() {
    local status=0
    cluster_status --json >"$WORK/status" 2>&1 || status=$?
    { ((status == 1)) && grep --quiet backup_damaged "$WORK/status"; } || has_base_after "$1"
}

# restore_matches WORD OPTION...: restores with these options, and compares the result with the saved state.
restore_matches() {
    local word=$1 http=127.0.0.1:$((RESTORED_PORT + 10)) status=0
    shift
    "$BINARY" restore --from "$ARCHIVE" "${KEY_OPTIONS[@]}" --data-dir "$WORK/restored-0" "$@" || return
    serve_kvorum restored "$BINARY" "$RESTORED_PORT" 0
    { until_true 'the restored node is ready' http_ok GET "$http/ready" &&
        "$BINARY" export --endpoints "$http" --out "$WORK/restored.jsonl" &&
        cmp "$WORK/$word.jsonl" "$WORK/restored.jsonl"; } || status=1
    kill_node restored 0
    rm -rf "$WORK/restored-0"
    return "$status"
}

# ---- the parts

serves_without_s3() {
    start_kvorum nodes "$BINARY" "$BASE_PORT" "$NODES" --archive-url "$ARCHIVE" --archive-interval 1s &&
        until_true 'an archiving attempt has failed' failed_since 0 && change early && save_state early
}

archiving_starts_late() {
    start_proxy
    until_true 'the archive has caught up' is_archived early && EARLY_MS=$(archive_status '.windows[-1].to.time_ms')
}

survives_outage() {
    local before
    before=$(failures)
    stop_proxy
    # A request fails only after it has been retried for over a minute.
    change middle && save_state middle &&
        DEADLINE=$((DEADLINE + 120)) until_true 'archiving fails during the outage' failed_since "$before" || return
    change later || return
    start_proxy
    until_true 'the archive has caught up' is_archived middle
}

survives_failover() {
    kill_node nodes $(($(leader) - 1))
    until_true 'a new leader accepts writes' change late && save_state late &&
        until_true 'the archive has caught up' is_archived late &&
        archive_status '.bases == 1 and (.windows | length) == 1'
}

point_in_time_recovery() {
    restore_matches late && restore_matches middle --to-revision "${REVISIONS[middle]}" && restore_matches early --at "$EARLY_MS"
}

restore_survives_slow_down() {
    start_faulty_proxy "$SLOW_PROXY_PORT" slow-down
    AWS_ENDPOINT_URL=http://127.0.0.1:$SLOW_PROXY_PORT restore_matches late
    grep --quiet '^SlowDown .*/log/' "$WORK/slow-down.log"
    grep --quiet '^cut .*/log/' "$WORK/slow-down.log"
}

encrypted_archive() {
    ENDPOINTS=127.0.0.1:$((ENCRYPTED_PORT + 10)) ARCHIVE=s3://backups/encrypted KEY_OPTIONS=(--key-file "$WORK/key")
    head -c 32 /dev/urandom | sha256sum | cut -c 1-64 >"$WORK/key"
    start_kvorum encrypted "$BINARY" "$ENCRYPTED_PORT" 1 --archive-url "$ARCHIVE" --archive-key-file "$WORK/key" \
        --archive-interval 1s || return
    until_true 'the node accepts writes' change secret && save_state secret &&
        until_true 'the archive has caught up' is_archived secret && restore_matches secret || return
    KEY_OPTIONS=()
    not restore_matches secret
}

missing_segment_is_repaired() {
    local word base
    start_single damaged "$DAMAGED_PORT"
    for word in first second third fourth; do archive_change "$word"; done
    base=$(objects base | tail -n 1)
    s3 DELETE "/$(objects log | tail -n 2 | head -n 1)"

    DEADLINE=$((DEADLINE + 120)) until_true 'the damage is reported' is_damaged_or_repaired "$base"
    DEADLINE=$((DEADLINE + 60)) until_true 'the leader has taken a base backup' has_base_after "$base"
    DEADLINE=$((DEADLINE + 120)) until_true 'the archive is healthy' cluster_status
    restore_matches fourth
}

test_restore_without_conditional_writes() {
    start_faulty_proxy "$UNCONDITIONAL_PROXY_PORT" no-conditional-writes
    AWS_ENDPOINT_URL=http://127.0.0.1:$UNCONDITIONAL_PROXY_PORT start_single unconditional "$UNCONDITIONAL_PORT"
    archive_change tested
    DEADLINE=$((DEADLINE + 90)) until_true 'a test restore has succeeded' has_test_restore
    grep --quiet '^NotImplemented .*/check/' "$WORK/no-conditional-writes.log"
}

install_system_packages jq
install_python
once "$CACHE_DIR/moto-$MOTO_VERSION" install_moto
for port in 20 21 22 23 30 40; do require_free_port $((BASE_PORT + port)); done
start_server
part 'the cluster serves while S3 is unavailable' serves_without_s3
part_passed || {
    show_logs nodes
    exit 1
}
part 'archiving starts once S3 is available' archiving_starts_late
part 'an S3 outage loses no data' survives_outage
part 'archiving continues after a leader failover' survives_failover
part 'point-in-time recovery' point_in_time_recovery
part 'a restore outlasts SlowDown and broken responses' restore_survives_slow_down
part 'an encrypted archive is restored only with its key' encrypted_archive
part 'a missing segment is reported, and a new base backup is taken' missing_segment_is_repaired
part_passed || show_logs damaged
part 'a test restore runs without conditional writes' test_restore_without_conditional_writes
part_passed || show_logs unconditional
all_parts_passed || show_logs nodes
