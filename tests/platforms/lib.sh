# shellcheck shell=bash disable=SC2034
# Shared helpers for the scenarios, which run on the workstation machine. Each part of a scenario builds on the
# previous ones. Source this file; don't run it.
set -euo pipefail
[[ ${container-} == lab ]] || { echo 'use tests/platforms/run.sh, which isolates this script' >&2 && exit 2; }

# shellcheck source=tests/lib/lib.sh
source /lab/library/tests/lib/lib.sh
# shellcheck source=tests/platforms/machines.sh
source /lab/tests/machines.sh

PLATFORM=$(basename "$0" .sh) VERSION=$(kvorum --version | cut -d ' ' -f 2)
PART_RESULTS=/lab/results PARTS_DEPEND=1
cd /lab/source

# ---- the manual

# block PAGE TEXT: prints the only code block of a page that contains the text, or that follows a line with it.
block() {
    awk -v text="$2" '
        /^```./ { inside = 1; code = ""; label = previous; next }
        /^```$/ { inside = 0; if (index(label code, text)) { found++; printf "%s", code } }
        inside { code = code $0 "\n" }
        { previous = $0 }
        END { if (found != 1) { print found + 0 " blocks contain " text >"/dev/stderr"; exit 1 } }
    ' /lab/source/docs/*/"$1.md"
}

# follow PAGE TEXT [SED_SCRIPT]: runs that block, optionally edited.
follow() {
    local code
    code=$(block "$1" "$2" | sed "${3-}")
    eval "$code"
}

# read_password FILE: takes root's password from the output of `kvorum setup`.
read_password() {
    PASSWORD=$(awk 'found && NF { print $1; exit } /shown only once/ { found = 1 }' "$1")
}

# Answers the password prompt, and repeats a login until the cluster is up, as an operator would.
kvorum() {
    if [[ $1 == login ]]; then KVORUM_PASSWORD=$PASSWORD retry command kvorum "$@"; else command kvorum "$@"; fi
}

# ---- the client

ACKNOWLEDGED=/lab/acknowledged

# keep_writing HOSTS CA: puts new keys through each host in turn, and records those that are acknowledged.
keep_writing() {
    local host number=0
    while true; do
        for host in $1; do
            number=$((number + 1))
            if curl --cacert "$2" --silent --fail --max-time 3 --user "root:$PASSWORD" -X PUT -d value \
                "https://$host/v1/kv/written/$number"; then echo "written/$number" >>"$ACKNOWLEDGED"; fi
            sleep 0.1
        done
    done >/dev/null 2>&1
}

# admin ARGUMENT...: runs the CLI against the cluster.
admin() {
    kvorum "$@" --user "root:$PASSWORD"
}

all_ready() {
    admin status | tee /dev/stderr | grep '^3 of 3 voters ready'
}

has_acknowledged() {
    (($(wc -l <"$ACKNOWLEDGED") >= $1))
}

# Waits until all members are ready and the client writes again. Fails if an acknowledged write is missing.
check_writes() {
    retry all_ready
    touch "$ACKNOWLEDGED"
    retry has_acknowledged $(($(wc -l <"$ACKNOWLEDGED") + 10))
    sort "$ACKNOWLEDGED" >/lab/expected
    admin get --prefix written/ --keys-only | sort >/lab/stored
    comm -23 /lab/expected /lab/stored | awk '{ print "lost: " $0 } END { exit NR > 0 }'
}

# back_up COMMAND...: takes a backup with the command, and then writes a key that restoring it must remove.
back_up() {
    cp "$ACKNOWLEDGED" /lab/backed-up
    "$@"
    admin put after-backup value
}

# Call this while the cluster is stopped. Only the writes between the backup and now may be lost.
expect_backup() {
    cp /lab/backed-up "$ACKNOWLEDGED"
}

check_restore() {
    check_writes
    # Exit code 3 means that the key was not found.
    [[ $(admin get after-backup || echo $?) == 3 ]]
}

# start_docker [OPTION...]: starts an engine on the workstation, with the base image and the release's images.
start_docker() {
    local archive
    dockerd "$@" >/var/log/dockerd.log 2>&1 &
    retry docker info
    docker import /downloads/base-image/root.tar debian:bookworm-slim
    for archive in /lab/release/*.tar; do docker load -i "$archive"; done
}
