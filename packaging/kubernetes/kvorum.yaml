# A cluster of three nodes with TLS, a secret and users, for Kubernetes 1.28 and later. All pods share one folder
# of `kvorum setup`, whose certificate fits them all. For the namespace `default`:
#
#   kvorum setup --nodes pod=kvorum-1.kvorum.default.svc --san '*.kvorum.default.svc,kvorum-client,kvorum-client.default.svc'
#   kubectl create secret generic kvorum --from-file=kvorum-setup/pod
#   kubectl apply -f kvorum.yaml
#
# Clients of etcd call https://kvorum-client:2379, and those of the HTTP API https://kvorum-client:21001.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  labels: &labels
    app.kubernetes.io/name: kvorum
spec:
  # The names of the nodes, by which they find each other before any of them is ready.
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
  # One node may be away; with two away, three have no majority.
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
  # Change KVORUM_JOIN with it: pods that have lost their volumes ask only the pods of that list.
  replicas: 3
  # The nodes are numbered as their ids are.
  ordinals:
    start: 1
  # At first none gets ready before there is a cluster. Updates go one node after the other all the same.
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
          # Two nodes on one machine would take the majority with them.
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
          # These win over the file, which was written for the first pod.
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
          # Opening much data on a slow disk takes its time, and is not to begin anew.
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
