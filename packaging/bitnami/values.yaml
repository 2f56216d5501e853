# Values for Bitnami's etcd chart, with which Kvorum takes over the volumes of an existing release.
# Follow docs/how-to/take-over-etcd.md. For a subchart, nest all of this under `etcd:`.
#
# - NEVER RUN `helm rollback` once a pod has logged `locked etcd out`, and never upgrade with --atomic or
#   --rollback-on-failure. etcd then fails to start, and Bitnami's entry script may delete /bitnami/etcd/data.
#   Kvorum's files survive beside it, but must be put back by hand. DURING THE TAKEOVER, ETCD'S FILES DO NOT.
# - The root password of `auth.rbac` applies only to a new installation. A takeover keeps etcd's users.
# - Turn off the cron jobs first (`disasterRecovery`, `defrag`). Scaling needs `etcdctl member`.

# A placeholder: build Kvorum's `etcd` image, and push it to your own registry. A digest would override the tag.
image: {registry: registry.example.com, repository: kvorum/etcd, tag: 0.2.0, digest: ""}
# The chart otherwise rejects images that are not Bitnami's.
global: {security: {allowInsecureImages: true}}
command: [etcd]

# With client TLS, probe a port of ETCD_LISTEN_METRICS_URLS. The kubelet sends no client certificate.
customStartupProbe: {httpGet: {path: /livez, port: 2379}, timeoutSeconds: 5, failureThreshold: 180}
customLivenessProbe: {httpGet: {path: /livez, port: 2379}, timeoutSeconds: 5}
customReadinessProbe: {httpGet: {path: /readyz, port: 2379}, timeoutSeconds: 5}

# Without a partition, a pod that is deleted during the rollout can come back with the old image.
updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}

# This job runs a script from Bitnami's image.
preUpgradeJob: {enabled: false}
# Before chart 11, set this in an earlier upgrade too. Otherwise each old pod removes its member when it stops.
removeMemberOnContainerTermination: false
