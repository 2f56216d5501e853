#!/usr/bin/env bash
# Builds RocksDB as a static library, in a fraction of the time that its crate takes.
#
#   scripts/rocksdb.sh      build the library unless it is cached, and print its directory
#   scripts/rocksdb.sh dir  only print the directory
#
# The sources come from the `librocksdb-sys` crate, which compiles its 343 files one by one and spends most of that
# time on the same headers. This script does a unity build instead, omits unused sources, and leaves cold ones
# unoptimized. The crate links the prebuilt library in ROCKSDB_LIB_DIR, which `use_libraries` in lib.sh sets.
#
# The conda-forge build of 11.8.1 is no alternative: it targets baseline x86-64, and so computes the CRC-32C of every
# WAL and MANIFEST record in software. It also needs a newer C++ library than Debian 12 has.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# Path prefixes of sources that Kvorum never uses. If that changes, the linker reports an undefined symbol.
UNUSED=(
    db/{db_impl/db_impl_follower,repair} env/fs_on_demand table/{adaptive,external_table,sst_file_reader}
    test_util/transaction tools util/{auto_tune,simple_mixed}_compressor
    utilities/{agg_merge,backup,blob_db,cache_dump,cassandra/cassandra,convenience,debug,env_mirror}
    utilities/{fault_injection,leveldb,option_change,persistent_cache,secondary_index,simulator_cache}
    utilities/{sorted_run,transactions/{lock,optimistic,pessimistic,transaction,write}}
)
# Sources that are linked but are not on the hot path of reads, writes, flushes or compactions; most belong to
# disabled features. Unoptimized, they compile in a third of the time.
COLD=(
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
# The number of unity files for the remaining sources. This count and order are known to work: two sources in the
# same unit must not define the same name differently.
UNITS=4

# The crate's flags for Linux. The CPU baseline matches .cargo/config.toml.
FLAGS=(
    -std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DLZ4 -DZSTD -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
    -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
    -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    # The crate omits this one. Without it, the block cache is not charged for the rounding of the allocator.
    -DROCKSDB_MALLOC_USABLE_SIZE
)
case $ARCH in
    x86_64) FLAGS+=(-march=x86-64-v2 -mpclmul) ;;
    aarch64) FLAGS+=(-march=armv8-a+crc+aes+crypto) ;;
esac
# Debian 12's libstdc++ has a second version of `condition_variable::wait`, which only adds thread cancellation. The
# library binds to the first, because RHEL 9 lacks the second.
WAIT=_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE
OLD_SYMBOL=$WAIT=$WAIT@GLIBCXX_3.4.11
BINUTILS=
if [[ $ARCH != "$(uname -m)" ]]; then
    FLAGS+=("--target=$ARCH-linux-gnu")
    BINUTILS=$ARCH-linux-gnu-
fi

# Prints the cache directory. Its name depends on the source version and build settings, so that a stale build is
# never reused.
library_dir() {
    local version fingerprint
    version=$(locked_version librocksdb-sys)
    fingerprint=$(printf '%s\n' "$UNITS" "${UNUSED[*]}" "${COLD[*]}" "${FLAGS[@]}" "$(clang++ --version | head -n 1)" \
        "$OLD_SYMBOL" "$(locked_version lz4-sys)" "$(locked_version zstd-sys)" | sha256sum)
    printf '%s\n' "$CACHE_DIR/rocksdb-${version#*+}-${fingerprint:0:12}"
}

compile() {
    local out_dir=$1 metadata rocksdb cold
    metadata=$(cd "$ROOT" && cargo metadata --format-version 1 --locked --quiet)
    rocksdb=$(source_of librocksdb-sys "$metadata")
    FLAGS+=("-I$rocksdb"{,/rocksdb,/rocksdb/include} "-I$(source_of lz4-sys "$metadata")/liblz4/lib")
    FLAGS+=("-I$(source_of zstd-sys "$metadata")/zstd/lib")
    # The crate ships its own version file, which records the release.
    {
        grep -v 'build_version\.cc' "$rocksdb/rocksdb_lib_sources.txt"
        printf 'build_version.cc\n'
    } | grep -v "$(printf '^%s\n' "${UNUSED[@]}")" | sed -n 's/.\+/#include "&"/p' >"$out_dir/unit.all"
    cold=$(printf '"%s\n' "${COLD[@]}")
    grep -F "$cold" "$out_dir/unit.all" >"$out_dir/unit.cold.cc"
    grep -vF "$cold" "$out_dir/unit.all" >"$out_dir/unit.hot"
    split --lines=$((($(wc -l <"$out_dir/unit.hot") + UNITS - 1) / UNITS)) -d --additional-suffix=.cc \
        "$out_dir/unit.hot" "$out_dir/unit"
    (
        cd "$out_dir"
        { printf -- '-O2 %s\n' unit[0-9]*.cc && printf -- '-O0 unit.cold.cc\n'; } |
            explain_kills xargs -L 1 -P "$(build_jobs)" clang++ "${FLAGS[@]}" -c
        # The linker keeps the first copy of a duplicated inline function, so list the optimized objects first.
        "${BINUTILS}ld" -r -o unit.o unit[0-9]*.o unit.cold.o
        "${BINUTILS}objcopy" --redefine-sym "$OLD_SYMBOL" unit.o
        ar crs librocksdb.a unit.o
    )
    rm "$out_dir"/unit*
}

# Builds the library unless it is cached.
ensure_built() {
    local out_dir=$1
    mkdir -p "$CACHE_DIR"
    # Serialize concurrent builds, so that the second one reuses the first one's result.
    exec 9>"$CACHE_DIR/rocksdb.lock"
    flock -n 9 || {
        say "waiting for another build of RocksDB"
        flock 9
    }
    # Remove the leftovers of killed builds.
    rm -rf "$CACHE_DIR"/rocksdb-unfinished-*
    [[ ! -f $out_dir/librocksdb.a ]] || return 0
    unfinished=$(mktemp -d "$CACHE_DIR/rocksdb-unfinished-XXXXXX")
    trap 'rm -rf "$unfinished"' EXIT
    compile "$unfinished"
    mv -T "$unfinished" "$out_dir"
}

require_cargo
library=$(library_dir)
[[ ${1:-} == dir ]] || ensure_built "$library" >&2
printf '%s\n' "$library"
