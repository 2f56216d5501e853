# shellcheck shell=bash
# Creates a three-node kubeadm cluster with Kvorum as its etcd, and follows docs/getting-started/kubernetes.md on it.
# It also takes over a StatefulSet of etcd, as in docs/how-to/take-over-etcd.md. All use the release's images.

# shellcheck source=tests/platforms/lib.sh
source "$(dirname "$0")/lib.sh" || exit

export KUBECONFIG=/lab/admin.conf
REGISTRY=registry.example.com

show_platform_logs() {
    on kv1 tail -n 5 /var/log/kubelet.log
    kubectl get pods --all-namespaces
    kubectl logs --selector app.kubernetes.io/name=kvorum --prefix --tail 15
    kubectl logs --selector app=etcd --prefix --tail 30
}

# A port-forward ends with its pod.
admin() {
    kubectl exec kvorum-1 -- kvorum "$@" --endpoints localhost:21001 --cacert /etc/kvorum/ca.crt \
        --token-file /etc/kvorum/secret
}

export_images() {
    local name
    start_docker --bridge none --iptables=false
    docker build -t $REGISTRY/pause:local - <<<$'FROM debian:bookworm-slim\nENTRYPOINT ["sleep", "infinity"]'
    docker build -t $REGISTRY/coredns:local -f - /downloads/bin \
        <<<$'FROM debian:bookworm-slim\nCOPY coredns /\nENTRYPOINT ["/coredns"]'
    docker build -t $REGISTRY/etcd:local -f - /lab/bin \
        <<<$'FROM debian:bookworm-slim\nCOPY etcd etcdctl /usr/bin/\nENTRYPOINT ["/usr/bin/etcd"]'
    for name in apiserver controller-manager scheduler; do
        docker tag debian:bookworm-slim "$REGISTRY/kube-$name:$(kubeadm version -o short)"
    done
    for name in "$VERSION" next; do docker tag "kvorum:$VERSION" "$REGISTRY/kvorum:$name"; done
    docker tag "kvorum-etcd:$VERSION" "$REGISTRY/kvorum/etcd:$VERSION"
    docker images --format '{{.Repository}}:{{.Tag}}' | grep $REGISTRY | xargs docker save -o /lab/images.tar
}

# There is no provisioner, so each node offers a few local volumes. Unlike hostPath, these get the pod's fsGroup.
add_volumes() {
    local name
    for name in kv{1,2,3}-{a..f}; do
        on "${name%-*}" install -d -m 700 "/var/volumes/$name/lost+found"
        cat <<END
--- # $name
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $name}, spec: {storageClassName: local,
  capacity: {storage: 20Gi}, accessModes: [ReadWriteOnce], local: {path: /var/volumes/$name}, nodeAffinity: {required: {
    nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [${name%-*}]}]}]}}}}
END
    done | kubectl create -f -
    kubectl create -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
}

await_pods() {
    retry kubectl wait --for=condition=Ready pod/kvorum-{1,2,3}
}

await_maintenance() {
    local pod
    for pod in kvorum-{1,2,3}; do retry kubectl exec "$pod" -c maintenance -- ls; done
}

stop_members() {
    follow kubernetes maintenance=true
    await_maintenance
}

start_members() {
    follow kubernetes maintenance=false
    await_pods
}

finish_restore() {
    follow kubernetes 'mv restored data'
    start_members
    check_restore
}

delete_old_data() {
    kubectl exec kvorum-3 -- ls old/data/IDENTITY
    follow kubernetes 'rm -r old'
}

# etcdctl_in POD ARGUMENT...: runs etcdctl against that pod's member.
etcdctl_in() {
    kubectl exec "$1" -- etcdctl --dial-timeout 30s --command-timeout 30s "${@:2}"
}

# contents POD: prints the revision and all keys.
contents() {
    etcdctl_in "$1" --user "root:$PASSWORD" get --prefix '' -w json | jq -cS '.header.revision, .kvs[]'
}

