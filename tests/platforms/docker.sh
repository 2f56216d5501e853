# shellcheck shell=bash
# Runs the images and the Compose file under Docker, as docs/getting-started/install.md describes.

# shellcheck source=tests/platforms/lib.sh
source "$(dirname "$0")/lib.sh" || exit

show_platform_logs() {
    tail -n 5 /var/log/dockerd.log
    docker ps --all --quiet | xargs -rtn 1 docker logs --tail 15
}

is_healthy() {
    [[ $(docker inspect --format '{{.State.Health.Status}}' "$1") == healthy ]]
}

# ---- the parts

load_images() {
    start_docker --log-level warn
    # The builds use the prebuilt server and the release's licenses, and pull nothing.
    docker tag debian:bookworm-slim "$(awk '/ AS build$/ { print $2 }' packaging/docker/Dockerfile)"
    cp /lab/bin/kvorum prebuilt
    install /dev/stdin run.sh <<<$'#!/bin/sh\necho prebuilt'
    tar -xzOf /lab/release/kvorum-*-linux-"$(uname -m)".tar.gz --wildcards '*/THIRD-PARTY-LICENSES' >licenses
    install -D /dev/stdin scripts/licenses.sh <<<$'#!/bin/sh\ncat licenses'
    sed -i '/^# syntax=/d' packaging/docker/Dockerfile
    # Without CAP_SYS_RESOURCE, a container cannot exceed this process's limit.
    (($(ulimit -Hn) >= 65536)) || sed -i "s/nofile: 65536/nofile: $(ulimit -Hn)/" packaging/docker/compose.yaml
}

one_node() {
    follow install 'docker run -d'
    retry is_healthy kv
    docker exec kv cat /usr/share/doc/kvorum/THIRD-PARTY-LICENSES | cmp - licenses
    retry kvorum put greeting hello
    docker stop kv
    [[ $(docker wait kv) == 0 ]]
    docker start kv
    retry kvorum get greeting
    docker rm --force kv
}

# A published port delivers even this machine's clients from the bridge.
closed_by_default() {
    follow install 'docker run -d' 's/-e KVORUM_INSECURE=true//; s/-v kv:/-v closed:/'
    retry is_healthy kv
    retry docker exec kv kvorum put greeting hello

    [[ $(curl --silent 127.0.0.1:21001/v1/kv/greeting) == *remote_access_denied* ]]
    not kvorum del greeting
    not kvorum backup create refused.backup
    [[ $(docker exec kv kvorum get greeting) == hello ]]

    for path in health ready version metrics/prometheus console/; do
        retry curl --silent --fail "127.0.0.1:21001/$path"
    done
    docker rm --force kv
}

local_cluster() {
    for image in kvorum "kvorum:$VERSION"; do
        docker run -d --name local --read-only "$image" local
        retry docker exec local kvorum put greeting hello
        docker rm --force local
    done
}

etcd_images() {
    docker build -f packaging/docker/Dockerfile -t kvorum-etcd --target etcd .
    for image in kvorum-etcd "kvorum-etcd:$VERSION"; do
        docker run -d --name etcd --health-cmd 'etcdctl endpoint health' --health-interval 1s "$image" \
            /usr/local/bin/etcd --data-dir /etcd-data --{listen,advertise}-client-urls=http://0.0.0.0:2379
        retry is_healthy etcd
        docker exec etcd etcdctl put greeting hello
        docker rm --force etcd
    done
}

bootstrap() {
    follow install 'kvorum login' 's|--rm setup|& >setup.log 2>\&1; read_password setup.log|'
    keep_writing "$(echo localhost:2100{1,2,3})" ca.crt &
    check_writes
}

upgrade() {
    echo 'LABEL release=next' >>Dockerfile
    for node in kvorum-{1,2,3}; do
        follow install 'compose build' "s/kvorum-1/$node/"
        check_writes
    done
    (($(docker ps --quiet --filter label=release=next | wc -l) == 3))
}

lose_volume() {
    follow install 'volume rm'
    check_writes
}

restore_backup() {
    back_up admin backup create kv.backup
    follow install 'kvorum restore' '/compose stop/a expect_backup'
    check_restore
}

part 'Docker loads the release images' load_images
part 'one node stops cleanly and keeps its data' one_node
part 'node refuses a client from the bridge by default' closed_by_default
part 'kvorum local runs in a container' local_cluster
part "etcd images run with etcd's command line" etcd_images
part 'Compose bootstraps a secured cluster' bootstrap
part 'upgrade loses no write' upgrade
part 'lost volume loses no write' lose_volume
part 'backup file is restored' restore_backup
all_parts_passed || show_platform_logs >&2
