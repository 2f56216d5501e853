#!/usr/bin/env bash
# Measures the overhead of authentication, TLS, the access log and idempotency keys, and compares the baseline with
# an earlier build. See benches/README.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/overhead.sh --binary KVORUM [--before KVORUM] [options]

Runs three-node clusters on loopback, one at a time and in rotating order: a baseline,
and one each with authentication, TLS on all links, the access log, and idempotency keys
on writes. Applies the same load to each, and prints a table of ratios. The report goes
to standard output, progress to standard error.

  --binary FILE        the kvorum binary (required)
  --before FILE        an earlier kvorum build, measured in the baseline configuration
  --sides LIST         configurations: plain (baseline), users, tls, log, keyed [default: all]
  --bench FILE         the load generator [default: KVORUM bench]
  --runs N             runs per configuration; medians are shown [default: 5]
  --duration SECONDS   length of a measurement [default: 10]
  --warmup SECONDS     warmup before each measurement [default: 2]
  --workloads LIST     any of put, get (linearizable), get-local, mixed [default: put,get]
  --clients LIST       client counts, one measurement each [default: 256]
  --connections N      maximum connections per run [default: one per client]
  --keys N             distinct keys, loaded before measuring [default: 100000]
  --value-size BYTES   [default: 256]
  --base-port PORT     first of three ports [default: 24301]
  --dir DIR            parent of the work directory [default: TMPDIR, else /tmp]
  --keep               keep the work directory (logs, JSON results)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' BEFORE='' PARTS='' RUNS=5 DURATION=10 WARMUP=2 WORKLOADS=put,get CLIENTS=256 CONNECTIONS=''
KEYS=100000 VALUE_SIZE=256 BASE_PORT=24301 DIR=${TMPDIR:-/tmp} KEEP=''
SIDES=plain,users,tls,log,keyed
read_options '--before --sides --workloads' "$@"
# This script has no selectable parts.
only_parts
[[ -z $BEFORE || -x $BEFORE ]] || usage_error "--before: $BEFORE is not executable"
# Don't let the caller's environment configure the servers.
for variable in "${!KVORUM_@}"; do unset "$variable"; done

# ---- the configurations ("sides"), each in its own cluster

IFS=, read -ra CLUSTERS <<<"$SIDES"
for side in "${CLUSTERS[@]}"; do
    [[ $side =~ ^(plain|users|tls|log|keyed)$ ]] || usage_error "--sides: unknown configuration $side"
done
[[ -z $BEFORE ]] || CLUSTERS=(before "${CLUSTERS[@]}")
declare -A NAMES=(
    [before]='an earlier build' [plain]='baseline' [users]='authentication with simple tokens'
    [tls]='TLS on all links' [log]='the access log' [keyed]='idempotency keys'
)
CURRENT=$BINARY
# The load generator's options for the running cluster.
BENCH_OPTIONS=()

endpoints() { echo "$(http 1),$(http 2),$(http 3)"; }

# Enables authentication. The load runs as a user with permission on all keys, because root would skip the per-key
# permission check.
enable_auth() {
    local all='{"key":"AA==","range_end":"AA==","permType":"READWRITE"}' request
    for request in \
        'user/add {"name":"root","password":"root"}' \
        'user/grant {"user":"root","role":"root"}' \
        'user/add {"name":"bench","password":"bench"}' \
        'role/add {"name":"bench"}' \
        "role/grant {\"name\":\"bench\",\"perm\":$all}" \
        'user/grant {"user":"bench","role":"bench"}' \
        'enable {}'; do
        post 1 "/v3/auth/${request%% *}" "${request#* }" >/dev/null
    done
}

start_side() { # SIDE: starts with empty data directories
    local certificates=$WORK/certificates
    BINARY=$CURRENT NODE_OPTIONS=() ACCESS_LOG='' SCHEME=http CURL_OPTIONS=() BENCH_OPTIONS=()
    NODES=$WORK/run
    mkdir "$NODES"
    case $1 in
        before) BINARY=$BEFORE ;;
        users) BENCH_OPTIONS=(--user bench:bench) ;;
        tls)
            [[ -d $certificates ]] || "$BINARY" cert --node node=127.0.0.1 --out "$certificates" >/dev/null
            SCHEME=https
            NODE_OPTIONS=(
                --cert-file "$certificates/node.crt" --key-file "$certificates/node.key"
                --trusted-ca-file "$certificates/ca.crt"
            )
            # The load generator and curl use the same option names.
            BENCH_OPTIONS=(
                --cacert "$certificates/ca.crt" --cert "$certificates/client.crt" --key "$certificates/client.key"
            )
            CURL_OPTIONS=("${BENCH_OPTIONS[@]}")
            ;;
        log) ACCESS_LOG=access ;;
        # Use a short TTL to reach the steady state, in which one key expires for each new one.
        keyed) NODE_OPTIONS=(--idempotency-ttl-ms 2000) BENCH_OPTIONS=(--idempotency-keys) ;;
    esac
    bootstrap_cluster
    [[ $1 != users ]] || enable_auth
}

