# Generated from the Helm chart by packaging/helm/manifest.sh; do not edit this copy.
#
# A three-node cluster with TLS, a cluster secret and authentication, for the `default` namespace of Kubernetes 1.28
# and later. All pods share one directory from `kvorum setup`, with a wildcard certificate.
#
# No image is published. Push one to your own registry, replace the placeholder in `image` below, and then deploy:
#
#   kvorum setup --nodes pod=kvorum-1.kvorum.default.svc --san '*.kvorum.default.svc,kvorum-client,kvorum-client.default.svc'
#   kubectl create secret generic kvorum --namespace default --from-file=kvorum-setup/pod
#   kubectl apply -f kvorum.yaml
#
# etcd clients connect to https://kvorum-client:2379, and HTTP API clients to https://kvorum-client:21001. Before you
# update or scale the cluster, read "Without Helm's checks" in docs/getting-started/kubernetes.md.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "kvorum"
  namespace: "default"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  # This limits evictions, as by `kubectl drain`. Updates and scaling ignore it.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvorum
      app.kubernetes.io/instance: "kvorum"
---
# A pod with an empty volume contacts these addresses. They are outside the pod template, so that scaling restarts
# no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvorum-join
  namespace: "default"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
data:
  KVORUM_JOIN: kvorum-1.kvorum.default.svc:21002,kvorum-2.kvorum.default.svc:21002,kvorum-3.kvorum.default.svc:21002
---
apiVersion: v1
kind: Service
metadata:
  name: "kvorum"
  namespace: "default"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
    app.kubernetes.io/component: members
spec:
  # A headless service, so that the nodes can resolve each other before any of them is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
  ports:
    - {name: http, port: 21001}
    - {name: etcd, port: 2379}
    - {name: peer, port: 21002}
---
apiVersion: v1
kind: Service
metadata:
  name: kvorum-client
  namespace: "default"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
  ports:
    - {name: http, port: 21001}
    - {name: etcd, port: 2379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "kvorum"
  namespace: "default"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
  # The chart compares an upgrade with these.
  annotations:
    kvorum/replicas: "3"
    kvorum/storage: size=20Gi,className=
spec:
  serviceName: "kvorum"
  replicas: 3
  # Pod ordinals double as node IDs.
  ordinals:
    start: 1
  # No pod is ready until the cluster has bootstrapped, so start all at once.
  podManagementPolicy: Parallel
  # A rolling update restarts the last pod even if another one is down. Start one only while all pods are ready.
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: kvorum
      app.kubernetes.io/instance: "kvorum"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvorum
        app.kubernetes.io/instance: "kvorum"
    spec:
      automountServiceAccountToken: false
      # Service links would add KVORUM_… variables, which the server could take for options.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        runAsGroup: 10001
        runAsUser: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          # With two nodes on one host, losing that host would lose quorum.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: kvorum
                  app.kubernetes.io/instance: "kvorum"
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: kvorum
                    app.kubernetes.io/instance: "kvorum"
      containers:
        - name: kvorum
          args: [serve, --config, /etc/kvorum/kvorum.toml]
          image: registry.example.com/kvorum:0.2.0
          envFrom:
            - configMapRef: {name: kvorum-join}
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
              value: $(KVORUM_NAME).kvorum.default.svc:21002
            # A subdirectory of the volume, so that a restore can keep the old data beside it.
            - name: KVORUM_DATA_DIR
              value: /var/lib/kvorum/data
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
            # Until DNS caches expire, other followers may not reach this pod, so no other pod may stop. Before
            # Kubernetes 1.34, an update of parallel pods ignores minReadySeconds.
            initialDelaySeconds: 35
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            # For commands such as `kvorum restore --dry-run`.
            - {name: tmp, mountPath: /tmp}
            - {name: secret, mountPath: /etc/kvorum, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: secret
          secret: {secretName: "kvorum", defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
