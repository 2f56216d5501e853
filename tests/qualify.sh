#!/usr/bin/env bash
# Tests that scripts/qualify.py resumes, in a small checkout whose parts do what the files in `outcomes` say.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

record=docs/releases/1.0.0-tests.md
mkdir -p .ci docs/releases outcomes scripts src/log
cp "$ROOT"/scripts/{qualify.py,lib.sh,memory.sh,steps.sh} scripts
printf '[workspace.package]\nversion = "1.0.0"\n' >Cargo.toml
printf 'fn serve() {}\n' >src/lib.rs
printf '%s\n' 'Before.' '<!-- begin: written by `./test.sh release` -->' '<!-- end -->' 'After.' >"$record"
install /dev/stdin test.sh <<'END'
#!/usr/bin/env bash
source scripts/lib.sh && source scripts/steps.sh
echo "$1" >>ran && echo "${RANDOM_SEED-} $RELEASE_BINARY" >"$1.settings"
outcome=$(cat "outcomes/$1" 2>/dev/null || echo true) driver=$PPID
body() { step 'a step' eval "$outcome"; }
lane body
print_summary
END
printf '#!/bin/sh\nexec ./test.sh ci\n' | install /dev/stdin .ci/run
install /dev/null server

build_server() {
    echo "kvorum-sources=$(scripts/qualify.py --sources)" >server
}
build_server

# expect_run CODE PARTS [PART...]: runs the release tests, and checks the exit code and which parts ran.
expect_run() {
    local code=0
    : >ran
    scripts/qualify.py server 'ci torture size soak' "${@:3}" >said 2>&1 || code=$?
    [[ $code == "$1" && $(xargs <ran) == "$2" ]] || die "expected $1 after '$2', got $code after '$(xargs <ran)': $(<said)"
}

expect_record() {
    grep -qE "$1" "$record" || die "the record does not match '$1': $(<"$record")"
}

# It goes on after a failure and a skip. An interruption keeps the results so far, and is no failure.
echo 'false' >outcomes/torture
echo 'skip_all size "no | cgroup for $ROOT/a or $HOME/b"' >outcomes/size
echo 'kill -TERM $driver; sleep 600' >outcomes/soak
expect_run 143 'ci torture size soak'
expect_record '^\*\*Of 4 parts, 1 passed, 1 failed, 1 were skipped and 1 have yet to run'
expect_record '^\| `torture` \| Failed \| 1 \| [0-9]+ \| .*failed: a step \| `[0-9a-f]{12}` '
expect_record '^\| `size` \| Skipped \| 0 \| .*skipped: size: no / cgroup for a or ~/b \|'
expect_record '^\| `soak` \| Not run \| 0 \|'
first_settings=$(<torture.settings)
[[ $first_settings == [0-9]*/server && $(<ci.settings) != *server ]] || die "wrong settings: $(cat ./*.settings)"

# Only what has not passed runs again, with the same seed. The failures add up, and stay when the part passes.
rm outcomes/soak
expect_run 1 'torture size soak'
echo 'skip_all torture "no root"' >outcomes/torture
expect_run 1 'torture size'
expect_record '^\| `torture` \| Failed \| 2 \|'
echo 'skip "a step" "no root"' >outcomes/torture
expect_run 1 'torture size'
expect_record '^\| `torture` \| Failed \| 2 \|'
echo 'echo "seed 7: 1200 operations, 0 unknown"; echo "seed 8: 34 operations, 0 unknown"' >outcomes/torture
expect_run 0 'torture size'
expect_record '^\| `torture` \| Passed \| 2 \| [0-9]+ \| 1 passed, 0 failed, 0 skipped; 1,234 operations \|'
[[ $(<torture.settings) == "$first_settings" ]] || die "the seed changed from $first_settings to $(<torture.settings)"
[[ $(sed -n '1p;$p' "$record" | xargs) == 'Before. After.' ]] || die "the text around the table changed: $(<"$record")"

# A part that is named runs again. It can pass if it skips a test that has not failed, as the totals show.
echo 'false' >outcomes/soak
expect_run 1 'soak' soak
echo 'skip disks "no root"' >outcomes/soak
expect_run 0 'soak' soak
expect_record '^\*\*Of 4 parts, 3 passed \(1 with skips\), 0 failed, 1 were'

# The manual and the tests make nothing stale, but the server's source does.
echo 'A page.' >docs/page.md
echo 'fn one() {}' >src/log/tests.rs
printf '\n#[cfg(test)]\nmod tests {\n    fn two() {}\n}\n' >>src/lib.rs
expect_run 0 'size'
echo 'fn append() {}' >src/log/mod.rs
expect_run 1 ''
grep -q 'rebuild it' said || die "a binary from other sources was not rejected: $(<said)"
build_server
expect_run 1 'soak' soak
expect_record '^\| `torture` \| Not run \| 2 \|'
expect_run 0 'ci torture size'

# A part that ends without a summary has failed, whatever its exit code.
printf '#!/bin/sh\necho ci >>ran\n' | install /dev/stdin .ci/run
expect_run 1 'ci' ci
expect_record '^\| `ci` \| Failed \| 1 \|'

# The results of a binary from unknown sources do not count for a release.
: >server
expect_run 1 'ci torture size soak'
build_server
expect_run 1 'ci torture size soak'
