#!/usr/bin/env bash
# etcd 3.4.16: a single member that is restored into its running cluster applies the cluster's writes twice.
#
# Expected: the others reject it, or it catches up. Seen: a restore with the original flags gives it the same member ID
# and cluster ID, and a log that matches the start of theirs. If the leader has changed since and still has its whole
# log, it sends all entries again, on top of the snapshot. After three puts, the restored member is healthy and serves
# the key at version 6, while the others serve version 3. No alarm is raised.
#
# For users: restore all members or none. Replace a single one with `member remove` and `member add`. This script
# requires micromamba.
set -euo pipefail

PORT=${PORT:-36379}
work=$(mktemp -d)
pids=()
stop() { ((${#pids[@]} == 0)) || { kill "${pids[@]}" && wait "${pids[@]}"; } 2>/dev/null || true; pids=(); }
trap 'stop; rm -rf "$work"' EXIT

micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge etcd=3.4.16 >/dev/null
"$work/env/bin/etcd" --version | sed -n 1p

client() { echo "http://127.0.0.1:$((PORT + 2 * $1))"; }
peer() { echo "http://127.0.0.1:$((PORT + 2 * $1 + 1))"; }
etcdctl() { "$work/env/bin/etcdctl" --endpoints "$(client "$1")" "${@:2}"; }
identity() {
    echo --name "n$1" --data-dir "$work/n$1" --initial-advertise-peer-urls "$(peer "$1")" \
        --initial-cluster "n0=$(peer 0),n1=$(peer 1),n2=$(peer 2)"
}

start() {
    local member
    for member in 0 1 2; do
        # shellcheck disable=SC2046  # a list of flags
        "$work/env/bin/etcd" $(identity "$member") --listen-peer-urls "$(peer "$member")" \
            --listen-client-urls "$(client "$member")" --advertise-client-urls "$(client "$member")" 2>>"$work/log" &
        pids+=($!)
    done
    for member in 0 1 2; do etcdctl "$member" endpoint health --dial-timeout 30s --command-timeout 30s 2>/dev/null; done
}

start
for value in 1 2 3; do etcdctl 0 put key "$value" >/dev/null; done
etcdctl 0 snapshot save "$work/saved.db" >/dev/null 2>&1
stop

rm -r "$work/n2"
# shellcheck disable=SC2046
etcdctl 2 snapshot restore "$work/saved.db" $(identity 2) >/dev/null 2>&1
start

version() { etcdctl "$1" get key -w fields | sed -n 's/^"Version" : //p'; }
seen="versions: $(version 0) $(version 1) $(version 2); alarms: $(etcdctl 0 alarm list | wc -l)"
echo "$seen"
[[ $seen == 'versions: 3 3 6; alarms: 0' ]] || { echo CHANGED && exit 1; }
