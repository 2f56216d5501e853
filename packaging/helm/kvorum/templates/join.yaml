# A pod with an empty volume contacts these addresses. They are outside the pod template, so that scaling restarts
# no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-join
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
data:
  KVORUM_JOIN: {{ include "kvorum.addresses" (list . 21002) }}
