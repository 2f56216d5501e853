#!/usr/bin/env bash
# Measures what users, TLS, the access log and idempotency keys cost, and what a build costs beside an
# earlier one where none of them is used. See README.md here.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/sides.sh --binary KVORUM [--before KVORUM] [options]

Starts clusters of three nodes on loopback in turn, never two at once and every
time in another order: one as it is, one with users, one with TLS on all links, one
with the access log and one whose writes carry idempotency keys. Loads each alike, and
prints a table with the ratios. The report goes to standard output, progress to
standard error.

  --binary FILE        the kvorum binary (required)
  --before FILE        one of an earlier build, which is measured as it is
  --sides LIST         of: plain (as it is), users, tls, log, keyed [default: all of them]
  --bench FILE         the load generator [default: KVORUM bench]
  --runs N             turns of each cluster; medians are shown [default: 5]
  --duration SECONDS   length of a measurement [default: 10]
  --warmup SECONDS     before each [default: 2]
  --workloads LIST     of: put, get (linearizable), get-local, mixed [default: put,get]
  --clients LIST       clients, one measurement for each [default: 256]
  --connections N      connections at most per run [default: one per client]
  --keys N             distinct keys, written before anything is measured [default: 100000]
  --value-size BYTES   [default: 256]
  --base-port PORT     first of three ports [default: 24301]
  --dir DIR            where the temporary folder is made [default: TMPDIR, else /tmp]
  --keep               keep the folder (logs, JSON results)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' BEFORE='' PARTS='' RUNS=5 DURATION=10 WARMUP=2 WORKLOADS=put,get CLIENTS=256 CONNECTIONS=''
KEYS=100000 VALUE_SIZE=256 BASE_PORT=24301 DIR=${TMPDIR:-/tmp} KEEP=''
SIDES=plain,users,tls,log,keyed
read_options '--before --sides --workloads' "$@"
# There is one.
only_parts
[[ -z $BEFORE || -x $BEFORE ]] || refuse "--before: $BEFORE is no program"
# Nothing from the caller's shell may configure the servers.
for variable in "${!KVORUM_@}"; do unset "$variable"; done

# ---- the sides, each a cluster of its own

IFS=, read -ra CLUSTERS <<<"$SIDES"
for side in "${CLUSTERS[@]}"; do
    [[ $side =~ ^(plain|users|tls|log|keyed)$ ]] || refuse "--sides: $side is none"
done
[[ -z $BEFORE ]] || CLUSTERS=(before "${CLUSTERS[@]}")
declare -A NAMES=(
    [before]='an earlier build' [plain]='as it is' [users]='users with simple tokens'
    [tls]='TLS on all links' [log]='the access log' [keyed]='idempotency keys'
)
CURRENT=$BINARY
# How the load generator speaks to the cluster that runs.
BENCH_OPTIONS=()

endpoints() { echo "$(http 1),$(http 2),$(http 3)"; }

# Asks callers who they are from then on. The load comes from a user with a right to all keys, which
# is looked at for each of them, unlike those of `root`.
add_users() {
    local all='{"key":"AA==","range_end":"AA==","permType":"READWRITE"}' request
    for request in \
        'user/add {"name":"root","password":"root"}' \
        'user/grant {"user":"root","role":"root"}' \
        'user/add {"name":"bench","password":"bench"}' \
        'role/add {"name":"bench"}' \
        "role/grant {\"name\":\"bench\",\"perm\":$all}" \
        'user/grant {"user":"bench","role":"bench"}' \
        'enable {}'; do
        call 1 "/v3/auth/${request%% *}" "${request#* }" >/dev/null
    done
}

