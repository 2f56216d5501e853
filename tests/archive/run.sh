#!/usr/bin/env bash
# Continuous backups on an S3 server: three nodes archive there all that happens, also when it was away and
# after a change of the leader. Any moment comes back, and a sealed archive with its key alone.
#
#   tests/archive/run.sh BINARY
#
# ARCHIVE_BASE_PORT is the first of 61 ports of loopback.
set -euo pipefail

BASE_PORT=${ARCHIVE_BASE_PORT:-27600}

# How nodes are started, waited for and ended.
# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../etcd/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "there is no binary at $BINARY"

# The server is moto. Changing its version is enough to have it installed anew.
MOTO_VERSION=5.2.7
REQUIREMENTS=(
    blinker==1.9.0 boto3==1.45.5 botocore==1.45.5 certifi==2026.10.19.post1 cffi==2.1.1 charset-normalizer==3.5.3
    click==8.5.1 cryptography==51.0.1 flask==3.1.3 flask-cors==6.0.5 idna==3.22 itsdangerous==2.2.0 jinja2==3.1.6
    jmespath==1.1.0 markupsafe==3.0.4 pycparser==3.12 python-dateutil==4.0.0 pyyaml==6.0.5 requests==2.34.2
    responses==0.26.3 s3transfer==0.19.4 tzdata==2026.6 urllib3==2.8.1 werkzeug==3.1.9 xmltodict==1.1.1
)
# Its scripts know the path that it was installed at first, so they are not used.
PYTHON=$CACHE_DIR/moto-$MOTO_VERSION/bin/python

NODES=3
DOOR=$((BASE_PORT + 20)) SERVER=$((BASE_PORT + 21)) RESTORED=$((BASE_PORT + 30)) SEALED=$((BASE_PORT + 50))

# Access to other buckets is no concern of these nodes.
for variable in "${!AWS_@}"; do unset "$variable"; done
export AWS_ENDPOINT_URL=http://127.0.0.1:$DOOR AWS_ALLOW_HTTP=true AWS_REGION=us-east-1
export AWS_ACCESS_KEY_ID=tests AWS_SECRET_ACCESS_KEY=tests

# The cluster that is worked on, its archive, and the options for the key of that.
ENDPOINTS=$(endpoints $((BASE_PORT + 10)) "$NODES") ARCHIVE=s3://backups/kvorum SEAL=()

# ---- the server

install_moto() {
    python3 -m venv "$1" &&
        "$1/bin/python" -m pip install --quiet --no-deps "moto==$MOTO_VERSION" "${REQUIREMENTS[@]}"
}

# It has all objects in memory, and so it runs on while it is to be away: only the door to it is shut.
start_server() {
    "$PYTHON" -m moto.server -H 127.0.0.1 -p "$SERVER" >"$ETCD_WORK/server.log" 2>&1 </dev/null &
    PIDS+=($!)
    until_true 'the server has made a bucket' answers PUT "127.0.0.1:$SERVER/backups" '' || {
        tail -n 20 "$ETCD_WORK/server.log"
        return 1
    }
}

open_door() {
    "$PYTHON" "$ROOT/tests/archive/proxy.py" "$DOOR" "$SERVER" >>"$ETCD_WORK/door.log" 2>&1 </dev/null &
    DOOR_PID=$!
    PIDS+=("$DOOR_PID")
}

shut_door() {
    kill -9 "$DOOR_PID"
    wait "$DOOR_PID" 2>/dev/null || true
    forget "$DOOR_PID"
}

# ---- the cluster

start_nodes() {
    local node
    for ((node = 0; node < NODES; node++)); do
        serve_kvorum nodes "$BINARY" "$BASE_PORT" "$node" --archive-url "$ARCHIVE" --archive-interval-seconds 1
    done
    form_kvorum nodes "$BASE_PORT" "$NODES"
}

# change WORD: keys come, change and go.
change() {
    local key
    for key in passing lasting "$1"; do "$BINARY" put --endpoints "$ENDPOINTS" "key/$key" "$1" || return; done
    "$BINARY" del --endpoints "$ENDPOINTS" key/passing
}

