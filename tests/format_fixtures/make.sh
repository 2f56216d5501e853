#!/usr/bin/env bash
# Creates a format fixture: a data directory, a backup, an archive and an encrypted archive that this release wrote from
# the same data, and its responses to queries on that data. tests/cluster/format_fixtures.rs checks that later
# releases respond the same from each of them.
#
#   tests/format_fixtures/make.sh KVORUM NAME     creates NAME.tar.gz, NAME.txt and NAME.times in tests/format_fixtures
#
# Run it once for each change of an on-disk format, with a new name.
set -euo pipefail

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

(($# == 2)) || die 'usage: make.sh KVORUM NAME'
binary=$(realpath "$1")
fixtures_dir=$(dirname "$(realpath "$0")")
name=$2
[[ ! -e $fixtures_dir/$name.tar.gz ]] || die "the fixture $name exists, and must never change; choose another name"
addr=127.0.0.1:${PORT:-24471}
export KVORUM_ENDPOINTS=$addr

# start OPTION...: RocksDB records the host name in its files, so run under a neutral one.
start() {
    # shellcheck disable=SC2016  # expanded by the inner shell
    start_node node 1 unshare --uts sh -c 'hostname kvorum; exec "$0" "$@"' "$binary" serve --id 1 \
        --data-dir "$WORK/data" --http-addr "$addr" --archive-interval 1s "$@"
}
# stop_when_archived RESTORE-OPTION...
stop_when_archived() {
    until kv restore --dry-run --to-revision "$revision" "$@" >/dev/null 2>&1; do
        ((SECONDS < 120)) || { show_logs node; exit 1; }
        sleep 0.2
    done
    stop_node node 1
}
kv() { "$binary" "$@"; }
start --archive-url "$WORK/archive"
timeout 30 bash -c "until '$binary' init >/dev/null 2>&1; do sleep 0.2; done" || { show_logs node; exit 1; }

# The base backup comes first, so that a restore replays every command.
timeout 30 bash -c "until ls '$WORK'/archive/*/base/* >/dev/null 2>&1; do sleep 0.2; done"

# A key with more versions than fit in one history entry, deleted keys, and non-ASCII and binary data.
for value in $(seq 1 20); do kv put versions "$value"; done
kv put gone before
kv del gone
kv put gone again
kv del gone
head -c 300 /dev/zero | tr '\0' '\377' >"$WORK/binary"
kv put "key with a space / und Umlauten: ä" --file "$WORK/binary"
# Large values, which are stored separately from their records. The second overwrites the first.
for value in a b; do
    head -c 2000 /dev/zero | tr '\0' "$value" >"$WORK/large"
    kv put large --file "$WORK/large"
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
# A password hash, a login, and a record with an author.
kv auth enable --new-password fixture --allow-unauthenticated-peers
kv put authored value --user root:fixture
kv auth disable --user root:fixture
# Later writes are only in the Raft log, so that both the snapshot and the log have content.
kv raft-snapshot
# A lease that expires, so that a replay depends on the ticks.
kv lease grant 2s --id 78
kv put expired value --lease 78
until_true 'the lease has expired' not kv get expired
for value in $(seq 21 40); do kv put versions "$value"; done
kv txn --then put a 1 --then put b 2 --then del large
kv put large --file "$WORK/large"

# Prints the command after a `$`, followed by its output.
record() {
    printf '$ %s\n' "$*"
    kv "$@"
    printf '\n'
}
{
    record export
    newest=$(kv get versions -o json | sed 's/.*"mod_revision":\([0-9]*\).*/\1/')
    for back in 0 1 5 7 8 9 17 19; do record get versions --revision $((newest - back)); done
    record user get alice --detail
    record role get reader
    record user list
    record lease list | cut -f 1
    record quota list
} >"$fixtures_dir/$name.txt"
revision=$(kv get large -o json | sed 's/.*"mod_revision":\([0-9]*\).*/\1/')
kv backup create "$WORK/backup" --token-file "$WORK/data/operator-token"
stop_when_archived --from "$WORK/archive"
# A key for this fixture only.
printf '%064d\n' 1 >"$WORK/archive.key"
start --archive-url "$WORK/encrypted" --archive-key-file "$WORK/archive.key"
stop_when_archived --from "$WORK/encrypted" --key-file "$WORK/archive.key"
rm -f "$WORK/data/operator-token"
# Exclude RocksDB's info logs, which contain the host name.
tar --exclude=LOG --exclude="LOG.old.*" --sort=name --owner=0 --group=0 --numeric-owner -C "$WORK" -cf - \
    data backup archive encrypted archive.key | gzip -9n >"$fixtures_dir/$name.tar.gz"
cd "$fixtures_dir"
./record-times.sh "$binary" "$name.tar.gz" >"$name.times"
sha256sum "$name".{tar.gz,times,txt} | tee -a SHA256SUMS
