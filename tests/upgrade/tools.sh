# shellcheck shell=bash
# The checks of packaging/upgrade.sh that use one release's CLI or console with the nodes of the other. Sourced, never
# executed.

# ---- the CLI

# The number of calls of cli_works. Each has its own keys, user and role.
CLI_ROUND=0
STARTED_MS=$(now_ms)

# cli_works CLI NODE: runs everyday commands on one node.
cli_works() {
    CLI_ROUND=$((CLI_ROUND + 1))
    cli_shows_cluster "$1" "$(http "$2")"
    cli_changes_keys "$1" "$(http "$2")" "app/config-$CLI_ROUND/"
    cli_manages_users "$1" "$(http "$2")" "guest-$CLI_ROUND"
    cli_manages_leases "$1" "$(http "$2")" "app/leased/$CLI_ROUND"
    cli_backs_up "$1" "$(http "$2")" "$WORK/$CLI_ROUND.backup"
}

# cli_shows_cluster CLI ENDPOINT
cli_shows_cluster() {
    local root=(as_root "$1" "$2")
    until_true 'the status is healthy' prints '^3 of 3 voters ready' "${root[@]}" status
    returns '[.nodes[] | select(.reachable).id] == [1, 2, 3] and .mismatches == []' "${root[@]}" status
    returns '[.members[] | select(.role == "voter").id] == [1, 2, 3]' "${root[@]}" member list
    prints "$2" "${root[@]}" member list
    returns '.alarms == []' "${root[@]}" alarm list
    returns '.quotas == []' "${root[@]}" quota list
    prints 'app/' "${root[@]}" du
}

# has_history CLI ENDPOINT KEY: succeeds if a key has the versions that cli_changes_keys wrote, with authors and times.
has_history() {
    returns "[.versions[] | [.value, .author.name]] == [[\"green\", \"root\"], [\"blue\", \"app\"]]
        and all(.versions[]; .time_ms >= $STARTED_MS and .time_ms <= now * 1000)" as_app "$1" "$2" history "$3"
}

# cli_changes_keys CLI ENDPOINT PREFIX
cli_changes_keys() {
    local app=(as_app "$1" "$2") key=$3color response first
    put "$1" "$2" "$key" blue
    first=$("${app[@]}" get "$key" -o json | jq --exit-status .mod_revision)
    response=$(as_root "$1" "$2" txn --if "$key" value = blue --then put "$key" green -o json)
    record_response script "$response" put "$key" green
    fails_with 4 condition_failed "${app[@]}" put "$key" red --if-absent

    prints '^green$' "${app[@]}" get "$key"
    prints '^blue$' "${app[@]}" get "$key" --revision "$first"
    prints "^$key"$'\tgreen$' "${app[@]}" scan "$3"
    prints "^$3\$" "${app[@]}" ls app/
    fails_with 3 not_found "${app[@]}" get "$3absent"

    # A node samples the times of revisions once a second.
    until_true 'the history has authors and times' has_history "$1" "$2" "$key"
    prints "^$first +[0-9-]{10} [0-9:]{8} UTC +app +created +blue\$" "${app[@]}" history "$key"
    returns '.changed == 1' "${app[@]}" diff "$3" --since "$first"
    returns '.dry_run and .changed == 1 and .written == 0' "${app[@]}" undo "$3" --since "$first" --dry-run

    put "$1" "$2" "$3size" large
    response=$("${app[@]}" del "$3size" -o json)
    record_response script "$response" delete "$3size" ''
    response=$("${app[@]}" undo "$3size" --revision "$(jq .revision <<<"$response")" --yes -o json)
    record script "$(jq '.batches[0].revision' <<<"$response")" put "$3size" large
}