begin_side() { # SIDE: with empty folders
    local certificates=$WORK/certificates
    BINARY=$CURRENT NODE_OPTIONS=() ACCESS_LOG='' SCHEME=http CURL_OPTIONS=() BENCH_OPTIONS=()
    NODES=$WORK/turn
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
            # Both tools have the same names for them.
            BENCH_OPTIONS=(
                --cacert "$certificates/ca.crt" --cert "$certificates/client.crt" --key "$certificates/client.key"
            )
            CURL_OPTIONS=("${BENCH_OPTIONS[@]}")
            ;;
        log) ACCESS_LOG=access ;;
        # Short-lived, so that nodes forget one for each that they learn, as they do in the long run.
        keyed) NODE_OPTIONS=(--idempotency-ttl-ms 2000) BENCH_OPTIONS=(--idempotency-keys) ;;
    esac
    form_cluster
    [[ $1 != users ]] || add_users
}

# ---- the load generator

measure() { # FILE CLIENTS ARGUMENTS...
    local out=$1 clients=$2 options=("${BENCH_OPTIONS[@]}")
    shift 2
    if [[ -n $CONNECTIONS ]] && ((CONNECTIONS < clients)); then options+=(--connections "$CONNECTIONS"); fi
    bench "$out" --clients "$clients" --keys "$KEYS" --value-size "$VALUE_SIZE" --interval 0 --pids "$(pids)" \
        "${options[@]}" "$@"
}

turn() { # NAME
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

# wanted SIDE WORKLOAD: the least ratio that is wanted, if one is
wanted() {
    case $1-$2 in
        plain-* | log-put) echo 0.97 ;;
        users-*) echo 0.93 ;;
        keyed-put) echo 0.90 ;;
        tls-put) echo 0.80 ;;
    esac
}
row() { # WORKLOAD CLIENTS SIDE
    local files=("$WORK/$3"-*-"$1-$2.json") rate p99 cpu errors beside='' other='' least=''
    case $3 in
        before) ;;
        plain) [[ -z $BEFORE ]] || beside=before ;;
        *) beside=plain ;;
    esac
    rate=$(median_of .operations_per_second "${files[@]}")
    p99=$(median_of '.kinds[0].latency_us.p99' "${files[@]}")
    cpu=$(median_of .servers_cpu_us_per_operation "${files[@]}")
    errors=$(jq -s 'map(.errors.total) | add' "${files[@]}")
    if [[ -n $beside ]]; then
        other=$(median_of .operations_per_second "$WORK/$beside"-*-"$1-$2.json")
        least=$(wanted "$3" "$1")
        beside=${NAMES[$beside]}
    fi
    awk -v w="$1" -v c="$2" -v n="${NAMES[$3]}" -v r="$rate" -v p="$p99" -v s="$cpu" -v e="$errors" \
        -v b="$beside" -v o="$other" -v l="$least" \
        'BEGIN {printf "| %s | %s | %s | %.0f | %.2f | %.1f | %d | %s | %s | %s |\n", w, c, n, r, p/1e3, s, e, b, o ? sprintf("%.3f", r/o) : "", l}'
}
report() {
    local workload clients side
    echo "| work | clients | cluster | ops/s | p99 ms | servers' CPU µs/op | errors | beside | ratio | wanted |"
    echo "| --- | ---: | --- | ---: | ---: | ---: | ---: | --- | ---: | ---: |"
    for workload in ${WORKLOADS//,/ }; do
        for clients in ${CLIENTS//,/ }; do
            for side in "${CLUSTERS[@]}"; do row "$workload" "$clients" "$side"; done
        done
    done
}

begin_work
echo "## Users, TLS, the access log and idempotency keys ($KEYS keys, values of $VALUE_SIZE bytes, medians of $RUNS runs of $DURATION s)"
echo
machine_facts
[[ -z $BEFORE ]] || echo "- beside an earlier build, $("$BEFORE" --version)"
echo "- three nodes each, one cluster at a time with the load generator on the same machine"
echo
for ((run = 1; run <= RUNS; run++)); do
    for ((step = 0; step < ${#CLUSTERS[@]}; step++)); do
        side=${CLUSTERS[$(((step + run - 1) % ${#CLUSTERS[@]}))]}
        log "${NAMES[$side]}, turn $run of $RUNS"
        begin_side "$side"
        turn "$side-$run"
        end_turn "$side-$run"
    done
done
report
