#!/usr/bin/env bash
# Tests scripts/lint.sh in a scratch repository: each check fails on a fault in a new file, and passes the same fault
# in an exempt one.

# shellcheck disable=SC2016  # the contents of other scripts
set -euo pipefail

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib/lib.sh"
require_cargo

# Share the installed tools, but not the target directories, which another checkout would clean.
export XDG_CACHE_HOME=$WORK/cache
mkdir -p "$CACHE_DIR/lint" "$XDG_CACHE_HOME/kvorum"
ln -s "$CACHE_DIR/lint" "$XDG_CACHE_HOME/kvorum"

EXEMPT=scripts/lint/exempt.txt
# In a Git hook, these would redirect the commands below to the real repository.
unset "${!GIT_@}"

# write FILE LINE...
write() {
    mkdir -p "$(dirname "$1")"
    printf '%s\n' "${@:2}" >"$1"
}

commit() {
    git add --all
    git -c user.name=test -c user.email=test@example.org -c commit.gpgsign=false commit --quiet --message files
}

# plant_faults DIR: writes a file in each language, with a fault for each of its checks.
plant_faults() {
    write "$1/fault.sh" '#!/bin/bash' 'export GREETING=hello' 'echo $1'
    write "$1/fault.py" 'import os' 'def double(number):' '    return 2 * number'
    write "$1/fault.mjs" 'export const value = missing;'
    write "$1/fault.ts" 'export const text: string = 1;' 'export const anything: any = 1;'
}

# plant_rust_fault FILE: the main workspace denies `unwrap`, and Clippy's defaults allow it.
plant_rust_fault() {
    write "$1" '//! A fault.' '/// Parses.' 'pub fn parse(text: &str) -> u8 { text.parse().unwrap() }'
}

create_repository() {
    local name
    git init --quiet "$WORK/repository"
    cd "$WORK/repository"
    (cd "$ROOT" && cp -R --parents Cargo.toml scripts/{lib.sh,memory.sh,lint.sh,lint} tests/lib/lib.sh "$OLDPWD")
    write .gitignore /scripts /tests/lib /Cargo.toml /ignored

    plant_faults old
    for name in simulation fuzz; do
        write "testing/$name/Cargo.toml" '[package]' "name = \"$name\"" 'edition = "2024"' '[workspace]'
        plant_rust_fault "testing/$name/src/lib.rs"
        cargo generate-lockfile --quiet --offline --manifest-path "testing/$name/Cargo.toml"
    done
    echo '#[cfg(test)] compile_error!("like the tests of the server");' >>testing/fuzz/src/lib.rs
    write testing/fuzz/src/main.rs '//! A target.' 'fn main() {}'
    commit
    write "$EXEMPT" "$(git rev-parse HEAD)" old/fault.{sh,py,mjs,ts} testing/{simulation,fuzz}/src/lib.rs \
        testing/fuzz/src/main.rs
}

# in_copy FUNCTION: runs a test in its own copy of the repository.
in_copy() {
    cd "$(mktemp -d)"
    cp -R "$WORK/repository/." .
    "$1"
}

# expect_failed CHECKS [ARGUMENT...]: runs the script, and checks which checks fail, in the form "Ruff,mypy".
expect_failed() {
    local code=0 failed
    : >"$WORK/results"
    PART_RESULTS=$WORK/results scripts/lint.sh "${@:2}" >"$WORK/output" 2>&1 || code=$?
    cat "$WORK/output"

    failed=$(awk -F '\t' '$1 != "ok" { printf "%s%s", (count++ ? "," : ""), $3 }' "$WORK/results")
    [[ $failed == "$1" ]] || fail_part "expected '$1' to fail, but '$failed' did"
    if [[ -n $1 ]]; then ((code == 1)); else ((code == 0)); fi
}

expect_pass() {
    expect_failed '' "$@"
}

# expect_rejected_list PATTERN
expect_rejected_list() {
    not scripts/lint.sh 2>"$WORK/output"
    reported "$EXEMPT: $1"
}

reported() {
    grep -q -- "$1" "$WORK/output"
}

# ---- the checks ----

