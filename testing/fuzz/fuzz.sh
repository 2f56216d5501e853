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
# The fuzzer's instrumentation is unstable. Enable it on the default toolchain, because a nightly one may be too old.
export RUSTC_BOOTSTRAP=1

if ((${#TARGETS[@]} == 0)); then
    listed=$(cargo fuzz list --fuzz-dir .)
    mapfile -t TARGETS <<<"$listed"
    cargo fuzz build --fuzz-dir .
else
    for target in "${TARGETS[@]}"; do cargo fuzz build --fuzz-dir . "$target"; done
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
    cargo fuzz run --fuzz-dir . "$target" "${corpus_dirs[@]}" -- "${options[@]}" || FAILED+=("$target")
done
((${#FAILED[@]} == 0)) || { echo "failed: ${FAILED[*]}" >&2; exit 1; }