# pod_is POD IMAGE READY: succeeds if the pod runs that image, has passed its startup probe, and has that readiness.
pod_is() {
    kubectl get pod "$1" -o json |
        jq -r '[.spec.containers[0].image, (.status.containerStatuses[0] | .started, .ready)] | join(" ")' |
        diff - <(echo "$REGISTRY/$2 true $3")
}

takeover_waits() {
    follow take-over-etcd 'kubectl logs etcd-2' | grep 'still runs etcd'
}

# ---- the parts

create_cluster() {
    export_images
    for number in 1 2 3; do
        add_machine "$number"
        ip route add "10.244.$number.0/24" via "10.0.0.$number"
        on "kv$number" bash /lab/tests/node.sh "$number"
    done
    block install ClusterConfiguration >>/lab/tests/kubeadm.yaml
    on kv1 kubeadm init --config /lab/tests/kubeadm.yaml
    on kv1 cp /etc/kubernetes/admin.conf $KUBECONFIG
    diff <(grep -oP -- '- \K--.*' packaging/kubernetes/kubeadm/etcd.yaml | sed s/control-plane-1/kv1/) \
        <(on kv1 grep -oP -- '- \K--.*' /etc/kubernetes/manifests/etcd.yaml)
    # To save time, shorten the DNS cache and with it the readiness delay. There is no upstream name server.
    kubectl patch -n kube-system configmap coredns -p '{"data": {"Corefile":
        "cluster.local {\nhealth\nready\nkubernetes\ncache 3\n}\n. {\ntemplate ANY ANY {\nrcode NXDOMAIN\n}\n}"}}'
    kubectl delete -n kube-system pod --selector k8s-app=kube-dns --wait=false
    sed -i 's/^readinessDelaySeconds: .*/readinessDelaySeconds: 8/' packaging/helm/kvorum/values.yaml
    for machine in kv{2,3}; do
        on "$machine" sh -c "$(kubeadm token create --print-join-command) --skip-phases preflight"
    done
    add_volumes
}

take_over_etcd() {
    kubectl create namespace takeover
    kubectl config set-context --current --namespace takeover
    CHART=/lab/tests/bitnami CHART_VERSION=1.0.0 PASSWORD=takeover-password
    helm install etcd $CHART --version $CHART_VERSION
    for pod in etcd-{0,1,2}; do retry pod_is "$pod" etcd:local true; done
    for key in a b c a; do retry etcdctl_in etcd-0 put "$key" "$RANDOM"; done
    etcdctl_in etcd-0 user add "root:$PASSWORD"
    etcdctl_in etcd-0 auth enable
    follow take-over-etcd 'port-forward etcd-0' 's/^etcdctl/retry &/'
    kill $! || true
    follow take-over-etcd 'helm upgrade etcd'
    retry pod_is etcd-2 "kvorum/etcd:$VERSION" false
    retry takeover_waits
    # The last pod's database lacks this write.
    retry etcdctl_in etcd-0 --user "root:$PASSWORD" put stalled value
    contents etcd-0 >/lab/etcd-contents
    for pod in etcd-{0,1}; do retry pod_is "$pod" etcd:local true; done
    pod_is etcd-2 "kvorum/etcd:$VERSION" false
    follow take-over-etcd 'delete pod etcd-1' 's/rollout status/& --timeout 3m/'
    for pod in etcd-{0,1,2}; do
        retry pod_is "$pod" "kvorum/etcd:$VERSION" true
        contents "$pod" | diff /lab/etcd-contents -
        { etcdctl_in "$pod" get a 2>&1 || true; } | grep 'user name is empty'
    done
    etcdctl_in etcd-2 --user "root:$PASSWORD" put taken-over value
    kubectl config set-context --current --namespace default
    kubectl delete namespace takeover --timeout 3m
    # The released volumes are not used again, and their files occupy memory.
    for machine in kv{1,2,3}; do on "$machine" sh -c 'rm -rf /var/volumes/*/data /var/volumes/*/kvorum.*'; done
}

