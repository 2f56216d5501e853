#!/usr/bin/env bash
# Tests a rolling upgrade, as described in docs/how-to/operations.md. Three nodes with authentication and an archive
# are upgraded one by one, one is rolled back and upgraded again, and the upgrade is finalized. Meanwhile, clients
# write, watch and hold a lock. The checks are in tests/upgrade/:
#
# - Each write of either release's CLI is applied exactly once, and the nodes' hashes agree.
# - Both CLIs and etcdctl deliver every event once, in order.
# - Each replaced node catches up by snapshot, and keeps the author and time of a write from before the upgrade.
# - The old CLI keeps its lock's key, lease and revision. The new CLI waits until it is released.
# - Under a leader of either release, a lease expires on all nodes, and the archive continues without a gap.
# - The feature level rises only on `kvorum upgrade finalize`, which fails while a node is old. The old release then
#   refuses to start, and leaves its data usable.
# - The new release restores keys and users from before, during and after the upgrade, by revision and by time. The old
#   one restores the archive and a backup file up to the finalization, and refuses later ones.
# - Each release's everyday commands work with the nodes of the other. So do its console's screens, without writes.
#
# If both releases have the same feature level, the checks that need two levels are omitted.
#
#   packaging/upgrade.sh OLD NEW [--keep]
#
# OLD and NEW are server binaries or Debian packages. --keep keeps the directory with the data and logs.
# UPGRADE_BASE_PORT is the first of 14 loopback ports.
set -euo pipefail

BASE_PORT=${UPGRADE_BASE_PORT:-27720}

# shellcheck source=tests/console/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../tests/console/lib.sh"
# shellcheck source=tests/upgrade/cluster.sh
source "$ROOT/tests/upgrade/cluster.sh"
# shellcheck source=tests/upgrade/clients.sh
source "$ROOT/tests/upgrade/clients.sh"
# shellcheck source=tests/upgrade/archive.sh
source "$ROOT/tests/upgrade/archive.sh"
# shellcheck source=tests/upgrade/tools.sh
source "$ROOT/tests/upgrade/tools.sh"

