# shellcheck shell=bash disable=SC2034
# The library of the test scripts: installation into the cache, processes, nodes, and parts. Source this file; don't
# run it. It reads these variables:
#
#   PART_RESULTS      a file that receives one line per part: result, seconds, name
#   DEADLINE_SECONDS  the longest wait for a condition
#   KEEP_WORK         if set, the scratch directory is kept
#
# There are no fixed sleeps: every wait polls a condition and has a deadline. Only processes started here are killed,
# each by its PID.

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"

DEADLINE=${DEADLINE_SECONDS:-30}

# Don't let the caller's environment configure servers or clients.
for variable in "${!KVORUM_@}" "${!ETCD_@}" "${!ETCDCTL_@}"; do
    [[ $variable == KVORUM_BIN ]] || unset "$variable"
done
unset RUST_LOG http_proxy HTTP_PROXY all_proxy ALL_PROXY
export ETCDCTL_API=3

# ---- installation ----

# once DIR COMMAND...: unless DIR exists, runs the command with a temporary directory as its last argument,
# and renames that to DIR on success. An interrupted installation is therefore retried.
once() {
    local target=$1 staging
    shift
    [[ -d $target ]] && return
    mkdir -p "$(dirname "$target")"
    staging=$(mktemp -d "$target.XXXXXX")
    CLEANUP_DIRS+=("$staging")
    if ! "$@" "$staging" >&2; then
        rm -rf "$staging"
        return 1
    fi
    mv -T "$staging" "$target" 2>/dev/null || rm -rf "$staging"
}

install_python() {
    # Any Python will do if it has these modules, which Debian packages separately.
    python3 -c 'import ensurepip, pip, venv' 2>/dev/null || install_system_packages python3 python3-pip python3-venv
}

# ---- processes ----

# Individual processes, which need no graceful shutdown.
PIDS=()

# Process groups. Each leader is a shell that exits after its children.
PROCESS_GROUPS=()

# The script's scratch directory; set KEEP_WORK to keep it. Child processes use it as their TMPDIR.
WORK=$(mktemp -d)
export TMPDIR=$WORK

# Other directories to delete on exit.
CLEANUP_DIRS=()

# Stops every process started here, by PID.
stop_all() {
    local pid watchdog
    for pid in "${PROCESS_GROUPS[@]}"; do kill -TERM -- "-$pid" 2>/dev/null || true; done
    # Escalate to SIGKILL, so that a program that hangs on shutdown can't block cleanup forever.
    (
        sleep 30
        for pid in "${PROCESS_GROUPS[@]}"; do kill -KILL -- "-$pid" || true; done
    ) >/dev/null 2>&1 8>&- &
    watchdog=$!
    for pid in "${PROCESS_GROUPS[@]}"; do wait "$pid" 2>/dev/null || true; done
    # Use SIGKILL: just after the fork, the subshell still has this script's traps and would run clean_up.
    { kill -9 "$watchdog" && wait "$watchdog"; } 2>/dev/null || true
    for pid in "${PIDS[@]}"; do kill -9 "$pid" 2>/dev/null || true; done
    for pid in "${PIDS[@]}"; do wait "$pid" 2>/dev/null || true; done
    PIDS=() PROCESS_GROUPS=() NODE_PIDS=()
}

# forget PID: stops tracking a process that has exited, because its PID may be reused.
forget() {
    local remaining=() other
    for other in "${PIDS[@]}"; do [[ $other == "$1" ]] || remaining+=("$other"); done
    PIDS=("${remaining[@]}")
}

has_exited() {
    ! kill -0 "$1" 2>/dev/null
}

# spawn_group COMMAND...: starts a command in the background in its own process group, so that its children
# are killed with it.
spawn_group() {
    set -m
    # The subshell survives SIGTERM, so that it exits only after the command does.
    (
        trap : TERM
        "$@"
    ) </dev/null &
    set +m
    PROCESS_GROUPS+=($!)
}

# wait_groups: waits for all process groups. Fails with the status of the last one that failed.
wait_groups() {
    local pid status=0
    for pid in "${PROCESS_GROUPS[@]}"; do wait "$pid" || status=$?; done
    PROCESS_GROUPS=()
    return "$status"
}

# run_interruptible COMMAND...: runs a long command. Unlike a foreground command, it does not delay this
# script's signal handlers.
run_interruptible() {
    spawn_group "$@"
    wait_groups
}

