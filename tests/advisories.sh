#!/usr/bin/env bash
# Shows by a made-up database that scripts/advisories.py passes, warns and fails when it should.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export ADVISORIES=$work/copy
git init --quiet "$work/database"

# advise DATE CRATE PATCHED [LINE]: makes a copy of that date with one advisory, which may have a line more.
advise() {
    rm -rf "$work/database/crates"
    mkdir -p "$work/database/crates/$2"
    printf '```toml\n[advisory]\nid = "RUSTSEC-2001-0001"\npackage = "%s"\n%s\n[versions]\n%s\n```\n' \
        "$2" "${4-}" "patched = [\"$3\"]" >"$work/database/crates/$2/RUSTSEC-2001-0001.md"
    git -C "$work/database" add --all
    GIT_COMMITTER_DATE="$1 12:00 +0000" git -C "$work/database" \
        -c user.name=test -c user.email=test@example.org commit --quiet --message advisory
    scripts/advisories.py renew "file://$work/database"
}

# ends CODE PATTERN ARGUMENT...: the script ends with that code, and its words fit the pattern.
ends() {
    local said code=0
    said=$(scripts/advisories.py "${@:3}" 2>&1) || code=$?
    # shellcheck disable=SC2053  # it is a pattern
    [[ $code == "$1" && $said == $2 ]] ||
        { echo "${*:3} ended with $code, and not $1 and $2: $said" && exit 1; }
}

ends 1 '*there is no copy*' age
advise "$(date +%F)" ring '>= 0.1.0'
ends 0 '' age
ends 0 '*advisories ok*' check Cargo.toml
advise 2001-01-01 ring '>= 0.2.0'
ends 0 'warning: *2001-01-01*' age
ends 0 '*advisories ok*' check Cargo.toml
advise 2001-01-01 ring '>= 999.0.0'
ends 1 '*RUSTSEC-2001-0001*ring*' check Cargo.toml
# The fuzzer is in the lock of its own workspace alone.
advise 2001-01-01 libfuzzer-sys '>= 999.0.0' 'informational = "unsound"'
ends 1 '*RUSTSEC-2001-0001*libfuzzer-sys*' check
