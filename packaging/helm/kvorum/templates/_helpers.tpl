{{/* The labels of all resources, and the pod selector, which is immutable: never add a version. */}}
{{- define "kvorum.labels" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "kvorum.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The domain of the pods' host names. */}}
{{- define "kvorum.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Lists the members' addresses, separated by commas. Takes the root context and a port. */}}
{{- define "kvorum.addresses" -}}
{{- $root := first . }}
{{- $addresses := list }}
{{- range until (int $root.Values.replicas) }}
  {{- $host := printf "%s-%d.%s" $root.Release.Name (add1 .) (include "kvorum.domain" $root) }}
  {{- $addresses = append $addresses (printf "%s:%d" $host (last $)) }}
{{- end }}
{{- join "," $addresses }}
{{- end }}

{{- define "kvorum.secret" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{/* The Secret that has the nodes' certificate and ca.crt. */}}
{{- define "kvorum.tlsSecret" -}}
{{ if .Values.certManager.issuerRef }}{{ .Release.Name }}-tls{{ else }}{{ include "kvorum.secret" . }}{{ end }}
{{- end }}

{{/* The volume settings as given. The API server rewrites a size such as 1024Gi, so its copy cannot be compared. */}}
{{- define "kvorum.storage" -}}
size={{ .Values.storage.size }},className={{ .Values.storage.className }}
{{- end }}

{{/* The pod settings that the members and the scale-down job share. */}}
{{- define "kvorum.podSettings" -}}
automountServiceAccountToken: false
# Service links would add KVORUM_… variables, which the server could take for options.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- range $key, $id := .Values.podSecurityContext }}
  {{- if not (kindIs "invalid" $id) }}
  {{ $key }}: {{ int64 $id }}
  {{- end }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- with get $.Values $key }}
{{ dict $key . | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{- define "kvorum.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}
