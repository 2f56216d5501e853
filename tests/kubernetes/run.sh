#!/usr/bin/env bash
# Runs a real kube-apiserver on three nodes, with over 100 MB of secrets. It must fill its watch cache after a
# restart, keep serving when the leader is killed, and see every event when all secrets are deleted at one revision.
#
#   tests/kubernetes/run.sh BINARY
#
# KUBE_APISERVER names the program to use. By default, micromamba installs it from conda-forge; if that is not
# possible, the test is skipped.
# KUBERNETES_BASE_PORT is the first of 21 loopback ports.

# shellcheck disable=SC2016  # jq variables
set -euo pipefail

BASE_PORT=${KUBERNETES_BASE_PORT:-27950}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "no executable at $BINARY"

# Changing the version triggers a reinstall.
KUBERNETES_VERSION=1.34.3
# Helm's releases are secrets of about this size.
SECRETS=260 SECRET_BYTES=400000
NODES=3 API_PORT=$((BASE_PORT + 20))
SECRETS_PATH=/api/v1/namespaces/default/secrets
DEADLINE=${DEADLINE_SECONDS:-120}

# ---- kube-apiserver

# install_apiserver DIR: keeps only the one program, which does not depend on its location.
install_apiserver() {
    micromamba create --yes --quiet --root-prefix "$WORK/mamba" --prefix "$WORK/conda" \
        --channel conda-forge "kubernetes-server=$KUBERNETES_VERSION" &&
        cp "$WORK/conda/bin/kube-apiserver" "$1" && "$1/kube-apiserver" --version
}

# kube PATH [CURL_ARGUMENT...]: sends a request, and fails unless it succeeds.
kube() {
    curl --silent --show-error --fail-with-body --noproxy '*' --insecure --max-time 70 \
        --header 'Authorization: Bearer tests' --header 'Content-Type: application/json' \
        "${@:2}" "https://127.0.0.1:$API_PORT$1"
}

is_ready() {
    kube /readyz >/dev/null 2>&1 && kube /api/v1/namespaces/default >/dev/null 2>&1
}

start_apiserver() {
    local servers
    servers=$(endpoints "$BASE_PORT" "$NODES")
    "$KUBE_APISERVER" --etcd-servers "http://${servers//,/,http://}" --bind-address 127.0.0.1 --secure-port "$API_PORT" \
        --advertise-address 192.0.2.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.0.0.0/24 \
        --cert-dir "$WORK/kube" --token-auth-file "$WORK/tokens" \
        --service-account-issuer https://kubernetes.test --service-account-key-file "$WORK/key.pem" \
        --service-account-signing-key-file "$WORK/key.pem" >>"$WORK/kube-apiserver.log" 2>&1 </dev/null &
    APISERVER_PID=$!
    PIDS+=($!)
    until_true 'kube-apiserver is ready' is_ready
}

# create_secret NUMBER: creates a secret with random data, and records its name and checksum.
create_secret() {
    local data
    data=$(head -c "$SECRET_BYTES" /dev/urandom | base64 -w 0)
    printf '{"metadata":{"name":"release-%s"},"data":{"release":"%s"}}' "$1" "$data" |
        kube "$SECRETS_PATH" --data-binary @- --output /dev/null || return
    printf 'release-%s %s\n' "$1" "$(sha256sum <<<"$data")" >>"$WORK/expected"
}

# lists_every_secret [QUERY]: compares a list with the secrets that were created.
lists_every_secret() {
    local name data
    kube "$SECRETS_PATH${1-}" | jq -r '.items[] | "\(.metadata.name) \(.data.release)"' >"$WORK/listed" || return
    while read -r name data; do printf '%s %s\n' "$name" "$(sha256sum <<<"$data")"; done <"$WORK/listed" |
        sort | cmp - <(sort "$WORK/expected")
}

# has_events TYPE COUNT: succeeds if the watch has delivered exactly that many events of that type.
has_events() {
    (($(grep -c "^{\"type\":\"$1\"" "$WORK/events") == $2))
}

# ---- the parts

stores_secrets() {
    local number
    start_apiserver || return
    for ((number = 0; number < SECRETS; number++)); do create_secret "$number" || return; done
    lists_every_secret
}

# With resourceVersion=0, the list comes from the watch cache, which is filled by a single range.
restarts() {
    kill -9 "$APISERVER_PID"
    wait "$APISERVER_PID" || true
    forget "$APISERVER_PID"
    start_apiserver && until_true 'the watch cache is filled' lists_every_secret '?resourceVersion=0'
}

current_revision() {
    kube "$SECRETS_PATH?limit=1" | jq -er .metadata.resourceVersion
}

# watch_secrets REVISION: starts a watch. It fails if the watch cache has missed events since then.
watch_secrets() {
    rm -f "$WORK/events"
    spawn_group kube "$SECRETS_PATH?watch=1&resourceVersion=$1" --no-buffer --max-time 900 >"$WORK/events"
}

survives_failover() {
    local revision leader
    revision=$(current_revision) && watch_secrets "$revision" || return
    leader=$("$BINARY" status --endpoints "$(endpoints $((BASE_PORT + 10)) "$NODES")" --json | jq -e .leader_id) || return
    kill_node nodes $((leader - 1))
    until_true 'kube-apiserver is ready again' is_ready && create_secret late &&
        until_true 'the watch has delivered the new secret' has_events ADDED 1 && lists_every_secret || return
    serve_kvorum nodes "$BINARY" "$BASE_PORT" $((leader - 1))
    until_true 'the former leader has rejoined' serves "$BASE_PORT" "$NODES"
}

sees_large_delete() {
    local revision deleted
    revision=$(current_revision) || return
    deleted=$(etcdctl --endpoints "$(endpoints "$BASE_PORT" "$NODES")" del --prefix /registry/secrets/) || return
    ((deleted == SECRETS + 1)) || { say "$deleted keys were deleted" && return 1; }
    : >"$WORK/expected"
    # kube-apiserver ends an open watch that can't take the burst at once, so replay the events from its cache.
    until_true 'the watch cache is empty' lists_every_secret '?resourceVersion=0' && watch_secrets "$revision" &&
        until_true 'the watch has delivered every deletion' has_events DELETED "$deleted" && lists_every_secret
}

if [[ -z ${KUBE_APISERVER-} ]]; then
    KUBE_APISERVER=$CACHE_DIR/kubernetes-$KUBERNETES_VERSION/kube-apiserver
    if ! once "${KUBE_APISERVER%/*}" install_apiserver; then
        skip_all 'kube-apiserver' 'micromamba is missing or could not install it; install micromamba, or set KUBE_APISERVER'
    fi
fi
install_system_packages etcd-client jq openssl
require_free_port "$API_PORT"
printf '%s\n' tests,admin,1,system:masters >"$WORK/tokens"
openssl genrsa -out "$WORK/key.pem" 2048 2>/dev/null
start_kvorum nodes "$BINARY" "$BASE_PORT" "$NODES"

PARTS_DEPEND=1
part 'kube-apiserver stores over 100 MB of secrets' stores_secrets
part 'it fills its watch cache after a restart' restarts
part 'it keeps serving and watching after a leader failover' survives_failover
part 'it sees every event of a large delete' sees_large_delete
if ! all_parts_passed; then
    show_logs nodes
    show_logs kube
fi
