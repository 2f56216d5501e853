{{- with .Values.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name | quote }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "kvorum.tlsSecret" $ | quote }}
  issuerRef:
    {{- toYaml . | nindent 4 }}
  privateKey: {algorithm: ECDSA, size: 256}
  usages: [digital signature, server auth]
  dnsNames:
    # The wildcard also covers the pods that scaling adds.
    - "*.{{ include "kvorum.domain" $ }}"
    - {{ $.Release.Name }}-client
    - {{ $.Release.Name }}-client.{{ $.Release.Namespace }}.svc
    # For `kubectl port-forward`.
    - localhost
{{- end }}
