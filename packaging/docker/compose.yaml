# Three nodes on this machine, to try or to write programs against. In the folder of this file:
#
#   docker compose up --build --detach
#   docker compose exec kvorum-1 kvorum init     makes the cluster; once
#   docker compose exec kvorum-1 kvorum status
#
# Programs on this machine find them at ports 21001 to 21003, and those for etcd at 2379, 22379 and 32379.
name: kvorum

x-node: &node
  image: kvorum
  restart: unless-stopped
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
    # A core file would hold data, passwords and secrets.
    core: 0

services:
  kvorum-1:
    <<: *node
    build:
      context: ../..
      dockerfile: packaging/docker/Dockerfile
    environment: &environment
      KVORUM_ID: "1"
      KVORUM_ADVERTISE_ADDR: kvorum-1:21001
      KVORUM_JOIN: kvorum-1:21001,kvorum-2:21001,kvorum-3:21001
    volumes: ["data-1:/var/lib/kvorum"]
    ports: ["127.0.0.1:21001:21001", "127.0.0.1:2379:2379"]

  kvorum-2:
    <<: *node
    environment:
      <<: *environment
      KVORUM_ID: "2"
      KVORUM_ADVERTISE_ADDR: kvorum-2:21001
    volumes: ["data-2:/var/lib/kvorum"]
    ports: ["127.0.0.1:21002:21001", "127.0.0.1:22379:2379"]

  kvorum-3:
    <<: *node
    environment:
      <<: *environment
      KVORUM_ID: "3"
      KVORUM_ADVERTISE_ADDR: kvorum-3:21001
    volumes: ["data-3:/var/lib/kvorum"]
    ports: ["127.0.0.1:21003:21001", "127.0.0.1:32379:2379"]

volumes:
  data-1:
  data-2:
  data-3:
