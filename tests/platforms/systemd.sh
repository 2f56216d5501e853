# shellcheck shell=bash
# Runs the Debian package under systemd on three machines, from the trial node to the runbooks.

# shellcheck source=tests/platforms/lib.sh
source "$(dirname "$0")/lib.sh" || exit

show_platform_logs() {
    for machine in kv{1,2,3}; do on "$machine" journalctl --unit kvorum --lines 15; done
}

# scp SOURCE 10.0.0.NUMBER:[NAME]
scp() {
    local machine=kv${2:7:1}
    on "$machine" cp -r "$(realpath "$1")" "./${2#*:}"
}

# follow_on MACHINE PAGE TEXT [SED_SCRIPT]: runs a block that is written for kv1.
follow_on() {
    block "$2" "$3" | sed "s/kv1/$1/g; ${4-}" | on "$1" bash -e
}

# runbook PAGE NAME [SED_SCRIPT]: runs the commands of a transcript, each where the preceding comment says.
runbook() {
    local line place machine
    block "$1" "<!-- run: $2 -->" | sed -n 's/^\$ //p' | sed "${3-}" >/lab/commands
    while read -r -u 4 line; do
        if [[ $line == '# on '* ]]; then
            place=$line
        elif [[ $place == '# on kv'* ]]; then
            for machine in kv{1,2,3}; do [[ $place != *$machine* ]] || on "$machine" bash -ec "$line"; done
        elif [[ $place == *until* ]]; then
            retry eval "kvorum login kvorum && $line"
        else
            eval "$line"
        fi
    done 4</lab/commands
}

main_pid() {
    on "$1" systemctl show --value --property MainPID kvorum
}

# ---- the parts

trial_node() {
    for number in 1 2 3; do
        add_machine "$number" /lib/systemd/systemd
        retry on "kv$number" systemctl is-active multi-user.target
        follow_on "kv$number" install 'apt install' 's|".*"|/lab/release/*.deb|'
    done
    follow_on kv1 install 'enable --now'
}

production_cluster() {
    follow production-cluster 'kvorum setup' >setup.log 2>&1
    read_password setup.log
    follow_on kv1 production-cluster 'systemctl stop'
    for number in 1 2 3; do
        scp "kvorum-setup/kv$number" "10.0.0.$number:"
        follow_on "kv$number" production-cluster 'systemctl restart'
    done
    follow production-cluster 'kvorum login' 's/^kvorum status/retry &/'
    keep_writing "$(echo 10.0.0.{1,2,3}:21001)" kvorum-setup/admin/ca.crt &
    check_writes
}

upgrade() {
    dpkg-deb --raw-extract /lab/release/*.deb next
    sed -i 's/^Version: .*/&.1/' next/DEBIAN/control
    find next -name kvorum.toml -exec sed -i '1i # Changed in this release.' {} +
    dpkg-deb -Znone --build next /lab/next.deb
    for machine in kv{1,2,3}; do
        pid=$(main_pid "$machine")
        runbook operations upgrade "s/kv1/$machine/; s|\./kvorum_.*deb|/lab/next.deb|"
        [[ $(main_pid "$machine") != "$pid" ]]
        on "$machine" cmp {"$machine",/etc/kvorum}/kvorum.toml
        check_writes
    done
}

kill_nodes() {
    for machine in kv{1,2,3}; do on "$machine" kill -KILL "$(main_pid "$machine")"; done
    check_writes
}

reinstall() {
    on kv3 sh -ec 'apt-get purge -y kvorum; apt-get install /lab/next.deb; systemctl enable --now kvorum'
    check_writes
}

lose_disk() {
    on kv2 sh -ec 'systemctl stop kvorum; rm -r /var/lib/kvorum'
    runbook disaster-recovery lost-disk
    check_writes
}

restore_backup() {
    mkdir /lab/backup
    ln -s lab/backup /backup
    back_up admin backup create /backup
    runbook backup-and-restore restore 's|/kvorum-.*Z|/*|; /^sudo mv/a # on your workstation\nexpect_backup'
    check_restore
}

part 'package installs, and runs a trial node' trial_node
part 'production cluster replaces the trial node' production_cluster
part 'upgrade keeps the configuration, and loses no write' upgrade
part 'killed nodes restart, and lose no write' kill_nodes
part 'purged and reinstalled node rejoins' reinstall
part 'lost disk loses no write' lose_disk
part 'backup file is restored' restore_backup
all_parts_passed || show_platform_logs >&2
