#!/usr/bin/env bash
# Benchmarks Kvorum against etcd through the etcd gRPC API. See benches/README.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/etcd.sh --binary KVORUM [options]

Runs a three-node Kvorum cluster and a three-node etcd cluster on loopback, one at a
time and in rotating order. Applies the same load to each, and prints a comparison
table. The report goes to standard output, progress to standard error.

  --binary FILE        the kvorum binary (required)
  --bench FILE         the load generator [default: KVORUM bench]
  --before FILE        an earlier kvorum build to measure as well
  --peer-binary FILE   an etcd binary; repeatable [default: etcd in the PATH]
  --parts LIST         what to measure [default: matrix], of: matrix, requests, failover
  --runs N             runs per server; medians are shown [default: 5]
  --duration SECONDS   length of each "matrix" and "requests" measurement [default: 10]
  --warmup SECONDS     warmup before each measurement [default: 2]
  --workloads LIST     matrix workloads: put, get (linearizable), get-local (serializable),
                       mixed [default: put,get,get-local]
  --clients LIST       client counts, one measurement each [default: 256]
  --connections N      maximum connections, spread over the nodes [default: 16]
  --keys N             distinct keys, loaded before measuring [default: 1000000]
  --value-size BYTES   [default: 256]
  --base-port PORT     first of 40 ports [default: 24201]
  --dir DIR            parent of the work directory [default: TMPDIR, else /tmp]
  --keep               keep the work directory (logs, JSON results)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' BEFORE='' PARTS=matrix RUNS=5 DURATION=10 WARMUP=2 WORKLOADS=put,get,get-local CLIENTS=256
