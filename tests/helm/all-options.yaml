# Values that enable every optional part of the chart.
replicas: 3
image: {repository: registry.example.com/kvorum, tag: custom}
imagePullSecrets: [{name: registry}]
existingSecret: setup
certManager:
  issuerRef: {kind: ClusterIssuer, name: internal-ca}
storage: {size: 1024Gi, className: fast}
antiAffinity: preferred
nodeSelector: {disk: nvme}
tolerations: [{key: dedicated, operator: Exists}]
priorityClassName: system-cluster-critical
podAnnotations: {team: storage}
serviceAccountName: default
podSecurityContext: {runAsUser: 1000660000, runAsGroup: 0, fsGroup: 1000660000}
readinessDelaySeconds: 1
networkPolicy: {enabled: true, clients: [{podSelector: {matchLabels: {app: billing}}}]}
env: [{name: KVORUM_QUOTA_BYTES, value: 8GiB}]
backup: {url: s3://backups/store, credentialsSecret: bucket}
monitoring:
  serviceMonitor: true
  credentialsSecret: prometheus
  alerts: true
  manualUrl: https://docs.example.com
  labels: {release: prometheus}
