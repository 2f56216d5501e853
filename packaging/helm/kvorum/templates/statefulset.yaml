{{- include "kvorum.checkUpgrade" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" . | nindent 4 }}
  # The chart compares an upgrade with these.
  annotations:
    kvorum/replicas: {{ .Values.replicas | quote }}
    kvorum/storage: {{ include "kvorum.storage" . }}
    {{- if .Values.maintenance }}
    kvorum/maintenance: "true"
    {{- end }}
spec:
  serviceName: {{ .Release.Name | quote }}
  replicas: {{ .Values.replicas }}
  # Pod ordinals double as node IDs.
  ordinals:
    start: 1
  # No pod is ready until the cluster has bootstrapped, so start all at once.
  podManagementPolicy: Parallel
  # A rolling update restarts the last pod even if another one is down. Start one only while all pods are ready.
  updateStrategy:
    type: {{ if include "kvorum.isRepair" . }}OnDelete{{ else }}RollingUpdate{{ end }}
  selector:
    matchLabels:
      {{- include "kvorum.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kvorum.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "kvorum.podSettings" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ if .Values.maintenance }}1{{ else }}30{{ end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          # With two nodes on one host, losing that host would lose quorum.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "kvorum.labels" . | nindent 18 }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- if eq .Values.antiAffinity "preferred" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "kvorum.labels" . | nindent 20 }}
            {{- end }}
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    {{- include "kvorum.labels" . | nindent 20 }}
      containers:
        {{- if .Values.maintenance }}
        # With its own name, `kubectl exec -c maintenance` cannot reach a pod whose server still runs.
        - name: maintenance
          command: [sleep, infinity]
        {{- else }}
        - name: kvorum
          args: [serve, --config, /etc/kvorum/kvorum.toml]
        {{- end }}
          image: {{ include "kvorum.image" . }}
          envFrom:
            - configMapRef: {name: {{ .Release.Name }}-join}
            {{- with .Values.backup.credentialsSecret }}
            - secretRef: {name: {{ . | quote }}}
            {{- end }}
          # These override the configuration file, which was generated for the first pod.
          env:
            - name: KVORUM_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: KVORUM_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: KVORUM_ADVERTISE_ADDR
              value: $(KVORUM_NAME).{{ include "kvorum.domain" . }}:21002
            # A subdirectory of the volume, so that a restore can keep the old data beside it.
            - name: KVORUM_DATA_DIR
              value: /var/lib/kvorum/data
            - name: KVORUM_LOG_FORMAT
              value: json
            {{- if .Values.certManager.issuerRef }}
            - name: KVORUM_CERT_FILE
              value: /etc/kvorum-tls/tls.crt
            - name: KVORUM_KEY_FILE
              value: /etc/kvorum-tls/tls.key
            {{- end }}
            {{- with .Values.backup.url }}
            - name: KVORUM_ARCHIVE_URL
              value: {{ quote . }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 21001}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 21002}
          {{- if not .Values.maintenance }}
          # Opening a large database on a slow disk takes time, and a restart would only start it over.
          startupProbe:
            httpGet: {path: /health, port: http, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /health, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          readinessProbe:
            httpGet: {path: /ready, port: http, scheme: HTTPS}
            # Until DNS caches expire, other followers may not reach this pod, so no other pod may stop. Before
            # Kubernetes 1.34, an update of parallel pods ignores minReadySeconds.
            initialDelaySeconds: {{ .Values.readinessDelaySeconds }}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "kvorum.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            # For commands such as `kvorum restore --dry-run`.
            - {name: tmp, mountPath: /tmp}
            - {name: secret, mountPath: /etc/kvorum, readOnly: true}
            {{- if .Values.certManager.issuerRef }}
            - {name: tls, mountPath: /etc/kvorum-tls, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: secret
          secret: {secretName: {{ include "kvorum.secret" . | quote }}, defaultMode: 0440}
        {{- if .Values.certManager.issuerRef }}
        - name: tls
          secret: {secretName: {{ include "kvorum.tlsSecret" . | quote }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