# cli_manages_users CLI ENDPOINT NAME
cli_manages_users() {
    local root=(as_root "$1" "$2") guest=(--endpoints "$2" --timeout "${DEADLINE}s" --user "$3:grey-heron")
    returns '.enabled' "${root[@]}" auth status
    "${root[@]}" role add "$3"
    "${root[@]}" role grant "$3" read app/config-1/ --prefix
    "${root[@]}" user add "$3" --new-password grey-heron
    "${root[@]}" user grant "$3" "$3"

    prints "^$3\$" "${root[@]}" user list
    returns ".roles == [\"$3\"]" "${root[@]}" user get "$3"
    prints 'app/config-1/' "${root[@]}" role get "$3"
    returns '.allowed' "${root[@]}" auth can "$3" read app/config-1/color
    prints '^green$' "$1" get app/config-1/color "${guest[@]}"
    fails_with 1 permission_denied "$1" put app/config-1/color red "${guest[@]}"
    fails_with 1 unauthenticated "$1" get app/config-1/color --endpoints "$2" --timeout "${DEADLINE}s"

    "${root[@]}" user delete "$3"
    "${root[@]}" role delete "$3"
    fails_with 3 user_not_found "${root[@]}" user get "$3"
}

# cli_manages_leases CLI ENDPOINT KEY
cli_manages_leases() {
    local app=(as_app "$1" "$2") lease response
    lease=$("${app[@]}" lease grant 1h)
    put "$1" "$2" "$3" online --lease "$lease"
    returns '.ttl == 3600' "${app[@]}" lease keep-alive "$lease" --once
    prints "$3" "${app[@]}" lease show "$lease" --keys
    prints "^$lease(\$|[[:space:]])" as_root "$1" "$2" lease list

    response=$("${app[@]}" lease revoke "$lease" -o json)
    record_response script "$response" delete "$3" ''
    fails_with 3 lease_not_found "${app[@]}" lease show "$lease"
}

# cli_backs_up CLI ENDPOINT FILE
cli_backs_up() {
    local root=(as_root "$1" "$2")
    if [[ $1 == "$NEW" ]] && [[ $("${root[@]}" status -o json | jq -r .backup_health) == unknown ]]; then
        fails_with 1 backup_unknown "${root[@]}" backup status
        fails_with 1 '^restorable from' "${root[@]}" backup status
    else
        until_true 'the archive is restorable' returns '.windows | length == 1' "${root[@]}" backup status
        prints "$ARCHIVE" "${root[@]}" backup status
    fi
    returns ".revision >= $(last_acknowledged)" "${root[@]}" backup create "$3"
    prints "$3" "$1" backup verify "$3"
}

# history_on NODE: prints the versions of the first key. Each node has its own times.
history_on() { as_app "$NEW" "$(http "$1")" history app/first -o json | jq .versions; }

# A revision before a node's first sample never gets a time, so nothing else may be written until all have one.
write_first_key() {
    local node
    put "$OLD" "$(all_from 0)" app/first hello
    for node in "${NODES[@]}"; do
        until_true "node $((node + 1)) knows the author and the time" \
            returns ".versions[0] | .author.name == \"app\" and .time_ms >= $STARTED_MS" \
            as_app "$OLD" "$(http "$node")" history app/first
        history_on "$node" >"$WORK/history-$node"
    done
}

history_is_kept() {
    local node
    for node in "${NODES[@]}"; do diff "$WORK/history-$node" <(history_on "$node"); done
}

# ---- the console

HAS_BROWSER=''

find_browser() {
    # The subshell confines `die`.
    if command -v chromium >/dev/null || (install_system_packages chromium); then
        install_browser
        HAS_BROWSER=1
    fi
}

# console_part NAME SERVER: runs the part that opens a release's console on the cluster.
console_part() {
    if [[ -n $HAS_BROWSER ]]; then part "$1" console_works "$2"; else skip "$1" 'Chromium cannot be installed'; fi
}

# The browser gets the console's files from the spare node, and all else from the cluster.
console_works() {
    local -x BINARY=$1 CONSOLE_FILES=http://$SPARE_HTTP/console/ UPGRADE_ENDPOINT UPGRADE_LOGIN=$ROOT_LOGIN
    UPGRADE_ENDPOINT=$(http 0)
    start_spare console "$1"
    # shellcheck disable=SC2153  # set by scripts/lib.sh
    run_interruptible in_browser --test --test-reporter=spec "$ROOT/tests/upgrade/console.test.mjs"
    stop_node console "$SPARE"
    rm -r "$WORK/console-$SPARE"
}
