# shellcheck shell=bash
# The archive checks of packaging/upgrade.sh: marks points during the upgrade, and restores them. Sourced, never
# executed.

# For each point: a revision, a time at which that revision was archived, a revision that was read after that time,
# and the users.
declare -A POINT_REVISION=() POINT_TIME=() POINT_LIMIT=() POINT_USERS=()
USERS=(app root)

# Prints the JSON header of each complete segment.
segment_headers() {
    find "$ARCHIVE" -path '*/log/*' -type f ! -name '*#*' -exec \
        grep --text --no-filename --only-matching --max-count 1 '{"node_id":.*"previous":"[0-9a-f]*"}' {} +
}

is_archived() {
    "$NEW" backup status --from "$ARCHIVE" -o json >"$WORK/archive-status" || return
    (($(jq '[.. | .windows? // empty | .[].to.revision] | max // 0' "$WORK/archive-status") >= $1))
}

# await_archive REVISION
await_archive() { until_true "revision $1 is archived" is_archived "$1"; }

# has_archived NODE SERVER REVISION: succeeds if that node and release have written a segment after the revision.
has_archived() {
    [[ $(segment_headers | jq --slurp --arg release "$(version_of "$2")" \
        "any(.node_id == $1 + 1 and .release == \$release and .end.revision > $3)") == true ]]
}

# mark_point NAME: records a point to restore. A user of that name distinguishes its users from those of other points.
mark_point() {
    as_root "$NEW" "$(all_from 0)" user add "$1" --no-password
    USERS+=("$1")
    POINT_USERS[$1]=${USERS[*]}
    # Changes to users take no revision, so only a later write orders them.
    await_progress

    POINT_REVISION[$1]=$(current_revision)
    await_archive "${POINT_REVISION[$1]}"
    POINT_TIME[$1]=$(date --utc +%Y-%m-%dT%H:%M:%S.%3NZ)
    POINT_LIMIT[$1]=$(current_revision)
    await_progress
}

# lead_and_archive POINT NODE SERVER: makes a node the leader, and marks a point once it has written to the archive.
lead_and_archive() {
    local revision
    lead "$2"
    revision=$(current_revision)
    until_true "node $(($2 + 1)) writes to the archive" has_archived "$2" "$3" "$revision"
    mark_point "$1"
}

# With a single base backup, which the old release wrote, each restore replays the segments of all leaders before it.
archive_is_continuous() {
    local last
    last=$(last_acknowledged)
    until_true "the cluster reports one window up to revision $last" \
        returns ".bases == 1 and [.windows[].to.revision] == [$last]" as_root "$NEW" "$(all_from 0)" backup status
}

# restores SERVER LOWEST HIGHEST USERS OPTION...: restores a revision between LOWEST and HIGHEST, starts a node on the
# result, and compares its keys and users with the model.
restores() {
    local server=$1 dir=$WORK/restored-$SPARE revision
    "$server" restore "${@:5}" --id $((SPARE + 1)) --data-dir "$dir" -o json | tee "$WORK/restore-report"
    revision=$(jq --exit-status .revision "$WORK/restore-report")
    ((revision >= $2))
    ((revision <= $3))

    start_spare restored "$server"
    until_true 'the restored node is ready' http_ok GET "$SPARE_HTTP/ready"
    has_keys_of "$revision" "$server" "$SPARE_HTTP"
    diff <(tr ' ' '\n' <<<"$4" | sort) <(as_root "$server" "$SPARE_HTTP" user list | sort)
    # The password and the role have been restored too.
    as_app "$server" "$SPARE_HTTP" get app/counter
    fails_with 1 permission_denied as_app "$server" "$SPARE_HTTP" get other

    stop_node restored "$SPARE"
    rm -r "$dir"
}

# restores_point SERVER POINT
restores_point() {
    local revision=${POINT_REVISION[$2]} users=${POINT_USERS[$2]}
    restores "$1" "$revision" "$revision" "$users" --from "$ARCHIVE" --to-revision "$revision"
    restores "$1" "$revision" "${POINT_LIMIT[$2]}" "$users" --from "$ARCHIVE" --at "${POINT_TIME[$2]}"
}

# Until the upgrade is finalized, the old release must read all that the new one writes. A backup file has the format
# of a base backup, which the new leader would write only after a day.
old_release_restores_latest() {
    local lowest highest
    lowest=$(current_revision)
    as_root "$NEW" "$(all_from 0)" backup create "$WORK/pending.backup"
    await_archive "$lowest"
    # Restore a copy, which ends at a revision that the model has reached.
    copy_archive "$WORK/pending-archive"
    highest=$(current_revision)
    await_progress

    restores "$OLD" "$lowest" "$highest" "${USERS[*]}" --from "$WORK/pending-archive"
    restores "$OLD" "$lowest" "$highest" "${USERS[*]}" --from "$WORK/pending.backup"
}

# copy_archive DIR: copies the complete objects. They are immutable, but an unfinished one is about to be renamed.
copy_archive() {
    mkdir "$1"
    (cd "$ARCHIVE" && cp --parents ./*/base/*[0-9] ./*/log/*-???????????????? "$1")
}

# The old release must say why, and neither create a data directory nor silently restore an earlier state.
old_release_refuses_to_restore() {
    local source dir=$WORK/refused
    as_root "$NEW" "$(all_from 0)" backup create "$WORK/finalized.backup"
    for source in "$ARCHIVE" "$WORK/finalized.backup"; do
        fails_with 1 "feature level $NEW_LEVEL" "$OLD" restore --from "$source" --data-dir "$dir"
        not test -e "$dir"
    done
}
