# docs/getting-started/kubernetes.md explains how to install, upgrade and scale a cluster.

# The number of members: 1, 3, 5 or 7.
replicas: 3

image:
  # A placeholder: no image is published, so push one to your own registry.
  repository: registry.example.com/kvorum
  # Defaults to the chart's appVersion.
  tag: ""
imagePullSecrets: []

# An existing Secret with the files from `kvorum setup`. Defaults to the release's name.
existingSecret: ""

certManager:
  # An issuer that replaces the Secret's certificate, such as {kind: ClusterIssuer, name: internal-ca}.
  issuerRef: {}

# Each member's volume. Kubernetes cannot change these in an existing StatefulSet.
storage:
  size: 20Gi
  # Defaults to the default storage class.
  className: ""

# A node fits its caches to the memory limit. There is no CPU limit, because throttling delays heartbeats.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 2Gi}

# `required` runs each member on its own machine. `preferred` lets members share one, which is only for tests.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# An existing service account, such as one with a role for the backup bucket.
serviceAccountName: ""
# Set all three to null where the platform assigns the IDs, as OpenShift does. The pods never run as root.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001

# The time for which a started pod is not ready, which delays an update's next restart. It must exceed the time for
# which cluster DNS caches the pod's previous address (30 seconds by default), or an update can lose quorum.
readinessDelaySeconds: 35

networkPolicy:
  # Lets only the members reach the peer port.
  enabled: false
  # The sources that may reach the client ports, such as [{podSelector: {matchLabels: {app: billing}}}]. Defaults to all.
  clients: []

# Further server options, such as [{name: KVORUM_QUOTA_BYTES, value: 8GiB}].
env: []

backup:
  # Enables continuous backup to s3://BUCKET/PREFIX.
  url: ""
  # An existing Secret with AWS_… variables.
  credentialsSecret: ""

# Resources for the Prometheus Operator.
monitoring:
  serviceMonitor: false
  # An existing Secret with the `username` and `password` of a user with the kvorum:monitoring role.
  credentialsSecret: ""
  # The rules cover every Kvorum cluster that a Prometheus scrapes, so enable them in one release only.
  alerts: false
  # The URL of your copy of docs/, for the alerts' runbook links.
  manualUrl: ""
  # The labels by which your Prometheus selects both resources.
  labels: {}

# Pods that start while this is set run no server, so that you can restore their volumes. Changing it restarts no pod.
maintenance: false

# Allows the upgrade to this Helm revision although members are not ready. That upgrade restarts no pod.
repairRevision: 0
