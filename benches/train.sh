#!/usr/bin/env bash
# Runs the training workload of packaging/pgo.sh on a local three-node cluster. The compiler optimizes code that
# never runs here for size, so add a workload for each new hot path.
set -euo pipefail

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

usage() { echo 'Usage: benches/train.sh --binary KVORUM [--duration SECONDS] [--keys N] [--base-port PORT]'; }
endpoints() { echo "127.0.0.1:$PORT,127.0.0.1:$((PORT + 1)),127.0.0.1:$((PORT + 2))"; }

BINARY='' BENCH='' DURATION=1.5 KEYS=20000 BASE_PORT=24701 DIR=${TMPDIR:-/tmp} KEEP=''
read_options '' "$@"
GRPC_PORT=$((BASE_PORT + 3))
create_work_dir
bootstrap_cluster
PORT=$BASE_PORT bench /dev/null --workload load --keys "$KEYS"
# Large values come last, because reads check the value size.
for args in '--api '{http,'grpc --connections 1'}' --clients 1 --workload '{put,get} \
    '--api '{http,'grpc --connections 16'}' --clients 128 --workload '{put,get,get-local,mixed} \
    '--api http --workload base-'{put,read} 'requests '{create,update,renew,lock} \
    'requests '{page,watched-put}' --clients 16' '--api '{http,grpc}' --clients 8 --value-size 65536'; do
    log "training: $args"
    if [[ $args == *http* ]]; then PORT=$BASE_PORT; else PORT=$GRPC_PORT; fi
    # shellcheck disable=SC2086  # several arguments
    bench /dev/null $args --keys "$KEYS" --duration "$DURATION"
done
for id in 1 2 3; do stop_node "$id" TERM; done
