#!/bin/sh
# Linker wrapper for arm64, native or cross. Rust uses GNU ld there, which scans each library only once. RocksDB is
# listed after the compression libraries it depends on, so all libraries are linked as one group.
if [ "$(uname -m)" = aarch64 ]; then compiler=cc; else compiler=aarch64-linux-gnu-gcc; fi
exec "$compiler" -Wl,--start-group "$@" -Wl,--end-group
