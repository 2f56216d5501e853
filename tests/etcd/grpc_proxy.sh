#!/usr/bin/env bash
# etcd's own `grpc-proxy` in front of three nodes: keys, watches that it joins into one, backlogs of
# events after a restart, leases, locks, elections, a namespace and users.
#
#   tests/etcd/grpc_proxy.sh BINARY
#
# BINARY may be etcd-3.5, which proves the script itself.
# ETCD_BASE_PORT is the first of 20 ports.
set -euo pipefail

BASE_PORT=${ETCD_BASE_PORT:-27000}

# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY=${1:?usage: grpc_proxy.sh BINARY}
PROXY=$((BASE_PORT + 5)) NAMESPACED=$((BASE_PORT + 6))
failed=0

# at PORT ARGUMENTS...: calls etcdctl.
at() {
    timeout "$DEADLINE" "$ETCDCTL" --endpoints "127.0.0.1:$1" --{dial,command}-timeout=20s "${@:2}"
}

# says TEXT PORT ARGUMENTS...: the output of that call must have the text.
says() {
    local output
    output=$(at "${@:2}" 2>&1) || true
    [[ $output != *"$1"* ]] || return 0
    say "etcdctl ${*:3}: expected '$1', got: $output"
    failed=1
}

# behind FILE PORT ARGUMENTS...: a call that goes on.
behind() {
    "$ETCDCTL" --endpoints "127.0.0.1:$2" --dial-timeout 20s "${@:3}" >"$ETCD_WORK/$1" 2>&1 </dev/null &
    PIDS+=($!)
}

has() {
    grep -qs "$1" "$ETCD_WORK/$2"
}

# start_proxy PORT [FLAG...]
start_proxy() {
    require_free_port "$1"
    "$(etcd_of 3.5 etcd)" grpc-proxy start --endpoints "$(endpoints "$BASE_PORT" 3)" \
        --listen-addr "127.0.0.1:$1" --advertise-client-url "127.0.0.1:$1" --data-dir "$ETCD_WORK/proxy-$1" \
        "${@:2}" >"$ETCD_WORK/proxy-$1.log" 2>&1 &
    PIDS+=($!)
    until_true 'the proxy serves' at "$1" get nothing
}

keys() {
    says OK "$PROXY" put greeting hello
    says hello "$PROXY" get greeting
    says hello "$PROXY" get greeting --consistency s
    says OK "$NAMESPACED" put greeting inside
    says inside "$BASE_PORT" get team/greeting
    says 1 "$NAMESPACED" del '' --from-key
    says hello "$PROXY" get greeting
    says 'is healthy' "$PROXY" endpoint health
    says started "$PROXY" member list
    until_true 'the proxy is healthy' answers GET "127.0.0.1:$PROXY/health"
}

# Nobody tells when a watch has begun, and the proxy joins watches as their events arrive.
all_hear() {
    at "$BASE_PORT" put news early >/dev/null && has early first && has early second && has early third &&
        curl --silent --output "$ETCD_WORK/metrics" "127.0.0.1:$PROXY/proxy/metrics" &&
        has '^etcd_grpc_proxy_events_coalescing_total [1-9]' metrics
}

watches() {
    local name
    for name in first second third; do behind "$name" "$PROXY" watch news; done
    behind past "$PROXY" watch greeting --rev 1
    until_true 'all watches have begun, and the proxy has joined them' all_hear
    says OK "$PROXY" put news late
    for name in first second third; do until_true "the $name watcher hears it" has late "$name"; done
    until_true 'a watcher hears the past' has hello past
}

# has_events FILE COUNT: a watcher of backlog/ has received so many events.
has_events() {
    has '^backlog/' "$1" && (($(grep -c '^backlog/' "$ETCD_WORK/$1") >= $2))
}

# The proxy merges a watcher into a newer one as soon as a response header says that it has caught up, so
# a header that is ahead of its events loses the rest of the backlog. etcd loses it beyond 1,000 revisions.
backlogs() {
    local total=2500 sizes=(900 2400) newest node size
    if [[ $BINARY == etcd-* ]]; then sizes=(900); fi
    # One key, backlog/k, in Base64. The query only makes curl repeat the request.
    curl --silent --fail --noproxy '*' --parallel --parallel-max 32 --data '{"key":"YmFja2xvZy9r"}' \
        "127.0.0.1:$BASE_PORT/v3/kv/put?[1-$total]" >/dev/null 2>&1
    # After a restart the events come from disk, in several responses.
    if [[ $BINARY != etcd-* ]]; then
        for node in 0 1 2; do kill_kvorum proxied "$node"; done
        for node in 0 1 2; do serve_kvorum proxied "$BINARY" "$BASE_PORT" "$node" --bcrypt-cost 4; done
        until_true 'the nodes serve again' serves "$BASE_PORT" 3
        until_true 'the proxy serves again' at "$PROXY" get nothing
    fi
    behind live "$PROXY" watch --prefix backlog/
    until_true 'the live watcher has begun' hears_backlog
    newest=$(at "$BASE_PORT" get nothing -w json | jq .header.revision)
    for size in "${sizes[@]}"; do
        behind "backlog-$size" "$PROXY" watch --prefix backlog/ --rev $((newest - size + 1))
        until_true "a backlog of $size events arrives whole" has_events "backlog-$size" "$size" || {
            say "$(grep -c '^backlog/' "$ETCD_WORK/backlog-$size") events arrived"
            failed=1
        }
    done
}

hears_backlog() {
    at "$BASE_PORT" put backlog/live v >/dev/null && has_events live 1
}

leases_and_locks() {
    local lease
    read -r _ lease _ < <(at "$PROXY" lease grant 600)
    says OK "$PROXY" put leased yes --lease "$lease"
    says 'keepalived with TTL(600)' "$PROXY" lease keep-alive --once "$lease"
    says '[leased]' "$PROXY" lease timetolive --keys "$lease"
    says revoked "$PROXY" lease revoke "$lease"
    says 'already expired' "$PROXY" lease timetolive "$lease"
    behind holder "$PROXY" lock door
    until_true 'the lock is held' has door/ holder
    kill -INT "${PIDS[-1]}"
    says entered "$PROXY" lock door echo entered
    behind leader "$PROXY" elect chair ann
    until_true 'the election is won' has ann leader
}

# The proxy keeps its streams to the members, so users get one that nobody has watched through.
users() {
    PROXY=$((BASE_PORT + 7))
    start_proxy "$PROXY"
    add_root "$PROXY" secret >/dev/null
    says created "$PROXY" user add ann:hers
    says created "$PROXY" role add reader
    says updated "$PROXY" role grant-permission reader read greeting
    says granted "$PROXY" user grant-role ann reader
    says Enabled "$PROXY" auth enable
    says hello "$PROXY" --user ann:hers get greeting
    says 'permission denied' "$PROXY" --user ann:hers put greeting mine
    says 'user name is empty' "$PROXY" get greeting
    says 'authentication failed' "$PROXY" --user ann:wrong get greeting
    behind user "$PROXY" --user ann:hers watch greeting --rev 1
    until_true 'a user watches' has hello user
    says entered "$PROXY" --user root:secret lock gate echo entered
}

install_debian_etcd
install_etcd_distro
ETCDCTL=$(etcd_of 3.5 etcdctl)
start_cluster proxied "$BINARY" "$BASE_PORT" 3 --bcrypt-cost 4
start_proxy "$PROXY"
start_proxy "$NAMESPACED" --namespace team/
keys
watches
backlogs
leases_and_locks
users
if ((failed)); then show_logs proxied; fi
((!failed))
