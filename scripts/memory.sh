# shellcheck shell=bash
# Fits a build into the machine's memory. scripts/lib.sh sources this file.
#
# One compiler process, for the crate `kvorum`, needs 4.3 GiB, more than all others together. Where memory is short,
# that crate is split into more codegen units, which makes the server a little slower. BUILD_MEMORY_MIB overrides the
# detected memory, and CARGO_BUILD_JOBS the number of jobs.

# What a build with one job needs, in MiB: as Cargo.toml defines it, and with the settings that save memory.
FULL_BUILD_MIB=5120
SMALL_BUILD_MIB=3584
# What each further job may need, in MiB.
JOB_MIB=1024

# memory_limit_mib [ROOT]: prints the machine's memory, or the lowest limit of this process's cgroups and their
# ancestors. Free memory plays no part, because a choice that changed from run to run would rebuild the server.
memory_limit_mib() {
    local root=${1-} kib controllers path file bytes lowest
    # Other systems than Linux can swap.
    [[ -r $root/proc/meminfo ]] || { echo 16384 && return; }
    read -r _ kib _ <"$root/proc/meminfo"
    lowest=$((kib * 1024))

    while IFS=: read -r _ controllers path; do
        [[ -z $controllers || $controllers == memory ]] || continue
        file=memory.max
        [[ -z $controllers ]] || file=memory.limit_in_bytes
        # In a container, only the last of these directories may exist.
        path=${path%/}/
        while [[ -n $path ]]; do
            if read -r bytes <"$root/sys/fs/cgroup/$controllers$path$file" && [[ $bytes != max ]] && ((bytes < lowest)); then
                lowest=$bytes
            fi
            path=${path%/}
            path=${path%"${path##*/}"}
        done
    done <"$root/proc/self/cgroup"
    echo $((lowest >> 20))
} 2>/dev/null

BUILD_MEMORY_MIB=${BUILD_MEMORY_MIB:-$(memory_limit_mib)}
[[ $BUILD_MEMORY_MIB =~ ^[1-9][0-9]*$ ]] || die "BUILD_MEMORY_MIB is '$BUILD_MEMORY_MIB'; set it to a number of MiB, such as 4096"

# Succeeds if builds use the settings that save memory. A release never does, because its speed comes first.
saves_memory() {
    ((BUILD_MEMORY_MIB < FULL_BUILD_MIB)) && [[ -z ${RELEASE_BUILD-} ]]
}

needed_memory_mib() {
    if saves_memory; then echo "$SMALL_BUILD_MIB"; else echo "$FULL_BUILD_MIB"; fi
}

# Prints the number of parallel jobs that the cores and the memory allow.
build_jobs() {
    local jobs cores
    jobs=$((1 + (BUILD_MEMORY_MIB - $(needed_memory_mib)) / JOB_MIB))
    cores=$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
    if ((jobs > cores)); then jobs=$cores; fi
    if ((jobs < 1)); then jobs=1; fi
    echo "${CARGO_BUILD_JOBS:-$jobs}"
}

# Warns if a build is unlikely to fit, and says so if it will yield a slower server.
report_memory() {
    if ((BUILD_MEMORY_MIB < $(needed_memory_mib))); then
        say "warning: this build needs $(needed_memory_mib) MiB of memory, but only $BUILD_MEMORY_MIB MiB are available." \
            "Without swap, the compiler will probably be killed."
    elif saves_memory; then
        say "with $BUILD_MEMORY_MIB MiB of memory, the build takes longer, and the server uses more CPU" \
            "than one built with $FULL_BUILD_MIB MiB"
    fi
}

# explain_kills COMMAND...: runs a build command, and explains its failure if a compiler was killed.
explain_kills() (
    set -o pipefail
    local errors code=0 remedy='Close other programs, add memory or swap, or raise the memory limit'
    errors=$(mktemp)
    { "$@" 2>&1 >&3 3>&- | tee "$errors" >&2; } 3>&1 || code=$?

    # Cargo, xargs and the compiler drivers each have their own words for it.
    if ((code == 137)) || { ((code != 0)) && grep -qE 'SIGKILL|signal 9|Killed' "$errors"; }; then
        if ! saves_memory && [[ -z ${RELEASE_BUILD-} ]]; then
            remedy+=", or export BUILD_MEMORY_MIB=$SMALL_BUILD_MIB in every shell that runs these scripts"
        fi
        say "error: the compiler was killed, most likely because memory ran out. This build needs" \
            "$(needed_memory_mib) MiB that other programs do not use, of $BUILD_MEMORY_MIB MiB in all." \
            "$remedy. Then run the command again; it continues where it stopped."
    fi
    rm -f "$errors"
    exit "$code"
)

# cargo_within_memory COMMAND [ARGUMENT...]: runs Cargo. All scripts compile the server through this function, because
# different settings would make them rebuild each other's work.
cargo_within_memory() {
    local command=("$1")
    if saves_memory; then command+=(--config profile.release.package.kvorum.codegen-units=16); fi
    CARGO_BUILD_JOBS=$(build_jobs) explain_kills cargo "${command[@]}" "${@:2}"
}
