# A three-node cluster with TLS, a cluster secret and authentication, for Kubernetes 1.28 and later. All pods share
# one directory from `kvorum setup`, with a wildcard certificate. To deploy in the `default` namespace:
#
#   kvorum setup --nodes pod=kvorum-1.kvorum.default.svc --san '*.kvorum.default.svc,kvorum-client,kvorum-client.default.svc'
#   kubectl create secret generic kvorum --from-file=kvorum-setup/pod
#   kubectl apply -f kvorum.yaml
#
# etcd clients connect to https://kvorum-client:2379, and HTTP API clients to https://kvorum-client:21001.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  labels: &labels
    app.kubernetes.io/name: kvorum
spec:
  # A headless service, so that the nodes can resolve each other before any of them is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: http, port: 21001}
    - {name: etcd, port: 2379}
    - {name: peer, port: 21002}
---
apiVersion: v1
kind: Service
metadata:
  name: kvorum-client
  labels: &labels
    app.kubernetes.io/name: kvorum
spec:
  selector: *labels
  ports:
    - {name: http, port: 21001}
    - {name: etcd, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
spec:
  # A three-node cluster loses quorum if two nodes are down.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvorum
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  labels: &labels
    app.kubernetes.io/name: kvorum
spec:
  serviceName: kvorum
  # Keep KVORUM_JOIN in sync: a pod that has lost its volume contacts only the pods listed there.
  replicas: 3
  # Pod ordinals double as node IDs.
  ordinals:
    start: 1
  # No pod is ready until the cluster has bootstrapped, so start all at once. Updates still roll one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # With two nodes on one host, losing that host would lose quorum.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: *labels
      containers:
        - name: kvorum
          image: kvorum:0.1.0
          args: [serve, --config, /etc/kvorum/kvorum.toml]
          # These override the configuration file, which was generated for the first pod.
          env:
            - name: KVORUM_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: KVORUM_ADVERTISE_ADDR
              value: $(POD_NAME).kvorum.$(POD_NAMESPACE).svc:21002
            - name: KVORUM_JOIN
              value: "\
                kvorum-1.kvorum.$(POD_NAMESPACE).svc:21002,\
                kvorum-2.kvorum.$(POD_NAMESPACE).svc:21002,\
                kvorum-3.kvorum.$(POD_NAMESPACE).svc:21002"
            - name: KVORUM_LOG_FORMAT
              value: json
          ports:
            - {name: http, containerPort: 21001}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 21002}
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
          readinessProbe:
            httpGet: {path: /ready, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: secret, mountPath: /etc/kvorum, readOnly: true}
      volumes:
        - name: secret
          secret:
            secretName: kvorum
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
