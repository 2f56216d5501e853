# shellcheck shell=bash
# Shared helpers for the benchmark scripts: option parsing, a local Kvorum cluster, the load generator, polling and
# statistics. Source this file; don't run it.
#
# The sourcing script sets its defaults and defines `usage` and `endpoints`. Waits poll a condition instead of
# sleeping where possible. Only processes started here are killed.

# A thousand clients and their servers need more file descriptors than the default limit.
ulimit -n "$(ulimit -Hn)"

# All servers are on loopback, which a proxy can't reach.
unset http_proxy all_proxy ALL_PROXY

# ---- options

usage_error() {
    echo "$*" >&2
    exit 2
}

# The options common to all scripts.
OPTIONS='--binary --bench --parts --runs --duration --warmup --clients --connections --keys --value-size --base-port --dir'

# read_options EXTRA ARGUMENTS...: parses the common options and the script-specific ones listed in EXTRA. Each
# option sets the variable of the same name: --value-size sets VALUE_SIZE.
# shellcheck disable=SC2034  # read by the scripts that source this file
read_options() {
    local known="$OPTIONS $1" option name tool
    shift
    while (($#)); do
        option=$1
        shift
        case $option in
            --keep) KEEP=1; continue ;;
            -h | --help) usage; exit 0 ;;
        esac
        (($#)) || { usage >&2; exit 2; }
        [[ " $known " == *" $option "* ]] || { echo "unknown option $option" >&2; usage >&2; exit 2; }
        name=${option#--} name=${name//-/_}
        printf -v "${name^^}" %s "$1"
        shift
    done
    [[ -x $BINARY ]] || usage_error "--binary must name the kvorum binary"
    for tool in curl jq awk; do
        command -v "$tool" >/dev/null || usage_error "$tool is required"
    done
    if [[ -n $BENCH ]]; then COMMAND=("$BENCH"); else COMMAND=("$BINARY" bench); fi
}

# only_parts NAME...: rejects any part that is not listed.
only_parts() {
    local part
    for part in ${PARTS//,/ }; do
        [[ " $* " == *" $part "* ]] || usage_error "unknown part $part"
    done
}

# ---- processes and cleanup

# The PID of each node, keyed by node ID.
declare -A PID=()
# The first of three gRPC ports. If empty, the nodes serve only HTTP.
GRPC_PORT=''

log() { echo "$*" >&2; }
fail() {
    local file
    log "FAILED: $*"
    for file in "$WORK"/node*.log; do
        [[ ! -s $file ]] || { log "--- $(basename "$file"), last lines"; tail -n 20 "$file" >&2; }
    done
    exit 1
}

# The PID of the load generator while it runs in the background.
BACKGROUND=''
cleanup() {
    trap - EXIT INT TERM
    [[ -z $BACKGROUND ]] || kill "$BACKGROUND" 2>/dev/null || true
    for id in "${!PID[@]}"; do kill -KILL "${PID[$id]}" 2>/dev/null || true; done
    wait 2>/dev/null || true
    if [[ -n $KEEP ]]; then log "kept: $WORK"; else rm -rf "$WORK"; fi
}

# Creates the work directory. On exit, it is removed and all processes are killed.
create_work_dir() {
    WORK=$(mktemp -d "$DIR/kvorum-bench.XXXXXX")
    trap cleanup EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    log "working in $WORK"
}

# ---- waiting

now_ms() { local t=${EPOCHREALTIME/[.,]/}; echo $((t / 1000)); }

# until_true SECONDS DESCRIPTION COMMAND...: polls until the command succeeds.
until_true() {
    local deadline=$(($(now_ms) + $1 * 1000)) description=$2
    shift 2
    until "$@"; do
        (($(now_ms) < deadline)) || fail "timed out waiting until $description"
        sleep 0.02
    done
}

# ---- Kvorum cluster

http() { echo "127.0.0.1:$((BASE_PORT + $1 - 1))"; }

start_node() {
    local options=(--id "$1" --http-addr "$(http "$1")" --data-dir "$WORK/node$1")
    [[ -z $GRPC_PORT ]] || options+=(--grpc-addr "127.0.0.1:$((GRPC_PORT + $1 - 1))")
    "$BINARY" serve "${options[@]}" >>"$WORK/node$1.log" 2>&1 &
    PID[$1]=$!
}
stop_node() { # ID SIGNAL
    kill "-$2" "${PID[$1]}" 2>/dev/null || true
    wait "${PID[$1]}" 2>/dev/null || true
    unset "PID[$1]"
}

# get ID PATH SECONDS
get() { curl -fsS -m "$3" "http://$(http "$1")$2"; }
alive() { get "$1" /health 2 >/dev/null 2>&1; }
ready() { get "$1" /ready 2 >/dev/null 2>&1; }
status() { get "$1" /v1/status 5; }
field() { status "$1" 2>/dev/null | jq -r ".$2 // empty"; }
post() { # ID PATH BODY
    curl -fsS -m 60 -H 'Content-Type: application/json' -d "$3" "http://$(http "$1")$2" ||
        fail "$2 on node $1"
}

leader() {
    local id
    for id in "${!PID[@]}"; do
        [[ $(field "$id" role) != leader ]] || { echo "$id"; return; }
    done
    return 1
}
leader_known() { leader >/dev/null; }
any_follower() {
    local id leader_id
    leader_id=$(leader)
    for id in 1 2 3; do [[ $id == "$leader_id" ]] || { echo "$id"; return; }; done
}
caught_up() { # ID: succeeds if the node has applied everything the leader has committed
    local leader_id committed applied
    leader_id=$(leader) && committed=$(field "$leader_id" committed_index) && applied=$(field "$1" applied_index)
    [[ -n $committed && -n $applied ]] && ((applied >= committed))
}

bootstrap_cluster() {
    local id
    for id in 1 2 3; do start_node "$id"; done
    for id in 1 2 3; do until_true 30 "node $id responds" alive "$id"; done
    post 1 /init '[]' >/dev/null
    until_true 30 "node 1 is the leader" leader_known
    for id in 2 3; do post 1 /add-learner "[$id,\"$(http "$id")\"]" >/dev/null; done
    post 1 /change-membership '[1,2,3]' >/dev/null
    for id in 1 2 3; do until_true 30 "node $id is ready" ready "$id"; done
}

# ---- the load generator

pids() { local IFS=,; echo "${PID[*]}"; }

# bench_start FILE ARGUMENTS...: starts the load generator in the background, writing JSON to FILE.
bench_start() {
    local out=$1
    shift
    "${COMMAND[@]}" "$@" -o json --endpoints "$(endpoints)" >"$out" 2>"$WORK/bench.log" &
    BACKGROUND=$!
}
bench_wait() {
    local code=0
    wait "$BACKGROUND" || code=$?
    BACKGROUND=
    ((code == 0)) || { tail -n 5 "$WORK/bench.log" >&2; fail "the load generator exited with $code"; }
}
bench() {
    bench_start "$@"
    bench_wait
}

# ---- statistics

median() { sort -g | awk '{v[NR]=$1} END {if (NR == 0) print "-"; else if (NR % 2) print v[(NR+1)/2]; else print (v[NR/2]+v[NR/2+1])/2}'; }
median_of() { # JQ-PATH FILES...
    local path=$1
    shift
    jq -r "$path // empty" "$@" | median
}
resident_mib() { awk '/^VmRSS:/ {printf "%d", $2 / 1024}' "/proc/${PID[$1]}/status"; }
largest() { sort -g | tail -n 1; }

machine_info() {
    local disk
    disk=$(df --output=source,fstype "$WORK" | awk 'NR == 2 {print $1 ", " $2}')
    echo "- $(date -u +%F), $("$BINARY" --version 2>/dev/null || echo kvorum)"
    echo "- $(nproc) cores ($(awk -F': ' '/^model name/ {print $2; exit}' /proc/cpuinfo)), $(awk '/^MemTotal/ {printf "%.1f", $2 / 1048576}' /proc/meminfo) GiB of memory, kernel $(uname -r), $(uname -m)"
    echo "- data on $disk"
}
