#!/usr/bin/env bash
# RocksDB 11.8.1 of conda-forge: CRC-32C is computed in software, also on processors that have an
# instruction for it.
#
# Expected: a build that is made to run everywhere asks the processor at run time. Seen: RocksDB decides
# when it is compiled, and the package is compiled for the first x86-64 processors. Its info log says
#
#   Fast CRC32 supported: Not supported on x86
#
# on a processor with SSE 4.2. Each record of the write-ahead log and of the manifest has this checksum.
#
# For users: look for that line in the info log of a RocksDB that somebody else has built. Needs micromamba.
set -euo pipefail

grep -qw sse4_2 /proc/cpuinfo || { echo 'this needs an x86-64 processor with SSE 4.2' && exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

micromamba create --yes --quiet --prefix "$folder/env" --channel conda-forge 'rocksdb=11.8.1=h5280e37_1_default' >/dev/null
python3 - "$folder/env/lib/librocksdb.so" "$folder/db" <<'PYTHON'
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

grep -o 'RocksDB version.*\|Fast CRC32.*' "$folder/db/LOG"
if ! grep -q 'Fast CRC32 supported: Not supported on x86' "$folder/db/LOG"; then
    echo 'CHANGED: the package uses the instruction of the processor'
    exit 1
fi
