apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
spec:
  # This limits evictions, as by `kubectl drain`. Updates and scaling ignore it.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "kvorum.labels" . | nindent 6 }}