CONNECTIONS=16 KEYS=1000000 VALUE_SIZE=256
BASE_PORT=24201 DIR=${TMPDIR:-/tmp} KEEP=''
read_options '--before --peer-binary --workloads' "$@"
only_parts matrix requests failover
if ((${#PEERS[@]} == 0)); then
    PEERS=("$(command -v etcd)") || usage_error "etcd not found in the PATH; pass --peer-binary"
fi
name_servers
[[ -z $BEFORE || -x $BEFORE ]] || usage_error "--before: $BEFORE is not executable"
# Don't let the caller's environment configure the servers.
for variable in "${!KVORUM_@}" "${!ETCD_@}"; do unset "$variable"; done

# ---- the servers

GRPC_PORT=$((BASE_PORT + 10))
# The index in SERVERS of the running server, if any.
RUNNING=''

client_port() {
    if ((RUNNING < KVORUMS)); then echo "$GRPC_PORT"; else echo $((BASE_PORT + 20)); fi
}
endpoints() {
    local first
    first=$(client_port)
    echo "127.0.0.1:$first,127.0.0.1:$((first + 1)),127.0.0.1:$((first + 2))"
}

start_etcd() { # BINARY
    local id peers=''
    for id in 1 2 3; do peers+=,n$id=http://127.0.0.1:$((BASE_PORT + 30 + id - 1)); done
    for id in 1 2 3; do
        start_etcd_node "$1" "$id" "$NODES/node$id" $((8 << 30)) $((BASE_PORT + 19 + id)) $((BASE_PORT + 29 + id)) "${peers#,}"
    done
    for id in 1 2 3; do until_true 60 "node $id of etcd is healthy" etcd_healthy $((BASE_PORT + 19 + id)); done
}

start_servers() { # NUMBER: starts with empty data directories
    RUNNING=$1
    NODES=$WORK/run
    mkdir "$NODES"
    if (($1 < KVORUMS)); then
        BINARY=${SERVERS[$1]}
        bootstrap_cluster
    else
        start_etcd "${SERVERS[$1]}"
    fi
}
etcd_is_leader() { # ID
    local response
    response=$(curl -fsS -m 2 -d '{}' "http://127.0.0.1:$((BASE_PORT + 20 + $1 - 1))/v3/maintenance/status" 2>/dev/null) &&
        jq -e '.leader == .header.member_id' <<<"$response" >/dev/null
}
current_leader() {
    local id
    if ((RUNNING < KVORUMS)); then leader; return; fi
    for id in "${!PID[@]}"; do
        if etcd_is_leader "$id"; then echo "$id"; return; fi
    done
    return 1
}

# ---- the load generator

run_bench() { # FILE ARGUMENTS...
    bench "$@" --pids "$(pids)"
}
rates() { # FILE CLIENTS ARGUMENTS...
    local out=$1 clients=$2
    shift 2
    run_bench "$out" --api grpc --clients "$clients" --connections $((clients < CONNECTIONS ? clients : CONNECTIONS)) \
        --keys "$KEYS" --value-size "$VALUE_SIZE" --interval 0 "$@"
}

# run_part PART: measures each server RUNS times, in rotating order. The part's function measures the running
# server, and receives the path prefix for its result files.
run_part() {
    local run step number
    for ((run = 1; run <= RUNS; run++)); do
        for ((step = 0; step < ${#SERVERS[@]}; step++)); do
            number=$(((step + run - 1) % ${#SERVERS[@]}))
            log "$1: ${NAMES[$number]}, run $run of $RUNS"
            start_servers "$number"
            "measure_$1" "$WORK/$1-$number-$run"
            finish_run "$1-$number-$run"
        done
    done
}

# ---- throughput

measure_matrix() {
    local workload clients
    rates "$1-load.json" 256 --workload load --timeout 60
    for workload in ${WORKLOADS//,/ }; do
        for clients in ${CLIENTS//,/ }; do
            rates "$1-$workload-$clients.json" "$clients" --workload "$workload" --duration "$DURATION" --warmup "$WARMUP"
        done
    done
}
row() { # WORKLOAD CLIENTS NUMBER FILES: one server's row; Kvorum's must come first
    local files=("$WORK/matrix-$3"-*-"$4.json") latency=".kinds[0].latency_us" rate p50 p99 cpu client_cpu errors
    rate=$(median_of .operations_per_second "${files[@]}")
    p50=$(median_of "$latency.p50" "${files[@]}")
    p99=$(median_of "$latency.p99" "${files[@]}")
    cpu=$(median_of .servers_cpu_us_per_operation "${files[@]}")
    client_cpu=$(median_of .client.cpu_us_per_operation "${files[@]}")
    errors=$(jq -s 'map(.errors.total) | add' "${files[@]}")
    if (($3 == 0)); then KVORUM_RATE=$rate; fi
    awk -v w="$1" -v c="$2" -v n="${NAMES[$3]}" -v r="$rate" -v a="$p50" -v b="$p99" -v s="$cpu" -v o="$client_cpu" -v e="$errors" \
        -v k="$KVORUM_RATE" -v number="$3" \
        'BEGIN {printf "| %s | %s | %s | %.0f | %.2f | %.2f | %.1f | %.1f | %d | %s |\n", w, c, n, r, a/1e3, b/1e3, s, o, e, number ? sprintf("%.2f", k/r) : "" }'
}
report_matrix() {
    echo "### Throughput ($KEYS keys, values of $VALUE_SIZE bytes, $CONNECTIONS connections at most, medians of $RUNS runs of $DURATION s)"
    echo
    echo "| workload | clients | server | ops/s | p50 ms | p99 ms | servers' CPU µs/op | client's CPU µs/op | errors | Kvorum / this server |"
    echo "| --- | ---: | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"
    local number workload clients
    for number in "${!SERVERS[@]}"; do row "sequential load" 256 "$number" load; done
    for workload in ${WORKLOADS//,/ }; do
        for clients in ${CLIENTS//,/ }; do
            for number in "${!SERVERS[@]}"; do row "$workload" "$clients" "$number" "$workload-$clients"; done
        done
    done
    echo
    echo "\`get\` is linearizable, \`get-local\` serializable; both read one key. The percentiles of \`mixed\` are those of its puts."
}

# ---- typical application requests

# One row each: name, clients and load generator arguments. Large values come last, because they overwrite the
# values of the first keys.
PROGRAMS=(
    'put|256|--workload put'
    'put|1|--workload put'
    'linearizable read|256|--workload get'
    'linearizable read|1|--workload get'
    'create in a transaction, 1 KiB|64|requests create --value-size 1024'
    'update in a transaction, 1 KiB|64|requests update --value-size 1024'
    'page of 500 keys|8|requests page'
    'put with 200 watchers|16|requests watched-put'
    'lease renewal|256|requests renew'
    'lock and unlock|64|requests lock'
    'put of 64 KiB|32|--workload put --value-size 65536 --keys 2000'
)
measure_requests() {
    local row clients args pid
    rates "$1-load.json" 256 --workload load --timeout 60
    for row in "${!PROGRAMS[@]}"; do
        IFS='|' read -r _ clients args <<<"${PROGRAMS[row]}"
        [[ $args == requests* ]] || args+=' --api grpc --interval 0'
        [[ $args == *--keys* ]] || args+=" --keys $KEYS"
        [[ $args == *--value-size* ]] || args+=" --value-size $VALUE_SIZE"
        # shellcheck disable=SC2086  # several arguments
        run_bench "$1-$row.json" $args --clients "$clients" --connections $((clients < CONNECTIONS ? clients : CONNECTIONS)) \
            --duration "$DURATION" --warmup "$WARMUP"
    done
    for pid in "${PID[@]}"; do awk '/^VmHWM:/ {print $2 / 1024}' "/proc/$pid/status"; done | largest >"$1.mib"
}
report_requests() {
    local row name clients number files rate
    echo "### Typical application requests ($KEYS keys, values of $VALUE_SIZE bytes, medians of $RUNS runs of $DURATION s)"
    echo
    echo "| request | clients | server | requests/s | p50 ms | p99 ms | servers' CPU µs/request | errors | Kvorum / this server |"
    echo "| --- | ---: | --- | ---: | ---: | ---: | ---: | ---: | ---: |"
    for row in "${!PROGRAMS[@]}"; do
        IFS='|' read -r name clients _ <<<"${PROGRAMS[row]}"
        for number in "${!SERVERS[@]}"; do
            files=("$WORK/requests-$number"-*-"$row.json")
            # A watched put counts once its events have been delivered.
            rate=$(median_of '(if .events_per_second then .events_per_second / 200 else .operations_per_second end)' "${files[@]}")
            if ((number == 0)); then KVORUM_RATE=$rate; fi
            printf '| %s | %s | %s | %.0f | %.2f | %.2f | %.0f | %s | %s |\n' "$name" "$clients" "${NAMES[number]}" "$rate" \
                "$(median_of '(.ms_p50 // .kinds[0].latency_us.p50 / 1000)' "${files[@]}")" \
                "$(median_of '(.ms_p99 // .kinds[0].latency_us.p99 / 1000)' "${files[@]}")" \
                "$(median_of .servers_cpu_us_per_operation "${files[@]}")" \
                "$(jq -s 'map(.errors.total // 0) | add' "${files[@]}")" \
                "$( ((number == 0)) || awk "BEGIN {printf \"%.2f\", $KVORUM_RATE / $rate}")"
        done
    done
    echo
    servers_header
    printf '| peak memory per node, MiB'
    for number in "${!SERVERS[@]}"; do printf ' | %.0f' "$(cat "$WORK/requests-$number"-*.mib | median)"; done
    echo ' |'
}

# ---- individual metrics

# compare PART: prints a table with one row per metric in the result files, and one column per server.
compare() {
    local number name cells files
    servers_header
    jq -r 'to_entries[] | select((.value | type) == "number" and (.key | test("_[0-9]+$") | not)) | .key' "$WORK/$1-"*.json |
        awk '!seen[$0]++' >"$WORK/names"
    while read -r name; do
        cells=
        for number in "${!SERVERS[@]}"; do
            files=("$WORK/$1-$number-"*.json)
            # A server may have been skipped, or may not report every metric.
            if [[ -e ${files[0]} ]]; then cells+=" | $(median_of ".$name" "${files[@]}" | awk '$1 != "-" {printf "%.10g", $1}')"; else cells+=' |'; fi
        done
        echo "| $name$cells |"
    done <"$WORK/names"
}
measure_failover() {
    local id
    bench_start "$1.raw" --api grpc --workload failover --clients 64 --connections "$CONNECTIONS" --keys 10000 \
        --interval 0 --warmup 2 --duration 15
    # Let the writers connect and reach a steady rate.
    sleep 5
    id=$(current_leader) || fail "no leader before the kill"
    stop_node "$id" KILL
    bench_wait
    jq '{longest_write_gap_ms: .writes.longest_gap_ms, failed_requests: .errors.total}' "$1.raw" >"$1.json"
}
report_failover() {
    echo "### Leader killed with SIGKILL under 64 writers (medians of $RUNS)"
    echo
    compare failover
}

create_work_dir
echo "## Kvorum and etcd, three nodes each"
echo
machine_info
echo "- ${NAMES[*]:KVORUMS}, with default settings; one cluster at a time with the load generator on the same machine"
for part in ${PARTS//,/ }; do
    run_part "$part"
    echo
    "report_$part"
done
