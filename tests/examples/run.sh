#!/usr/bin/env bash
# Runs the programs in examples/ on three nodes, all languages at once: through a leader failover, the death of the
# programs themselves, and a frozen node.
#
#   tests/examples/run.sh BINARY
#
# RUST_EXAMPLES names the directory with the compiled Rust examples; without it, Rust is skipped. Go and etcd's
# client for it come from Debian's archive; on other systems, Go is skipped.
# EXAMPLES_BASE_PORT is the first of 13 loopback ports.

# shellcheck disable=SC2016  # expanded by apt, awk and jq
set -euo pipefail

BASE_PORT=${EXAMPLES_BASE_PORT:-27550}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "no executable at $BINARY"

EXAMPLES=$ROOT/examples
# The Debian release with the client version in go.mod. Changing it triggers a reinstall.
GO_RELEASE=trixie
NODES=3 ENDPOINTS=$(endpoints $((BASE_PORT + 10)) 3)
# The watchdogs take 20 seconds.
DEADLINE=${DEADLINE_SECONDS:-90}

# ---- the languages

checksum() {
    sha256sum "$1" | cut -c 1-16
}

install_httpx() {
    python3 -m venv "$1" && "$1/bin/python" -m pip install --quiet --no-deps -r "$EXAMPLES/python/requirements.txt"
}

install_typescript() {
    cp "$EXAMPLES"/typescript/package*.json "$1" && (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --silent)
}

