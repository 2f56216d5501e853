#!/usr/bin/env bash
# In RocksDB 11.8.1, a get that has to open a table reads all partitions of its index and filter.
#
# Expected: with partitioned metadata that is cached and not pinned, a get reads the two top-level blocks, one partition
# of each, and a data block. Seen, with tables of 100,000 keys in the last level:
#
#   max_open_files=100: 8 KiB per get
#   max_open_files=20: 129 KiB per get
#
# For users: partitions bound the cost of a get only while max_open_files covers all tables. Blob files count against
# the same limit. This script requires Linux and micromamba.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge 'rocksdb=11.8.1' >/dev/null
python3 - "$work/env/lib/librocksdb.so" "$work/db" <<'PYTHON'
import sys
from ctypes import CDLL, byref, c_char_p, c_size_t, c_void_p

TABLES, KEYS = 16, 100_000
SETTINGS = (
    "create_if_missing=true;table_cache_numshardbits=0;level0_file_num_compaction_trigger=1;"
    "block_based_table_factory={block_cache=64K;cache_index_and_filter_blocks=true;"
    "filter_policy=bloomfilter:10;partition_filters=true;index_type=kTwoLevelIndexSearch}"
)
rocksdb, path, error = CDLL(sys.argv[1]), sys.argv[2].encode(), c_char_p()


def call(name, *arguments):
    function = getattr(rocksdb, f"rocksdb_{name}")
    function.restype = c_void_p
    returned = function(*arguments)
    assert not error.value, error.value
    return c_void_p(returned)


def open_db(max_open_files):
    options = call("options_create")
    text = f"max_open_files={max_open_files};{SETTINGS}".encode()
    call("get_options_from_string", call("options_create"), text, options, byref(error))
    return call("open", options, path, byref(error))


def key(table, number):
    return b"%02d-%06d" % (table, number), c_size_t(9)


def bytes_read():
    with open("/proc/self/io") as counters:
        return int(counters.readline().split()[1])


def kib_per_get(max_open_files):
    db, reads = open_db(max_open_files), call("readoptions_create")
    # The first round opens each table once, and is not counted.
    for number in 0, KEYS // 2:
        before = bytes_read()
        for table in range(TABLES):
            assert call("get", db, reads, *key(table, number), byref(c_size_t()), byref(error))
    kib = (bytes_read() - before) // TABLES // 1024
    call("close", db)
    print(f"max_open_files={max_open_files}: {kib} KiB per get")
    return kib


db, writes = open_db(100), call("writeoptions_create")
call("writeoptions_disable_WAL", writes, 1)
for table in range(TABLES):
    for number in range(KEYS):
        call("put", db, writes, *key(table, number), b"v", c_size_t(1), byref(error))
    call("flush", db, call("flushoptions_create"), byref(error))
    call("wait_for_compact", db, call("wait_for_compact_options_create"), byref(error))
call("close", db)
if not (kib_per_get(100) < 20 and kib_per_get(20) > 100):
    sys.exit("CHANGED: opening a table no longer reads every partition")
PYTHON
