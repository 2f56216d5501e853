#!/bin/sh
# Links for arm64, on such a machine or another one. Rust uses GNU's linker there, which reads each library once.
# RocksDB comes after the compression libraries that it needs, so all of them are read as one group.
if [ "$(uname -m)" = aarch64 ]; then compiler=cc; else compiler=aarch64-linux-gnu-gcc; fi
exec "$compiler" -Wl,--start-group "$@" -Wl,--end-group
