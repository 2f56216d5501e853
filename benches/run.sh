#!/usr/bin/env bash
# Benchmarks a local three-node cluster and prints a Markdown report. See benches/REPORT.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/run.sh --binary KVORUM [options]

Starts three nodes on loopback in a temporary directory, benchmarks them, and stops
them. The report goes to standard output, progress to standard error.

  --binary FILE        the kvorum binary (required)
  --bench FILE         the load generator [default: KVORUM bench]
  --parts LIST         what to measure [default: matrix], of: matrix, load, restart, failover,
                       handover, snapshot
  --runs N             runs per cell of the matrix; medians are shown [default: 3]
  --duration SECONDS   length of a run [default: 10]
  --warmup SECONDS     warmup before each run [default: 2]
  --clients LIST       client counts for the matrix's puts [default: 1,16,64,256,1000]
  --connections N      maximum connections per run [default: one per client]
  --keys N             distinct keys of the matrix [default: 1000000]
  --value-size BYTES   [default: 256]
  --load N             first write N keys and sample memory use; implies the part "load"
  --snapshot-mib N     data size for the part "snapshot" [default: 1024]
  --rounds N           rounds of "restart", "failover" and "handover" [default: 5]
  --base-port PORT     first of three ports [default: 24101]
  --dir DIR            parent of the work directory [default: TMPDIR, else /tmp]
  --keep               keep the work directory (data, logs, JSON results)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' PARTS='' RUNS=3 DURATION=10 WARMUP=2 CLIENTS=1,16,64,256,1000 CONNECTIONS='' KEYS=1000000
VALUE_SIZE=256 LOAD=0 SNAPSHOT_MIB=1024 ROUNDS=5 BASE_PORT=24101 DIR=${TMPDIR:-/tmp} KEEP=''
read_options '--load --snapshot-mib --rounds' "$@"
[[ -n $PARTS ]] || { ((LOAD > 0)) && PARTS=load || PARTS=matrix; }
if ((LOAD > 0)) && [[ ,$PARTS, != *,load,* ]]; then PARTS=load,$PARTS; fi
((LOAD > 0)) || LOAD=$KEYS
only_parts matrix load restart failover handover snapshot
COMMAND+=(--value-size "$VALUE_SIZE")

endpoints() { echo "$(http 1),$(http 2),$(http 3)"; }
# Succeeds if the leader's log is growing.
writes_flow() {
    local leader_id first second
    leader_id=$(leader) && first=$(field "$leader_id" last_log_index) && sleep 0.2 && second=$(field "$leader_id" last_log_index)
    [[ -n $first && -n $second ]] && ((second > first))
}
connections() { # CLIENTS: prints the option that limits the connections, if needed
    if [[ -n $CONNECTIONS ]] && ((CONNECTIONS < $1)); then echo "--connections $CONNECTIONS"; fi
}

# ---- the parts

setup_info() {
    machine_info
    echo "- three nodes and the load generator on one machine, values of $VALUE_SIZE bytes, ${CONNECTIONS:-as many connections as clients}${CONNECTIONS:+ connections at most}"
}

cell() { # WORKLOAD CLIENTS
    local run files=()
    for ((run = 1; run <= RUNS; run++)); do
        log "$1, $2 clients, run $run of $RUNS"
        files+=("$WORK/$1-$2-$run.json")
        # shellcheck disable=SC2046 # no option or two words
        bench "$WORK/$1-$2-$run.json" --workload "$1" --clients "$2" $(connections "$2") --keys "$KEYS" \
            --duration "$DURATION" --warmup "$WARMUP" --pids "$(pids)"
    done
    local kind rate p50 p99 p999 cpu client_cpu errors
    kind=".kinds[0].latency_us"
    rate=$(median_of .operations_per_second "${files[@]}")
    p50=$(median_of "$kind.p50" "${files[@]}")
    p99=$(median_of "$kind.p99" "${files[@]}")
    p999=$(median_of "$kind.p99_9" "${files[@]}")
    cpu=$(median_of .servers_cpu_us_per_operation "${files[@]}")
    client_cpu=$(median_of .client.cpu_us_per_operation "${files[@]}")
    errors=$(jq -s 'map(.errors.total) | add' "${files[@]}")
    awk -v w="$1" -v c="$2" -v r="$rate" -v a="$p50" -v b="$p99" -v d="$p999" -v s="$cpu" -v o="$client_cpu" -v e="$errors" \
        'BEGIN {printf "| %s | %d | %.0f | %.2f | %.2f | %.2f | %.1f | %.1f | %d |\n", w, c, r, a/1e3, b/1e3, d/1e3, s, o, e}'
}