clean_up() {
    local status=$?
    trap - EXIT INT TERM ERR
    # The script has exited inside a part, whose log still receives the output.
    if [[ -n ${CURRENT_PART-} ]]; then
        if [[ -e /dev/fd/8 ]]; then exec >&8 2>&8; fi
        end_part FAILED
    fi
    ((status != 0)) || all_parts_passed || status=1
    stop_all
    rm -rf "${CLEANUP_DIRS[@]}"
    if [[ -z ${KEEP_WORK-} ]]; then rm -rf "$WORK"; else say "work directory kept at $WORK"; fi
    exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# until_true MESSAGE COMMAND...: retries the command until it succeeds, for up to DEADLINE seconds.
until_true() {
    local message=$1 end=$((SECONDS + DEADLINE))
    shift
    until "$@"; do
        if ((SECONDS >= end)); then
            say "timed out after ${DEADLINE}s waiting until: $message"
            return 1
        fi
        sleep 0.05
    done
}

port_is_free() {
    ! (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null
}

require_free_port() {
    port_is_free "$1" || die "loopback port $1 is required by these tests but already in use"
}

# endpoints BASE COUNT: prints the client endpoints of a cluster whose ports start at BASE.
endpoints() {
    local node list=''
    for ((node = 0; node < $2; node++)); do list+=,127.0.0.1:$(($1 + node)); done
    printf '%s\n' "${list#,}"
}

show_logs() {
    local log
    for log in "$WORK/$1"-*.log; do
        [[ -s $log ]] || continue
        say "---- last lines of $(basename "$log")"
        tail -n 20 "$log" >&2
    done
}

# ---- nodes ----

# They apply to every node and request in a script. `use_tls` in tests/etcd/lib.sh changes them.
SCHEME=http
TLS_FLAGS=()
CURL_FLAGS=()

# The PID of each node, keyed by NAME-NODE.
declare -A NODE_PIDS=()

# start_node NAME NODE COMMAND...: starts a node of the cluster NAME, and appends its output to NAME-NODE.log.
start_node() {
    "${@:3}" >>"$WORK/$1-$2.log" 2>&1 </dev/null &
    NODE_PIDS[$1-$2]=$!
    PIDS+=($!)
}

# stop_node NAME NODE: shuts a node down as a service manager would, and fails unless it exits successfully.
stop_node() {
    local pid=${NODE_PIDS[$1-$2]} status=0
    kill -TERM "$pid" && until_true "$1-$2 exits on SIGTERM" has_exited "$pid" || return
    wait "$pid" || status=$?
    forget "$pid"
    unset "NODE_PIDS[$1-$2]"
    ((status == 0)) || say "$1-$2 exited with $status instead of 0"
    return "$status"
}

# kill_node NAME NODE: kills a node, and keeps its data directory.
kill_node() {
    local pid=${NODE_PIDS[$1-$2]}
    kill -9 "$pid"
    wait "$pid" 2>/dev/null || true
    forget "$pid"
    unset "NODE_PIDS[$1-$2]"
}

# serve_kvorum NAME BINARY BASE NODE [FLAG...]: starts a node with the ports of start_kvorum. NODE is zero-based.
serve_kvorum() {
    local name=$1 binary=$2 base=$3 node=$4
    start_node "$name" "$node" "$binary" serve --id $((node + 1)) --data-dir "$WORK/$name-$node" \
        --http-addr "127.0.0.1:$((base + 10 + node))" --grpc-addr "127.0.0.1:$((base + node))" \
        "${TLS_FLAGS[@]}" "${@:5}"
}

# start_kvorum NAME BINARY BASE COUNT [FLAG...]: gRPC and gateway ports start at BASE, HTTP and peer ports
# at BASE + 10.
start_kvorum() {
    local name=$1 binary=$2 base=$3 count=$4 node
    shift 4
    for ((node = 0; node < count; node++)); do
        require_free_port $((base + node))
        require_free_port $((base + 10 + node))
        serve_kvorum "$name" "$binary" "$base" "$node" "$@"
    done
    if ! bootstrap_kvorum "$name" "$base" "$count"; then
        show_logs "$name"
        return 1
    fi
}

# bootstrap_kvorum NAME BASE COUNT: bootstraps a cluster from the running nodes, and waits until all are ready.
bootstrap_kvorum() {
    local name=$1 base=$2 count=$3 node voters=1 http=127.0.0.1:$(($2 + 10))
    for ((node = 0; node < count; node++)); do
        until_true "node $((node + 1)) of $name is alive" http_ok GET "127.0.0.1:$((base + 10 + node))/health" || return
    done
    until_true "$name is initialised" http_ok POST "$http/init" '[]' || return
    for ((node = 1; node < count; node++)); do
        until_true "node $((node + 1)) of $name is added" \
            http_ok POST "$http/add-learner" "[$((node + 1)),\"127.0.0.1:$((base + 10 + node))\"]" || return
        voters+=,$((node + 1))
    done
    ((count == 1)) || until_true "$name has promoted its learners" http_ok POST "$http/change-membership" "[$voters]" || return
    for ((node = 0; node < count; node++)); do
        until_true "node $((node + 1)) of $name is ready" http_ok GET "127.0.0.1:$((base + 10 + node))/ready" || return
    done
}

# serves BASE COUNT: succeeds if every node serves a linearizable read.
serves() {
    local node
    for ((node = 0; node < $2; node++)); do
        etcdctl --endpoints "127.0.0.1:$(($1 + node))" --dial-timeout 1s --command-timeout 2s \
            get --limit 1 ready >/dev/null 2>&1 || return 1
    done
}

# http_ok METHOD URL [BODY]: sends a request, and fails on a connection error or an HTTP error status.
http_ok() {
    local arguments=(--silent --fail --noproxy '*' --max-time 20 --output /dev/null --request "$1"
        --header 'Content-Type: application/json')
    if (($# > 2)); then arguments+=(--data-binary "$3"); fi
    curl "${CURL_FLAGS[@]}" "${arguments[@]}" "$SCHEME://$2"
}

# ---- parts ----

# A script whose parts build on each other sets this. After a failure, the other parts then fail without running.
PARTS_DEPEND=''

# The name of the part that is running.
CURRENT_PART=''

# part NAME COMMAND...: runs a command as a named part of a test, and shows its output only if it fails. The part runs
# in this shell, so it can leave variables and processes to later parts.
#
# The first command that fails ends the part, with the exceptions of `set -e`: a condition, a command after `!`, and
# one before `&&` or `||`. Write `not COMMAND` to expect a failure, and end a list with `|| return` unless it is the
# last command of its function.
#
# The script continues after a failed part, and fails when it exits. Bash would ignore all failures inside a part that
# is itself a condition, so that is an error; use `part_passed` instead.
part() {
    # After an error of expansion, Bash abandons a part and continues with the next line. clean_up reports that part.
    [[ -z $CURRENT_PART ]] || exit 1

    local - detects_failures=''
    set +e -E
    trap 'detects_failures=1' ERR
    false
    trap - ERR
    [[ -n $detects_failures ]] || die "the part '$1' runs inside a condition, where its failures would be ignored"
    if [[ -n $PARTS_DEPEND ]] && ! all_parts_passed; then
        report FAILED 0 "$1 (not reached)"
        return
    fi

    PART_LOG=$(mktemp "$WORK/part.XXXXXX")
    CURRENT_PART=$1 PART_STARTED=$SECONDS
    # Each function returns at its first failure, which is then a failure in its caller.
    trap 'PART_STATUS=$?; [[ ${FUNCNAME[0]-} == part ]] || { trace_failure; return "$PART_STATUS"; }' ERR
    # Descriptor 8 keeps the script's standard error for clean_up.
    "${@:2}" 8>&2 >"$PART_LOG" 2>&1
    local status=$?
    trap - ERR
    if ((status == 0)); then end_part ok; else end_part FAILED; fi
}

# Prints the line that has failed. It is read from the file, because BASH_COMMAND has only the innermost command.
trace_failure() {
    local file=${BASH_SOURCE[1]} line=${BASH_LINENO[0]}
    [[ $file == "${BASH_SOURCE[0]}" ]] ||
        say "${file##*/}:$line: failed in ${FUNCNAME[1]}: $(sed -n "${line}s/^ *//p" "$file" 2>/dev/null)"
}

# end_part RESULT
end_part() {
    if [[ $1 == FAILED ]]; then
        say "---- $CURRENT_PART"
        tail -n 120 "$PART_LOG" >&2
    fi
    report "$1" $((SECONDS - PART_STARTED)) "$CURRENT_PART"
    CURRENT_PART=''
}

# report RESULT SECONDS NAME: prints and records a part's result.
report() {
    LAST_RESULT=$1
    # A part may run in the background, so a variable would not do.
    [[ $1 == ok ]] || touch "$WORK/a-part-failed"
    printf '%s\t%s\t%s\n' "$1" "$2" "$3" >>"${PART_RESULTS:-/dev/null}"
    say "$(printf '%-6s %4ss  %s' "$1" "$2" "$3")"
}

# Succeeds if the last part in the foreground has passed.
part_passed() {
    [[ $LAST_RESULT == ok ]]
}

all_parts_passed() {
    [[ ! -e $WORK/a-part-failed ]]
}

# not COMMAND...: fails if the command succeeds. Unlike `!`, that ends a part.
not() {
    ! "$@"
}

# fail_part MESSAGE...: prints the cause of a failure, and fails.
fail_part() {
    say "FAILED: $*"
    return 1
}