faults_in_new_files() {
    plant_faults 'new files'
    write 'new files/shell' '#!/bin/sh' 'echo $1'
    write 'new files/python' '#!/usr/bin/env python3' 'import os' 'number: int = ""'
    write 'new files/node' '#!/usr/bin/env node' 'missing();'
    write console/page.js 'process.exit();'
    write tests/node.cjs 'document.close();'

    expect_failed ShellCheck,Ruff,mypy,ESLint,tsc
    reported 'new files/fault.sh:3:.*SC2086'
    reported 'new files/shell:2:.*SC2086'
    reported 'new files/fault.py:1:.*F401'
    reported 'new files/python:2:.*F401'
    reported 'new files/fault.py:2:.*no-untyped-def'
    reported 'new files/python:3:.*assignment'
    reported "1:22 .*'missing' is not defined"
    reported "2:1 .*'missing' is not defined"
    reported "'process' is not defined"
    reported "'document' is not defined"
    reported 'no-explicit-any'
    reported 'new files/fault.ts(1,.*TS2322'
    not reported old/
}

faults_in_tests() {
    plant_faults tests/new
    commit
    expect_failed ShellCheck,Ruff,ESLint
}

imports_of_exempt_files() {
    write old/user.sh '#!/bin/bash' '# shellcheck source=old/fault.sh' 'source old/fault.sh' 'echo "$GREETING"'
    write old/user.py 'from fault import double' 'def four() -> int:' '    return double(2)'
    write other/user.py 'NAME = "the same as that of another script"'
    write old/user.mjs 'import { value } from "./fault.mjs";' 'process.exit(value);'
    write old/user.ts 'import { text } from "./fault.ts";' 'process.exit(text.length);'
    write console/page.js 'document.close();'
    plant_faults ignored
    expect_pass
}

# mypy first sees the faulty file as an import, whose errors it does not report.
fault_in_an_imported_file() {
    write new/a.py 'import b' 'print(b.number)'
    write new/b.py 'number: int = ""'
    expect_failed mypy mypy
    reported 'new/b.py:1:.*assignment'
}

clippy() {
    local name
    expect_pass clippy
    [[ ! -e $XDG_CACHE_HOME/kvorum/simulation && ! -e $XDG_CACHE_HOME/kvorum/fuzz ]]

    for name in simulation fuzz; do
        write "testing/$name/src/new.rs" '//! No fault.'
        echo 'pub mod new;' >>"testing/$name/src/lib.rs"
    done
    expect_pass clippy

    plant_rust_fault testing/simulation/tests/new.rs
    plant_rust_fault testing/fuzz/src/new.rs
    expect_failed 'simulation,fuzz targets' clippy
    reported '--> src/new.rs:3'
    reported '--> tests/new.rs:3'
    not reported src/lib.rs

    # If an exempt file does not compile, the new ones were not checked.
    write testing/fuzz/src/new.rs '//! No fault.'
    rm testing/simulation/tests/new.rs
    echo 'compile_error!("the cause");' >>testing/fuzz/src/lib.rs
    expect_failed 'fuzz targets' clippy
    reported 'error: the cause'
}

# ---- the list ----

moved_files() {
    git mv old 'moved files'
    expect_rejected_list 'old/fault.sh does not exist.*`old/fault.sh -> NEW_PATH`'

    sed -i 's|^old/\(.*\)|& -> moved files/\1|' "$EXEMPT"
    commit
    write 'moved files/fault.sh' '#!/bin/sh' 'rewritten $2'
    expect_pass

    # The exemption has left the old path.
    write old/fault.sh '#!/bin/sh' 'echo $1'
    expect_failed ShellCheck shellcheck
}

additions_to_the_list() {
    cp old/fault.sh copy.sh
    commit
    echo copy.sh >>"$EXEMPT"
    expect_rejected_list 'copy.sh is not in commit'

    sed -i 's|^copy.sh|old/fault.sh -> &|' "$EXEMPT"
    expect_rejected_list 'old/fault.sh is listed more than once'
}

without_history() {
    write new.sh '#!/bin/sh' 'echo $1'
    commit
    git clone --quiet --depth 1 "file://$PWD" "$WORK/shallow"
    cp -R --parents scripts tests/lib "$WORK/shallow"
    cd "$WORK/shallow"
    plant_faults ignored

    expect_only_new_file
    rm -rf .git
    expect_only_new_file
}

expect_only_new_file() {
    expect_failed ShellCheck shellcheck
    reported 'new.sh:2:.*SC2086'
    not reported fault.sh
}

create_repository
part 'each check fails on a new file' in_copy faults_in_new_files
part 'tests are linted, but their types are not checked' in_copy faults_in_tests
part 'exempt and ignored files pass, also when imported' in_copy imports_of_exempt_files
part 'mypy checks a new file that another imports' in_copy fault_in_an_imported_file
part 'Clippy runs only for new files, and reports only those' in_copy clippy
part 'moved files stay exempt' in_copy moved_files
part 'the list cannot grow' in_copy additions_to_the_list
part 'a shallow clone and a source archive work' in_copy without_history
