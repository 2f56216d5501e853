#!/usr/bin/env bash
# Tests `part` and the node functions of lib.sh, on which the verdict of the test scripts depends.

# shellcheck disable=SC2016  # expanded by the scripts under test
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# expect CODE RESULTS OUTPUT BODY: runs BODY as a test script. Checks its exit code, its results in the form
# "ok one,FAILED two", and that its output matches the glob.
expect() {
    local output results code=0
    printf 'set -euo pipefail; source %q\n%s\n' "$ROOT/tests/lib/lib.sh" "$4" >script.sh
    : >results
    output=$(PART_RESULTS=$work/results bash script.sh 2>&1) || code=$?
    results=$(awk -F '\t' '{ printf "%s%s %s", (NR > 1 ? "," : ""), $1, $3 }' results)
    # shellcheck disable=SC2053  # it is a pattern
    [[ $code == "$1" && $results == "$2" && $output == $3 ]] ||
        die "'$4' exited with $code and '$results', expected $1, '$2' and $3: $output"
    [[ ! -e reached ]] || die "'$4' continued after a failure"
}

# A part that passes shows no output.
expect 0 'ok one' 'ok * one' 'part one echo quiet'

# Any failing command ends its part, and later parts still run.
for failure in false 'false | cat' 'value=$(false)' 'value=$(false; true)' '(false; true)' '[[ a == b ]]' '((0))' \
    'not true' 'true && false' 'false || fail_part cause' 'eval "false; true"' 'no-such-command' 'nested' \
    'for _ in 1 2; do nested; done' 'run_interruptible nested' 'DEADLINE=0 until_true never false'; do
    expect 1 'FAILED one,ok two' '*---- one*before*failed in body*' "nested() { false; touch reached; }
        body() { echo before; $failure; touch reached; }
        part one body; part two true"
done
expect 1 'FAILED one' '*script.sh:3: failed in body: test a = b*' $'body() {\n    test a = b\n    true\n}; part one body'
expect 1 'FAILED one' '*' 'body() { false && true; }; part one body'
expect 1 'FAILED one' '*' 'part one false'

# A failure that the part handles is not one.
expect 0 'ok one' '*' 'body() { false || true; if false; then :; fi; not false; value=$(false) || true; }; part one body'

# A part leaves its variables and processes to later parts, and the shell's options as they were.
expect 0 'ok one,ok two' '*' 'first() { VALUE=1; start_node node 1 sleep 600; }
    second() { ((VALUE == 1)); not has_exited "${NODE_PIDS[node-1]}"; kill_node node 1; }
    part one first; part two second'
expect 1 'ok one' '*' 'part one true; false; touch reached'

# A part that ends the script fails, and its output is shown.
expect 1 'FAILED one' '*---- one*the cause*' 'part one die the cause; touch reached'
expect 1 'FAILED one' '*' 'part one exit 0'
expect 1 'FAILED one' '*unbound variable*' 'body() { echo "$UNSET"; }; part one body
    touch reached'
expect 1 'FAILED one' '*syntax error*' 'body() { echo $((1 +)); }; part one body
    part two touch reached'
expect 143 'FAILED one' '*' 'part one kill -TERM $$'

# A part in the background fails the script too.
expect 1 'FAILED one' '*' 'body() { false; touch reached; }; spawn_group part one body; wait_groups'

# Bash would ignore the failures of these parts.
for call in 'part one true || true' 'if part one true; then :; fi' '! part one true' 'all() { part one true; }; all && :'; do
    expect 1 '' '*inside a condition*' "$call"
done

expect 1 'FAILED one,ok two' '*' 'part one false; not part_passed || touch reached; part two true; part_passed || touch reached'
expect 1 'ok one,FAILED two,FAILED three (not reached)' '*' \
    'PARTS_DEPEND=1; part one true; part two false; part three touch reached'

# A node must exit successfully on SIGTERM, and does not outlive its script.
expect 1 'FAILED one' '*node-1 exited with 143*' 'start_node node 1 sleep 600
    until_true "it runs" grep -qx sleep "/proc/$!/comm"; part one stop_node node 1'
expect 0 '' '' 'start_node node 1 sleep 600; echo $! >pid; exec 2>/dev/null'
if kill -0 "$(<pid)" 2>/dev/null; then die 'a node has outlived its script'; fi

say 'the library of the test scripts works'
