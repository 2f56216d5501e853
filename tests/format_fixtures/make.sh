#!/usr/bin/env bash
# Makes a data folder as a release leaves it, with what has a form of its own there, and writes
# down what that release answers about it. tests/cluster/data_dir.rs asks every later one the same.
#
#   tests/format_fixtures/make.sh KVORUM     makes tests/format_fixtures/VERSION.tar.gz and VERSION.txt
#
# Once for each release that changes a stored format. Files of published releases never change.
set -euo pipefail

binary=$(realpath "$1")
folders=$(dirname "$(realpath "$0")")
version=$("$binary" --version | awk '{print $2}')
work=$(mktemp -d)
node=''
finish() {
    if [[ -n $node ]]; then kill "$node" 2>/dev/null || true; fi
    rm -rf "$work"
}
trap finish EXIT
addr=127.0.0.1:${PORT:-24471}
export KVORUM_ENDPOINTS=$addr

# RocksDB notes the machine's name in each file, and so the machine gets another one.
# shellcheck disable=SC2016  # the words are those of the inner shell
unshare --uts sh -c 'hostname kvorum; exec "$0" "$@"' "$binary" serve --id 1 --data-dir "$work/data" --http-addr "$addr" 2>"$work/log" &
node=$!
kv() { "$binary" "$@"; }
timeout 30 bash -c "until '$binary' init >/dev/null 2>&1; do sleep 0.2; done" || { cat "$work/log"; exit 1; }

# Keys with more versions than one entry of the history notes, deleted ones, and bytes of all kinds.
for value in $(seq 1 20); do kv put versions "$value"; done
kv put gone before
kv del gone
kv put gone again
kv del gone
head -c 300 /dev/zero | tr '\0' '\377' >"$work/binary"
kv put "key with a space / und Umlauten: ä" --file "$work/binary"
# Values that lie apart from their records, one of them replaced.
for value in a b; do
    head -c 2000 /dev/zero | tr '\0' "$value" >"$work/large"
    kv put large --file "$work/large"
done
kv put compacted 1
kv put compacted 2
kv compact "$(kv get compacted -o json | sed 's/.*"mod_revision":\([0-9]*\).*/\1/')"
kv lease grant 3650d --id 77
kv put leased value --lease 77
kv put repeated once --idempotency-key token
kv role add reader
kv role grant reader read /config/ --prefix
kv user add alice --no-password
kv user grant alice reader
kv quota set team/ 1MiB
kv put team/a 1
# The rest is in the log alone, so that both have something.
kv snapshot
for value in $(seq 21 40); do kv put versions "$value"; done
kv txn --then put a 1 --then put b 2 --then del large
kv put large --file "$work/large"

# Each command behind a `$`, and its answer in the lines below.
ask() {
    printf '$ %s\n' "$*"
    kv "$@"
    printf '\n'
}
{
    ask export
    newest=$(kv get versions -o json | sed 's/.*"mod_revision":\([0-9]*\).*/\1/')
    for back in 0 1 5 7 8 9 17 19; do ask get versions --revision $((newest - back)); done
    ask user get alice --detail
    ask role get reader
    ask lease list
    ask quota list
} >"$folders/$version.txt"
kill -INT "$node"
wait "$node" || true
node=''
rm -f "$work/data/operator-token"
# The logs of RocksDB name the machine.
tar --exclude=LOG --exclude="LOG.old.*" --sort=name --owner=0 --group=0 --numeric-owner -C "$work" -cf - data | gzip -9n >"$folders/$version.tar.gz"
ls -l "$folders/$version".*
