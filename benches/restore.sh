#!/usr/bin/env bash
# Benchmarks restores against a plain file copy and against etcd's restore. See benches/README.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: benches/restore.sh --binary KVORUM [--peer-binary ETCD] [options]

Loads one node, and saves its data to a backup file and to an archive. Then times a copy
of the node's files and a restore from each, in rotating order. With --peer-binary, also
restores an etcd snapshot of the same keys. The report goes to standard output, progress
to standard error. Needs free disk space of seven times the data size.

  --binary FILE        the kvorum binary (required)
  --peer-binary FILE   an etcd binary, with etcdctl and etcdutl in the same directory
  --bench FILE         the load generator [default: KVORUM bench]
  --runs N             runs per method; medians are shown [default: 3]
  --keys N             number of keys [default: 1000000]
  --value-size BYTES   [default: 10000]
  --base-port PORT     first of 3 ports [default: 24501]
  --dir DIR            parent of the work directory [default: TMPDIR, else /tmp]
  --keep               keep the work directory (logs, JSON results, backups)
TEXT
}

# shellcheck source=benches/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

BINARY='' BENCH='' PARTS='' RUNS=3 KEYS=1000000 VALUE_SIZE=10000 BASE_PORT=24501
DIR=${TMPDIR:-/tmp} KEEP=''
read_options '--peer-binary' "$@"
# This script has no selectable parts.
only_parts
PEER=${PEERS[*]:+${PEERS[-1]}}
if [[ -n $PEER ]]; then
    for tool in etcd etcdctl etcdutl; do
        [[ -x $(dirname "$PEER")/$tool ]] || usage_error "--peer-binary: $tool not found next to $PEER"
    done
fi
# Don't let the caller's environment configure the servers.
for variable in "${!KVORUM_@}" "${!ETCD_@}" "${!ETCDCTL_@}"; do unset "$variable"; done
export ETCDCTL_API=3

GRPC_PORT=$((BASE_PORT + 1))
endpoints() { echo "127.0.0.1:$GRPC_PORT"; }

load() { # NAME
    log "loading $KEYS keys with values of $VALUE_SIZE bytes into $1"
    bench "$WORK/load-$1.json" --api grpc --workload load --clients 256 --connections 16 --keys "$KEYS" \
        --value-size "$VALUE_SIZE" --timeout 60
}

# ---- creating the backups

# archived REVISION: succeeds if the archive has the revision. Ignores the exit code, which also reports other
# problems.
archived() {
    { "$BINARY" backup status --from "$WORK/archive" --json 2>/dev/null || true; } |
        jq -e --slurp ".[0].clusters[0].windows[-1].to.revision >= $1" >/dev/null 2>&1
}

make_backups() {
    bootstrap_single_node
    load Kvorum
    log "creating a backup and an archive"
    "$BINARY" backup create "$WORK/kv.backup" --endpoints "$(http 1)" >&2
    # Enable archiving only now, so that the archive starts with a full base backup. Those are taken once a day.
    stop_node 1 TERM
    NODE_OPTIONS=(--archive-url "$WORK/archive" --archive-interval-seconds 1)
    start_node 1
    until_true 120 'the node is ready again' ready 1
    until_true 3600 'the archive has caught up' archived "$(field 1 revision)"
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

# ---- measured methods. Each creates the directory `restored` and syncs it to disk.

copy_files() { cp -r "$WORK/node1/state" "$WORK/restored" && sync --file-system "$WORK/restored"; }
restore_from() { # FILE-OR-TARGET
    "$BINARY" restore --json --from "$1" --data-dir "$WORK/restored" | jq -e ".keys == $KEYS"
}
restore_backup() { restore_from "$WORK/kv.backup"; }
restore_archive() { restore_from "$WORK/archive"; }
restore_etcd() { "$(dirname "$PEER")/etcdutl" snapshot restore "$WORK/etcd.db" --data-dir "$WORK/restored"; }

# Drops the page cache where permitted, so that every method reads from disk.
drop_page_cache() {
    sync
    { echo 3 >/proc/sys/vm/drop_caches; } 2>/dev/null || true
}

measure() { # FUNCTION
    local started
    drop_page_cache
    started=$(now_ms)
    "$1" >"$WORK/$1.log" 2>&1 || { tail -n 5 "$WORK/$1.log" >&2; fail "$1"; }
    echo $(($(now_ms) - started)) >>"$WORK/$1.ms"
    rm -rf "$WORK/restored"
}

row() { # LABEL FUNCTION
    awk -v label="$1" -v time="$(median <"$WORK/$2.ms")" -v copy="$(median <"$WORK/copy_files.ms")" \
        'BEGIN {printf "| %s | %.1f | %.2f |\n", label, time / 1000, time / copy}'
}

create_work_dir
make_backups
SIZE=$(du -sm "$WORK/node1/state" | cut -f 1)
METHODS=(copy_files restore_backup restore_archive)
if [[ -n $PEER ]]; then
    make_snapshot
    METHODS+=(restore_etcd)
fi
for ((run = 1; run <= RUNS; run++)); do
    for ((step = 0; step < ${#METHODS[@]}; step++)); do
        method=${METHODS[$(((step + run - 1) % ${#METHODS[@]}))]}
        log "$method, run $run of $RUNS"
        measure "$method"
    done
done

echo "## Restoring $KEYS keys with values of $VALUE_SIZE bytes (medians of $RUNS)"
echo
machine_info
echo "- the node's state is $SIZE MiB"
echo
echo '| method | seconds | relative to copy |'
echo '| --- | ---: | ---: |'
row "copying the files (\`cp\`, \`sync\`)" copy_files
row "\`kvorum restore\` from a backup" restore_backup
row "\`kvorum restore\` from an archive" restore_archive
[[ -z $PEER ]] || row "\`etcdutl snapshot restore\`, $(etcd_name "$PEER")" restore_etcd
