#!/usr/bin/env bash
# Lints the files that scripts/lint/exempt.txt does not list, tracked or not. It installs the pinned tools into the
# cache first if needed.
#
#   scripts/lint.sh            all checks that compile nothing
#   scripts/lint.sh CHECK...   some of them: shellcheck, ruff, mypy, eslint, tsc
#   scripts/lint.sh clippy     Clippy in the simulation and the fuzz targets, where they have new files
set -euo pipefail

# Read first, because the library clears Kvorum's variables.
SIMULATION_TARGET_DIR=${KVORUM_SIMULATION_TARGET_DIR-}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../tests/lib/lib.sh"

LINT=$ROOT/scripts/lint
PYTHON_TOOLS=$CACHE_DIR/lint/python-$({ cat "$LINT/requirements.txt" && python3 -VV; } | sha256sum | cut -c 1-16)
NODE_TOOLS=$CACHE_DIR/lint/node-$(cat "$LINT"/package*.json | sha256sum | cut -c 1-16)
SIMULATION_TARGET_DIR=$(absolute "${SIMULATION_TARGET_DIR:-$CACHE_DIR/simulation}")

# ---- installation ----

unpack_python_tools() {
    install_python && python3 -m venv "$1" &&
        "$1/bin/python" -m pip install --quiet --no-deps --requirement "$LINT/requirements.txt"
}

unpack_node_tools() {
    cp "$LINT"/package*.json "$1" && (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --loglevel error)
}

install_tools() {
    require_node
    once "$PYTHON_TOOLS" unpack_python_tools || die 'failed to install scripts/lint/requirements.txt'
    once "$NODE_TOOLS" unpack_node_tools || die 'failed to install scripts/lint/package-lock.json'

    # Node.js looks for packages beside the importing file, and nothing is installed in the working tree.
    cp "$LINT"/*.mjs "$WORK"
    ln -s "$NODE_TOOLS/node_modules" "$WORK"
}

# ---- files ----

is_test() {
    [[ /$1 =~ /tests/|/test_[^/]*$|[._]test\.[a-z]+$ ]]
}

# on_new [--no-tests] KINDS COMMAND...: runs a command with the new files of these kinds, unless there are none.
on_new() {
    local skips_tests='' kind file files=()
    if [[ $1 == --no-tests ]]; then skips_tests=1 && shift; fi

    while IFS= read -r -d '' kind && IFS= read -r -d '' file; do
        [[ " $1 " == *" $kind "* ]] || continue
        if [[ -n $skips_tests ]] && is_test "$file"; then continue; fi
        files+=("./$file")
    done <"$WORK/new-files"

    ((${#files[@]} > 0)) || return 0
    "${@:2}" "${files[@]}"
}

# ---- the checks ----

check_shellcheck() {
    # It reads sourced files for their definitions, and reports nothing in them.
    SHELLCHECK_OPTS='' part ShellCheck on_new shell \
        "$PYTHON_TOOLS/bin/shellcheck" --norc --external-sources --source-path SCRIPTDIR --format gcc
}

check_ruff() {
    part Ruff on_new python "$PYTHON_TOOLS/bin/ruff" check --config "$LINT/ruff.toml" --no-cache --output-format concise
}

check_mypy() {
    part mypy on_new --no-tests python run_mypy
}

# One file at a time, because mypy rejects two scripts of the same name.
run_mypy() {
    local file failed=0
    for file in "$@"; do
        "$PYTHON_TOOLS/bin/python" -m mypy --config-file "$LINT/mypy.ini" --cache-dir "$WORK/mypy" \
            --no-error-summary "$file" || failed=1
    done
    ((!failed))
}

check_eslint() {
    part ESLint on_new 'javascript typescript' \
        "$NODE_TOOLS/node_modules/.bin/eslint" --config "$WORK/eslint.config.mjs" --max-warnings 0
}

check_tsc() {
    part tsc on_new --no-tests typescript node "$WORK/tsc.mjs"
}

# The directories and profiles are those of simulate.sh and `./test.sh fuzz-build`, to share what they have built.
check_clippy() {
    require_cargo
    CARGO_TARGET_DIR=$SIMULATION_TARGET_DIR \
        part simulation on_new simulation run_clippy simulation '--release --all-targets'

    # Nothing is linked, so libFuzzer's C++ need not be compiled. The library includes files of the server, whose tests
    # do not compile there.
    CARGO_TARGET_DIR=$CACHE_DIR/fuzz CUSTOM_LIBFUZZER_PATH=/unused/libfuzzer.a \
        part 'fuzz targets' on_new fuzz run_clippy fuzz '--lib --bins'
}

# run_clippy WORKSPACE OPTIONS FILE...
run_clippy() (
    local files=("${@:3}") options levels
    read -ra options <<<"$2"
    python3 "$LINT/clippy.py" levels Cargo.toml >"$WORK/levels"
    mapfile -t levels <"$WORK/levels"

    cd "testing/$1"
    claim_target_dir "$CARGO_TARGET_DIR" "$PWD" || return
    # Without the cap, a denied lint in an exempt file would stop the build.
    cargo_within_memory clippy "${options[@]}" --locked --workspace --quiet --message-format json \
        -- "${levels[@]}" --cap-lints=warn | python3 "$LINT/clippy.py" report "${files[@]/#/$ROOT/}"
)

(($# > 0)) || set -- shellcheck ruff mypy eslint tsc
for check in "$@"; do
    declare -F "check_$check" >/dev/null ||
        die "unknown check $check; the checks are shellcheck, ruff, mypy, eslint, tsc and clippy"
done

cd "$ROOT"
command -v git >/dev/null || install_system_packages git
python3 "$LINT/new_files.py" >"$WORK/new-files"
[[ $* == clippy ]] || install_tools
for check in "$@"; do "check_$check"; done
