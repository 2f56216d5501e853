#!/usr/bin/env bash
# Benchmarks large range reads, and the disk and memory use of large values, on a single node. Compares Kvorum with
# an earlier build and with etcd. See benches/README.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/lists.sh --binary KVORUM [--before KVORUM] [--peer-binary ETCD] [options]

Runs a single node of each server, one at a time and in rotating order. Loads the keys,
then measures a count-only read, a keys-only read and a full paginated read, and prints
a table. The report goes to standard output, progress to standard error.

  --binary FILE        the kvorum binary (required)
  --before FILE        an earlier kvorum build to measure as well
  --peer-binary FILE   an etcd binary; repeatable
  --bench FILE         the load generator [default: KVORUM bench]
  --runs N             runs per server; medians are shown [default: 5]
  --shapes LIST        data sets as KEYSxBYTESxWRITES: number of keys, value size, and
                       writes per key
                       [default: 40000x10000x3,1000000x256x1]
  --base-port PORT     first of 3 ports [default: 24401]
  --dir DIR            parent of the work directory [default: TMPDIR, else /tmp]
  --keep               keep the work directory (logs, JSON results)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' BEFORE='' PARTS='' RUNS=5 SHAPES=40000x10000x3,1000000x256x1 BASE_PORT=24401
DIR=${TMPDIR:-/tmp} KEEP=''
read_options '--before --peer-binary --shapes' "$@"
# This script has no selectable parts.
only_parts
for shape in ${SHAPES//,/ }; do
    [[ $shape =~ ^[0-9]+x[0-9]+x[0-9]+$ ]] || usage_error "--shapes: $shape is not KEYSxBYTESxWRITES"
done
name_servers
for server in "${SERVERS[@]}"; do [[ -x $server ]] || usage_error "$server is not executable"; done
# Don't let the caller's environment configure the servers.
for variable in "${!KVORUM_@}" "${!ETCD_@}"; do unset "$variable"; done

GRPC_PORT=$((BASE_PORT + 1))
endpoints() { echo "127.0.0.1:$GRPC_PORT"; }

start_server() { # NUMBER: starts with an empty data directory
    NODES=$WORK/run
    mkdir "$NODES"
    if (($1 < KVORUMS)); then
        BINARY=${SERVERS[$1]}
        bootstrap_single_node
        return
    fi
    start_etcd_node "${SERVERS[$1]}" 1 "$NODES/node1" $((8 << 30)) "$GRPC_PORT" $((BASE_PORT + 2))
    until_true 60 'etcd is healthy' etcd_healthy "$GRPC_PORT"
}

row() { # LABEL NAME SHAPE: prints the medians of one metric, with one column per server
    local number
    printf '| %s' "$1"
    for number in "${!SERVERS[@]}"; do
        printf ' | %s' "$(median_of ".$2" "$WORK/$3-$number-"*.json)"
    done
    echo ' |'
}

create_work_dir
for ((run = 1; run <= RUNS; run++)); do
    for ((step = 0; step < ${#SERVERS[@]}; step++)); do
        number=$(((step + run - 1) % ${#SERVERS[@]}))
        for shape in ${SHAPES//,/ }; do
            log "$shape: ${NAMES[$number]}, run $run of $RUNS"
            start_server "$number"
            IFS=x read -r keys bytes writes <<<"$shape"
            bench "$WORK/$shape-$number-$run.json" lists --keys "$keys" --value-size "$bytes" --writes "$writes" \
                --pids "$(pids)"
            finish_run "$shape-$number-$run"
        done
    done
done
echo "## Large range reads, single node"
echo
machine_info
for shape in ${SHAPES//,/ }; do
    IFS=x read -r keys bytes writes <<<"$shape"
    echo
    echo "### $keys keys, values of $bytes bytes, each written $writes times (medians of $RUNS)"
    echo
    servers_header
    row 'count only, ms' count_only_ms_median "$shape"
    row 'keys only, ms' keys_only_ms_median "$shape"
    row 'full paginated read, ms' all_by_page_ms_median "$shape"
    row 'space amplification' disk_bytes_for_each_byte "$shape"
    row 'peak memory, bytes' resident_bytes_peak "$shape"
done
