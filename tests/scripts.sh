#!/usr/bin/env bash
# Tests the helpers on which the verdict of every other test depends: scripts/steps.sh, and the sharing of a target
# directory between checkouts in scripts/lib.sh. Also tests scripts/memory.sh, and the progress report and the fallback
# of run.sh.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"
require_cargo

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# expect_suite CODE PATTERN BODY: runs BODY in a lane, and checks the exit code and that the summary matches the glob.
expect_suite() {
    local summary code=0
    summary=$(bash -euo pipefail -c "source \"\$0/lib.sh\"; source \"\$0/steps.sh\"; body() { $3; }; lane body; print_summary" \
        "$ROOT/scripts" 2>progress) || code=$?
    # shellcheck disable=SC2053  # it is a pattern
    [[ $code == "$1" && $summary == $2 ]] || die "'$3' exited with $code, expected $1 and $2: $summary$(<progress)"
}

expect_suite 0 '*2 passed, 0 failed, 0 skipped' 'step one true; step two true'
expect_suite 1 '*0 passed, 0 failed, 0 skipped' 'true'
expect_suite 1 '*FAILED  body*1 passed, 1 failed, 0 skipped' 'step one true; false'
expect_suite 1 '*FAILED  one*the cause*1 passed, 1 failed, 0 skipped' 'step one sh -c "echo the cause; exit 1"; step two true'

# A step that skips all its tests has not passed, and one that gives no reason has failed.
expect_suite 0 '*SKIPPED  disks: no root*1 passed, 0 failed, 1 skipped' 'step one skip disks "no root"'
expect_suite 0 '*SKIPPED  disks: no root*0 passed, 0 failed, 1 skipped' 'step one skip_all disks "no root"'
expect_suite 1 '*0 passed, 1 failed, 0 skipped' 'step one exit 77'
{ cat "$ROOT/testing/test-support/src/skips.rs" && echo '#[test] fn disks() { skip("no root") }'; } >skips.rs
rustc --edition 2024 --test skips.rs
expect_suite 0 '*SKIPPED  disks: no root*1 passed, 0 failed, 1 skipped' 'step one ./skips --test-threads 1'

# A failed Rust test is named with its message, however much output follows.
printf '%s\n' '#[test] fn passes() {}' '#[test] fn breaks() { panic!("the message") }' >sample.rs
rustc --test sample.rs
expect_suite 1 '*FAILED  tests*breaks*sample.rs:2*the message*0 passed, 1 failed, 0 skipped' \
    'step tests sh -c "./sample; seq 100; exit 1"'

# A step that hangs fails even if it then exits cleanly. A child that ignores SIGTERM is killed, and so loses its lock.
printf '%s\n' 'trap "exit 0" TERM' '(trap "" TERM; exec flock lock sleep 600) &' 'wait' >hang.sh
expect_suite 1 '*FAILED  hang*timed out after 2 s*0 passed, 1 failed, 0 skipped' 'STEP_TIMEOUT=2 STOP_TIMEOUT=1 step hang sh hang.sh'
flock --wait 30 lock true || die 'a child of the step that timed out is still running'

# Two checkouts whose files are older than any build must each get their own code.
for checkout in first second; do
    mkdir -p "$checkout/src"
    printf '[package]\nname = "sample"\nedition = "2024"\n[workspace]\n' >"$checkout/Cargo.toml"
    printf 'fn main() { print!("%s") }\n' "$checkout" >"$checkout/src/main.rs"
    cargo generate-lockfile --quiet --offline --manifest-path "$checkout/Cargo.toml"
    touch -d 2001-01-01 "$checkout/src/main.rs"
done
for checkout in first second first; do
    ROOT=$work/$checkout claim_target_dir "$work/target" "$work/$checkout"
    ran=$(CARGO_TARGET_DIR=$work/target cargo run --quiet --release --offline --manifest-path "$checkout/Cargo.toml")
    [[ $ran == "$checkout" ]] || die "the $checkout checkout ran the code of the $ran"
done
ROOT=$work/first claim_target_dir "$work/target" "$work/first"
[[ -e target/release/sample ]] || die 'the same checkout lost its build'

