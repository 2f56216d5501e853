#!/usr/bin/env bash
# conda-forge's RocksDB 11.8.1 computes CRC-32C in software, even on CPUs that have an instruction for it.
#
# Expected: a portable build detects CPU features at run time. Seen: RocksDB decides at compile time, and
# the package targets baseline x86-64. Its info log says
#
#   Fast CRC32 supported: Not supported on x86
#
# on a CPU with SSE 4.2. Every WAL and MANIFEST record uses this checksum.
#
# For users: check for that line in the info log of any prebuilt RocksDB. This script requires micromamba.
set -euo pipefail

grep -qw sse4_2 /proc/cpuinfo || { echo 'this script requires an x86-64 CPU with SSE 4.2' && exit 2; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge 'rocksdb=11.8.1=h5280e37_1_default' >/dev/null
python3 - "$work/env/lib/librocksdb.so" "$work/db" <<'PYTHON'
import sys
from ctypes import CDLL, byref, c_char_p, c_void_p

rocksdb = CDLL(sys.argv[1])
rocksdb.rocksdb_options_create.restype = rocksdb.rocksdb_open.restype = c_void_p
options, error = c_void_p(rocksdb.rocksdb_options_create()), c_char_p()
rocksdb.rocksdb_options_set_create_if_missing(options, 1)
database = rocksdb.rocksdb_open(options, sys.argv[2].encode(), byref(error))
assert database, error.value
rocksdb.rocksdb_close(c_void_p(database))
PYTHON

grep -o 'RocksDB version.*\|Fast CRC32.*' "$work/db/LOG"
if ! grep -q 'Fast CRC32 supported: Not supported on x86' "$work/db/LOG"; then
    echo 'CHANGED: the package uses hardware CRC-32C'
    exit 1
fi