# ---- the load generator

measure() { # FILE CLIENTS ARGUMENTS...
    local out=$1 clients=$2 options=("${BENCH_OPTIONS[@]}")
    shift 2
    if [[ -n $CONNECTIONS ]] && ((CONNECTIONS < clients)); then options+=(--connections "$CONNECTIONS"); fi
    bench "$out" --clients "$clients" --keys "$KEYS" --value-size "$VALUE_SIZE" --interval 0 --pids "$(pids)" \
        "${options[@]}" "$@"
}

run_workloads() { # NAME
    local workload clients
    measure "$WORK/$1-load.json" 256 --workload load --timeout 60
    for workload in ${WORKLOADS//,/ }; do
        for clients in ${CLIENTS//,/ }; do
            measure "$WORK/$1-$workload-$clients.json" "$clients" --workload "$workload" \
                --duration "$DURATION" --warmup "$WARMUP"
        done
    done
}

# ---- the report

# target_ratio SIDE WORKLOAD: prints the minimum acceptable ratio, if there is one.
target_ratio() {
    case $1-$2 in
        plain-* | log-put) echo 0.97 ;;
        users-*) echo 0.93 ;;
        keyed-put) echo 0.90 ;;
        tls-put) echo 0.80 ;;
    esac
}
row() { # WORKLOAD CLIENTS SIDE
    local files=("$WORK/$3"-*-"$1-$2.json") rate p99 cpu errors reference='' other='' min_ratio=''
    case $3 in
        before) ;;
        plain) [[ -z $BEFORE ]] || reference=before ;;
        *) reference=plain ;;
    esac
    rate=$(median_of .operations_per_second "${files[@]}")
    p99=$(median_of '.kinds[0].latency_us.p99' "${files[@]}")
    cpu=$(median_of .servers_cpu_us_per_operation "${files[@]}")
    errors=$(jq -s 'map(.errors.total) | add' "${files[@]}")
    if [[ -n $reference ]]; then
        other=$(median_of .operations_per_second "$WORK/$reference"-*-"$1-$2.json")
        min_ratio=$(target_ratio "$3" "$1")
        reference=${NAMES[$reference]}
    fi
    awk -v w="$1" -v c="$2" -v n="${NAMES[$3]}" -v r="$rate" -v p="$p99" -v s="$cpu" -v e="$errors" \
        -v b="$reference" -v o="$other" -v l="$min_ratio" \
        'BEGIN {printf "| %s | %s | %s | %.0f | %.2f | %.1f | %d | %s | %s | %s |\n", w, c, n, r, p/1e3, s, e, b, o ? sprintf("%.3f", r/o) : "", l}'
}
report() {
    local workload clients side
    echo "| workload | clients | cluster | ops/s | p99 ms | servers' CPU µs/op | errors | compared with | ratio | target |"
    echo "| --- | ---: | --- | ---: | ---: | ---: | ---: | --- | ---: | ---: |"
    for workload in ${WORKLOADS//,/ }; do
        for clients in ${CLIENTS//,/ }; do
            for side in "${CLUSTERS[@]}"; do row "$workload" "$clients" "$side"; done
        done
    done
}

create_work_dir
echo "## Authentication, TLS, the access log and idempotency keys ($KEYS keys, values of $VALUE_SIZE bytes, medians of $RUNS runs of $DURATION s)"
echo
machine_info
[[ -z $BEFORE ]] || echo "- compared with an earlier build, $("$BEFORE" --version)"
echo "- three nodes each, one cluster at a time with the load generator on the same machine"
echo
for ((run = 1; run <= RUNS; run++)); do
    for ((step = 0; step < ${#CLUSTERS[@]}; step++)); do
        side=${CLUSTERS[$(((step + run - 1) % ${#CLUSTERS[@]}))]}
        log "${NAMES[$side]}, run $run of $RUNS"
        start_side "$side"
        run_workloads "$side-$run"
        finish_run "$side-$run"
    done
done
report
