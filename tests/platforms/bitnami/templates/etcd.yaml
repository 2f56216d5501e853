{{- $domain := printf "%s.svc.cluster.local" .Release.Namespace }}
{{- $pods := printf "etcd-headless.%s" $domain }}
# As a hook, the key is generated only once.
apiVersion: v1
kind: Secret
metadata: {name: etcd-jwt-token, annotations: {helm.sh/hook: pre-install}}
data:
  jwt-token.pem: {{ genPrivateKey "rsa" | b64enc }}
---
apiVersion: v1
kind: Service
metadata: {name: etcd}
spec:
  selector: {app: etcd}
  ports: [{name: client, port: 2379}]
---
apiVersion: v1
kind: Service
metadata: {name: etcd-headless}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: etcd}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  replicas: 3
  serviceName: etcd-headless
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson .Values.updateStrategy }}
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      # Takes one volume from each node.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: etcd}}}
      securityContext: {fsGroup: 1001}
      containers:
        - name: etcd
          image: {{ .Values.image.registry }}/{{ .Values.image.repository }}:{{ .Values.image.tag }}
          {{- with .Values.command }}
          command: {{ toJson . }}
          {{- end }}
          {{- with .Values.customStartupProbe }}
          startupProbe: {{ toJson . }}
          {{- end }}
          {{- with .Values.customLivenessProbe }}
          livenessProbe: {{ toJson . }}
          {{- end }}
          readinessProbe: {{ toJson .Values.customReadinessProbe }}
          resources: {limits: {memory: 384Mi}}
          securityContext: {runAsUser: 1001, runAsGroup: 1001, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          env:
            - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCD_NAME, value: $(MY_POD_NAME)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_LOG_LEVEL, value: info}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: http://$(MY_POD_NAME).{{ $pods }}:2379,http://etcd.{{ $domain }}:2379
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(MY_POD_NAME).{{ $pods }}:2380"}
            - name: ETCD_INITIAL_CLUSTER
              value: {{ range until 3 }}{{ if . }},{{ end }}etcd-{{ . }}=http://etcd-{{ . }}.{{ $pods }}:2380{{ end }}
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: etcd-cluster-k8s}
            # Chart 8 sets this, and chart 12 does not.
            - {name: ETCD_INITIAL_CLUSTER_STATE, value: {{ if .Release.IsUpgrade }}existing{{ else }}new{{ end }}}
            - name: ETCD_AUTH_TOKEN
              value: jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m
            # Only Bitnami's scripts read these. The server must tolerate them.
            - {name: ETCD_ON_K8S, value: "yes"}
            - {name: ETCD_START_FROM_SNAPSHOT, value: "no"}
            - {name: ETCD_DISASTER_RECOVERY, value: "no"}
            - {name: ETCD_CLUSTER_DOMAIN, value: {{ $pods }}}
            - {name: ETCD_ROOT_PASSWORD_FILE, value: /opt/bitnami/etcd/secrets/etcd-root-password}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: token, mountPath: /opt/bitnami/etcd/certs/token}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: token, secret: {secretName: etcd-jwt-token, defaultMode: 256}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
