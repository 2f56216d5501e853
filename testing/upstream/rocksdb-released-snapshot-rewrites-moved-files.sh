#!/usr/bin/env bash
# In RocksDB 11.8.1, releasing a snapshot rewrites the files that were trivially moved to the last level, although they
# hold no deleted or overwritten key.
#
# Expected: keys that are written once and in order are flushed once, and a reader causes no writes. Seen, with eight
# files of 1 MiB and one snapshot that is released without being read:
#
#   bottommost_file_compaction_delay=0: 0 MiB written while idle, 7 MiB after the release
#   bottommost_file_compaction_delay=3600: 0 MiB written while idle, 0 MiB after the release
#
# For users: the compaction only clears sequence numbers, but doubles what a queue writes. A benchmark that takes no
# snapshots does not show it. This script requires Linux and micromamba.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge 'rocksdb=11.8.1' >/dev/null
python3 - "$work/env/lib/librocksdb.so" "$work/db" <<'PYTHON'
import sys
from ctypes import CDLL, byref, c_char_p, c_size_t, c_void_p

FILES, KEYS, VALUE = 8, 1024, bytes(1024)
SETTINGS = "create_if_missing=true;level0_file_num_compaction_trigger=1;compression=kNoCompression"
rocksdb, error = CDLL(sys.argv[1]), c_char_p()


def call(name, *arguments):
    function = getattr(rocksdb, f"rocksdb_{name}")
    function.restype = c_void_p
    returned = function(*arguments)
    assert not error.value, error.value
    return c_void_p(returned)


def mib_written_once_idle(db):
    call("wait_for_compact", db, call("wait_for_compact_options_create"), byref(error))
    with open("/proc/self/io") as counters:
        return int(counters.readlines()[1].split()[1]) / 2**20


def mib_after_release(delay):
    options, writes = call("options_create"), call("writeoptions_create")
    text = f"bottommost_file_compaction_delay={delay};{SETTINGS}".encode()
    call("get_options_from_string", call("options_create"), text, options, byref(error))
    call("writeoptions_disable_WAL", writes, 1)
    db = call("open", options, f"{sys.argv[2]}{delay}".encode(), byref(error))
    for file in range(FILES):
        for number in range(KEYS):
            key = b"%02d-%06d" % (file, number)
            call("put", db, writes, key, c_size_t(len(key)), VALUE, c_size_t(len(VALUE)), byref(error))
        call("flush", db, call("flushoptions_create"), byref(error))

    flushed = mib_written_once_idle(db)
    idle = round(mib_written_once_idle(db) - flushed)
    call("release_snapshot", db, call("create_snapshot", db))
    released = round(mib_written_once_idle(db) - flushed)
    call("close", db)
    print(f"bottommost_file_compaction_delay={delay}: {idle} MiB written while idle, {released} MiB after the release")
    return released


if not (mib_after_release(0) >= FILES - 1 and mib_after_release(3600) == 0):
    sys.exit("CHANGED: a released snapshot no longer rewrites moved files, or the delay no longer prevents it")
PYTHON
