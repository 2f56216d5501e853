# syntax=docker/dockerfile:1
# Defines two images. Build them from the repository root:
#
#   docker build -f packaging/docker/Dockerfile -t kvorum .                      a node that runs as non-root
#   docker build -f packaging/docker/Dockerfile -t kvorum-etcd --target etcd .   a drop-in for etcd's image

FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
# The cache mounts speed up later builds.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/root/.cache/kvorum \
    install -D "$(./run.sh build)" /built/kvorum \
    && scripts/licenses.sh >/built/THIRD-PARTY-LICENSES

FROM debian:bookworm-slim AS base
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl libstdc++6 tzdata \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /built/kvorum /usr/bin/kvorum
COPY --from=build /source/LICENSE /built/THIRD-PARTY-LICENSES /usr/share/doc/kvorum/
RUN ln -s kvorum /usr/bin/etcd
EXPOSE 2379

# For pods and scripts that run `etcd` with etcd's flags. Like etcd's own image, it sets no user, because the
# directories and keys that kubeadm mounts are owned by root.
FROM base AS etcd
# Operators start etcd by its full path, and health checks run etcdctl.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends etcd-client \
    && rm -rf /var/lib/apt/lists/* \
    && ln -s ../../bin/kvorum /usr/local/bin/etcd \
    && ln -s ../../bin/etcdctl /usr/local/bin/etcdctl
WORKDIR /var/lib/etcd
EXPOSE 2380
CMD ["/usr/local/bin/etcd"]

FROM base AS kvorum
RUN groupadd --gid 10001 kvorum \
    && useradd --uid 10001 --gid kvorum --no-log-init --no-create-home --home-dir /var/lib/kvorum kvorum \
    && install -d -m 700 -o kvorum -g kvorum /var/lib/kvorum
USER 10001:10001
VOLUME /var/lib/kvorum
WORKDIR /var/lib/kvorum
# A node also needs either a directory from `kvorum setup`, or KVORUM_ID, KVORUM_ADVERTISE_ADDR and KVORUM_JOIN.
# It refuses clients from outside the container that have no credential, unless its user opts out.
ENV KVORUM_DATA_DIR=/var/lib/kvorum KVORUM_HTTP_ADDR=0.0.0.0:21001 KVORUM_GRPC_ADDR=0.0.0.0:2379
EXPOSE 21001
# Check liveness only: restarting a node does not restore quorum.
HEALTHCHECK --interval=10s --timeout=5s --start-period=1m CMD ["sh", "-c", \
    "curl -fso /dev/null http://127.0.0.1:21001/health || curl -fsko /dev/null https://127.0.0.1:21001/health"]
ENTRYPOINT ["kvorum"]
CMD ["serve"]
