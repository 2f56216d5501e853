#!/usr/bin/env bash
# Fuzzes Kvorum's parsers. See docs/design/fuzzing.md.
set -euo pipefail

usage() {
    cat <<'TEXT'
Usage: testing/fuzz/fuzz.sh [--seconds N] [--seed N] [TARGET...]

Builds and runs each fuzz target, or only those named, on one core for N seconds
[default: 60], with a random seed unless one is given. The corpus is kept in testing/fuzz/corpus
and reused by the next run. Failing inputs are saved in testing/fuzz/artifacts; the script runs
the remaining targets, then fails.
TEXT
}

SECONDS_EACH=60 SEED=0 TARGETS=()
while (($#)); do
    case $1 in
        -h | --help) usage; exit 0 ;;
        --seconds) SECONDS_EACH=${2:?--seconds needs a number}; shift 2 ;;
        --seed) SEED=${2:?--seed needs a number}; shift 2 ;;
        -*) usage >&2; exit 2 ;;
        *) TARGETS+=("$1"); shift ;;
    esac
done

cd "$(dirname "${BASH_SOURCE[0]}")"
command -v cargo-fuzz >/dev/null || { echo "cargo-fuzz is required: cargo install --locked cargo-fuzz" >&2; exit 1; }
# The fuzzer's instrumentation is unstable. Without a nightly toolchain, enable it on the default one.
CARGO=(cargo)
if rustup toolchain list 2>/dev/null | grep -q '^nightly'; then CARGO+=(+nightly); else export RUSTC_BOOTSTRAP=1; fi

if ((${#TARGETS[@]} == 0)); then
    listed=$("${CARGO[@]}" fuzz list --fuzz-dir .)
    mapfile -t TARGETS <<<"$listed"
    "${CARGO[@]}" fuzz build --fuzz-dir .
else
    for target in "${TARGETS[@]}"; do "${CARGO[@]}" fuzz build --fuzz-dir . "$target"; done
fi

FAILED=()
for target in "${TARGETS[@]}"; do
    mkdir -p "corpus/$target"
    corpus_dirs=("corpus/$target")
    [[ ! -d seeds/$target ]] || corpus_dirs+=("seeds/$target")
    options=(-max_total_time="$SECONDS_EACH" -seed="$SEED" -max_len=4096 -timeout=10 -rss_limit_mb=2048 -print_final_stats=1)
    # Targets with the same input format share a dictionary, named after the first word of the target name.
    [[ ! -f dictionaries/${target%%_*} ]] || options+=(-dict="dictionaries/${target%%_*}")
    echo "---- $target" >&2
    "${CARGO[@]}" fuzz run --fuzz-dir . "$target" "${corpus_dirs[@]}" -- "${options[@]}" || FAILED+=("$target")
done
((${#FAILED[@]} == 0)) || { echo "failed: ${FAILED[*]}" >&2; exit 1; }
