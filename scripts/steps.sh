# shellcheck shell=bash
# Runs test steps in parallel lanes and collects their results. Source this file; don't run it.
#
# Each step prints a line when it starts and when it finishes. Its output is buffered and shown only on failure, so
# that the output of concurrent steps does not interleave. No step is retried.

STEPS_WORK=$(mktemp -d)
# One line per finished step: verdict, seconds, name.
RESULTS=$STEPS_WORK/results
# The name and message of each failure, for the summary.
FAILURES=$STEPS_WORK/failures
# One line per test that could not run, with the reason.
SKIPS=$STEPS_WORK/skips
touch "$RESULTS" "$FAILURES" "$SKIPS"
# Directories to remove on exit.
TEMP_DIRS=("$STEPS_WORK")
# The process groups of the running lanes.
LANES=()
# The timeout of a step in seconds. It is there to end a hang, so it is several times what a step needs.
STEP_TIMEOUT=${STEP_TIMEOUT:-1200}
# The seconds that a terminated step gets to clean up. The etcd scripts wait up to 30 for their own children.
STOP_TIMEOUT=45

# record ok|FAILED SECONDS NAME
record() {
    printf '%s\t%s\t%s\n' "$@" >>"$RESULTS"
    printf '%-6s %5ss  %s\n' "$@" >&2
}

# record_failure SECONDS NAME MESSAGE
record_failure() {
    record FAILED "$1" "$2"
    printf '\nFAILED  %s\n%s\n' "$2" "$(sed 's/^/    /' <<<"$3")" >>"$FAILURES"
}

has_failed() {
    grep -q '^FAILED' "$RESULTS"
}

