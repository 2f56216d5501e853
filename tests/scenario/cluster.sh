#!/usr/bin/env bash
# End-to-end cluster scenario in eight parts. Drives three real processes with curl, from first start to the
# recovery of a killed leader. Then starts `kvorum local --tls` and runs every command that it suggests.
#
#   tests/scenario/cluster.sh BINARY
#
# Each part builds on the previous ones. After a failure, the script prints the end of each node's log.
set -euo pipefail

BASE_PORT=${SCENARIO_BASE_PORT:-27900}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: cluster.sh BINARY}

unset https_proxy HTTPS_PROXY
# The machine may be busy compiling. This is still below the timeout of each request.
export KVORUM_REQUEST_TIMEOUT=15s

# ---- nodes ----

addr() {
    printf '127.0.0.1:%d' $((BASE_PORT + $1))
}

# serve NODE: passes only the options that a node requires.
serve() {
    start_node node "$1" "$BINARY" serve --id "$1" --http-addr "$(addr "$1")" --data-dir "$WORK/node-$1"
}

a_node_has_exited() {
    local pid
    for pid in "${NODE_PIDS[@]}"; do
        if has_exited "$pid"; then return 0; fi
    done
    return 1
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
        fail_part "$message: $method $path $body on node $node returned $STATUS $BODY, expected $status $response"
}

# expect_error NODE METHOD PATH BODY STATUS CODE MESSAGE: asserts an error response in the standard format.
expect_error() {
    local node=$1 method=$2 path=$3 body=$4 status=$5 code=$6 message=$7 filter
    if [[ $body == - ]]; then request "$node" "$method" "$path"; else request "$node" "$method" "$path" "$body"; fi
    # shellcheck disable=SC2016  # jq's variable, not the shell's
    filter='.error | (.code | test($code)) and (.message | type == "string" and length > 0) and (.details | type == "object")'
    if [[ $STATUS != "$status" ]] || ! jq -e --arg code "^($code)\$" "$filter" <<<"$BODY" >/dev/null 2>&1; then
        fail_part "$message: $method $path $body on node $node returned $STATUS $BODY, expected error $status $code"
    fi
}

# await MESSAGE COMMAND...: like until_true, but fails at once if a node exits, and prints the last response.
await() {
    until_true "$1" holds_or_never_will "${@:2}" || fail_part "$1: last response: $STATUS $BODY"
    not a_node_has_exited || fail_part "$1: a node has exited unexpectedly"
}

