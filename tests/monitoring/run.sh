#!/usr/bin/env bash
# Tests the monitoring setup with a real Prometheus, which scrapes both ports of every node and evaluates every
# expression of the alerts and the dashboard in docs/monitoring.
#
#   tests/monitoring/run.sh BINARY
#
# MONITORING_BASE_PORT is the first of 21 loopback ports.
set -euo pipefail

BASE_PORT=${MONITORING_BASE_PORT:-27500}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "not an executable: $BINARY"

ALERTS=$ROOT/docs/monitoring/alerts.yml
DASHBOARD=$ROOT/docs/monitoring/dashboard.json
NODES=3
ETCD=127.0.0.1:$BASE_PORT
HTTP=127.0.0.1:$((BASE_PORT + 10))
PROMETHEUS=127.0.0.1:$((BASE_PORT + 20))

# The metrics that etcd's own dashboard and alerts query.
ETCD_NAMES=(
    etcd_disk_backend_commit_duration_seconds_bucket
    etcd_disk_wal_fsync_duration_seconds_bucket
    etcd_mvcc_db_total_size_in_bytes
    etcd_mvcc_db_total_size_in_use_in_bytes
    etcd_network_client_grpc_received_bytes_total
    etcd_network_client_grpc_sent_bytes_total
    etcd_network_peer_received_bytes_total
    etcd_network_peer_round_trip_time_seconds_bucket
    etcd_network_peer_sent_bytes_total
    etcd_network_peer_sent_failures_total
    etcd_server_has_leader
    etcd_server_leader_changes_seen_total
    etcd_server_proposals_failed_total
    etcd_server_quota_backend_bytes
    grpc_server_handled_total
    grpc_server_handling_seconds_bucket
    grpc_server_started_total
    process_resident_memory_bytes
)

# ---- Prometheus ----

# Installing Debian's package would start a server on port 9090, so only extract it.
unpack_prometheus() {
    (cd "$1" && apt-get download -qq -o APT::Sandbox::User=root prometheus) && dpkg-deb -x "$1"/prometheus_*.deb "$1" && rm "$1"/*.deb
}

install_prometheus() {
    local dir=$CACHE_DIR/prometheus
    if command -v prometheus >/dev/null && command -v promtool >/dev/null; then return; fi
    if [[ ! -d $dir ]]; then
        command -v apt-get >/dev/null || die "prometheus and promtool are not installed, and this system has no apt-get"
        # The download needs the package lists.
        apt-cache show prometheus >/dev/null 2>&1 || apt-get update -qq >&2
        once "$dir" unpack_prometheus
    fi
    PATH=$dir/usr/bin:$PATH
}

# targets BASE: prints the nodes' endpoints, starting at port BASE, as a YAML list.
targets() {
    printf '[%s]' "$(endpoints "$1" "$NODES")"
}

start_prometheus() {
    cat >"$WORK/prometheus.yml" <<END
global: { scrape_interval: 1s, evaluation_interval: 1s }
rule_files: [$ALERTS]
scrape_configs:
  - { job_name: kvorum, static_configs: [{ targets: $(targets $((BASE_PORT + 10))) }] }
  - { job_name: etcd, static_configs: [{ targets: $(targets "$BASE_PORT") }] }
END
    prometheus --config.file="$WORK/prometheus.yml" --storage.tsdb.path="$WORK/prometheus" \
        --web.listen-address="$PROMETHEUS" --log.level=warn >"$WORK/prometheus.log" 2>&1 </dev/null &
    PIDS+=($!)
}

# prom_query EXPRESSION: prints Prometheus's JSON response.
prom_query() {
    curl --silent --noproxy '*' --max-time 20 --data-urlencode "query=$1" "http://$PROMETHEUS/api/v1/query"
}

# has_result EXPRESSION: succeeds if the query returns at least one series.
has_result() {
    prom_query "$1" | jq --exit-status '.status == "success" and (.data.result | length) > 0' >/dev/null
}

# ---- the cluster ----

# Sends a few requests through each node, so that the counters have samples.
generate_traffic() {
    local node
    for ((node = 0; node < NODES; node++)); do
        http_ok PUT "127.0.0.1:$((BASE_PORT + 10 + node))/v1/kv/key" value
        http_ok GET "127.0.0.1:$((BASE_PORT + 10 + node))/v1/kv/key"
        http_ok POST "127.0.0.1:$((BASE_PORT + node))/v3/kv/put" '{"key":"YQ==","value":"YQ=="}'
    done
}

# scrape ADDRESS FILE
scrape() {
    curl --silent --fail --noproxy '*' --header 'Accept: text/plain;version=0.0.4' "http://$1/metrics" >"$2"
}

# ---- the parts ----

rules_are_valid() {
    local alert
    promtool check rules "$ALERTS" && promtool test rules "$ROOT/tests/monitoring/alerts.yml" || return
    # Each alert must have a runbook, and a test in which it fires.
    while read -r alert; do
        if ! grep -q "runbook_url: .*/monitoring.md#${alert,,}\$" "$ALERTS" || ! grep -qx "### $alert" "$ROOT/docs/how-to/monitoring.md"; then
            say "$alert has no runbook in docs/how-to/monitoring.md"
            return 1
        fi
        grep -A 1 "alertname: $alert\$" "$ROOT/tests/monitoring/alerts.yml" | grep -q exp_alerts || {
            say "no test shows $alert firing"
            return 1
        }
    done < <(sed -n 's/^ *- alert: //p' "$ALERTS")
}

