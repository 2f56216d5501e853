{{- $monitoring := .Values.monitoring }}
{{- $labels := merge (include "kvorum.labels" . | fromYaml) $monitoring.labels }}
{{- if $monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  # Only the headless service, so that each pod is scraped once, even while it is not ready.
  selector:
    matchLabels:
      {{- include "kvorum.labels" . | nindent 6 }}
      app.kubernetes.io/component: members
  endpoints:
    - port: http
      path: /metrics/prometheus
      scheme: https
      tlsConfig:
        serverName: {{ .Release.Name }}-client.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "kvorum.tlsSecret" . | quote }}, key: ca.crt}
      {{- with $monitoring.credentialsSecret }}
      basicAuth:
        username: {name: {{ . | quote }}, key: username}
        password: {name: {{ . | quote }}, key: password}
      {{- end }}
      relabelings:
        # The alerts expect one job per cluster, whose name starts with `kvorum`.
        - {action: replace, targetLabel: job, replacement: kvorum/{{ .Release.Namespace }}/{{ .Release.Name }}}
        # A pod's address changes at each restart, which would start new series.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- toYaml $labels | nindent 4 }}
spec:
  {{- $manual := "file:///usr/share/doc/kvorum/manual" }}
  {{- .Files.Get "alerts.yml" | replace $manual ($monitoring.manualUrl | default $manual) | nindent 2 }}
{{- end }}
