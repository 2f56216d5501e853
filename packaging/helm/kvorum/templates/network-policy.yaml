{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "kvorum.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "kvorum.labels" . | nindent 14 }}
    - ports: [{port: 21001}, {port: 2379}]
      {{- with .Values.networkPolicy.clients }}
      from:
        - podSelector:
            matchLabels: {batch.kubernetes.io/job-name: {{ $.Release.Name }}-scale-down}
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
