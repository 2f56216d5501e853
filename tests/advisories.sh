#!/usr/bin/env bash
# Uses a fake advisory database to test that scripts/advisories.py passes, warns and fails when it should.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export ADVISORIES=$work/copy
git init --quiet "$work/database"

# publish_advisory DATE CRATE PATCHED [LINE]: commits a database with that date and one advisory, optionally
# with an extra TOML line, and updates the local copy.
publish_advisory() {
    rm -rf "$work/database/crates"
    mkdir -p "$work/database/crates/$2"
    printf '```toml\n[advisory]\nid = "RUSTSEC-2001-0001"\npackage = "%s"\n%s\n[versions]\n%s\n```\n' \
        "$2" "${4-}" "patched = [\"$3\"]" >"$work/database/crates/$2/RUSTSEC-2001-0001.md"
    git -C "$work/database" add --all
    GIT_COMMITTER_DATE="$1 12:00 +0000" git -C "$work/database" \
        -c user.name=test -c user.email=test@example.org commit --quiet --message advisory
    scripts/advisories.py renew "file://$work/database"
}

# expect_exit CODE PATTERN ARGUMENT...: runs the script, and checks its exit code and that its output
# matches the glob.
expect_exit() {
    local output code=0
    output=$(scripts/advisories.py "${@:3}" 2>&1) || code=$?
    # shellcheck disable=SC2053  # it is a pattern
    [[ $code == "$1" && $output == $2 ]] ||
        { echo "${*:3} exited with $code, expected $1 and output matching $2: $output" && exit 1; }
}

expect_exit 1 '*there is no copy*' age
publish_advisory "$(date +%F)" ring '>= 0.1.0'
expect_exit 0 '' age
expect_exit 0 '*advisories ok*' check Cargo.toml
publish_advisory 2001-01-01 ring '>= 0.2.0'
expect_exit 0 'warning: *2001-01-01*' age
expect_exit 0 '*advisories ok*' check Cargo.toml
publish_advisory 2001-01-01 ring '>= 999.0.0'
expect_exit 1 '*RUSTSEC-2001-0001*ring*' check Cargo.toml
# libfuzzer-sys appears only in the fuzz workspace's lock file.
publish_advisory 2001-01-01 libfuzzer-sys '>= 999.0.0' 'informational = "unsound"'
expect_exit 1 '*RUSTSEC-2001-0001*libfuzzer-sys*' check