holds_or_never_will() {
    "$@" || a_node_has_exited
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

put() {
    expect "$1" POST /write "{\"Put\":{\"key\":\"$2\",\"value\":\"$3\"}}" 200 '"Ok"' "put $2"
}

delete() {
    expect "$1" POST /write "{\"Del\":{\"key\":\"$2\"}}" 200 '"Ok"' "delete $2"
}

# seen_by 'NODES' KEY VALUE
seen_by() {
    local node
    for node in $1; do await "node $node reads $2" reads "$node" "$2" "$3"; done
}

all_seen_by() {
    local node
    for node in $1; do await "node $node reads all keys" reads_all "$node" "$2"; done
}

# ---- the parts ----

nodes_start() {
    local node
    for node in 1 2 3; do serve "$node"; done
    for node in 1 2 3; do
        await "node $node is alive" responds "$node" /health
        metric "$node" ".id == $node and .current_leader == null and .state != \"Leader\"" ||
            fail_part "node $node must start without a leader; metrics: $STATUS $BODY"
        expect_error "$node" POST /write '{"Put":{"key":"early","value":"x"}}' 503 'unavailable|not_leader' \
            'a write before /init is rejected'
    done
    expect_error 1 POST /write '{"Put":{"key":' 400 invalid_request 'a malformed body is rejected'
    expect_error 1 POST /write '{"Get":{"key":"k"}}' 400 invalid_request 'an unknown command is rejected'
    expect_error 1 GET /no/such/path - 404 unknown_route 'an unknown path is rejected'
    expect_error 1 GET /write - 405 method_not_allowed 'a wrong method is rejected'
}

bootstraps() {
    expect 1 POST /init '[]' 200 '"Ok"' 'node 1 is initialised'
    await 'node 1 is the leader' is_leader 1
    expect_error 1 POST /init '[]' 409 already_initialized 'a second /init is rejected'
    put 1 first one
    expect 1 POST /read '"first"' 200 '{"Ok":"one"}' 'a single-node cluster reads its own write'
}

learners_join() {
    local node
    for node in 2 3; do
        expect 1 POST /add-learner "[$node,\"$(addr "$node")\"]" 200 '"Ok"' "node $node is added as a learner"
        await "node $node knows the leader" metric "$node" '.state == "Learner" and .current_leader == 1'
    done
    has_uniform_membership 1 '[1]' || fail_part "learners must not be voters; metrics: $BODY"
    seen_by '2 3' first one
}

learners_become_voters() {
    expect 1 POST /change-membership '[1,2,3]' 200 '"Ok"' 'all three become voters'
    await 'the membership is uniform everywhere' all_have_uniform_membership
    await 'all nodes agree on a leader' agree_on_leader 1 2 3
}

writes_are_visible() {
    local node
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
}

fails_over() {
    local node key away
    VICTIM=$LEADER
    for node in 1 2 3; do [[ $node == "$VICTIM" ]] || SURVIVORS+=("$node"); done
    kill_node node "$VICTIM"
    await 'the surviving nodes elect a new leader' agree_on_leader "${SURVIVORS[@]}"
    for key in a b c d e; do put "$LEADER" "away-$key" "$key"; done
    for node in "${SURVIVORS[@]}"; do put "$node" "away-through-$node" yes; done
    put "$LEADER" foo changed-again
    delete "$LEADER" doomed
    delete "$LEADER" away-e
    away='"away-a":"a","away-b":"b","away-c":"c","away-d":"d"'
    for node in "${SURVIVORS[@]}"; do away+=",\"away-through-$node\":\"yes\""; done
    KEPT="\"empty\":\"\",\"foo\":\"changed-again\",\"other\":\"with \\\"quotes\\\" and ünïcode\",$away,
        \"through-1\":\"value-1\",\"through-2\":\"value-2\",\"through-3\":\"value-3\""
    all_seen_by "${SURVIVORS[*]}" "{\"first\":\"one\",$KEPT}"
}

killed_node_recovers() {
    local node
    serve "$VICTIM"
    await "node $VICTIM is alive again" responds "$VICTIM" /health
    await 'all nodes agree on a leader' agree_on_leader 1 2 3
    all_seen_by '1 2 3' "{\"first\":\"one\",$KEPT}"
    put "$VICTIM" back yes
    delete "$LEADER" first
    seen_by '1 2 3' back yes
    seen_by '1 2 3' first ''
    seen_by '1 2 3' doomed ''
    all_seen_by '1 2 3' "{\"back\":\"yes\",$KEPT}"
    await 'all nodes have the same state' states_agree
    for node in "${SURVIVORS[@]}" "$VICTIM"; do stop_node node "$node"; done
}

suggested_commands_work() {
    local tried=0 line console
    # Reuse the nodes' ports. Disable the etcd API, whose ports would be far outside that range.
    # Its own process group gets SIGTERM on exit, whereas SIGKILL would leave its nodes running.
    set -m
    start_node node local "$BINARY" local --tls --data-dir "$WORK/local" --base-port $((BASE_PORT + 1)) \
        --grpc-base-port 0
    set +m
    PROCESS_GROUPS=($!)
    await 'the local cluster is ready' grep -q '^Ctrl-C stops the cluster' "$WORK/node-local.log"
    while IFS= read -r line; do
        if [[ $line == export\ * ]]; then
            eval "$line"
            continue
        fi
        BODY=$(eval "$line" 2>"$WORK/error" </dev/null) ||
            fail_part "'$line' exited with code $?: $BODY $(<"$WORK/error")"
        case $line in
            *' put greeting hello') [[ $BODY == 'revision '* ]] ;;
            *' -X PUT '*) jq -e '.revision > 0' <<<"$BODY" >/dev/null 2>&1 ;;
            *greeting) [[ $BODY == hello ]] ;;
            *' status') [[ $BODY == *127.0.0.1* ]] ;;
            *) fail_part "no expected output is defined for '$line'" ;;
        esac || fail_part "unexpected output from '$line': $BODY"
        tried=$((tried + 1))
    done < <(sed -n '/^Try,/,/^API/s/^  //p' "$WORK/node-local.log")
    ((tried == 5)) || fail_part "expected 5 suggested commands, got $tried"
    console=$(sed -n 's/^Open the console: //p' "$WORK/node-local.log")
    curl -fsS --cacert "${KVORUM_CACERT:?}" "$console" >/dev/null || fail_part 'failed to load the console'
    stop_node node local
    PROCESS_GROUPS=()
}

[[ -x $BINARY ]] || die "no executable at $BINARY"
for command in curl jq; do command -v "$command" >/dev/null || die "$command is not installed"; done
for node in 1 2 3; do require_free_port $((BASE_PORT + node)); done

# What the sixth part leaves to the seventh: the killed node, the others, and the keys that neither part changes later.
VICTIM='' SURVIVORS=() KEPT=''

PARTS_DEPEND=1
part '1 three nodes start uninitialised' nodes_start
part '2 node 1 bootstraps a single-node cluster' bootstraps
part '3 nodes 2 and 3 join as learners' learners_join
part '4 all three become voters' learners_become_voters
part '5 writes are visible on every node' writes_are_visible
part '6 the cluster fails over when the leader is killed' fails_over
part '7 the killed node recovers and catches up' killed_node_recovers
part '8 the commands suggested by a local TLS cluster work' suggested_commands_work
all_parts_passed || show_logs node
