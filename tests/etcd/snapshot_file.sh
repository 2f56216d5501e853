#!/usr/bin/env bash
# Tests snapshot file compatibility with real etcd versions: they restore our files and keep working, and we
# read theirs.
#
#   tests/etcd/snapshot_file.sh SAMPLE [BIN_DIR...]
#
# SAMPLE is the `sample` example of crates/etcd-snapshot. Each BIN_DIR holds an etcd, its etcdctl and
# optionally its etcdutl. The default is the etcd on PATH; if there is none, the script exits with 77
# (skipped). All versions that restore the same file must report the same KV hash.
#
# The script stops at the first failure and prints the end of etcd's log. The client port is
# SNAPSHOT_BASE_PORT, and the peer port is 10 higher. The default is below the ephemeral port range and
# above run.sh's ports.
set -euo pipefail

# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

SAMPLE=${1:?usage: snapshot_file.sh SAMPLE [BIN_DIR...]}
shift
BASE_PORT=${SNAPSHOT_BASE_PORT:-27400}
LARGE_KEYS=${SNAPSHOT_LARGE_KEYS:-20000}

if (($# == 0)); then
    found=$(command -v etcd) || {
        say 'etcd not found; skipping'
        exit 77
    }
    set -- "$(dirname "$found")"
fi

BIN_DIR=''
ORIGINAL_PATH=$PATH
# The data directory and log of the etcd that is started under the name `one`.
DATA=$WORK/one-0
LOG=$WORK/one-0.log
part=''

# ---- reporting ----

begin() {
    part=$1
    say "-- $part"
}

fail() {
    say "FAILED in part $part: $*"
    show_logs one
    exit 1
}

# ---- etcd ----

ctl() {
    etcdctl --endpoints "127.0.0.1:$BASE_PORT" --command-timeout 60s "$@"
}

# The snapshot file commands moved from etcdctl to etcdutl in 3.5.
file_tool() {
    if [[ -x $BIN_DIR/etcdutl ]]; then "$BIN_DIR/etcdutl" "$@"; else etcdctl "$@"; fi
}

restore() {
    local peers=http://127.0.0.1:$((BASE_PORT + 10))
    rm -rf "$DATA"
    file_tool snapshot restore "$1" --name n0 --data-dir "$DATA" --initial-cluster "n0=$peers" \
        --initial-advertise-peer-urls "$peers" >"$LOG" 2>&1 || fail "failed to restore $1"
}

# Starts BIN_DIR's etcd: version 3.4 selects the first etcd on PATH, and BIN_DIR is prepended to it.
start() {
    start_etcd one 3.4 "$BASE_PORT" 1 || die "etcd failed to start in part $part"
}

# Stops etcd gracefully, so that its database holds everything it has applied.
stop() {
    kill -TERM "${PIDS[0]}"
    wait "${PIDS[0]}" 2>/dev/null || true
    PIDS=()
}

# ---- assertions ----

# expect EXPECTED ACTUAL MESSAGE
expect() {
    [[ $1 == "$2" ]] || fail "$3: expected $1, got $2"
}

# expect_same_keys FILE [REVISION]: checks that etcd returns the keys that the file contains.
expect_same_keys() {
    local file=$1 revision=${2:-0}
    ctl get '' --from-key --rev "$revision" -w protobuf >"$WORK/response" || fail "etcd cannot list revision $revision"
    # shellcheck disable=SC2086  # no second argument when there is no revision
    "$SAMPLE" compare "$file" "$WORK/response" ${2:-} >&2 || fail "etcd and $file disagree"
}

# expect_description FILE TEXT: checks that `sample describe` prints the text for the file.
expect_description() {
    local description
    description=$("$SAMPLE" describe "$1") || fail "$1 cannot be read"
    [[ $description == *"$2"* ]] || fail "the description of $1 does not contain $2: $description"
}

# check_saved_snapshot NAME: has etcd save a snapshot, and checks that we read the same keys from it as etcd
# returns.
check_saved_snapshot() {
    ctl snapshot save "$WORK/$1" >>"$LOG" 2>&1 || fail 'etcd cannot save a snapshot'
    expect_description "$WORK/$1" 'checksum true'
    expect_same_keys "$WORK/$1"
}

status_is() {
    local file=$1 revision=$2 status
    status=$(file_tool snapshot status "$file" -w json)
    jq -e --argjson revision "$revision" --argjson size "$(($(stat -c %s "$file") - 32))" \
        '.revision == $revision and .totalSize == $size and .hash > 0 and .totalKey > 0' <<<"$status" >/dev/null ||
        fail "unexpected status of $file: $status"
}

# expect_same_hash NAME: checks that the KV hash matches that of the etcd versions tested earlier.
expect_same_hash() {
    local hash
    hash=$(ctl endpoint hashkv -w json | jq -r '.[0].HashKV.hash')
    [[ $hash =~ ^[1-9][0-9]*$ ]] || fail "invalid KV hash: $hash"
    [[ -s $WORK/$1.hash ]] || printf '%s\n' "$hash" >"$WORK/$1.hash"
    expect "$(<"$WORK/$1.hash")" "$hash" 'KV hash'
}

revision_after() {
    ctl "$@" -w json | jq -r '.header.revision'
}

# ---- the parts ----

small_file() {
    begin "$VERSION restores a small file"
    status_is "$WORK/small.db" 9
    restore "$WORK/small.db"
    start
    expect_same_keys "$WORK/small.db"
    local revision
    for revision in 3 4 5 6 7 8; do expect_same_keys "$WORK/small.db" "$revision"; done
    local output
    output=$(ctl get '' --from-key --rev 2 2>&1) || true
    [[ $output == *'has been compacted'* ]] || fail "revision 2 is not compacted: $output"
    expect_same_hash small

    begin "$VERSION restores the leases"
    expect 2 "$(ctl lease list | grep -c '^[0-9a-f]\{16\}$')" 'the number of leases'
    local lease
    lease=$(ctl lease timetolive 0123456789abcdef --keys -w json)
    # Early 3.5 releases reset a lease's remaining TTL on every start.
    jq -e '."granted-ttl" == 90000 and (.ttl | (. > 49000 and . <= 50000) or (. > 89000 and . <= 90000))
        and (.keys | map(@base64d) | sort) == ["leased/1", "leased/2"]' <<<"$lease" >/dev/null ||
        fail "unexpected lease: $lease"

    begin "$VERSION accepts writes after the restore"
    expect 10 "$(revision_after put new/key value)" 'the next revision'
    expect 11 "$(revision_after put config/a newer --prev-kv)" 'the revision after it'
    ctl lease revoke 0123456789abcdef >/dev/null
    expect '' "$(ctl get leased/ --prefix)" 'the keys of the revoked lease'
    check_saved_snapshot small-saved.db
    stop
    start
    expect_same_keys "$WORK/small-saved.db"
    stop
}

large_file() {
    begin "$VERSION restores a large file"
    local revision=$((3 + 2 * LARGE_KEYS)) step=$((LARGE_KEYS / 20)) from
    status_is "$WORK/large.db" "$revision"
    restore "$WORK/large.db"
    start
    expect_same_keys "$WORK/large.db"
    expect_same_keys "$WORK/large.db" $((revision - LARGE_KEYS / 3))
    expect_same_hash large
    expect $((LARGE_KEYS / 10)) "$(ctl lease list | grep -c '^[0-9a-f]\{16\}$')" 'the number of leases'

    # Compaction deletes from every page that was written in bulk.
    begin "$VERSION deletes, compacts and defragments it"
    for ((from = 0; from + step < LARGE_KEYS; from += step)); do
        ctl del "key/$(printf '%09d' "$from")" "key/$(printf '%09d' $((from + step * 9 / 10)))" >/dev/null
    done
    ctl compact "$(revision_after get none)" --physical >/dev/null
    check_saved_snapshot large-compacted.db
    ctl defrag >/dev/null || fail 'defragmentation failed'
    check_saved_snapshot large-saved.db
    stop
}

own_file() {
    begin "$VERSION saves its own snapshots"
    local number lease
    rm -rf "$DATA"
    start
    check_saved_snapshot own-empty.db
    for ((number = 0; number < 60; number++)); do ctl put "key/$((number % 40))" "value $number" >/dev/null; done
    head -c 700000 /dev/zero | tr '\0' v | ctl put large >/dev/null
    lease=$(ctl lease grant 5000 | cut -d ' ' -f 2)
    ctl put --lease "$lease" leased value >/dev/null
    ctl del key/1 key/3 >/dev/null
    printf '\n%s\n\n\n' $'put txn/1 a\nput txn/2 b\ndel key/7' | ctl txn >/dev/null
    check_saved_snapshot own.db
    ctl compact 50 >/dev/null
    ctl del key/ --prefix >/dev/null
    check_saved_snapshot own-compacted.db
    expect_description "$WORK/own-compacted.db" 'compact_revision: Some(50)'
    # The latest revision is a tombstone, which compaction removes.
    ctl compact "$(revision_after get none)" --physical >/dev/null
    check_saved_snapshot own-emptied.db
    stop
    # The database in the data directory has no checksum, and may have free pages.
    expect_description "$DATA/member/snap/db" 'checksum false'
}

"$SAMPLE" write "$WORK/small.db" >&2
"$SAMPLE" write "$WORK/large.db" "$LARGE_KEYS" >&2
for BIN_DIR in "$@"; do
    PATH=$BIN_DIR:$ORIGINAL_PATH
    VERSION="etcd $(etcd --version | sed -n 's/^etcd Version: //p')"
    small_file
    large_file
    own_file
done
say 'all parts passed'
