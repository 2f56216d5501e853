#!/usr/bin/env bash
# Tests the Helm chart. Lints it, and compares the plain manifest with it. Then scenario.py installs, upgrades and
# scales it on a real kube-apiserver and controller manager. There is no kubelet: kubelet.py runs the pods' commands.
#
# After each step, every member must have the data, and a restart must have stopped only one member at a time. The test
# stands in for cert-manager and the Prometheus Operator: it issues the requested certificate, and scrapes a pod with
# the ServiceMonitor's settings.
#
#   tests/helm/run.sh BINARY
#
# HELM_TOOLS names a directory with helm, kubectl, kube-apiserver and kube-controller-manager. By default, micromamba
# installs them from conda-forge; if that is not possible, the test is skipped.
set -euo pipefail

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "no executable at $BINARY"

# Changing a version triggers a reinstall.
HELM_VERSION=4.2.0 KUBERNETES_VERSION=1.34.3
CHART=$ROOT/packaging/helm/kvorum

# install_tools DIR: keeps only the four programs, which do not depend on their location.
install_tools() {
    micromamba create --yes --quiet --root-prefix "$WORK/mamba" --prefix "$WORK/conda" --channel conda-forge \
        "kubernetes-helm=$HELM_VERSION" kubernetes-{server,client}="$KUBERNETES_VERSION" &&
        cp "$WORK"/conda/bin/{helm,kubectl,kube-apiserver,kube-controller-manager} "$1"
}

passes_lint() {
    helm lint --strict --kube-version 1.28.0 "$CHART" &&
        helm lint --strict --kube-version 1.28.0 "$CHART" --values "$ROOT/tests/helm/all-options.yaml"
}

schema_rejects_invalid_values() {
    local value
    for value in replicas=2 replica=3 storage.size=large backup.url=/backups podSecurityContext.runAsNonRoot=false; do
        ! helm template "$CHART" --set "$value" 2>"$WORK/error" && grep schema "$WORK/error" || return
    done
}

versions_match() {
    local version
    version=$("$BINARY" --version | awk '{ print $2; exit }')
    grep -x "version: $version" "$CHART/Chart.yaml" && grep -x "appVersion: $version" "$CHART/Chart.yaml"
}

# CoreDNS caches an address for up to 30 seconds. The scenario lowers the delay.
delay_outlasts_dns_cache() {
    (($(helm template "$CHART" | awk '$1 == "initialDelaySeconds:" { print $2 }') >= 35))
}

ids_can_be_unset() {
    helm template "$CHART" --set=podSecurityContext.{runAsUser,runAsGroup,fsGroup}=null >"$WORK/rendered" &&
        grep 'runAsNonRoot: true' "$WORK/rendered" &&
        ! grep -E '(runAsUser|runAsGroup|fsGroup):' "$WORK/rendered"
}

# Unquoted, YAML reads these valid names as a boolean and a number.
names_are_quoted() {
    helm template on "$CHART" --namespace 2026 --values "$ROOT/tests/helm/all-options.yaml" \
        --set-string={existingSecret,storage.className,{backup,monitoring}.credentialsSecret}=2026 >"$WORK/rendered" &&
        helm template on "$CHART" >>"$WORK/rendered" &&
        ! grep -E '[:-] (on|2026)([,}]|$)' "$WORK/rendered"
}

manifest_is_current() {
    "$ROOT/packaging/helm/manifest.sh" | diff -u "$ROOT/packaging/kubernetes/kvorum.yaml" - ||
        { say 'run: packaging/helm/manifest.sh >packaging/kubernetes/kvorum.yaml' && return 1; }
}

if [[ -z ${HELM_TOOLS-} ]]; then
    HELM_TOOLS=$CACHE_DIR/helm-$HELM_VERSION-kubernetes-$KUBERNETES_VERSION
    if ! once "$HELM_TOOLS" install_tools; then
        skip_all 'the Helm chart' 'micromamba is missing or could not install Helm; install micromamba, or set HELM_TOOLS'
    fi
fi
install_system_packages iproute2 mount openssl python3 util-linux
# Keep Helm and kubectl away from the caller's clusters.
export PATH=$HELM_TOOLS:$PATH KUBECONFIG=$WORK/kubeconfig

part 'chart passes helm lint' passes_lint
part 'values schema rejects invalid values' schema_rejects_invalid_values
part 'chart has the version of the server' versions_match
part 'readiness delay outlasts the DNS cache' delay_outlasts_dns_cache
part 'user and group IDs can be unset' ids_can_be_unset
part 'names are quoted' names_are_quoted
part 'plain manifest is current' manifest_is_current
# Every process, address and mount of the scenario vanishes with these namespaces.
isolated=(unshare --mount --net --pid --fork --kill-child --mount-proc)
if "${isolated[@]}" true 2>/dev/null; then
    HOME=$WORK run_interruptible "${isolated[@]}" python3 -B "$ROOT/tests/helm/scenario.py" "$BINARY" "$WORK" ||
        { show_logs pod && exit 1; }
else
    skip "the chart's installation" 'it requires permission to create namespaces'
fi