(($# == 2)) || [[ $# == 3 && $3 == --keep ]] || die "usage: upgrade.sh OLD NEW [--keep]"
(($# == 2)) || KEEP_WORK=1

# The highest feature level that each release supports.
OLD_LEVEL=0 NEW_LEVEL=0

# unpack FILE BINARY: copies or extracts a release's server binary.
unpack() {
    local dir=${2%/*}
    if [[ $1 == *.deb ]]; then
        dpkg-deb --extract "$1" "$dir"
        mv "$dir/usr/bin/kvorum" "$2"
    else
        # Copy it, because a concurrent build may overwrite the original.
        mkdir "$dir"
        cp "$1" "$2"
    fi
}

# rejoin NODE SERVER [FLAG...]
rejoin() {
    serve_kvorum "$NAME" "$2" "$BASE_PORT" "$1" "${SERVER_FLAGS[@]}" "${@:3}"
    as_root "$NEW" "$(all_from $(($1 + 1)))" status --wait "${DEADLINE}s"
    await_progress
}

# leader_has_purged NODE INDEX: asks this node's leader to purge its log, and succeeds if the entry is gone.
leader_has_purged() {
    local leader
    leader=$(status_of "$1" '.leader_id // empty | . - 1') || return
    as_root "$NEW" "$(http "$leader")" raft-snapshot || return
    (($(status_of "$leader" '.purged_index // 0') >= $2))
}

snapshots_installed() {
    query_node "$1" /metrics/prometheus | awk '$1 == "kvorum_snapshots_installed_total" { print $2 }'
}

# replace NODE SERVER [FLAG...]: restarts a node with another binary. Meanwhile the others keep writing, and the leader
# purges its log, so the node has to catch up by snapshot.
replace() {
    local other=$((($1 + 1) % 3)) missed
    stop_node "$NAME" "$1"
    await_progress
    missed=$(status_of "$other" .last_log_index)
    # A purge spares the entries that are not archived yet.
    await_archive "$(last_acknowledged)"
    until_true "the leader has purged entry $missed" leader_has_purged "$other" "$missed"

    rejoin "$@"
    prints '^[1-9]' snapshots_installed "$1"
}

# These two nodes finalize automatically, so only the old node holds the feature level.
upgrade_followers() {
    OLD_LEVEL=$(status_of 0 .max_feature_level)
    replace 0 "$NEW"
    replace 1 "$NEW"
    NEW_LEVEL=$(status_of 0 .max_feature_level)
}

old_node_prevents_finalization() {
    fails_with 1 'node 3 supports only feature level' as_root "$NEW" "$(http 0)" upgrade finalize
    have_level "$OLD_LEVEL"
}

# One member that does not finalize automatically holds the level, even if it does not lead.
upgrade_last_node() {
    replace 2 "$NEW" --auto-finalize=false
    # A node that has not led before checks the members' levels at once.
    lead 1
    lead 0
    await_progress
    have_level "$OLD_LEVEL"
}

finalization_is_pending() {
    prints 'is not finalized' as_root "$OLD" "$(all_from 0)" status
    prints 'is not finalized' as_root "$NEW" "$(all_from 0)" status
}

finalize() {
    have_level "$OLD_LEVEL"
    prints "^the cluster is at feature level $NEW_LEVEL\$" as_root "$NEW" "$(all_from 0)" upgrade finalize
    until_true "all nodes use feature level $NEW_LEVEL" have_level "$NEW_LEVEL"
    await_progress
}

# The old release must report why it can't start, and leave the data directory usable by the new one.
old_release_fails_to_start() {
    stop_node "$NAME" 0
    fails_with 1 "uses feature level $NEW_LEVEL" timeout "$DEADLINE" \
        "$OLD" serve --id 1 --data-dir "$WORK/$NAME-0" --http-addr "$(http 0)" "${SERVER_FLAGS[@]}"
    rejoin 0 "$NEW"
}

# if_level_rises NAME COMMAND...: runs a part that needs releases with different feature levels.
if_level_rises() {
    if ((NEW_LEVEL > OLD_LEVEL)); then part "$@"; fi
}

install_system_packages etcd-client jq
find_browser
unpack "$1" "$OLD"
unpack "$2" "$NEW"

PARTS_DEPEND=1
part 'cluster starts on the old release, with authentication and an archive' start_cluster
part 'clients watch' start_watches
part 'every node records the author and time of a write' write_first_key
part 'old CLI holds a lock, and the new one waits for it' start_lock
part 'new CLI works with old nodes' cli_works "$NEW" 0
console_part 'new console works with old nodes' "$NEW"
part 'clients write' start_writers
part 'old leader archives' lead_and_archive before 2 "$OLD"

part 'followers upgrade' upgrade_followers
part 'new leader continues the archive' lead_and_archive mixed 0 "$NEW"
part 'lease expires under the new leader' lease_expires
part 'new CLI works with the old follower' cli_works "$NEW" 2
if_level_rises 'old node prevents finalization' old_node_prevents_finalization
part 'last node upgrades, and holds the feature level' upgrade_last_node
if_level_rises 'both CLIs report the pending finalization' finalization_is_pending
part 'old release restores what the new one has archived' old_release_restores_latest

part 'one node rolls back' replace 1 "$OLD"
part 'rolled-back node leads, and continues the archive' lead_and_archive rolled-back 1 "$OLD"
part 'lease expires under the old leader' lease_expires
part 'old CLI works with a new follower' cli_works "$OLD" 0
part 'rolled-back node upgrades again, as the leader' replace 1 "$NEW"

part 'upgrade is finalized' finalize
if_level_rises 'old release no longer starts' old_release_fails_to_start
part 'finalized cluster continues the archive' lead_and_archive after 1 "$NEW"
part 'clients know the outcome of every write' stop_writers
part 'old CLI works with new nodes' cli_works "$OLD" 0
console_part 'old console works with new nodes' "$OLD"

part 'lock passes to the waiter only when its holder releases it' lock_is_handed_over
part 'every write is applied exactly once' writes_applied_once
part 'every node keeps the times and authors from before the upgrade' history_is_kept
part 'all nodes have the same state' until_true 'the state hashes match' states_match
part 'archive has no gap' archive_is_continuous
for point in before mixed rolled-back after; do
    part "new release restores the point '$point' by revision and by time" restores_point "$NEW" "$point"
done
part "old release still restores the point 'mixed'" restores_point "$OLD" mixed
if_level_rises 'old release refuses to restore the finalized cluster' old_release_refuses_to_restore
part 'watches deliver every event once, in order' watches_are_complete

all_parts_passed || {
    show_logs "$NAME"
    show_logs client
    exit 1
}
((NEW_LEVEL > OLD_LEVEL)) || say "both releases have feature level $NEW_LEVEL"
say "$(acknowledged | wc -l) writes; longest gap between acknowledged writes: $(longest_write_gap) s"