bootstrap() {
    follow kubernetes 'create namespace'
    kubectl label namespace kvorum pod-security.kubernetes.io/enforce=restricted
    follow kubernetes 'setup --nodes' >setup.log 2>&1
    read_password setup.log
    follow kubernetes 'helm install'
    retry kvorum status
    # The client finds the service as a pod would.
    ip route add 10.96.0.0/12 via 10.0.0.1
    printf 'nameserver 10.96.0.10\nsearch kvorum.svc.cluster.local\n' >/etc/resolv.conf
    keep_writing kvorum-client:21001 kvorum-setup/admin/ca.crt &
    check_writes
}

upgrade() {
    follow kubernetes reset-then-reuse 's/tag=[^ ]*/tag=next/'
    check_writes
}

lose_volume() {
    follow kubernetes 'delete pvc'
    await_pods
    check_writes
}

fail_to_restore() {
    stop_members
    echo invalid >kv.backup
    follow kubernetes 'kubectl cp kv.backup' 's/.*kvorum restore.*/& || touch rejected/'
    rm rejected kv.backup
    # The next start also enables continuous backup.
    mkdir -p /var/s3/backups
    minio server /var/s3 >/var/log/minio.log 2>&1 &
    retry curl --fail localhost:9000/minio/health/cluster
    printf 'AWS_%s\n' REGION=us-east-1 {ACCESS_KEY_ID,SECRET_ACCESS_KEY}=minioadmin \
        ENDPOINT_URL=http://10.0.0.254:9000 ALLOW_HTTP=true >aws.env
    follow kubernetes aws.env
    start_members
    check_writes
}

restore_archive() {
    cp "$ACKNOWLEDGED" /lab/backed-up
    admin put archived value
    retry sh -c 'kubectl exec kvorum-1 -- kvorum history archived --archive s3://backups/kvorum | grep value'
    stop_members
    expect_backup
    follow kubernetes '--from s3:'
    finish_restore
    delete_old_data
}

restore_backup() {
    back_up follow kubernetes 'backup create'
    stop_members
    expect_backup
    follow kubernetes 'kubectl cp kv.backup'
    finish_restore
    delete_old_data
}

recover_from_volume() {
    # The survivor may lack the last writes, but has all that precede a read from it.
    cp "$ACKNOWLEDGED" /lab/backed-up
    follow kubernetes '-- kvorum status' 's/kvorum-1/kvorum-3/; s/status/get --prefix written/'
    kubectl delete pvc data-kvorum-{1,2} --wait=false
    kubectl delete pod kvorum-{1,2}
    retry kubectl wait --for=condition=PodScheduled pod/kvorum-{1,2}
    stop_members
    expect_backup
    follow kubernetes 'kvorum recover'
    finish_restore
    delete_old_data
}

restore_into_new_installation() {
    back_up follow kubernetes 'backup create'
    helm uninstall kvorum
    kubectl delete pvc --all
    expect_backup
    follow kubernetes 'helm install' 's/--wait/--set maintenance=true/; q'
    await_maintenance
    follow kubernetes 'kubectl cp kv.backup'
    finish_restore
}

part 'kubeadm creates a cluster with Kvorum as its etcd' create_cluster
part "StatefulSet of etcd is taken over with the values for Bitnami's chart" take_over_etcd
part 'chart bootstraps a secured cluster' bootstrap
part 'upgrade loses no write' upgrade
part 'lost volume loses no write' lose_volume
part 'failed restore loses no write' fail_to_restore
part 'archive is restored' restore_archive
part 'backup file is restored' restore_backup
part 'cluster is recovered from its last volume' recover_from_volume
part 'backup file is restored into a new installation' restore_into_new_installation
all_parts_passed || show_platform_logs >&2