matrix() {
    log "loading $KEYS keys"
    bench "$WORK/matrix-load.json" --workload load --clients 256 --keys "$KEYS" --timeout 60
    echo
    echo "### Throughput and latency ($KEYS keys, medians of $RUNS runs of $DURATION s)"
    echo
    echo "| workload | clients | ops/s | p50 ms | p99 ms | p99.9 ms | servers' CPU µs/op | client's CPU µs/op | errors |"
    echo "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"
    local clients
    for clients in ${CLIENTS//,/ }; do cell put "$clients"; done
    cell get 256
    cell get-local 256
    cell mixed 256
    echo
    echo "The percentiles of \`mixed\` are those of its puts."
}

load() {
    log "loading $LOAD keys"
    bench "$WORK/load.json" --workload load --clients 256 --keys "$LOAD" --pids "$(pids)" --timeout 60 \
        --timeline "$WORK/load.csv"
    echo
    echo "### Load of $LOAD keys"
    echo
    echo "| keys/s | p99 ms | longest write gap ms | servers' CPU µs/op | errors |"
    echo "| ---: | ---: | ---: | ---: | ---: |"
    jq -r '[.operations_per_second, .kinds[0].latency_us.p99 / 1e3, .writes.longest_gap_ms, .servers_cpu_us_per_operation // 0, .errors.total] | @tsv' \
        "$WORK/load.json" | awk -F'\t' '{printf "| %.0f | %.2f | %.1f | %.1f | %d |\n", $1, $2, $3, $4, $5}'
    echo
    echo "| node | resident MiB before | peak | after | data MiB on disk |"
    echo "| ---: | ---: | ---: | ---: | ---: |"
    local id
    for id in 1 2 3; do
        jq -r --argjson pid "${PID[$id]}" '.servers[] | select(.pid == $pid) | [.resident_bytes_before, .resident_bytes_max, .resident_bytes_after] | @tsv' "$WORK/load.json" |
            awk -F'\t' -v id="$id" -v disk="$(du -sm "$WORK/node$id" | cut -f1)" \
                '{printf "| %d | %.0f | %.0f | %.0f | %d |\n", id, $1/1048576, $2/1048576, $3/1048576, disk}'
    done
}

restart() {
    echo
    echo "### Restart of one node until GET /ready returns 200 ($ROUNDS rounds)"
    echo
    echo "| signal | median ms | all ms |"
    echo "| --- | ---: | --- |"
    local signal round id started times
    for signal in KILL TERM; do
        times=()
        for ((round = 1; round <= ROUNDS; round++)); do
            id=$(((round - 1) % 3 + 1))
            log "restart of node $id after SIG$signal, round $round of $ROUNDS"
            stop_node "$id" "$signal"
            until_true 30 "there is a leader" leader_known
            started=$(now_ms)
            start_node "$id"
            until_true 120 "node $id is ready" ready "$id"
            times+=($(($(now_ms) - started)))
            until_true 120 "node $id has caught up" caught_up "$id"
        done
        echo "| SIG$signal | $(printf '%s\n' "${times[@]}" | median) | ${times[*]} |"
    done
}

stop_leaders() { # PART SIGNAL
    local round id file
    for ((round = 1; round <= ROUNDS; round++)); do
        file=$WORK/$1-$round.json
        until_true 30 "there is a leader" leader_known
        log "$1, round $round of $ROUNDS"
        bench_start "$file" --workload failover --clients 64 --keys "$KEYS" --duration "$DURATION" --timeline "${file%.json}.csv"
        until_true 10 "writes are progressing" writes_flow
        sleep "$WARMUP"
        id=$(leader) || fail "no leader before the signal"
        kill -0 "$BACKGROUND" || fail "the writers finished before the signal; raise --duration"
        stop_node "$id" "$2"
        bench_wait
        start_node "$id"
        until_true 120 "node $id is ready" ready "$id"
        until_true 120 "node $id has caught up" caught_up "$id"
    done
    echo
    echo "### Leader stopped with SIG$2 under load (64 writers, $ROUNDS rounds)"
    echo
    echo '| ms | median | all |'
    echo '| --- | ---: | --- |'
    rounds_row 'longest time without an acknowledged write' .writes.longest_gap_ms "$WORK/$1"-*.json
    rounds_row 'slowest write' '.kinds[0].latency_us.max / 1000' "$WORK/$1"-*.json
    echo
    echo "Failed requests: $(jq -s 'map(.errors.total) | add' "$WORK/$1"-*.json)."
}
rounds_row() { # NAME JQ-PATH FILES...
    printf '| %s | %.0f | %s |\n' "$1" "$(median_of "${@:2}")" "$(jq "$2 | round" "${@:3}" | sort -g | xargs)"
}
failover() { stop_leaders failover KILL; }
handover() { stop_leaders handover TERM; }

purged_past() { # INDEX: succeeds if every running node has purged its log past it
    local id purged
    for id in "${!PID[@]}"; do
        purged=$(field "$id" purged_index)
        [[ -n $purged ]] && ((purged > $1)) || return 1
    done
}
sample_resident() { # ID FILE: runs until killed
    while resident_mib "$1" >>"$2" 2>/dev/null && echo >>"$2"; do sleep 0.1; done
}

snapshot() {
    local keys=$((SNAPSHOT_MIB * 1048576 / VALUE_SIZE)) id other before started stopped_at sampler file
    log "writing $SNAPSHOT_MIB MiB"
    bench "$WORK/snapshot-load.json" --workload load --clients 256 --keys "$keys" --timeout 60
    until_true 30 "there is a leader" leader_known
    id=$(leader)
    echo
    echo "### Snapshots of $SNAPSHOT_MIB MiB of values under 64 writers"
    echo
    log "snapshot on the leader under load"
    file=$WORK/snapshot-put.json
    before=$(resident_mib "$id")
    bench_start "$file" --workload put --clients 64 --keys "$keys" --duration 15 --timeline "$WORK/snapshot-put.csv" --pids "${PID[$id]}"
    until_true 10 "writes are progressing" writes_flow
    sleep 3
    started=$(now_ms)
    post "$id" /v1/snapshot '' >/dev/null
    local build=$(($(now_ms) - started))
    bench_wait
    echo "- built on the leader in $build ms; longest write gap $(jq '.writes.longest_gap_ms | round' "$file") ms; leader's memory $before MiB before, $(jq '.servers[0].resident_bytes_max / 1048576 | round' "$file") MiB peak; failed requests $(jq .errors.total "$file")"

    other=$(any_follower)
    stopped_at=$(field "$other" last_log_index)
    log "stopping node $other, then purging the log past its last entry"
    stop_node "$other" TERM
    until_true 30 "there is a leader" leader_known
    bench "$WORK/snapshot-behind.json" --workload put --clients 64 --keys "$keys" --duration 5
    local live
    for live in "${!PID[@]}"; do post "$live" /v1/snapshot '' >/dev/null; done
    until_true 60 "the log is purged past $stopped_at" purged_past "$stopped_at"
    id=$(leader)
    log "node $other catches up by snapshot under load"
    file=$WORK/snapshot-install.json
    bench_start "$file" --workload put --clients 64 --keys "$keys" --duration 20 --timeline "$WORK/snapshot-install.csv" --pids "${PID[$id]}"
    until_true 10 "writes are progressing" writes_flow
    sleep 3
    started=$(now_ms)
    start_node "$other"
    sample_resident "$other" "$WORK/receiver.txt" &
    sampler=$!
    until_true 300 "node $other is ready" ready "$other"
    local install=$(($(now_ms) - started))
    bench_wait
    kill "$sampler" 2>/dev/null || true
    wait "$sampler" 2>/dev/null || true
    until_true 300 "node $other has caught up" caught_up "$other"
    echo "- installed on node $other, ready after $install ms; longest write gap $(jq '.writes.longest_gap_ms | round' "$file") ms; sender's memory $(jq '.servers[0].resident_bytes_before / 1048576 | round' "$file") MiB before, $(jq '.servers[0].resident_bytes_max / 1048576 | round' "$file") MiB peak; receiver's memory $(largest <"$WORK/receiver.txt") MiB peak, $(resident_mib "$other") MiB after; failed requests $(jq .errors.total "$file")"
}

create_work_dir
bootstrap_cluster
log "cluster bootstrapped"
echo "## Kvorum, three nodes"
echo
setup_info
for part in ${PARTS//,/ }; do "$part"; done
