#!/usr/bin/env bash
# End-to-end cluster scenario in eight parts. Drives three real processes with curl, from first start to the
# recovery of a killed leader. Then starts `kvorum local --tls` and runs every command that it suggests.
#
#   tests/scenario/cluster.sh BINARY
#
# The script stops at the first failure and prints the end of the failing node's log. It uses no fixed
# sleeps: every wait polls a condition and has a deadline. It kills only processes that it started.
# PART_RESULTS may name a file that receives one line per part: result, seconds, name.
set -euo pipefail

BINARY=${1:?usage: cluster.sh BINARY}
BASE_PORT=${SCENARIO_BASE_PORT:-27900}
RESULTS=${PART_RESULTS:-/dev/null}
DEADLINE=${DEADLINE_SECONDS:-30}

PARTS=(
    '1 three nodes start uninitialised'
    '2 node 1 bootstraps a single-node cluster'
    '3 nodes 2 and 3 join as learners'
    '4 all three become voters'
    '5 writes are visible on every node'
    '6 the cluster fails over when the leader is killed'
    '7 the killed node recovers and catches up'
    '8 the commands suggested by a local TLS cluster work'
)

# Don't let the caller's environment configure the nodes.
for variable in "${!KVORUM_@}"; do unset "$variable"; done
unset RUST_LOG http_proxy HTTP_PROXY https_proxy HTTPS_PROXY all_proxy ALL_PROXY
# The machine may be busy compiling. This is still below the timeout of each request.
export KVORUM_REQUEST_TIMEOUT=15s

WORK=$(mktemp -d)
declare -A PIDS=()
STOPPING_PID=''
# The PID of `kvorum local`, while it runs.
LOCAL_PID=''
part=-1
part_started=$SECONDS

# ---- reporting ----

say() {
    printf '%s\n' "$*" >&2
}

# Records the previous part as passed, and starts the next. On failure, clean_up records the remaining parts.
begin() {
    end_part
    part=$((part + 1))
    part_started=$SECONDS
    say "-- part ${PARTS[part]}"
}

end_part() {
    ((part < 0)) || printf 'ok\t%s\t%s\n' $((SECONDS - part_started)) "${PARTS[part]}" >>"$RESULTS"
}

# fail NODE|all MESSAGE...
fail() {
    local nodes=$1 node
    shift
    say "FAILED in part ${PARTS[part]}: $*"
    if [[ $nodes == all ]]; then nodes='1 2 3'; fi
    for node in $nodes; do
        if [[ -s $WORK/node$node.log ]]; then
            say "---- last log lines of node $node"
            tail -n 40 "$WORK/node$node.log" >&2
        fi
    done
    exit 1
}

