apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration: {taints: []}
skipPhases: [preflight, addon/kube-proxy]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
oomScoreAdj: 1
failSwapOn: false
enforceNodeAllocatable: [none]
evictionHard: {memory.available: 0%, nodefs.available: 0%, nodefs.inodesFree: 0%, imagefs.available: 0%}
imageGCHighThresholdPercent: 100
---
# kubelet.sh appends the manual's ClusterConfiguration to this document.
kubernetesVersion: v1.34.3
imageRepository: registry.example.com
dns: {imageTag: local}
# These three images are only Debian; the programs come from the machine.
apiServer: &programs
  extraVolumes: [{name: programs, hostPath: /downloads/bin, mountPath: /usr/local/sbin, readOnly: true}]
controllerManager: *programs
scheduler: *programs
