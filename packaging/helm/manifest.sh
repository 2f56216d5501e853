#!/usr/bin/env bash
# Prints the plain Kubernetes manifest, which is the chart with its default values. Needs `helm`.
#
#   packaging/helm/manifest.sh >packaging/kubernetes/kvorum.yaml
set -euo pipefail

cat <<'HEADER'
# Generated from the Helm chart by packaging/helm/manifest.sh; do not edit this copy.
#
# A three-node cluster with TLS, a cluster secret and authentication, for the `default` namespace of Kubernetes 1.28
# and later. All pods share one directory from `kvorum setup`, with a wildcard certificate.
#
# No image is published. Push one to your own registry, replace the placeholder in `image` below, and then deploy:
#
#   kvorum setup --nodes pod=kvorum-1.kvorum.default.svc --san '*.kvorum.default.svc,kvorum-client,kvorum-client.default.svc'
#   kubectl create secret generic kvorum --namespace default --from-file=kvorum-setup/pod
#   kubectl apply -f kvorum.yaml
#
# etcd clients connect to https://kvorum-client:2379, and HTTP API clients to https://kvorum-client:21001. Before you
# update or scale the cluster, read "Without Helm's checks" in docs/getting-started/kubernetes.md.
HEADER
helm template kvorum "$(dirname "${BASH_SOURCE[0]}")/kvorum" --namespace default --kube-version 1.28.0 |
    grep -v -e '^# Source: ' -e '^$'
