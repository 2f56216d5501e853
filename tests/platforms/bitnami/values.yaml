image: {registry: registry.example.com, repository: etcd, tag: local}
updateStrategy: {type: RollingUpdate}
customReadinessProbe: {httpGet: {path: /health, port: 2379}, timeoutSeconds: 5}
