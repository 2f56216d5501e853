apiVersion: v2
name: kvorum
description: A strongly consistent, replicated key-value store that is compatible with etcd
version: 0.2.0
appVersion: 0.2.0
# The pods take their node IDs from the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