# shellcheck disable=SC2329  # called by the trap
clean_up() {
    local status=$? pid index
    trap - EXIT INT TERM
    # Use SIGTERM, so that `kvorum local` can stop its own nodes.
    if [[ -n $LOCAL_PID ]]; then
        kill -TERM "$LOCAL_PID" 2>/dev/null || true
        wait "$LOCAL_PID" 2>/dev/null || true
    fi
    for pid in "${PIDS[@]}" $STOPPING_PID; do kill -9 "$pid" 2>/dev/null || true; done
    for pid in "${PIDS[@]}" $STOPPING_PID; do wait "$pid" 2>/dev/null || true; done
    rm -rf "$WORK"
    if ((status != 0)); then
        for ((index = part < 0 ? 0 : part; index < ${#PARTS[@]}; index++)); do
            printf 'FAILED\t%s\t%s%s\n' $((index == part ? SECONDS - part_started : 0)) "${PARTS[index]}" \
                "$( ((index == part)) || printf ' (not reached)')" >>"$RESULTS"
        done
    fi
    exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# ---- nodes ----

addr() {
    printf '127.0.0.1:%d' $((BASE_PORT + $1))
}

start() {
    local node=$1
    "$BINARY" serve --id "$node" --http-addr "$(addr "$node")" --data-dir "$WORK/node$node" \
        >>"$WORK/node$node.log" 2>&1 </dev/null &
    PIDS[$node]=$!
}

# Waiting here keeps the shell from reporting the killed job.
kill_hard() {
    local node=$1
    kill -9 "${PIDS[$node]}"
    wait "${PIDS[$node]}" 2>/dev/null || true
    unset "PIDS[$node]"
}

has_exited() {
    ! kill -0 "$1" 2>/dev/null
}

# Sends SIGTERM, and expects a graceful shutdown.
stop() {
    local node=$1 pid=${PIDS[$1]} status=0
    unset "PIDS[$node]"
    kill -TERM "$pid"
    STATUS='' BODY=''
    STOPPING_PID=$pid
    until_true "$node" "node $node exits on SIGTERM" has_exited "$pid"
    STOPPING_PID=''
    wait "$pid" || status=$?
    ((status == 0)) || fail "$node" "node $node stopped with exit code $status instead of 0"
}

# request NODE METHOD PATH [BODY]: sets STATUS and BODY from the response. STATUS is 000 if there is none.
STATUS='' BODY=''
request() {
    local node=$1 method=$2 path=$3
    local arguments=(--silent --show-error --noproxy '*' --max-time 20 --request "$method"
        --write-out '\n%{http_code}' --header 'Content-Type: application/json')
    if (($# > 3)); then arguments+=(--data-binary "$4"); fi
    BODY=$(curl "${arguments[@]}" "http://$(addr "$node")$path" 2>&1) || true
    STATUS=${BODY##*$'\n'}
    BODY=${BODY%$'\n'*}
}

# ---- assertions ----

# expect NODE METHOD PATH BODY STATUS RESPONSE MESSAGE: asserts the exact response. A BODY of '-' sends none.
expect() {
    local node=$1 method=$2 path=$3 body=$4 status=$5 response=$6 message=$7
    if [[ $body == - ]]; then request "$node" "$method" "$path"; else request "$node" "$method" "$path" "$body"; fi
    [[ $STATUS == "$status" && $BODY == "$response" ]] ||
        fail "$node" "$message: $method $path $body on node $node returned $STATUS $BODY, expected $status $response"
}

# expect_error NODE METHOD PATH BODY STATUS CODE MESSAGE: asserts an error response in the standard format.
expect_error() {
    local node=$1 method=$2 path=$3 body=$4 status=$5 code=$6 message=$7 filter
    if [[ $body == - ]]; then request "$node" "$method" "$path"; else request "$node" "$method" "$path" "$body"; fi
    # shellcheck disable=SC2016  # jq's variable, not the shell's
    filter='.error | (.code | test($code)) and (.message | type == "string" and length > 0) and (.details | type == "object")'
    if [[ $STATUS != "$status" ]] || ! jq -e --arg code "^($code)\$" "$filter" <<<"$BODY" >/dev/null 2>&1; then
        fail "$node" "$message: $method $path $body on node $node returned $STATUS $BODY, expected error $status $code"
    fi
}

# until_true NODE|all MESSAGE COMMAND...: retries the command until it succeeds or the deadline passes.
until_true() {
    local nodes=$1 message=$2 end=$((SECONDS + DEADLINE)) node
    shift 2
    until "$@"; do
        for node in "${!PIDS[@]}"; do
            kill -0 "${PIDS[$node]}" 2>/dev/null || fail "$node" "$message: node $node exited unexpectedly"
        done
        ((SECONDS < end)) || fail "$nodes" "$message: timed out after ${DEADLINE}s; last response: $STATUS $BODY"
        sleep 0.05
    done
}

# ---- conditions (each checks once) ----

responds() {
    request "$1" GET "$2"
    [[ $STATUS == 200 ]]
}

# metric NODE FILTER: succeeds if the jq filter is true for the node's metrics.
metric() {
    request "$1" GET /metrics
    [[ $STATUS == 200 ]] && jq -e "$2" <<<"$BODY" >/dev/null 2>&1
}

is_leader() {
    metric "$1" ".state == \"Leader\" and .current_leader == $1"
}

# Succeeds if the given nodes agree on a leader among them, and stores it in LEADER.
LEADER=''
agree_on_leader() {
    local node found='' one
    for node in "$@"; do
        request "$node" GET /metrics
        one=$(jq -r '.current_leader // empty' <<<"$BODY" 2>/dev/null) || return 1
        [[ -n $one && ${found:-$one} == "$one" ]] || return 1
        found=$one
    done
    [[ " $* " == *" $found "* ]] && is_leader "$found" && LEADER=$found
}

# Succeeds if the node's membership is exactly this set of voters, and not a joint configuration.
has_uniform_membership() {
    metric "$1" "[.membership | .. | objects | select(has(\"configs\")) | .configs][0] | map(sort) == [$2]"
}

all_have_uniform_membership() {
    local node
    for node in 1 2 3; do has_uniform_membership "$node" '[1,2,3]' || return 1; done
}

reads() {
    request "$1" POST /read "\"$2\""
    [[ $STATUS == 200 && $BODY == "{\"Ok\":\"$3\"}" ]]
}

# Key order is unspecified, so compare parsed objects rather than text.
reads_all() {
    request "$1" GET /read-all
    [[ $STATUS == 200 ]] && jq -e --argjson expected "$2" '. == {Ok: $expected}' <<<"$BODY" >/dev/null 2>&1
}

# All three have applied the same log and have the same state.
states_agree() {
    local node states=''
    for node in 1 2 3; do
        request "$node" GET /v1/status
        states+=$(jq -c '[.last_log_index, .applied_index, .revision, .state_hash]' <<<"$BODY" 2>/dev/null)$'\n' || return 1
    done
    BODY=${states//$'\n'/ }
    [[ $states != *null* && $(sort -u <<<"${states%$'\n'}" | wc -l) == 1 ]] &&
        jq -e '.[0] == .[1]' <<<"${states%%$'\n'*}" >/dev/null
}

# Checks for the last line that a local cluster prints when it is ready. Fails fast if the cluster has exited.
local_is_ready() {
    kill -0 "$LOCAL_PID" 2>/dev/null || fail local 'the local cluster exited unexpectedly'
    grep -q '^Ctrl-C stops the cluster' "$WORK/nodelocal.log"
}

put() {
    expect "$1" POST /write "{\"Put\":{\"key\":\"$2\",\"value\":\"$3\"}}" 200 '"Ok"' "put $2"
}

delete() {
    expect "$1" POST /write "{\"Del\":{\"key\":\"$2\"}}" 200 '"Ok"' "delete $2"
}

# seen_by 'NODES' KEY VALUE
seen_by() {
    local node
    for node in $1; do until_true "$node" "node $node reads $2" reads "$node" "$2" "$3"; done
}

all_seen_by() {
    local node
    for node in $1; do until_true "$node" "node $node reads all keys" reads_all "$node" "$2"; done
}

# ---- preconditions ----

[[ -x $BINARY ]] || {
    say "no executable at $BINARY"
    exit 1
}
for command in curl jq; do
    command -v "$command" >/dev/null || {
        say "$command is not installed"
        exit 1
    }
done
for node in 1 2 3; do
    if (exec 3<>"/dev/tcp/127.0.0.1/$((BASE_PORT + node))") 2>/dev/null; then
        say "$(addr "$node") is required by the scenario but already in use"
        exit 1
    fi
done

begin # 1
for node in 1 2 3; do start "$node"; done
for node in 1 2 3; do
    until_true "$node" "node $node is alive" responds "$node" /health
    metric "$node" ".id == $node and .current_leader == null and .state != \"Leader\"" ||
        fail "$node" "node $node must start without a leader; metrics: $STATUS $BODY"
    expect_error "$node" POST /write '{"Put":{"key":"early","value":"x"}}' 503 'unavailable|not_leader' \
        'a write before /init is rejected'
done
expect_error 1 POST /write '{"Put":{"key":' 400 invalid_request 'a malformed body is rejected'
expect_error 1 POST /write '{"Get":{"key":"k"}}' 400 invalid_request 'an unknown command is rejected'
expect_error 1 GET /no/such/path - 404 unknown_route 'an unknown path is rejected'
expect_error 1 GET /write - 405 method_not_allowed 'a wrong method is rejected'

begin # 2
expect 1 POST /init '[]' 200 '"Ok"' 'node 1 is initialised'
until_true 1 'node 1 is the leader' is_leader 1
expect_error 1 POST /init '[]' 409 already_initialized 'a second /init is rejected'
put 1 first one
expect 1 POST /read '"first"' 200 '{"Ok":"one"}' 'a single-node cluster reads its own write'

begin # 3
for node in 2 3; do
    expect 1 POST /add-learner "[$node,\"$(addr "$node")\"]" 200 '"Ok"' "node $node is added as a learner"
    until_true "$node" "node $node knows the leader" metric "$node" '.state == "Learner" and .current_leader == 1'
done
has_uniform_membership 1 '[1]' || fail 1 "learners must not be voters; metrics: $BODY"
seen_by '2 3' first one

begin # 4
expect 1 POST /change-membership '[1,2,3]' 200 '"Ok"' 'all three become voters'
until_true all 'the membership is uniform everywhere' all_have_uniform_membership
until_true all 'all nodes agree on a leader' agree_on_leader 1 2 3

begin # 5
put "$LEADER" foo bar
put "$LEADER" other 'with \"quotes\" and ünïcode'
put "$LEADER" empty ''
seen_by '1 2 3' foo bar
seen_by '1 2 3' other 'with \"quotes\" and ünïcode'
seen_by '1 2 3' no-such-key ''
for node in 1 2 3; do
    put "$node" "through-$node" "value-$node"
    seen_by '1 2 3' "through-$node" "value-$node"
done
put "$LEADER" foo changed
put "$LEADER" doomed soon-gone
all_seen_by '1 2 3' '{"doomed":"soon-gone","empty":"","first":"one","foo":"changed",
    "other":"with \"quotes\" and ünïcode","through-1":"value-1","through-2":"value-2","through-3":"value-3"}'

begin # 6
victim=$LEADER
survivors=()
for node in 1 2 3; do [[ $node == "$victim" ]] || survivors+=("$node"); done
kill_hard "$victim"
until_true all 'the surviving nodes elect a new leader' agree_on_leader "${survivors[@]}"
for key in a b c d e; do put "$LEADER" "away-$key" "$key"; done
for node in "${survivors[@]}"; do put "$node" "away-through-$node" yes; done
put "$LEADER" foo changed-again
delete "$LEADER" doomed
delete "$LEADER" away-e
away='"away-a":"a","away-b":"b","away-c":"c","away-d":"d"'
for node in "${survivors[@]}"; do away+=",\"away-through-$node\":\"yes\""; done
kept="\"empty\":\"\",\"foo\":\"changed-again\",\"other\":\"with \\\"quotes\\\" and ünïcode\",$away,
    \"through-1\":\"value-1\",\"through-2\":\"value-2\",\"through-3\":\"value-3\""
all_seen_by "${survivors[*]}" "{\"first\":\"one\",$kept}"

begin # 7
start "$victim"
until_true "$victim" "node $victim is alive again" responds "$victim" /health
until_true all 'all nodes agree on a leader' agree_on_leader 1 2 3
all_seen_by '1 2 3' "{\"first\":\"one\",$kept}"
put "$victim" back yes
delete "$LEADER" first
seen_by '1 2 3' back yes
seen_by '1 2 3' first ''
seen_by '1 2 3' doomed ''
all_seen_by '1 2 3' "{\"back\":\"yes\",$kept}"
until_true all 'all nodes have the same state' states_agree
for node in "${survivors[@]}" "$victim"; do stop "$node"; done

begin # 8
# Reuse the nodes' ports. Disable the etcd API, whose ports would be far outside that range.
"$BINARY" local --tls --data-dir "$WORK/local" --base-port $((BASE_PORT + 1)) --grpc-base-port 0 \
    >"$WORK/nodelocal.log" 2>&1 </dev/null &
LOCAL_PID=$!
until_true local 'the local cluster is ready' local_is_ready
tried=0
while IFS= read -r line; do
    if [[ $line == export\ * ]]; then
        eval "$line"
        continue
    fi
    BODY=$(eval "$line" 2>"$WORK/error" </dev/null) ||
        fail local "'$line' exited with code $?: $BODY $(<"$WORK/error")"
    case $line in
        *' put greeting hello') [[ $BODY == 'revision '* ]] ;;
        *' -X PUT '*) jq -e '.revision > 0' <<<"$BODY" >/dev/null 2>&1 ;;
        *greeting) [[ $BODY == hello ]] ;;
        *' status') [[ $BODY == *127.0.0.1* ]] ;;
        *) fail local "no expected output is defined for '$line'; got: $BODY" ;;
    esac || fail local "unexpected output from '$line': $BODY"
    tried=$((tried + 1))
done < <(sed -n '/^Try,/,/^API/s/^  //p' "$WORK/nodelocal.log")
((tried == 5)) || fail local "expected 5 suggested commands, got $tried"
console=$(sed -n 's/^Open the console: //p' "$WORK/nodelocal.log")
curl -fsS --cacert "${KVORUM_CACERT:?}" "$console" >/dev/null || fail local 'failed to load the console'
kill -TERM "$LOCAL_PID"
until_true local 'the local cluster exits on SIGTERM' has_exited "$LOCAL_PID"
status=0
wait "$LOCAL_PID" || status=$?
LOCAL_PID=''
((status == 0)) || fail local "the local cluster stopped with exit code $status instead of 0"
end_part
say '-- scenario passed'
