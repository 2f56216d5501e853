#!/usr/bin/env bash
# etcd 3.4.16: a range with a limit and a sort target, but no sort order, sorts only the first keys.
#
# Expected: no order means ascending, as it does without a limit, so `--sort-by VALUE --limit 1` returns the key with
# the lowest value. Seen: etcd takes one key more than the limit, in key order, and sorts only those. Of a=5, b=4,
# c=3, d=2 and e=1 it returns b. With `--order ASCEND` it returns e.
#
# For users: always give the order along with the target. This script requires micromamba.
set -euo pipefail

PORT=${PORT:-36379}
work=$(mktemp -d)
server=''
trap '[[ -z $server ]] || { kill "$server"; wait "$server" || true; }; rm -rf "$work"' EXIT

micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge etcd=3.4.16 >/dev/null
"$work/env/bin/etcd" --data-dir "$work/data" \
    --listen-client-urls "http://127.0.0.1:$PORT" --advertise-client-urls "http://127.0.0.1:$PORT" \
    --listen-peer-urls "http://127.0.0.1:$((PORT + 1))" 2>"$work/log" &
server=$!

etcdctl() { "$work/env/bin/etcdctl" --endpoints "127.0.0.1:$PORT" "$@"; }
# by_value [OPTION...]: prints the keys
by_value() { etcdctl get a z --keys-only --sort-by VALUE "$@" | xargs; }

curl --silent --retry 30 --retry-delay 1 --retry-connrefused "http://127.0.0.1:$PORT/version"
printf '\n'
for pair in a=5 b=4 c=3 d=2 e=1; do etcdctl put "${pair%=*}" "${pair#*=}" >/dev/null; done

seen="no limit: $(by_value); limit 1: $(by_value --limit 1); limit 1, ascending: $(by_value --limit 1 --order ASCEND)"
echo "$seen"
[[ $seen == 'no limit: e d c b a; limit 1: b; limit 1, ascending: e' ]] || { echo CHANGED && exit 1; }
