# A three-node cluster on one machine, with TLS, a cluster secret and authentication. Requires Docker 26 or later.
# Run these commands in this directory:
#
#   docker compose run --build --rm setup               run once; prints the root password
#   docker compose up --detach
#   docker compose cp kvorum-1:/etc/kvorum/ca.crt .     for clients and browsers
#
# Of what `setup` prints, only the password applies here.
#
# On the host, the HTTP API is on ports 21001 to 21003, and the etcd API on 2379, 22379 and 32379.
name: kvorum

x-node: &node
  # `setup` builds the image.
  image: localhost/kvorum
  pull_policy: never
  # The data is in a subdirectory of the volume, so that a restore can keep the old data beside it.
  command: [serve, --config, /etc/kvorum/kvorum.toml, --data-dir, /var/lib/kvorum/data]
  restart: unless-stopped
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
    # A core dump would contain data, passwords and secrets.
    core: 0

# Each node mounts only its own subdirectory of the volume, so none can read the CA key.
x-node-config: &node-config
  type: volume
  source: setup
  target: /etc/kvorum
  read_only: true

services:
  setup:
    image: localhost/kvorum
    build:
      context: ../..
      dockerfile: packaging/docker/Dockerfile
    profiles: [setup]
    command: [setup, --out, /var/lib/kvorum, --nodes, "kvorum-1,kvorum-2,kvorum-3"]
    volumes: ["setup:/var/lib/kvorum"]

  kvorum-1:
    <<: *node
    volumes: ["data-1:/var/lib/kvorum", {<<: *node-config, volume: {subpath: kvorum-1}}]
    ports: ["127.0.0.1:21001:21001", "127.0.0.1:2379:2379"]

  kvorum-2:
    <<: *node
    volumes: ["data-2:/var/lib/kvorum", {<<: *node-config, volume: {subpath: kvorum-2}}]
    ports: ["127.0.0.1:21002:21001", "127.0.0.1:22379:2379"]

  kvorum-3:
    <<: *node
    volumes: ["data-3:/var/lib/kvorum", {<<: *node-config, volume: {subpath: kvorum-3}}]
    ports: ["127.0.0.1:21003:21001", "127.0.0.1:32379:2379"]

volumes:
  setup:
  data-1:
  data-2:
  data-3:
