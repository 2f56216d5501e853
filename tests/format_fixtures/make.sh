#!/usr/bin/env bash
# Creates a format fixture: what this release writes from one set of data, and its responses to queries on that data.
# tests/cluster/format_fixtures.rs checks that later releases respond the same from each source in it:
#
#   data                 a data directory, with a snapshot and a log after it
#   backup               a backup file
#   archive, encrypted   an archive of the whole log, and an encrypted one that starts at its end
#   restored, recovered  data directories from `restore` and from a lossless `recover`, which have not been started
#
#   tests/format_fixtures/make.sh KVORUM NAME     creates NAME.{tar.gz,txt,times,outcomes} in tests/format_fixtures
#
# Run it as root, once for each change of an on-disk format, with a new name. It needs cc and strace.
set -euo pipefail

# RocksDB records the host name in its files, and so does a lock in its value.
if [[ $(hostname) != kvorum ]]; then
    # shellcheck disable=SC2016  # expanded by the inner shell
    exec unshare --uts sh -c 'hostname kvorum && exec "$0" "$@"' "$0" "$@"
fi
# A node records the path of its archive.
export TMPDIR=/tmp

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

(($# == 2)) || die 'usage: make.sh KVORUM NAME'
BINARY=$(realpath "$1")
FIXTURES=$(dirname "$(realpath "$0")")
NAME=$2
[[ ! -e $FIXTURES/$NAME.tar.gz ]] || die "the fixture $NAME exists, and must never change; choose another name"
command -v strace >/dev/null || die 'install the package strace'

ADDR=127.0.0.1:${PORT:-24471}
export KVORUM_ENDPOINTS=$ADDR
SERVE=("$BINARY" serve --id 1 --data-dir data --http-addr "$ADDR" --archive-interval 1s --bcrypt-cost 4)
cd "$WORK"

# ---- the node ----

kv() {
    "$BINARY" "$@"
}

# start OPTION...
start() {
    start_node node 1 "${SERVE[@]}" "$@"
    until_ready
}

until_ready() {
    until_true 'the node is ready' http_ok GET "$ADDR/ready" || { show_logs node; exit 1; }
}

as_operator() {
    kv "$@" --token-file data/operator-token
}

# status FIELD
status() {
    curl --silent --fail --noproxy '*' --header "Authorization: Bearer $(<data/operator-token)" "$ADDR/v1/status" |
        jq --exit-status ".$1"
}

has_highest_feature_level() {
    (($(status feature_level) == $(status max_feature_level)))
}

has_base_backup() {
    compgen -G 'archive/*/base/*' >/dev/null
}

# is_archived RESTORE-OPTION...
is_archived() {
    kv restore --dry-run --to-revision "$(status revision)" "$@" >/dev/null 2>&1
}

# log_in USER PASSWORD NAME: saves a new token as tokens/NAME.
log_in() {
    curl --silent --fail --noproxy '*' "$ADDR/v3/auth/authenticate" --data "{\"name\":\"$1\",\"password\":\"$2\"}" |
        jq --exit-status --raw-output .token >"tokens/$3"
}

# log_out NAME
log_out() {
    local CURL_FLAGS=(--header "Authorization: Bearer $(<"tokens/$1")")
    http_ok POST "$ADDR/v1/auth/logout"
}

# Builds a library that puts the wall clock 150 years ahead. libfaketime deadlocks in the node's allocator.
build_future_clock() {
    cc -shared -fPIC -o future.so -x c - <<'EOF'
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += 150L * 365 * 86400;
    return result;
}
EOF
}

# in_the_future COMMAND...: restarts the node with that clock for one command. A token expires at most 30 days after its
# last use, so only those from such a login are still valid when the fixture is opened. No other time keeps that date.
in_the_future() {
    stop_node node 1
    cp data/revision-times revision-times
    start_node node 1 env LD_PRELOAD="$WORK/future.so" "${SERVE[@]}"
    until_ready
    "$@"

    stop_node node 1
    mv revision-times data/revision-times
    start --archive-url archive
}

# ---- the data ----

# The base backup comes first, so that a restore replays every command.
bootstrap() {
    mkdir tokens
    start_node node 1 "${SERVE[@]}" --archive-url archive --auth-token-ttl 2
    until_true 'the cluster is initialized' kv init 2>/dev/null || { show_logs node; exit 1; }
    until_true 'the archive has a base backup' has_base_backup
    until_true 'the feature level is raised' has_highest_feature_level
}

write_keys() {
    local value
    # A key with more versions than fit in one history entry, deleted keys, and non-ASCII and binary data.
    for value in $(seq 1 20); do kv put versions "$value"; done
    kv put gone before
    kv del gone
    kv put gone again
    kv del gone
    head -c 300 /dev/zero | tr '\0' '\377' >binary
    kv put "key with a space / und Umlauten: ä" --file binary

    # Large values, which are stored separately from their records. The second overwrites the first.
    for value in a b; do
        head -c 2000 /dev/zero | tr '\0' "$value" >large
        kv put large --file large
    done

    kv put compacted 1
    kv put compacted 2
    kv compact "$(status revision)"
    kv put repeated once --idempotency-key token
    kv quota set team/ 1MiB
    kv put team/a 1
}

write_leases() {
    kv lease grant 3650d --id 77
    kv put leased value --lease 77
    # Holds, which outlive their commands. Leases age only while a node runs.
    kv lock held --hold 366d -- true
    kv lock shared --limit 2 --hold 366d -- true
}

# Expires a lease while each fsync takes 100 ms, so that a replay depends on ticks with an extra grace period.
expire_lease_on_slow_disk() {
    spawn_group strace --follow-forks --output /dev/null --attach "${NODE_PIDS[node-1]}" \
        --trace fsync,fdatasync --inject fsync,fdatasync:delay_enter=100ms
    as_operator lease grant 3s --id 78
    as_operator put expired value --lease 78
    until_true 'the lease has expired' not as_operator get expired
    kill -TERM -- "-${PROCESS_GROUPS[0]}"
    wait_groups || true
}

write_users() {
    local user
    kv role add reader
    kv role grant reader read /config/ --prefix
    kv user add alice --no-password
    kv user grant alice reader
    for user in bob carol; do
        kv user add "$user" --new-password old
        kv user grant "$user" reader
    done
    kv put /config/a 1

    # Disabling ends all logins, so authentication stays enabled from the second time on.
    kv auth enable --new-password fixture --allow-unauthenticated-peers
    kv auth disable --user root:fixture
    kv auth enable --new-password fixture --allow-unauthenticated-peers
}

# Leaves a command that a token has authorized, a report of that use, and the removal of the token.
use_and_expire_token() {
    log_in root fixture expired
    kv put authored value --token-file tokens/expired
    # A request with the token would renew it, so nothing can be polled.
    sleep 6
    not kv get authored --token-file tokens/expired
}

write_with_certificate() {
    kv cert --node kv1=127.0.0.1 --client root --out certs >/dev/null
    stop_node node 1
    start_node node 1 "${SERVE[@]}" --archive-url archive --cert-file certs/kv1.crt --key-file certs/kv1.key \
        --trusted-ca-file certs/ca.crt --client-cert-auth
    until_true 'the write is accepted' kv put certified value --cacert certs/ca.crt --cert certs/root.crt \
        --key certs/root.key
    stop_node node 1
    start --archive-url archive
}

# log_in_and_out PREFIX USER: leaves the tokens PREFIX-live, PREFIX-ended and PREFIX-old, the last from before a rotation.
log_in_and_out() {
    log_in "$2" old "$1-old"
    as_operator user passwd "$2" --keep-old --new-password new
    log_in "$2" new "$1-live"
    log_in "$2" new "$1-ended"
    log_out "$1-ended"
}

write_later_keys() {
    local value
    for value in $(seq 21 40); do as_operator put versions "$value"; done
    as_operator txn --then put a 1 --then put b 2 --then del large
    as_operator put large --file large
}

# ---- the records ----

# Prints the command after a `$`, followed by its output.
record() {
    printf '$ %s\n' "$*"
    as_operator "$@"
    printf '\n'
}

record_responses() {
    local newest back
    record export
    newest=$(as_operator get versions -o json | jq .mod_revision)
    for back in 0 1 5 7 8 9 17 19; do record get versions --revision $((newest - back)); done
    record user get alice --detail
    record role get reader
    record user list
    record lease list | cut -f 1
    record quota list
}

# outcome SOURCES RESULT ARGUMENT...: prints that the command must end with RESULT, which is `ok` or an error code, on a
# node that has started from one of SOURCES. An argument that starts with `./` is a file of the fixture.
outcome() {
    jq --null-input --compact-output --arg sources "$1" --arg result "$2" --arg command "${*:3}" \
        '$sources | split(" ")[] | {source: ., $command, $result}'
}

record_outcomes() {
    local restores='backup archive encrypted restored' read=(get /config/a) root=(--user root:fixture) token
    local all="data recovered $restores"

    # Bob's rotation is unfinished, and Carol's is finished.
    outcome "$all" unauthenticated "${read[@]}"
    outcome "$all" ok "${read[@]}" --user bob:old
    outcome "$all" ok "${read[@]}" --user bob:new
    outcome "$all" old_password_exists user passwd bob --keep-old --new-password newer "${root[@]}"
    outcome "$all" wrong_password "${read[@]}" --user carol:old
    outcome "$all" ok "${read[@]}" --user carol:new

    for token in snapshot-live snapshot-old log-live; do
        outcome data ok "${read[@]}" --token-file "./tokens/$token"
        # A new cluster deletes all tokens.
        outcome "recovered $restores" invalid_token "${read[@]}" --token-file "./tokens/$token"
    done
    for token in snapshot-ended log-ended log-old expired; do
        outcome "$all" invalid_token "${read[@]}" --token-file "./tokens/$token"
    done

    # A restore retires the leases.
    outcome 'data recovered' ok lease keep-alive 77 --once "${root[@]}"
    outcome "$restores" lease_not_found lease keep-alive 77 --once "${root[@]}"

    outcome "$all" lock_held lock held --wait 0s "${root[@]}"
    outcome "$all" limit_mismatch lock shared --limit 3 --wait 0s "${root[@]}"
}

# ---- the fixture ----

build_future_clock
bootstrap
write_keys
write_leases
write_users
use_and_expire_token
write_with_certificate
in_the_future log_in_and_out snapshot bob

# Later writes are only in the Raft log, so that both the snapshot and the log have content.
as_operator raft-snapshot
in_the_future log_in_and_out log carol
as_operator user passwd carol --drop-old
expire_lease_on_slow_disk
write_later_keys

record_responses >"$NAME.txt"
record_outcomes >"$NAME.outcomes"
as_operator backup create backup
until_true 'the archive is complete' is_archived --from archive
stop_node node 1

# A key for this fixture only.
printf '%064d\n' 1 >archive.key
start --archive-url encrypted --archive-key-file archive.key
until_true 'the encrypted archive is complete' is_archived --from encrypted --key-file archive.key
stop_node node 1
rm -f data/operator-token

kv restore --from backup --data-dir restored
cp -a data recovered
kv recover --data-dir recovered --yes

# Exclude RocksDB's info logs, which describe the machine.
tar --exclude=LOG --exclude="LOG.old.*" --sort=name --owner=0 --group=0 --numeric-owner -cf - \
    data backup archive encrypted archive.key restored recovered tokens | gzip -9n >"$NAME.tar.gz"
"$FIXTURES/record-times.sh" "$BINARY" "$NAME.tar.gz" >"$NAME.times"

files=("$NAME".{outcomes,tar.gz,times,txt})
cp "${files[@]}" "$FIXTURES"
sha256sum "${files[@]}" | tee -a "$FIXTURES/SHA256SUMS"