# The etcd port keeps etcd's metric names, some of which fail promtool's lint (exit code 3).
exposition_is_valid() {
    scrape "$HTTP" "$WORK/kvorum.txt" && scrape "$ETCD" "$WORK/etcd.txt" || return
    promtool check metrics <"$WORK/kvorum.txt" || return
    promtool check metrics <"$WORK/etcd.txt" || (($? == 3))
}

# names_exist FILE NAME...: succeeds if the scraped text contains each metric.
names_exist() {
    local text=$1 name absent=0
    shift
    for name in "$@"; do
        grep -q "^${name}[ {]" "$text" && continue
        say "$(basename "$text") has no $name"
        absent=1
    done
    return "$absent"
}

# Skips the TLS metrics, which exist only on nodes that have certificates.
all_names_exist() {
    local names
    names=$(grep -ohE '\b(kvorum|process)_[a-z0-9_]+' "$ALERTS" "$DASHBOARD" | grep -v '^kvorum_tls_' | sort -u)
    # shellcheck disable=SC2086  # one word each
    names_exist "$WORK/kvorum.txt" $names && names_exist "$WORK/etcd.txt" "${ETCD_NAMES[@]}"
}

# Every metric that a node serves is listed in docs/reference/metrics.md.
all_metrics_are_documented() {
    local name undocumented=0
    while read -r name; do
        grep -qE "\`${name}[\`{]" "$ROOT/docs/reference/metrics.md" && continue
        say "docs/reference/metrics.md does not list $name"
        undocumented=1
    done < <(sed -n 's/^# TYPE \([^ ]*\) .*/\1/p' "$WORK/kvorum.txt")
    return "$undocumented"
}

# Prometheus negotiates OpenMetrics on the HTTP port, and parses it strictly.
all_nodes_are_scraped() {
    local end=$((SECONDS + DEADLINE))
    until has_result "sum(up) == $((2 * NODES))"; do
        ((SECONDS < end)) && sleep 0.2 && continue
        curl --silent --noproxy '*' "http://$PROMETHEUS/api/v1/targets" | jq -r '.data.activeTargets[].lastError' >&2
        return 1
    done
}

# Prints the dashboard's expressions, with its variables substituted.
expressions() {
    # shellcheck disable=SC2016  # the dashboard's variables, not the shell's
    jq -r '.panels[].targets[]?.expr' "$DASHBOARD" |
        sed -e 's/\$__rate_interval/10s/g; s/\$job/kvorum/g; s/\$instance/.*/g'
}

dashboard_has_data() {
    local expression wrong=0
    while IFS= read -r expression; do
        # An expression that filters by value may be empty on a healthy cluster.
        [[ $expression != *' > 0' ]] || expression=${expression% > 0}
        until_true "the query returns data: $expression" has_result "$expression" || wrong=1
    done < <(expressions)
    return "$wrong"
}

alerts_are_quiet() {
    local firing
    firing=$(prom_query 'ALERTS{alertstate="firing"}' | jq -r '.data.result[].metric.alertname')
    [[ -z $firing ]] || {
        say "alerts firing on a healthy cluster: $firing"
        return 1
    }
    [[ $(curl --silent --noproxy '*' "http://$PROMETHEUS/api/v1/rules" |
        jq '[.data.groups[].rules[] | select(.health != "ok")] | length') == 0 ]]
}

install_system_packages jq
install_prometheus
part 'alert rules pass their tests' rules_are_valid
require_free_port "${PROMETHEUS##*:}"
# Configure an archive, because the backup metrics exist only with one.
start_kvorum nodes "$BINARY" "$BASE_PORT" "$NODES" --extensive-metrics --archive-url "$WORK/archive"
generate_traffic
part 'metrics on both ports are valid' exposition_is_valid
part 'every metric used by alerts and dashboards exists' all_names_exist
part 'every metric is documented' all_metrics_are_documented
start_prometheus
part 'Prometheus scrapes every node' all_nodes_are_scraped
part 'every node reports as a voter' until_true 'all nodes are voters' has_result "sum(kvorum_raft_is_voter) == $NODES"
generate_traffic
part 'every dashboard panel has data' dashboard_has_data
part 'no alert fires on a healthy cluster' alerts_are_quiet
