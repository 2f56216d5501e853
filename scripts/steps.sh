# shellcheck shell=bash
# Steps of the suite, and the lanes in which they run side by side. Sourced by test.sh, never run.
#
# Each step is a line on the terminal as it begins and ends. Its output is shown only if it fails, so
# that steps that run at the same time do not talk over each other.

STEPS_WORK=$(mktemp -d)
# A line for each step that has ended: verdict, seconds, name.
RESULTS=$STEPS_WORK/results
: >"$RESULTS"
# Folders that are removed at the end, however it comes.
TEMPORARY=("$STEPS_WORK")
# The process groups of the lanes that run.
LANES=()

# record ok|FAILED SECONDS NAME
record() {
    printf '%s\t%s\t%s\n' "$@" >>"$RESULTS"
    printf '%-6s %5ss  %s\n' "$@" >&2
}

# step NAME COMMAND...: fails if the command does. A command with several parts writes a line for
# each to the file that PARTS names, in the form of RESULTS, and these count instead.
step() {
    local name=$1 started=$SECONDS ended=0 verdict seconds part log PARTS
    shift
    log=$(mktemp "$STEPS_WORK/log.XXXXXX")
    PARTS=$log.parts
    : >"$PARTS"
    printf '%-13s  %s\n' begun "$name" >&2
    "$@" >"$log" 2>&1 || ended=$?
    [[ -z ${told_to_end-} ]] || exit 143
    if ((ended != 0)) || [[ -n ${VERBOSE-} ]]; then printf -- '---- %s\n%s\n' "$name" "$(<"$log")" >&2; fi
    while IFS=$'\t' read -r verdict seconds part; do record "$verdict" "$seconds" "$name: $part"; done <"$PARTS"
    # It may end badly without a part to blame, and must not pass then.
    if ((ended != 0)); then
        grep -q '^FAILED' "$PARTS" || record FAILED $((SECONDS - started)) "$name"
    elif [[ ! -s $PARTS ]]; then
        record ok $((SECONDS - started)) "$name"
    fi
    ((ended == 0))
}

# lane FUNCTION...: calls them one after the other, while this script goes on. One that fails does
# not hide the next, and fails the suite even if none of its steps is to blame.
lane() {
    # In a process group of its own, whose shell outlives the signal that ends its step.
    set -m
    (
        trap 'told_to_end=1' TERM
        # Nobody could answer: a process that asks the terminal from here is stopped for ever.
        export NO_QUESTIONS=1
        for function in "$@"; do
            "$function" || grep -q '^FAILED' "$RESULTS" || record FAILED 0 "$function"
        done
    ) </dev/null &
    set +m
    LANES+=($!)
}

# spare_lane FUNCTION...: a lane that gets the processor only while no other one wants it. It is for
# compilers and the simulation, which do not look at the clock, beside tests that do.
spare_lane() {
    lane give_way "$@"
}

give_way() {
    renice -n 19 -p "$BASHPID" >/dev/null
}

# Waits until the lane that was started last has ended.
await_lane() {
    wait "${LANES[-1]}" || record FAILED 0 'a lane of the suite ended before its steps'
    unset 'LANES[-1]'
}

await_lanes() {
    while ((${#LANES[@]} > 0)); do await_lane; done
}

# Ends the lanes, with all that they started, when this script is ended meanwhile.
end_lanes() {
    local group
    for group in "${LANES[@]}"; do kill -TERM -- "-$group" 2>/dev/null || true; done
    for group in "${LANES[@]}"; do wait "$group" 2>/dev/null || true; done
    rm -rf "${TEMPORARY[@]}"
}
trap end_lanes EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# conclude [ADVICE]: names the steps that failed once more, and counts. Fails if any did.
# SUITE_RESULTS may name a file that gets all lines of RESULTS.
conclude() {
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
