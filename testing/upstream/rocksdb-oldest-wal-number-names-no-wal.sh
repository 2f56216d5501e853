#!/usr/bin/env bash
# After RocksDB 11.8.1 reopens a database, its property rocksdb.min-log-number-to-keep is the number of no WAL file.
#
# Expected: the property names the oldest WAL file that recovery needs, as it does after a flush. Seen: recovery sets
# it to the last replayed number plus one, and the new WAL file gets a later number:
#
#   after a flush: oldest required 8, WAL files [8]
#   after a reopen: oldest required 9, WAL files [13]
#
# For users: a check that the oldest required file exists rejects every healthy database that was restarted. Record the
# first WAL file after each open yourself. This script requires micromamba.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

micromamba create --yes --quiet --prefix "$work/env" --channel conda-forge 'rocksdb=11.8.1' >/dev/null
python3 - "$work/env/lib/librocksdb.so" "$work/db" <<'PYTHON'
import sys
from ctypes import CDLL, byref, c_char_p, c_size_t, c_void_p
from pathlib import Path

rocksdb, path, error = CDLL(sys.argv[1]), sys.argv[2], c_char_p()


def call(name, *arguments, result=c_void_p):
    function = getattr(rocksdb, f"rocksdb_{name}")
    function.restype = result
    returned = function(*arguments)
    assert not error.value, error.value
    return c_void_p(returned) if result is c_void_p else returned


def put():
    call("put", db, call("writeoptions_create"), b"k", c_size_t(1), b"v", c_size_t(1), byref(error), result=None)


def names_a_file(when):
    oldest = int(call("property_value", db, b"rocksdb.min-log-number-to-keep", result=c_char_p))
    files = sorted(int(file.stem) for file in Path(path).glob("*.log"))
    print(f"after {when}: oldest required {oldest}, WAL files {files}")
    return oldest in files


options = call("options_create")
call("options_set_create_if_missing", options, 1, result=None)
db = call("open", options, path.encode(), byref(error))
put()
call("flush", db, call("flushoptions_create"), byref(error), result=None)
put()
after_flush = names_a_file("a flush")
call("close", db, result=None)
db = call("open", options, path.encode(), byref(error))
put()
after_reopen = names_a_file("a reopen")
call("close", db, result=None)
if not after_flush or after_reopen:
    sys.exit("CHANGED: the property no longer behaves as described")
PYTHON