# remember WORD: keeps all keys as they are now under that word, and their revision.
declare -A REVISIONS=()
remember() {
    "$BINARY" export --endpoints "$ENDPOINTS" --out "$ETCD_WORK/$1.jsonl" --json >"$ETCD_WORK/$1.json" &&
        REVISIONS[$1]=$(jq .revision "$ETCD_WORK/$1.json")
}

# How often the nodes have tried in vain to archive something.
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

# account EXPRESSION: what holds of the archive. The exit code of the command tells of other things too.
account() {
    { "$BINARY" backup status --from "$ARCHIVE" "${SEAL[@]}" --json || true; } | jq --exit-status --slurp ".[0].clusters[0] | $1"
}

# has_all WORD: what was remembered under that word is in the archive.
has_all() {
    account ".windows[-1].to.revision >= ${REVISIONS[$1]}" >/dev/null
}

# comes_back WORD OPTION...: what is restored with these options is what was remembered under that word.
comes_back() {
    local word=$1 http=127.0.0.1:$((RESTORED + 10)) status=0
    shift
    "$BINARY" restore --from "$ARCHIVE" "${SEAL[@]}" --data-dir "$ETCD_WORK/restored-0" "$@" || return
    serve_kvorum restored "$BINARY" "$RESTORED" 0
    { until_true 'the restored node is ready' answers GET "$http/ready" &&
        "$BINARY" export --endpoints "$http" --out "$ETCD_WORK/restored.jsonl" &&
        cmp "$ETCD_WORK/$word.jsonl" "$ETCD_WORK/restored.jsonl"; } || status=1
    kill_kvorum restored 0
    rm -rf "$ETCD_WORK/restored-0"
    return "$status"
}

# ---- the parts

serves_without() {
    start_nodes && until_true 'the nodes have tried to archive it' failed_since 0 && change early && remember early
}

begins_late() {
    open_door
    until_true 'the archive has everything' has_all early && EARLY_MS=$(account '.windows[-1].to.time_ms')
}

outlasts_an_outage() {
    local before
    before=$(failures)
    shut_door
    change middle && remember middle && until_true 'the server is missed' failed_since "$before" || return
    change later || return
    open_door
    until_true 'the archive has everything' has_all middle
}

outlasts_a_leader() {
    kill_kvorum nodes $(($(leader) - 1))
    until_true 'there is another leader' change late && remember late &&
        until_true 'the archive has everything' has_all late &&
        account '.bases == 1 and (.windows | length) == 1'
}

any_moment_comes_back() {
    comes_back late && comes_back middle --to-revision "${REVISIONS[middle]}" && comes_back early --at "$EARLY_MS"
}

is_sealed() {
    ENDPOINTS=127.0.0.1:$((SEALED + 10)) ARCHIVE=s3://backups/sealed SEAL=(--key-file "$ETCD_WORK/key")
    head -c 32 /dev/urandom | sha256sum | cut -c 1-64 >"$ETCD_WORK/key"
    serve_kvorum sealed "$BINARY" "$SEALED" 0 --archive-url "$ARCHIVE" --archive-key-file "$ETCD_WORK/key" \
        --archive-interval-seconds 1
    form_kvorum sealed "$SEALED" 1 && until_true 'the node takes writes' change secret && remember secret &&
        until_true 'the archive has everything' has_all secret && comes_back secret || return
    SEAL=()
    ! comes_back secret
}

failed=0
install_system_packages jq
install_python
once "$CACHE_DIR/moto-$MOTO_VERSION" install_moto
for port in 0 1 2 10 11 12 20 21 30 40 50 60; do require_free_port $((BASE_PORT + port)); done
start_server
part 'a cluster serves while its archive is away' serves_without || {
    show_logs nodes
    exit 1
}
part 'the archive begins when its server is there' begins_late || failed=1
part 'nothing is lost while the server is away' outlasts_an_outage || failed=1
part 'another leader goes on with the archive' outlasts_a_leader || failed=1
part 'any moment comes back' any_moment_comes_back || failed=1
part 'a sealed archive opens with its key alone' is_sealed || failed=1
((failed == 0)) || show_logs nodes
((failed == 0))