# explain LOG [PART]: prints the cause of a failure. That is each failed Rust test with its panic message, each
# test executable that crashed, and each compiler error; or else the start of the part's output, or the end of the log.
explain() {
    awk -v heading="---- ${2-}" '
        function add(text) { found = found text "\n" }
        $0 == heading { in_part = 1; next }
        in_part && /^(ok|FAILED) +[0-9]+s  / { in_part = 0 }
        in_part && part_lines++ < 20 { part = part $0 "\n" }
        /^---- .* stdout ----$/ { add($2); test = 1; next }
        test && /^(thread .* panicked at|Error: |note: test did not panic)/ { test = 0; left = 12 }
        /^(stack backtrace:|note: run with `RUST_BACKTRACE|failures:$)/ { left = 0 }
        left > 0 && NF { left--; add("    " substr($0, 1, 500)) }
        /^crashed: / { add($0); for (line = NR - 5; line < NR; line++) if (line > 0) add("    " last[line % 20]) }
        /^ +--> / && previous ~ /^error/ { add(previous); add($0) }
        { previous = $0; last[NR % 20] = $0 }
        END {
            if (!found) found = part
            if (!found) for (line = NR > 20 ? NR - 19 : 1; line <= NR; line++) add(last[line % 20])
            printf "%s", found
        }' "$1"
}

# run_with_timeout LOG COMMAND...: runs a command in its own process group, and stops that group if the lane is
# terminated or STEP_TIMEOUT expires. In the latter case it creates LOG.timeout.
run_with_timeout() {
    local group watchdog exit_code=0
    set -m
    # A trap runs only after the current command has exited, which gives that command time to clean up.
    (
        trap 'exit 143' TERM
        "${@:2}"
    ) >"$1" 2>&1 &
    group=$!
    (sleep "$STEP_TIMEOUT" && touch "$1.timeout" && stop_group "$group") >/dev/null 2>&1 &
    watchdog=$!
    set +m
    {
        [[ -n ${terminated-} ]] || wait "$group" || exit_code=$?
        [[ -z ${terminated-} ]] || stop_group "$group"
        if [[ -e $1.timeout ]]; then exit_code=124; else kill -KILL -- "-$watchdog"; fi
        wait "$watchdog"
    } 2>/dev/null
    return "$exit_code"
}

# stop_group GROUP: terminates a process group, and kills what is left of it after STOP_TIMEOUT.
stop_group() {
    local end=$((SECONDS + STOP_TIMEOUT))
    kill -TERM -- "-$1"
    while ((SECONDS < end)) && kill -0 -- "-$1"; do sleep 0.1; done
    kill -KILL -- "-$1"
}

# step NAME COMMAND...: runs a command and fails if it does. Call it in a lane. A command with several parts writes
# one line per part to the file named by PARTS, in the format of RESULTS; those lines then replace the step's own
# result. If SHOW_WARNINGS is set, the warnings of a command that succeeds are shown.
#
# A command lists the tests that it cannot run in the file named by SKIPPED_TESTS, and exits with 77 if that was all
# of them; see `skip` in lib.sh.
step() {
    local name=$1 started=$SECONDS exit_code=0 verdict seconds part log PARTS
    shift
    log=$(mktemp "$STEPS_WORK/log.XXXXXX")
    PARTS=$log.parts
    local -x SKIPPED_TESTS=$log.skipped
    touch "$PARTS" "$SKIPPED_TESTS"
    printf '%-13s  %s\n' start "$name" >&2
    run_with_timeout "$log" "$@" || exit_code=$?
    [[ -z ${terminated-} ]] || exit 143
    cat "$SKIPPED_TESTS" >>"$SKIPS"
    if ((exit_code == 77)) && [[ -s $SKIPPED_TESTS && ! -s $PARTS ]]; then
        printf '%-13s  %s\n' skipped "$name" >&2
        return 0
    fi
    if ((exit_code != 0)) || [[ -n ${VERBOSE-} ]]; then
        printf -- '---- %s\n%s\n' "$name" "$(<"$log")" >&2
    elif [[ -n ${SHOW_WARNINGS-} ]]; then
        sed -n '/^warning: /p' "$log" >&2
    fi
    while IFS=$'\t' read -r verdict seconds part; do
        if [[ $verdict == ok ]]; then
            record ok "$seconds" "$name: $part"
        else
            record_failure "$seconds" "$name: $part" "$(explain "$log" "$part")"
        fi
    done <"$PARTS"
    seconds=$((SECONDS - started))
    if [[ -e $log.timeout ]]; then
        record_failure "$seconds" "$name" "timed out after $STEP_TIMEOUT s; on a slow machine, raise STEP_TIMEOUT
$(explain "$log")"
    elif ((exit_code != 0)); then
        # The command may fail without reporting a failed part, which must still count as a failure.
        grep -q '^FAILED' "$PARTS" || record_failure "$seconds" "$name" "$(explain "$log")"
    elif [[ ! -s $PARTS ]]; then
        record ok "$seconds" "$name"
    fi
    ((exit_code == 0))
}

# long_step NAME COMMAND...: a step with a longer timeout, for builds and for whole third-party suites.
long_step() {
    STEP_TIMEOUT=$((3 * STEP_TIMEOUT)) step "$@"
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
            "$function" || has_failed || record_failure 0 "$function" 'it failed outside of a step'
        done
    ) </dev/null &
    set +m
    LANES+=($!)
}

# Makes the rest of a lane yield the CPU to the other lanes. A lower priority still would starve it, and leave its
# work to run alone at the end.
lower_priority() {
    renice -n 5 -p "$BASHPID" >/dev/null
}

# Waits for the most recently started lane.
await_lane() {
    wait "${LANES[-1]}" || record_failure 0 'a lane' 'it exited before finishing its steps'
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

# print_summary [ADVICE]: waits for all lanes, then prints the skips, failures and totals. Fails if any step failed.
print_summary() {
    local passed failed skipped
    await_lanes
    passed=$(grep -c '^ok' "$RESULTS") || true
    failed=$(grep -vc '^ok' "$RESULTS") || true
    skipped=$(wc -l <"$SKIPS")
    printf '\nThis took %d min %d s.%s\n' $((SECONDS / 60)) $((SECONDS % 60)) "${1:+ $1}"
    sed -e 's/^/SKIPPED  /' -e '1s/^/\n/' "$SKIPS"
    cat "$FAILURES"
    printf '\n%d passed, %d failed, %d skipped\n' "$passed" "$failed" "$skipped"
    ((passed + skipped > 0 && failed == 0))
}
