#!/usr/bin/env bash
# Measures how long restores take, beside a copy of the same files and beside etcd's. See README.md here.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/restore.sh --binary KVORUM [--peer-binary ETCD] [options]

Loads one node and stores all of it in a backup and in an archive. Then it copies the
node's files, and restores out of both, in turn and every time in another order. With
etcd, a snapshot of the same keys is restored too. The report goes to standard output,
progress to standard error. The disk needs room for seven times the keys.

  --binary FILE        the kvorum binary (required)
  --peer-binary FILE   an etcd, beside which etcdctl and etcdutl lie
  --bench FILE         the load generator [default: KVORUM bench]
  --runs N             turns of each; medians are shown [default: 3]
  --keys N             keys [default: 1000000]
  --value-size BYTES   the size of their values [default: 10000]
  --base-port PORT     first of 3 ports [default: 24501]
  --dir DIR            where the temporary folder is made [default: TMPDIR, else /tmp]
  --keep               keep the folder (logs, JSON results, all that was made)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' PARTS='' RUNS=3 KEYS=1000000 VALUE_SIZE=10000 BASE_PORT=24501
DIR=${TMPDIR:-/tmp} KEEP=''
read_options '--peer-binary' "$@"
# There is one.
only_parts
PEER=${PEERS[*]:+${PEERS[-1]}}
if [[ -n $PEER ]]; then
    for tool in etcd etcdctl etcdutl; do
        [[ -x $(dirname "$PEER")/$tool ]] || refuse "--peer-binary: there is no $tool beside $PEER"
    done
fi
# Nothing from the caller's shell may configure the servers.
for variable in "${!KVORUM_@}" "${!ETCD_@}" "${!ETCDCTL_@}"; do unset "$variable"; done
export ETCDCTL_API=3

GRPC_PORT=$((BASE_PORT + 1))
endpoints() { echo "127.0.0.1:$GRPC_PORT"; }

load() { # NAME
    log "loading $KEYS keys with values of $VALUE_SIZE bytes into $1"
    bench "$WORK/load-$1.json" --api grpc --workload load --clients 256 --connections 16 --keys "$KEYS" \
        --value-size "$VALUE_SIZE" --timeout 60
}

# ---- what is restored

# archived REVISION: the archive has it. The exit code of the command tells of other things too.
archived() {
    { "$BINARY" backup status --from "$WORK/archive" --json 2>/dev/null || true; } |
        jq -e --slurp ".[0].clusters[0].windows[-1].to.revision >= $1" >/dev/null 2>&1
}

make_backups() {
    form_single_node
    load Kvorum
    log "storing all of it in a backup, and in an archive"
    "$BINARY" backup create "$WORK/kv.backup" --endpoints "$(http 1)" >&2
    # From now on: so the archive begins with a copy of everything, of which it gets one a day.
    stop_node 1 TERM
    NODE_OPTIONS=(--archive-url "$WORK/archive" --archive-interval-seconds 1)
    start_node 1
    until_true 120 'the node is ready again' ready 1
    until_true 3600 'the archive has everything' archived "$(field 1 revision)"
    stop_node 1 TERM
}

make_snapshot() {
    start_etcd_node "$PEER" 1 "$WORK/etcd" $((KEYS * VALUE_SIZE * 2 + (1 << 30))) "$GRPC_PORT" $((BASE_PORT + 2))
    until_true 60 'etcd is healthy' etcd_healthy "$GRPC_PORT"
    load etcd
    log "saving a snapshot of etcd"
    "$(dirname "$PEER")/etcdctl" --endpoints "$(endpoints)" --command-timeout 1h snapshot save "$WORK/etcd.db" >&2
    stop_node 1 TERM
    rm -rf "$WORK/etcd"
}

# ---- what is measured: each makes the folder `made`, and has it on disk in the end

copy_files() { cp -r "$WORK/node1/state" "$WORK/made" && sync --file-system "$WORK/made"; }
restore_from() { # FILE-OR-TARGET
    "$BINARY" restore --json --from "$1" --data-dir "$WORK/made" | jq -e ".keys == $KEYS"
}
restore_backup() { restore_from "$WORK/kv.backup"; }
restore_archive() { restore_from "$WORK/archive"; }
restore_etcd() { "$(dirname "$PEER")/etcdutl" snapshot restore "$WORK/etcd.db" --data-dir "$WORK/made"; }

# All of them read from the disk, where the system lets its cache be emptied.
empty_cache() {
    sync
    { echo 3 >/proc/sys/vm/drop_caches; } 2>/dev/null || true
}

measure() { # FUNCTION
    local begun
    empty_cache
    begun=$(now_ms)
    "$1" >"$WORK/$1.log" 2>&1 || { tail -n 5 "$WORK/$1.log" >&2; fail "$1"; }
    echo $(($(now_ms) - begun)) >>"$WORK/$1.ms"
    rm -rf "$WORK/made"
}

row() { # LABEL FUNCTION
    awk -v label="$1" -v time="$(median <"$WORK/$2.ms")" -v copy="$(median <"$WORK/copy_files.ms")" \
        'BEGIN {printf "| %s | %.1f | %.2f |\n", label, time / 1000, time / copy}'
}

begin_work
make_backups
SIZE=$(du -sm "$WORK/node1/state" | cut -f 1)
WORKS=(copy_files restore_backup restore_archive)
if [[ -n $PEER ]]; then
    make_snapshot
    WORKS+=(restore_etcd)
fi
for ((run = 1; run <= RUNS; run++)); do
    for ((step = 0; step < ${#WORKS[@]}; step++)); do
        work=${WORKS[$(((step + run - 1) % ${#WORKS[@]}))]}
        log "$work, turn $run of $RUNS"
        measure "$work"
    done
done

echo "## Restoring $KEYS keys with values of $VALUE_SIZE bytes (medians of $RUNS)"
echo
machine_facts
echo "- the node's state has $SIZE MiB"
echo
echo '| work | seconds | times the copy |'
echo '| --- | ---: | ---: |'
row "copying the files (\`cp\`, \`sync\`)" copy_files
row "\`kvorum restore\` from a backup" restore_backup
row "\`kvorum restore\` from an archive" restore_archive
[[ -z $PEER ]] || row "\`etcdutl snapshot restore\`, $(etcd_name "$PEER")" restore_etcd
