# shellcheck shell=bash
# The cluster of packaging/upgrade.sh: its settings and users, and how to query it. Sourced, never executed.
#
# NODE is zero-based, so a node's ID is NODE + 1.

OLD=$WORK/old/kvorum
NEW=$WORK/new/kvorum

NAME=node
NODES=(0 1 2)
# A node outside the cluster, which serves restored data or a release's console.
SPARE=3
SPARE_HTTP=127.0.0.1:$((BASE_PORT + 10 + SPARE))

ARCHIVE=$WORK/archive
SECRET_FILE=$WORK/secret
ROOT_LOGIN=root:tall-ships-sail
# The clients' user, whose role covers the prefix app/.
APP_LOGIN=app:quiet-harbour

# The election and request timeouts are long, so that a busy machine does not change the leader or fail a request.
SERVER_FLAGS=(--cluster-secret-file "$SECRET_FILE" --bcrypt-cost 4 --archive-url "$ARCHIVE" --archive-interval 1s
    --election-timeout-min 2s --election-timeout-max 3s --request-timeout "${DEADLINE}s")

# Keep the CLI away from the caller's saved logins.
export XDG_CONFIG_HOME=$WORK/config XDG_STATE_HOME=$WORK/state

# ---- assertions

# prints PATTERN COMMAND...: succeeds if the command does, and a line of its output matches.
prints() {
    fails_with 0 "$@"
}

# fails_with STATUS PATTERN COMMAND...: succeeds if the command exits with STATUS, and a line of its output matches.
fails_with() {
    local output status=0
    output=$("${@:3}" 2>&1 </dev/null) || status=$?
    if ((status == $1)) && grep --quiet --extended-regexp -- "$2" <<<"$output"; then return; fi
    fail_part "expected status $1 and /$2/, but got status $status and: $output"
}

# returns CONDITION COMMAND...: succeeds if a CLI command does, and its JSON output meets a condition of jq.
returns() {
    local output
    output=$("${@:2}" -o json) || return
    # Without input, jq would succeed.
    [[ $(jq "$1" <<<"$output") == true ]] || fail_part "expected $1, but got: $output"
}

# ---- requests

http() { printf '127.0.0.1:%s\n' $((BASE_PORT + 10 + $1 % 3)); }

# all_from NODE: prints the endpoints of all nodes, starting with this one.
all_from() { printf '%s,%s,%s\n' "$(http "$1")" "$(http $(($1 + 1)))" "$(http $(($1 + 2)))"; }

# as_root CLI ENDPOINTS ARGUMENT...
as_root() { "$1" "${@:3}" --endpoints "$2" --timeout "${DEADLINE}s" --user "$ROOT_LOGIN"; }

# as_app CLI ENDPOINTS ARGUMENT...
as_app() { "$1" "${@:3}" --endpoints "$2" --timeout "${DEADLINE}s" --user "$APP_LOGIN"; }

# query_node NODE PATH: prints a node's response to a request with the cluster secret.
query_node() {
    curl "${CURL_FLAGS[@]}" --silent --show-error --fail --noproxy '*' --max-time "$DEADLINE" "http://$(http "$1")$2"
}

now_ms() { printf '%s\n' $((${EPOCHREALTIME//[!0-9]/} / 1000)); }

# version_of SERVER
version_of() { "$1" --version | awk 'NR == 1 { print $2 }'; }

current_revision() { as_root "$NEW" "$(all_from 0)" scan --count -o json | jq --exit-status .revision; }

# status_of NODE FILTER: prints a part of a node's status.
status_of() { query_node "$1" /v1/status | jq --exit-status "$2"; }

have_level() {
    local node
    for node in "${NODES[@]}"; do
        [[ $(status_of "$node" .feature_level) == "$1" ]] || return
    done
}

# ---- nodes

start_cluster() {
    local endpoints
    endpoints=$(all_from 0)
    require_free_port $((BASE_PORT + SPARE))
    require_free_port "${SPARE_HTTP#*:}"
    (umask 077 && od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >"$SECRET_FILE")
    CURL_FLAGS=(--header "Authorization: Bearer $(<"$SECRET_FILE")")
    start_kvorum "$NAME" "$OLD" "$BASE_PORT" 3 "${SERVER_FLAGS[@]}"

    "$OLD" auth enable --new-password "${ROOT_LOGIN#*:}" --endpoints "$endpoints" --timeout "${DEADLINE}s" \
        --cluster-secret-file "$SECRET_FILE"
    as_root "$OLD" "$endpoints" role add application
    as_root "$OLD" "$endpoints" role grant application readwrite app/ --prefix
    as_root "$OLD" "$endpoints" user add app --new-password "${APP_LOGIN#*:}"
    as_root "$OLD" "$endpoints" user grant app application
}

# lead NODE: makes a node the leader.
lead() {
    until_true "node $(($1 + 1)) leads" as_root "$NEW" "$(all_from 0)" leader transfer $(($1 + 1))
}

# start_spare NAME SERVER: starts the spare node on the data directory NAME-SPARE, without an archive.
start_spare() {
    serve_kvorum "$1" "$2" "$BASE_PORT" "$SPARE" --cluster-secret-file "$SECRET_FILE" --request-timeout "${DEADLINE}s"
    until_true "$1 is alive" http_ok GET "$SPARE_HTTP/health"
}