# expect_progress FRESH COMPILED SECONDS TEXT: checks the report on a build of 300 crates.
expect_progress() {
    local crate
    for ((crate = 0; crate < $1 + $2; crate++)); do
        printf '{"reason":"compiler-artifact","package_id":"%d","target":{"kind":["%s"]},"fresh":%s}\n' \
            "$crate" custom-build false "$crate" lib "$( ((crate < $1)) && echo true)" "$crate" lib true
    done >messages
    build_progress messages 300 "$3" >report
    [[ $(<report) == "$4" ]] || die "expected '$4', got '$(<report)'"
}
expect_progress 290 2 30 ' 0:30  compiled 2 of 10 crates'
expect_progress 0 295 600 '10:00  compiled 295 of 300 crates'

# expect_limit MIB CGROUPS [FILE LIMIT]...: checks the limit on a machine with 8 GiB, and these files in /sys/fs/cgroup.
expect_limit() {
    local expected=$1 found
    rm -rf machine && mkdir -p machine/proc/self
    printf 'MemTotal:  8388608 kB\nMemAvailable:  1024 kB\n' >machine/proc/meminfo
    printf '%b\n' "$2" >machine/proc/self/cgroup
    while shift 2 && (($#)); do install -D /dev/stdin "machine/sys/fs/cgroup/$1" <<<"$2"; done
    found=$(memory_limit_mib machine)
    [[ $found == "$expected" ]] || die "expected a limit of $expected MiB, found $found"
}
expect_limit 8192 '0::/' memory.max max
expect_limit 3072 '0::/' memory.max $((3 << 30))
expect_limit 2048 '0::/a/b' a/memory.max $((2 << 30)) a/b/memory.max $((3 << 30))
expect_limit 8192 '0::/a' a/memory.max $((16 << 30)) b/memory.max $((1 << 30))
expect_limit 3072 '5:cpu:/b\n4:memory:/a\n0::/' memory/a/memory.limit_in_bytes $((3 << 30))
expect_limit 3072 '4:memory:/outside/the/container' memory/memory.limit_in_bytes $((3 << 30))

# expect_build MIB PATTERN BODY: runs BODY on 8 cores with a Cargo that only prints, and matches its output.
expect_build() {
    local said
    said=$(
        unset CARGO_BUILD_JOBS
        nproc() { echo 8; }
        cargo() { echo "$CARGO_BUILD_JOBS jobs: $*"; }
        BUILD_MEMORY_MIB=$1 UNOPTIMIZED=(kvorum-bin)
        eval "$3" 2>&1 || echo "exit $?"
    )
    # shellcheck disable=SC2053  # it is a pattern
    [[ $said == $2 ]] || die "with $1 MiB, '$3' printed '$said', expected '$2'"
}
expect_build 3584 '1 jobs: build --config *kvorum.codegen-units=16' 'cargo_within_memory build'
expect_build 3584 '1 jobs: test --config *kvorum.codegen-units=16 --release*' 'unoptimized test'
expect_build 3584 '1 jobs: build' 'RELEASE_BUILD=1 cargo_within_memory build'
expect_build 8192 '4 jobs: build' 'cargo_within_memory build'
expect_build 65536 '8 jobs: build' 'cargo_within_memory build'
expect_build 2048 'warning: this build needs 3584 MiB*' report_memory
expect_build 4096 'warning: this build needs 5120 MiB*' 'RELEASE_BUILD=1 report_memory'
expect_build 8192 '' report_memory

# A real Cargo whose compiler is killed gets an explanation, and another failure does not.
printf '#!/bin/sh\ncase "$*" in *main.rs*) kill -KILL $$ ;; esac\nexec "$@"\n' >killed.sh
chmod +x killed.sh
expect_build 8192 '*error: the compiler was killed*BUILD_MEMORY_MIB=3584*exit 101' \
    'RUSTC_WRAPPER=$work/killed.sh explain_kills command cargo check --offline --manifest-path first/Cargo.toml --target-dir killed'
expect_build 8192 'exit 1' 'explain_kills false'

# Without apt, run.sh needs only Cargo and the utilities that macOS has too.
mkdir bin
link_programs bin dirname getconf grep mktemp rm tee uname
printf '#!/bin/sh\necho "cargo $* ${ROCKSDB_LIB_DIR-}" >&2\n' >bin/cargo
chmod +x bin/cargo
built=$(env -i BUILD_MEMORY_MIB=8192 HOME="$work" PATH="$work/bin" "$BASH" "$ROOT/run.sh" build 2>said)
[[ $built == "$work/.cache/kvorum/target/release/kvorum" && $(<said) == *untested*"cargo build ${SERVER[*]} " ]] ||
    die "the fallback printed $built: $(<said)"
