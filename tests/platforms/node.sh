# shellcheck shell=bash
# node.sh NUMBER: makes a machine a Kubernetes node. Starts containerd, and the kubelet once kubeadm has run.
set -euo pipefail

# shellcheck source=tests/platforms/machines.sh
source /lab/tests/machines.sh

# supervise FILE COMMAND...: runs the command whenever the file exists.
supervise() {
    exec >>"/var/log/$2.log" 2>&1
    while sleep 1; do [[ ! -e $1 ]] || "${@:2}" || true; done
}

sysctl -qw net.ipv4.ip_forward=1
for other in 1 2 3; do ((other == $1)) || ip route add "10.244.$other.0/24" via "10.0.0.$other"; done
# The kubelet insists on /dev/kmsg and on these values, which belong to the host. It gets plain files instead.
ln -s null /dev/kmsg
for setting in vm/{overcommit_memory=1,panic_on_oom=0} \
    kernel/{panic=10,panic_on_oops=1,keys/root_max{keys=1000000,bytes=25000000}}; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
mkdir -p /etc/cni/net.d /etc/kubernetes/manifests
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.com/pause:local"
# Lowering the score needs CAP_SYS_RESOURCE.
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
supervise /etc/containerd/config.toml containerd &
retry ctr version
ctr --namespace k8s.io images import /lab/images.tar
supervise /var/lib/kubelet/config.yaml kubelet --config /var/lib/kubelet/config.yaml \
    --kubeconfig /etc/kubernetes/kubelet.conf --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf &
# As a privileged pod, it could write the host's sysctls. The zeros leave the connection tracking limits alone.
supervise /lab/admin.conf kube-proxy --kubeconfig /lab/admin.conf --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
    --conntrack-{max-per-core,tcp-timeout-established,tcp-timeout-close-wait}=0 &
