#!/usr/bin/env bash
# Measures lists of many keys, and the disk and memory that large values take: Kvorum beside an
# earlier build and beside etcd, one node each. See README.md here.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/lists.sh --binary KVORUM [--before KVORUM] [--peer-binary ETCD] [options]

Starts one node of each server in turn, never two at once and every time in another
order. Writes keys to it, asks for their number, for the keys alone and for all of
them by page, and prints a table. The report goes to standard output, progress to
standard error.

  --binary FILE        the kvorum binary (required)
  --before FILE        one of an earlier build
  --peer-binary FILE   an etcd; may be given several times
  --bench FILE         the load generator [default: KVORUM bench]
  --runs N             turns of each server; medians are shown [default: 5]
  --shapes LIST        KEYSxBYTESxWRITES of what is measured: how many keys, the size of
                       their values, and how often each is written
                       [default: 40000x10000x3,1000000x256x1]
  --base-port PORT     first of 3 ports [default: 24401]
  --dir DIR            where the temporary folder is made [default: TMPDIR, else /tmp]
  --keep               keep the folder (logs, JSON results)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' BEFORE='' PARTS='' RUNS=5 SHAPES=40000x10000x3,1000000x256x1 BASE_PORT=24401
DIR=${TMPDIR:-/tmp} KEEP=''
read_options '--before --peer-binary --shapes' "$@"
# There is one.
only_parts
for shape in ${SHAPES//,/ }; do
    [[ $shape =~ ^[0-9]+x[0-9]+x[0-9]+$ ]] || refuse "--shapes: $shape is not KEYSxBYTESxWRITES"
done
name_servers
for server in "${SERVERS[@]}"; do [[ -x $server ]] || refuse "$server is no program"; done
# Nothing from the caller's shell may configure the servers.
for variable in "${!KVORUM_@}" "${!ETCD_@}"; do unset "$variable"; done

GRPC_PORT=$((BASE_PORT + 1))
endpoints() { echo "127.0.0.1:$GRPC_PORT"; }

start_server() { # NUMBER: with an empty folder
    NODES=$WORK/turn
    mkdir "$NODES"
    if (($1 < KVORUMS)); then
        BINARY=${SERVERS[$1]}
        form_single_node
        return
    fi
    start_etcd_node "${SERVERS[$1]}" 1 "$NODES/node1" $((8 << 30)) "$GRPC_PORT" $((BASE_PORT + 2))
    until_true 60 'etcd is healthy' etcd_healthy "$GRPC_PORT"
}

row() { # LABEL NAME FILES-OF-A-SHAPE: the medians of one figure, a column for each server
    local number
    printf '| %s' "$1"
    for number in "${!SERVERS[@]}"; do
        printf ' | %s' "$(median_of ".$2" "$WORK/$3-$number-"*.json)"
    done
    echo ' |'
}

begin_work
for ((run = 1; run <= RUNS; run++)); do
    for ((step = 0; step < ${#SERVERS[@]}; step++)); do
        number=$(((step + run - 1) % ${#SERVERS[@]}))
        for shape in ${SHAPES//,/ }; do
            log "$shape: ${NAMES[$number]}, turn $run of $RUNS"
            start_server "$number"
            IFS=x read -r keys bytes writes <<<"$shape"
            bench "$WORK/$shape-$number-$run.json" lists --keys "$keys" --value-size "$bytes" --writes "$writes" \
                --pids "$(pids)"
            end_turn "$shape-$number-$run"
        done
    done
done
echo "## Lists of many keys, one node each"
echo
machine_facts
for shape in ${SHAPES//,/ }; do
    IFS=x read -r keys bytes writes <<<"$shape"
    echo
    echo "### $keys keys, values of $bytes bytes, each written $writes times (medians of $RUNS)"
    echo
    servers_header
    row 'their number, ms' count_only_ms_median "$shape"
    row 'keys alone, ms' keys_only_ms_median "$shape"
    row 'all by page, ms' all_by_page_ms_median "$shape"
    row 'bytes on disk for each byte' disk_bytes_for_each_byte "$shape"
    row 'most memory, bytes' resident_bytes_peak "$shape"
done
