# shellcheck shell=bash
# Runs test steps in parallel lanes and collects their results. Source this file; don't run it.
#
# Each step prints a line when it starts and when it finishes. Its output is buffered and shown only on failure, so
# that the output of concurrent steps does not interleave.

STEPS_WORK=$(mktemp -d)
# One line per finished step: verdict, seconds, name.
RESULTS=$STEPS_WORK/results
: >"$RESULTS"
# Directories to remove on exit.
TEMP_DIRS=("$STEPS_WORK")
# The process groups of the running lanes.
LANES=()

# record ok|FAILED SECONDS NAME
record() {
    printf '%s\t%s\t%s\n' "$@" >>"$RESULTS"
    printf '%-6s %5ss  %s\n' "$@" >&2
}

# step NAME COMMAND...: runs a command and fails if it does. A command with several parts writes one line per part
# to the file named by PARTS, in the format of RESULTS; those lines then replace the step's own result.
step() {
    local name=$1 started=$SECONDS exit_code=0 verdict seconds part log PARTS
    shift
    log=$(mktemp "$STEPS_WORK/log.XXXXXX")
    PARTS=$log.parts
    : >"$PARTS"
    printf '%-13s  %s\n' start "$name" >&2
    "$@" >"$log" 2>&1 || exit_code=$?
    [[ -z ${terminated-} ]] || exit 143
    if ((exit_code != 0)) || [[ -n ${VERBOSE-} ]]; then printf -- '---- %s\n%s\n' "$name" "$(<"$log")" >&2; fi
    while IFS=$'\t' read -r verdict seconds part; do record "$verdict" "$seconds" "$name: $part"; done <"$PARTS"
    # The command may fail without reporting a failed part, which must still count as a failure.
    if ((exit_code != 0)); then
        grep -q '^FAILED' "$PARTS" || record FAILED $((SECONDS - started)) "$name"
    elif [[ ! -s $PARTS ]]; then
        record ok $((SECONDS - started)) "$name"
    fi
    ((exit_code == 0))
}

# lane FUNCTION...: calls the functions in sequence, in the background. A function that fails does not skip the next
# one, and fails the suite even if none of its steps failed.
lane() {
    # Use a separate process group. Its shell traps SIGTERM, so that it exits only after the current step does.
    set -m
    (
        trap 'terminated=1' TERM
        # A background process that prompts on the terminal would be stopped forever.
        export NON_INTERACTIVE=1
        for function in "$@"; do
            "$function" || grep -q '^FAILED' "$RESULTS" || record FAILED 0 "$function"
        done
    ) </dev/null &
    set +m
    LANES+=($!)
}

# low_priority_lane FUNCTION...: a lane that only uses idle CPU time. It lets compilers and the simulation, which
# are not timing-sensitive, run alongside tests that are.
low_priority_lane() {
    lane lower_priority "$@"
}

lower_priority() {
    renice -n 19 -p "$BASHPID" >/dev/null
}

# Waits for the most recently started lane.
await_lane() {
    wait "${LANES[-1]}" || record FAILED 0 'a lane exited before finishing its steps'
    unset 'LANES[-1]'
}

await_lanes() {
    while ((${#LANES[@]} > 0)); do await_lane; done
}

# Terminates the running lanes and their children when this script exits.
stop_lanes() {
    local group
    for group in "${LANES[@]}"; do kill -TERM -- "-$group" 2>/dev/null || true; done
    for group in "${LANES[@]}"; do wait "$group" 2>/dev/null || true; done
    rm -rf "${TEMP_DIRS[@]}"
}
trap stop_lanes EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# print_summary [ADVICE]: lists the failed steps and prints the totals. Fails if any step failed. If SUITE_RESULTS
# is set, appends RESULTS to that file.
print_summary() {
    await_lanes
    cat "$RESULTS" >>"${SUITE_RESULTS:-/dev/null}"
    awk -F '\t' -v advice="${1-}" -v seconds="$SECONDS" '
        $1 == "ok" { passed++; next }
        { printf "%s%-6s %5ss  %s\n", failed++ ? "" : "\n", $1, $2, $3 }
        END {
            printf "\nThis took %d min %d s.%s\n", seconds / 60, seconds % 60, advice ? " " advice : ""
            printf "\n%d passed, %d failed\n", passed, failed
            exit failed || !passed
        }' "$RESULTS"
}
