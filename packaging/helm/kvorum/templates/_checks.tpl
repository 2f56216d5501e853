{{/*
Checks that keep an upgrade from costing the quorum. They read the live cluster with `lookup`, which finds nothing
under `helm template`, and Helm does not run them for a rollback.
*/}}

{{/*
Prints the number of members before this upgrade, or 0 without a StatefulSet. `kubectl scale` can add members but
removes none, so this is the larger of the live and the last configured number.
*/}}
{{- define "kvorum.currentMembers" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- max (dig "spec" "replicas" 0 $live) (dig "metadata" "annotations" "kvorum/replicas" 0 $live) }}
{{- end }}

{{/*
Prints "true" in a repair, which includes entering and leaving maintenance. Helm reuses values, so repairRevision names
one revision instead of being a switch.
*/}}
{{- define "kvorum.isRepair" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $maintenance := or .Values.maintenance (dig "metadata" "annotations" "kvorum/maintenance" "" $live) }}
{{- if or $maintenance (eq (int .Values.repairRevision) .Release.Revision) }}true{{ end }}
{{- end }}

{{- define "kvorum.checkUpgrade" -}}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $replicas := int .Values.replicas }}
{{- $members := int (include "kvorum.currentMembers" .) }}
{{- with $live := lookup "apps/v1" "StatefulSet" $namespace $name }}

  {{- $storage := dig "metadata" "annotations" "kvorum/storage" "" $live }}
  {{- if ne $storage (include "kvorum.storage" $) }}
    {{- fail (printf "the volumes of a StatefulSet cannot change. Keep storage at %s, or see \"Enlarging the volumes\" in the Kubernetes guide" $storage) }}
  {{- end }}

  {{- if include "kvorum.isRepair" $ }}
    {{- if ne $replicas $members }}
      {{- fail (printf "a repair cannot scale the cluster. Keep replicas at %d" $members) }}
    {{- end }}
  {{- else }}

    {{- /* Check the members that stay. Go from last to first, as updates do, to find the pod at which one is stuck. */}}
    {{- range untilStep (int (min $replicas $members)) 0 -1 }}
      {{- $podName := printf "%s-%d" $name . }}
      {{- $pod := lookup "v1" "Pod" $namespace $podName }}
      {{- $ready := false }}
      {{- range dig "status" "conditions" list $pod }}
        {{- $ready = or $ready (and (eq .type "Ready") (eq .status "True")) }}
      {{- end }}
      {{- if or (not $ready) (dig "metadata" "deletionTimestamp" "" $pod) }}
        {{- fail (printf "pod %s is not ready, so restarting another one could lose quorum. Wait until it is ready. If it needs this upgrade to recover, add --set repairRevision=%d, which restarts no pod, and then run: kubectl delete pod -n %s %s" $podName $.Release.Revision $namespace $podName) }}
      {{- end }}
      {{- $outdated := ne (get $pod.metadata.labels "controller-revision-hash") $live.status.updateRevision }}
      {{- if and $outdated (eq $live.spec.updateStrategy.type "RollingUpdate") }}
        {{- fail (printf "the previous update has yet to restart pod %s. Wait for it: kubectl rollout status -n %s statefulset/%s" $podName $namespace $name) }}
      {{- end }}
    {{- end }}

    {{- range untilStep $members $replicas 1 }}
      {{- $claim := printf "data-%s-%d" $name (add1 .) }}
      {{- if lookup "v1" "PersistentVolumeClaim" $namespace $claim }}
        {{- fail (printf "volume %s belongs to a removed member, which would not join again. Delete it: kubectl delete pvc -n %s %s" $claim $namespace $claim) }}
      {{- end }}
    {{- end }}

  {{- end }}
{{- end }}
{{- end }}
