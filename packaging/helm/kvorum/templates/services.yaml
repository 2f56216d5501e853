apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
    app.kubernetes.io/component: members
spec:
  # A headless service, so that the nodes can resolve each other before any of them is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvorum.labels" . | nindent 4 }}
  ports:
    - {name: http, port: 21001}
    - {name: etcd, port: 2379}
    - {name: peer, port: 21002}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "kvorum.labels" . | nindent 4 }}
  ports:
    - {name: http, port: 21001}
    - {name: etcd, port: 2379}
