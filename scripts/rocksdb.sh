#!/usr/bin/env bash
# RocksDB as a static library, in a fraction of the time that its crate takes.
#
#   scripts/rocksdb.sh         builds the library unless it is there, and prints its folder
#   scripts/rocksdb.sh folder  only prints it
#
# The sources are those that cargo has for `librocksdb-sys`. The crate compiles each of its
# 343 files by itself, and most of that time goes into the same headers. Here a few files include
# all others, some sources are left out, and some are not optimised. The crate links a library
# that is there when ROCKSDB_LIB_DIR names its folder, which `use_libraries` in lib.sh sees to.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# Sources that Kvorum never reaches, by the beginnings of their paths. The linker names a symbol
# of theirs as undefined once that changes.
UNUSED=(
    db/{db_impl/db_impl_follower,repair} env/fs_on_demand table/{adaptive,external_table,sst_file_reader}
    test_util/transaction tools util/{auto_tune,simple_mixed}_compressor
    utilities/{agg_merge,backup,blob_db,cache_dump,cassandra/cassandra,convenience,debug,env_mirror}
    utilities/{fault_injection,leveldb,option_change,persistent_cache,secondary_index,simulator_cache}
    utilities/{sorted_run,transactions/{lock,optimistic,pessimistic,transaction,write}}
)
# Sources that are linked, but that no read, write, flush or compaction spends time in: most belong to
# features that are switched off. Not optimised, they are compiled in a third of the time.
IDLE=(
    cache/{compressed_secondary,secondary,tiered} db/blob/blob_{file_partition,write_batch}
    db/compaction/compaction_{picker_fifo,picker_universal,service}
    db/db_impl/{compacted,db_impl_{experimental,readonly,secondary}}
    db/{db_info_dumper,event_helpers,experimental,external_sst,forward_iterator,import_column}
    db/{transaction_log,wal_edit,wal_manager,wide/wide_column_serialization}
    env/{env_chroot,env_encryption,file_system_tracer,fs_remap,mock_env} memory/memory_allocator
    memtable/{hash_,vectorrep,wbwi} monitoring/{in_memory,persistent}_stats
    table/{cuckoo,plain,sst_file_} trace_replay util/io_dispatcher
    utilities/{cassandra,checkpoint,compaction_filters,copy_engine,counted_fs,env_timed,memory,merge_operators}
    utilities/{object_registry,options,trace,trie_index,ttl,types_util,wal_filter,write_batch_with_index}
)
# How many files include the other sources. They allow it in this number and order: two of one
# file must not use a name for different things.
UNITS=4
# The memory that a compiler takes for one of them, in KiB.
UNIT_MEMORY=$((1 << 20))

# As the crate has them for Linux; the processors are those of .cargo/config.toml.
FLAGS=(
    -std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DLZ4 -DZSTD -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
    -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
)
case $ARCH in
    x86_64) FLAGS+=(-march=x86-64-v2 -mpclmul) ;;
    aarch64) FLAGS+=(-march=armv8-a+crc+aes+crypto) ;;
esac
LINKER=ld
if [[ $ARCH != "$(uname -m)" ]]; then
    FLAGS+=("--target=$ARCH-linux-gnu")
    LINKER=$ARCH-linux-gnu-ld
fi

# The folder is named by the library's sources and the way it is built, so that none is taken
# for another.
folder() {
    local version how
    version=$(locked_version librocksdb-sys)
    how=$(printf '%s\n' "$UNITS" "${UNUSED[*]}" "${IDLE[*]}" "${FLAGS[@]}" "$(clang++ --version | head -n 1)" \
        "$(locked_version lz4-sys)" "$(locked_version zstd-sys)" | sha256sum)
    printf '%s\n' "$CACHE_DIR/rocksdb-${version#*+}-${how:0:12}"
}

# Prints how many files to compile at once: as many as there are cores and memory for.
jobs_that_fit() {
    local memory limit jobs cores
    memory=$(awk '/^MemAvailable/ { print $2 }' /proc/meminfo)
    # A container may have less than the machine.
    limit=$(cat /sys/fs/cgroup/memory.max 2>/dev/null) || limit=max
    if [[ $limit != max ]] && ((limit / 1024 < memory)); then memory=$((limit / 1024)); fi
    jobs=$((memory / UNIT_MEMORY))
    cores=$(nproc)
    if ((jobs > cores)); then jobs=$cores; fi
    printf '%d\n' $((jobs > 0 ? jobs : 1))
}

compile() {
    local into=$1 metadata rocksdb idle
    metadata=$(cd "$ROOT" && cargo metadata --format-version 1 --locked --quiet)
    rocksdb=$(source_of librocksdb-sys "$metadata")
    FLAGS+=(
        "-I$rocksdb" "-I$rocksdb/rocksdb" "-I$rocksdb/rocksdb/include"
        "-I$(source_of lz4-sys "$metadata")/liblz4/lib" "-I$(source_of zstd-sys "$metadata")/zstd/lib"
    )
    # The crate has a version file of its own, which names the release.
    {
        grep -v 'build_version\.cc' "$rocksdb/rocksdb_lib_sources.txt"
        printf 'build_version.cc\n'
    } | grep -v "$(printf '^%s\n' "${UNUSED[@]}")" | sed -n 's/.\+/#include "&"/p' >"$into/unit.all"
    idle=$(printf '"%s\n' "${IDLE[@]}")
    grep -F "$idle" "$into/unit.all" >"$into/unit.idle.cc"
    grep -vF "$idle" "$into/unit.all" >"$into/unit.busy"
    split --lines=$((($(wc -l <"$into/unit.busy") + UNITS - 1) / UNITS)) -d --additional-suffix=.cc \
        "$into/unit.busy" "$into/unit"
    (
        cd "$into"
        { printf -- '-O2 %s\n' unit[0-9]*.cc && printf -- '-O0 unit.idle.cc\n'; } |
            xargs -L 1 -P "$(jobs_that_fit)" clang++ "${FLAGS[@]}" -c
        # Of an inline function that several files have, the first copy is kept: an optimised one.
        "$LINKER" -r -o unit.o unit[0-9]*.o unit.idle.o
        ar crs librocksdb.a unit.o
    )
    rm "$into"/unit*
}

# Builds the library unless it is there.
provide() {
    local into=$1
    mkdir -p "$CACHE_DIR"
    # Two builds at once would be twice the work: the second one finds what the first one made.
    exec 9>"$CACHE_DIR/rocksdb.lock"
    flock -n 9 || {
        say "waiting for another build of RocksDB"
        flock 9
    }
    # Left by builds that were killed.
    rm -rf "$CACHE_DIR"/rocksdb-unfinished-*
    [[ ! -f $into/librocksdb.a ]] || return 0
    unfinished=$(mktemp -d "$CACHE_DIR/rocksdb-unfinished-XXXXXX")
    trap 'rm -rf "$unfinished"' EXIT
    compile "$unfinished"
    mv -T "$unfinished" "$into"
}

require_cargo
library=$(folder)
[[ ${1:-} == folder ]] || provide "$library" >&2
printf '%s\n' "$library"
