# shellcheck shell=bash
# Test machines: process trees with their own namespaces, cgroup subtree and overlay root. The first one has no route
# out, and is the operator's workstation and the network switch. The others run inside it, and so end with it.
#
# Each machine has LAB at /lab, and DOWNLOADS read-only at /downloads. Source this file; don't run it.

NAMESPACES=(--mount --net --pid --uts --ipc --cgroup --fork --kill-child)
# No machine can load modules, set the clock, or control the kernel's audit system and log.
CONFINED=(setpriv --bounding-set '-sys_module,-sys_time,-sys_rawio,-audit_control,-audit_read,-syslog'
    env -i LAB=/lab DOWNLOADS=/downloads HOME=/root container=lab PATH=/usr/sbin:/usr/bin:/lab/bin:/downloads/bin)

# retry COMMAND...: repeats a command until it succeeds. After three minutes, fails with its last output.
retry() {
    local output end=$((SECONDS + 180))
    until output=$("$@" 2>&1); do
        ((SECONDS < end)) || { printf 'timed out: %s\n%s\n' "$*" "$output" >&2 && return 1; }
        sleep 0.5
    done
}

# cgroups NAME: prints a machine's cgroup in each hierarchy. They are below the caller's, whose limits still apply.
cgroups() {
    local hierarchy path
    while IFS=: read -r _ hierarchy path; do
        hierarchy=${hierarchy#name=}
        if [[ ! -f /sys/fs/cgroup/cgroup.controllers ]]; then
            echo "/sys/fs/cgroup/${hierarchy:-unified}${path%/}/kvorum-$1"
        elif [[ -z $hierarchy ]]; then
            echo "/sys/fs/cgroup${path%/}/kvorum-$1"
        fi
    done </proc/self/cgroup
}

join_cgroups() {
    local dir file
    for dir in $(cgroups "$1"); do
        if [[ ! -d $dir ]]; then
            mkdir "$dir" || return
            for file in cpuset.{cpus,mems}; do [[ ! -f $dir/$file ]] || cat "$dir/../$file" >"$dir/$file"; done
            # By default, a whole machine would get the CPU share of a single thread.
            [[ ! -f $dir/cpu.shares ]] || echo 4096 >"$dir/cpu.shares"
        fi
        echo "$BASHPID" >"$dir/cgroup.procs" || return
    done
}

# Only the kubelet needs controllers. The other platforms get cgroup v2, so that they run alike on every system.
mount_cgroups() {
    local hierarchy
    if [[ $PLATFORM != kubelet ]]; then mount -t cgroup2 cgroup2 "$1" && return; fi
    mount -t tmpfs -o mode=755 tmpfs "$1"
    while IFS=: read -r _ hierarchy _; do
        case $hierarchy in
            '') mount --mkdir -t cgroup2 cgroup2 "$1/unified" ;;
            name=*) mount --mkdir -t cgroup -o "none,$hierarchy" cgroup "$1/${hierarchy#name=}" ;;
            *) mount --mkdir -t cgroup -o "$hierarchy" cgroup "$1/$hierarchy" ;;
        esac
    done </proc/self/cgroup
}

# boot NAME INIT...: runs as the first process of the new namespaces, and stops at any error.
boot() {
    local dir=$LAB/machines/$1/disk
    # The files vanish with the machine. Deleting them from a disk can take minutes.
    mount --mkdir -t tmpfs tmpfs "$dir"
    mkdir "$dir"/{upper,work,root}
    mount -t overlay overlay -o "lowerdir=$DOWNLOADS/machine,upperdir=$dir/upper,workdir=$dir/work" "$dir/root"
    cd "$dir/root" || exit
    # Container runtimes cannot keep their own overlays on an overlay.
    mount -t tmpfs tmpfs var
    cp -a "$DOWNLOADS/machine/var" .
    mount --mkdir --bind "$LAB" lab
    mount --mkdir --bind -o ro "$DOWNLOADS" downloads
    mount -t tmpfs -o mode=755 tmpfs run
    # Only the sysctls of the machine's own network namespace are writable.
    mount -t proc proc proc
    mount --bind proc/sys proc/sys
    mount --bind proc/sys/net proc/sys/net
    mount -o remount,bind,ro proc/sys
    mount -t sysfs -o ro sysfs sys
    mount_cgroups sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev
    cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
    mount --mkdir -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    mount --mkdir -t tmpfs tmpfs dev/shm
    # Dropping the old root releases this namespace's copies of other programs' mounts.
    PATH=/usr/sbin:/usr/bin
    pivot_root . mnt
    umount --lazy /mnt
    mount --make-rshared /
    echo "127.0.0.1 localhost $1" >/etc/hosts
    echo 'nameserver 10.0.0.254' >/etc/resolv.conf
    echo "$1" >/etc/hostname
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    hostname "$1"
    ip link set lo up
    touch "/lab/machines/$1/up"
    exec "${CONFINED[@]}" "${@:2}"
}

# power_on NAME [INIT...]: by default, the machine idles, and ends after an hour even if nobody powers it off.
power_on() {
    local dir=$LAB/machines/$1
    (($# > 1)) || set -- "$1" tini -- sleep 3600
    mkdir -p "$dir"
    # shellcheck disable=SC2016  # expanded by the inner shell
    (
        export LAB DOWNLOADS PLATFORM
        # /proc is still the caller's, so it has the PID by which the caller knows this process.
        join_cgroups "$1" && exec setsid unshare "${NAMESPACES[@]}" bash -ec 'source "$LAB/tests/machines.sh"
            read -r pid _ </proc/self/stat; echo "$pid" >"$0/pid"; boot "$@"' "$dir" "$@"
    ) >"$dir/console" 2>&1 </dev/null &
    disown
    retry test -e "$dir/up" || { rm -f "$dir/pid" && cat "$dir/console" >&2 && return 1; }
}

power_off() {
    local dir
    kill -KILL "$(<"$LAB/machines/$1/pid")"
    for dir in $(cgroups "$1"); do [[ ! -d $dir ]] || retry find "$dir" -depth -type d -exec rmdir {} +; done
}

# on NAME COMMAND...: runs a command in root's home directory on a machine.
on() (
    join_cgroups "$1" && exec nsenter --all --target "$(<"$LAB/machines/$1/pid")" "${CONFINED[@]}" env -C /root "${@:2}"
)

# add_machine NUMBER [INIT...]: powers on kvNUMBER, and connects it to this machine as 10.0.0.NUMBER.
add_machine() {
    power_on "kv$1" "${@:2}"
    [[ -e /sys/class/net/switch ]] ||
        { ip link add switch up address 02:00:00:00:00:fe type bridge && ip address add 10.0.0.254/24 dev switch; }
    ip link add "kv$1" up master switch type veth peer name eth0 netns "$(<"$LAB/machines/kv$1/pid")"
    on "kv$1" sh -ec "ip address add 10.0.0.$1/24 dev eth0; ip link set eth0 up; ip route add default via 10.0.0.254"
}
