#!/usr/bin/env bash
# Builds the server with profile-guided optimization, and prints the binary's path. Its profile is PATH.profdata.
#
#   packaging/pgo.sh [PROFILE]   without PROFILE, records one by running benches/train.sh on an instrumented build
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

export RELEASE_BUILD=1

# build_stage NAME FLAGS: builds with a TOML list of further flags. --target keeps them away from build scripts.
build_stage() (
    CARGO_TARGET_DIR=$PGO/$1 build "${SERVER[@]}" --target "$HOST" --config "target.$HOST.rustflags=[$2]"
)

record_profile() {
    local profdata=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata}
    command -v "$profdata" >/dev/null || rustup component add llvm-tools >&2 || true
    command -v "$profdata" >/dev/null || die "$profdata is missing; set LLVM_PROFDATA to one of rustc's LLVM version"
    # The server ends with _exit (src/exit.rs), which skips the handler that writes the profile.
    cc -c -fPIC -x c -o "$PGO/exit.o" - <<<'int __llvm_profile_write_file(void); void __real__exit(int);
        void __wrap__exit(int code) { __llvm_profile_write_file(); __real__exit(code); }'
    # rustc keeps unused code when it instruments, but that refers to parts of RocksDB that scripts/rocksdb.sh omits.
    build_stage instrumented "'-Cprofile-generate', '-Clink-arg=-Wl,--gc-sections,--wrap=_exit', '-Clink-arg=$PGO/exit.o'"
    rm -rf "$PGO/raw"
    LLVM_PROFILE_FILE=$PGO/raw/%p.profraw "$ROOT/benches/train.sh" --binary "$PGO/instrumented/$HOST/release/kvorum"
    [[ -z $(find "$PGO/raw" -empty) ]] || die "a node wrote an empty profile to $PGO/raw; check that it ends with _exit"
    "$profdata" merge --output "$PGO/input.profdata" "$PGO/raw"
    rm -r "$PGO/raw"
}

[[ $# == 0 || -f $1 ]] || die "$1 is not a file; usage: packaging/pgo.sh [PROFILE]"
[[ ! -v RUSTFLAGS && ! -v CARGO_ENCODED_RUSTFLAGS ]] || die "unset RUSTFLAGS, which overrides the profile flags"
report_memory
install_system_packages binutils jq python3
require_cargo
HOST=$(rustc --print host-tuple) PGO=$CARGO_TARGET_DIR/pgo
mkdir -p "$PGO"
printf 'kvorum-sources=%s' "$("$ROOT/scripts/qualify.py" --sources)" >"$PGO/sources"
if (($#)); then cp "$1" "$PGO/input.profdata"; else record_profile; fi
build_stage optimized "'-Cprofile-use=$PGO/input.profdata'"
# `./test.sh release` checks by this section that it tests a binary of the checkout's sources.
objcopy --add-section ".kvorum.sources=$PGO/sources" "$PGO/optimized/$HOST/release/kvorum" "$PGO/kvorum"
mv "$PGO/input.profdata" "$PGO/kvorum.profdata"
printf '%s\n' "$PGO/kvorum"