# install_go DIR: extracts Go, and the sources of etcd's client and its dependencies. Like unpack_debian_etcd, it does
# not modify the system's package lists or installed packages.
install_go() (
    local keys=/usr/share/keyrings/debian-archive-keyring.gpg apt=$WORK/apt mirror release packages package
    [[ -f $keys ]] && grep -qsx ID=debian /etc/os-release || return
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $release" 'Component: main' | sed -n 1p)
    [[ -n $mirror ]] && mkdir -p "$apt/lists/partial" && cd "$apt" || return
    printf 'deb [signed-by=%s target=Packages] %s %s main\n' "$keys" "$mirror" "$GO_RELEASE" >sources.list
    local apt_options=(-qq -o "Dir::Etc::SourceList=$apt/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o "Dir::State::Lists=$apt/lists" -o Dir::State::status=/dev/null -o "Dir::Cache=$apt"
        -o "APT::Sandbox::User=$(id -un)")
    apt-get "${apt_options[@]}" update || return
    mapfile -t packages < <(apt-get "${apt_options[@]}" install --simulate --no-install-recommends \
        golang-go golang-etcd-server-dev | awk '$1 == "Inst" && $2 ~ /^golang-/ { print $2 }')
    apt-get "${apt_options[@]}" download "${packages[@]}" || return
    for package in ./*.deb; do dpkg-deb -x "$package" "$1" || return; done
    "$1/usr/lib/go/bin/go" version
)

# The copy sits next to the packages, so that nothing is installed in the working tree.
compile_typescript() {
    cp -R "$EXAMPLES/typescript" "$WORK" && rm -rf "$WORK/typescript/node_modules" &&
        ln -s "$TYPESCRIPT/node_modules" "$WORK/typescript" && (cd "$WORK/typescript" && node_modules/.bin/tsc)
}

# Debian ships sources for GOPATH mode, not modules.
compile_go() (
    export GO111MODULE=off GOFLAGS='' CGO_ENABLED=0 GOROOT=$GO/usr/lib/go GOCACHE=$GO/build
    export GOPATH=$WORK/go:$GO/usr/share/gocode GOBIN=$WORK/go/bin
    mkdir -p "$WORK/go/src" && cp -R "$EXAMPLES/go" "$WORK/go/src/kvorum-examples" &&
        "$GOROOT/bin/go" install kvorum-examples/... && ! "$GOROOT/bin/gofmt" -l "$EXAMPLES/go" | grep .
)

# ---- the programs

# The PID of each program, keyed by LANGUAGE-LABEL.
declare -A PROGRAMS=()

# The zero-based nodes that new programs connect to, in order.
TARGETS=()

# start LANGUAGE LABEL PROGRAM ARGUMENT...
start() {
    local language=$1 label=$2 program=$3 node http='' grpc=''
    shift 3
    for node in "${TARGETS[@]}"; do
        http+=,127.0.0.1:$((BASE_PORT + 10 + node)) grpc+=,127.0.0.1:$((BASE_PORT + node))
    done
    : >"$WORK/$language-$label.out"
    (
        export KVORUM_ENDPOINTS=${http#,} ETCD_ENDPOINTS=${grpc#,}
        case $language in
            python) exec "$HTTPX/bin/python" -B "$EXAMPLES/python/$program.py" "$@" ;;
            typescript) exec node "$EXAMPLES/typescript/$program.ts" "$@" ;;
            go) exec "$WORK/go/bin/$program" "$@" ;;
            rust) exec "$RUST_EXAMPLES/$program" "$@" ;;
        esac
    ) >>"$WORK/$language-$label.out" 2>"$WORK/example-$language-$label.log" </dev/null &
    PROGRAMS[$language-$label]=$!
    PIDS+=($!)
}

# stop LANGUAGE LABEL SIGNAL: a program must exit successfully, unless the signal is KILL.
stop() {
    local pid=${PROGRAMS[$1-$2]} status=0
    kill "-$3" "$pid" && until_true "$1-$2 has exited" has_exited "$pid" || return
    wait "$pid" || status=$?
    forget "$pid"
    [[ $3 == KILL ]] || ((status == 0)) || { say "$1-$2 exited with $status" && return 1; }
}

# each COMMAND ARGUMENT...: runs the command for each language, which becomes its first argument.
each() {
    local language
    for language in "${LANGUAGES[@]}"; do "$1" "$language" "${@:2}" || { say "failed for $language: $*" && return 1; }; done
}

# Each language has its own election; Rust's has the default name.
start_candidate() {
    if [[ $1 == rust ]]; then start "$1" "$2" election "$2"; else start "$1" "$2" election "$2" "election/$1"; fi
}

start_service() {
    start "$1" "$2" register "$1-$2" 10.0.0.5:8080
}

last_line_is() {
    [[ $(tail -n 1 "$WORK/$1-$2.out") =~ ^$3$ ]]
}

# prints LANGUAGE LABEL PATTERN: waits until the program's last line matches the regular expression.
prints() {
    until_true "$1-$2 prints $3" last_line_is "$@"
}

# shows LANGUAGE LABEL JSON: waits until the program has printed this configuration.
shows() {
    until_true "$1-$2 shows $3" grep -qxF "config: $3" "$WORK/$1-$2.out"
}

# has_lines LANGUAGE LABEL COUNT
has_lines() {
    (($(wc -l <"$WORK/$1-$2.out") == $3))
}

leads() {
    prints "$1" "$2" "$2 leads with token [0-9]+"
}

token() {
    awk '/ leads with token / { token = $NF } END { print token }' "$WORK/$1-$2.out"
}

# succeeds LANGUAGE NEW OLD
succeeds() {
    leads "$1" "$2" && (($(token "$1" "$2") > $(token "$1" "$3")))
}

# ---- the cluster

# api PATH [CURL_ARGUMENT...]: sends a request to a node that is neither killed nor frozen.
api() {
    curl --silent --fail --noproxy '*' --max-time 20 "${@:2}" "http://127.0.0.1:$((BASE_PORT + 10 + SURVIVOR))$1"
}

# put KEY VALUE
put() {
    until_true "$1 is written" api "/v1/kv/$1" --request PUT --data-binary "$2" --output /dev/null
}

# registration LANGUAGE LABEL FILTER: applies a jq filter to the service's item, which is null if it is absent.
registration() {
    api "/v1/kv?prefix=services/api/$1-$2" | jq --exit-status ".items[0] | $3"
}

is_registered() {
    prints "$1" "$2" "registered $1-$2" && registration "$1" "$2" '.value == "10.0.0.5:8080" and .lease != null'
}

is_unregistered() {
    until_true "$1-$2 is unregistered" registration "$1" "$2" '. == null'
}

is_absent() {
    api "/v1/kv?prefix=$1" | jq --exit-status '.items == []' >/dev/null
}

# Waits until a new lease has expired. Its TTL exceeds the programs', so theirs survive only if they are renewed.
outlast_leases() {
    local lease
    lease=$(api /v1/leases --data '{"ttl":7}' | jq -e .id) && put "clock?lease=$lease" '' &&
        until_true 'the lease has expired' is_absent clock
}

# ---- the parts

python_reads_and_writes() {
    KVORUM_ENDPOINTS=$ENDPOINTS PYTHONPATH=$EXAMPLES/python "$HTTPX/bin/python" -B "$ROOT/tests/examples/keys.py"
}

typescript_reads_and_writes() {
    KVORUM_ENDPOINTS=$ENDPOINTS node "$ROOT/tests/examples/keys.mjs"
}

programs_start() {
    LEADER=$(($("$BINARY" status --endpoints "$ENDPOINTS" --json | jq -e .leader_id) - 1))
    FOLLOWER=$(((LEADER + 1) % NODES)) SURVIVOR=$(((LEADER + 2) % NODES))
    TARGETS=("$LEADER" "$FOLLOWER" "$SURVIVOR")
    put app/port 8080 && put app/mode green || return
    each start config config app/ && each shows config '{"mode":"green","port":"8080"}' &&
        each start_service killed && each is_registered killed &&
        each start_service stopped && each is_registered stopped &&
        each start_candidate first && each leads first && each start_candidate second
}

# The transaction must appear as one change.
follows_changes() {
    api /v1/txn --data '{"then":[{"put":{"key":"app/mode","value":"red"}},{"delete":{"key":"app/port"}}]}' &&
        each shows config '{"mode":"red"}' && each has_lines config 2
}

survives_failover() {
    kill_node nodes "$LEADER"
    put app/mode blue && each shows config '{"mode":"blue"}' && outlast_leases &&
        each has_lines first 1 && each has_lines second 0 &&
        each is_registered killed && each has_lines killed 1
}

replaces_dead_programs() {
    each stop first KILL && each stop killed KILL && each succeeds second first && each is_unregistered killed
}

revoke_registration() {
    local lease
    lease=$(registration "$1" "$2" .lease) && api "/v1/leases/$lease" --request DELETE
}

registers_again() {
    until_true "$1-$2 has registered again" has_lines "$1" "$2" 2 && is_registered "$1" "$2"
}

recovers_lost_lease() {
    each revoke_registration stopped && each registers_again stopped
}

leads_again() {
    until_true "$1-$2 has stepped down and leads again" has_lines "$1" "$2" 3 && leads "$1" "$2"
}

# The leases stay valid, so only the keys show the loss.
steps_down_without_key() {
    api /v1/txn --data '{"then":[{"delete":{"prefix":"election/"}}]}' && each leads_again second
}

# The keys must be gone as soon as the programs are.
revokes_on_exit() {
    each stop stopped TERM && is_absent services/ && each stop second TERM && is_absent election/ &&
        each prints second 'second stepped down'
}

has_candidates() {
    api '/v1/kv?prefix=election/scheduler/' | jq --exit-status ".items | length == $1" >/dev/null
}

# enqueue LANGUAGE LABEL POSITION: starts a candidate in the default election.
enqueue() {
    start "$1" "$2" election "$2" && until_true "$1-$2 is candidate $3" has_candidates "$3"
}

# Each language waits behind another, and they lead in the order in which they joined.
share_election() {
    local language position=1 previous=("${LANGUAGES[-1]}" holder)
    enqueue "${previous[@]}" 1 && leads "${previous[@]}" || return
    for language in "${LANGUAGES[@]}"; do enqueue "$language" mixed $((++position)) || return; done
    for language in "${LANGUAGES[@]}"; do
        has_lines "$language" mixed 0 && stop "${previous[@]}" TERM && leads "$language" mixed &&
            (($(token "$language" mixed) > $(token "${previous[@]}"))) || return
        previous=("$language" mixed)
    done
    stop "${previous[@]}" TERM
}

# The former leader is still down when the programs start, so their watches can only be on the follower.
leaves_frozen_node() {
    TARGETS=("$FOLLOWER" "$LEADER")
    each start frozen config app/ && each shows frozen '{"mode":"blue"}' &&
        put app/mode amber && each shows frozen '{"mode":"amber"}' || return
    serve_kvorum nodes "$BINARY" "$BASE_PORT" "$LEADER"
    until_true 'the former leader has rejoined' http_ok GET "127.0.0.1:$((BASE_PORT + 10 + LEADER))/v1/kv/app/mode" || return
    kill -STOP "${NODE_PIDS[nodes-$FOLLOWER]}"
    # The compaction also makes it impossible to resume, so the programs must list the keys again.
    put app/mode white && put app/port 443 && until_true 'the history is compacted' compact &&
        each shows frozen '{"mode":"white","port":"443"}' &&
        put app/mode black && each shows frozen '{"mode":"black","port":"443"}'
}

# A waiting candidate cannot resign, because its only node is down.
go_exits_without_cluster() {
    [[ ${LANGUAGES[*]} == *go* ]] || return 0
    TARGETS=("$SURVIVOR")
    enqueue go leading 1 && leads go leading && enqueue go waiting 2 || return
    kill_node nodes "$SURVIVOR"
    stop go waiting INT && stop go leading INT
}

compact() {
    local revision
    revision=$(api /v1/kv/clock --request PUT --data '' | jq -e .revision) && api /v1/compact --data "{\"revision\":$revision}"
}

LANGUAGES=(python typescript)
HTTPX=$CACHE_DIR/examples-python-$(checksum "$EXAMPLES/python/requirements.txt")
TYPESCRIPT=$CACHE_DIR/examples-typescript-$(checksum "$EXAMPLES/typescript/package-lock.json")
GO=$CACHE_DIR/examples-go-$GO_RELEASE

install_system_packages jq
install_python
require_node
once "$HTTPX" install_httpx
once "$TYPESCRIPT" install_typescript
PARTS_DEPEND=1
part 'the TypeScript examples compile' compile_typescript
if once "$GO" install_go; then
    part 'the Go examples compile' compile_go
    LANGUAGES+=(go)
else
    skip 'Go' "could not install it from Debian $GO_RELEASE"
fi
if [[ -n ${RUST_EXAMPLES-} ]]; then LANGUAGES+=(rust); else skip 'Rust' 'RUST_EXAMPLES is not set'; fi

part 'the cluster starts' start_kvorum nodes "$BINARY" "$BASE_PORT" "$NODES"
part 'the shared Python code reads and writes keys' python_reads_and_writes
part 'the shared TypeScript code reads and writes keys' typescript_reads_and_writes
part "the examples start: ${LANGUAGES[*]}" programs_start
part 'the configuration follows a transaction' follows_changes
part 'watches, elections and registrations survive a leader failover' survives_failover
part 'a killed holder is replaced, and a killed service disappears' replaces_dead_programs
part 'a service registers again after losing its lease' recovers_lost_lease
part 'a leader steps down when its key is deleted' steps_down_without_key
part 'SIGTERM revokes the leases' revokes_on_exit
part 'candidates in different languages exclude each other' share_election
part 'the configuration leaves a frozen node, and reloads after a compaction' leaves_frozen_node
part 'one SIGINT stops a Go candidate that cannot reach the cluster' go_exits_without_cluster
if ! all_parts_passed; then
    show_logs nodes
    show_logs example
    find "$WORK" -maxdepth 1 -name '*.out' -exec tail -n 5 {} + >&2
fi
