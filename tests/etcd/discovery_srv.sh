#!/usr/bin/env bash
# Bootstraps a cluster from the SRV records of a real name server, replaces members, and restarts without the records.
#
#   unshare --map-root-user --mount --net tests/etcd/discovery_srv.sh BINARY
set -euo pipefail

# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

[[ -z $(ip link show up) ]] || die 'this test needs its own mount and network namespaces'
PROGRAM=$(as_etcd "${1:?usage: discovery_srv.sh BINARY}")
# A member may advertise its record's target, or the address of that.
PEERS=(http://n0.cluster.test:2380 http://n1.cluster.test:2381 http://127.0.0.1:2382)
trap 'show_logs node' ERR

ctl() { etcdctl --endpoints "127.0.0.1:237$1" --command-timeout 2s "${@:2}"; }
has_key() { [[ $(ctl "$1" get key --print-value-only) == value ]]; }

# start NODE STATE
start() {
    start_node node "$1" "$PROGRAM" --name "n$1" --data-dir "$WORK/node-$1" \
        --{listen,advertise}-client-urls="http://127.0.0.1:237$1" \
        --listen-peer-urls "http://127.0.0.1:238$1" --initial-advertise-peer-urls "${PEERS[$1]}" \
        --discovery-srv cluster.test --discovery-srv-name blue --initial-cluster-state "$2"
}

serve_dns() {
    dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --local=/test/ --host-record=n{0,1,2}.cluster.test,127.0.0.1 \
        "$@" 2>>"$WORK/dns.log" &
    PIDS+=($!)
    until_true 'the name server responds' getent hosts n0.cluster.test
}

ip link set lo up
echo 'nameserver 127.0.0.1' >"$WORK/resolv.conf"
mount --bind "$WORK/resolv.conf" /etc/resolv.conf
serve_dns --srv-host=_etcd-server-blue._tcp.cluster.test,{n0.cluster.test\,2380,n1.cluster.test\,2381,n2.cluster.test\,2382}

say '-- bootstrap, with a member that restarts before the others are up'
start 0 new
until_true 'the member listens' curl -s 127.0.0.1:2380/version
kill_node node 0
for node in 0 1 2; do start $node new; done
until_true 'the cluster serves' ctl 0 put key value

for node in 1 2; do
    say "-- replace the member at ${PEERS[node]}"
    until_true 'the member has published itself' grep -q 'published local member' "$WORK/node-$node.log"
    id=$(ctl $node member list | awk -F ', ' -v name=n$node '$3 == name { print $1 }')
    kill_node node $node
    rm -r "$WORK/node-$node"
    until_true 'the member is removed' ctl 0 member remove "$id"
    until_true 'the member is added' ctl 0 member add n$node --peer-urls "${PEERS[node]}"
    start $node existing
    until_true 'the new member has the data' has_key $node
done

say '-- only the first start needs the records'
stop_all
serve_dns
for node in 0 1 2; do start $node new; done
for node in 0 1 2; do until_true 'the member serves again' has_key $node; done
kill_node node 0
rm -r "$WORK/node-0"
start 0 new
until_true 'an empty member fails' grep -q 'error querying DNS SRV records' "$WORK/node-0.log"
