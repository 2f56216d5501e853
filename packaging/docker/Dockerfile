# syntax=docker/dockerfile:1
# Two images, built in the folder of the repository:
#
#   docker build -f packaging/docker/Dockerfile -t kvorum .                      a node, with a user of its own
#   docker build -f packaging/docker/Dockerfile -t kvorum/etcd --target etcd .   the same in place of etcd's image

FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
# What these folders hold makes the next build short.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/root/.cache/kvorum \
    install -D "$(./run.sh build)" /built/kvorum

FROM debian:bookworm-slim AS base
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl libstdc++6 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /built/kvorum /usr/bin/kvorum
RUN ln -s kvorum /usr/bin/etcd
EXPOSE 2379

# For pods and scripts that start `etcd` with its flags. As etcd's own image it leaves the user to whoever runs
# it: the folders and keys that kubeadm mounts belong to root.
FROM base AS etcd
EXPOSE 2380
CMD ["etcd"]

FROM base AS kvorum
RUN groupadd --gid 10001 kvorum \
    && useradd --uid 10001 --gid kvorum --no-log-init --no-create-home --home-dir /var/lib/kvorum kvorum \
    && install -d -m 700 -o kvorum -g kvorum /var/lib/kvorum
USER 10001:10001
VOLUME /var/lib/kvorum
# Besides, a node needs a folder of `kvorum setup`; or KVORUM_ID, KVORUM_ADVERTISE_ADDR and KVORUM_JOIN.
ENV KVORUM_DATA_DIR=/var/lib/kvorum KVORUM_HTTP_ADDR=0.0.0.0:21001 KVORUM_GRPC_ADDR=0.0.0.0:2379
EXPOSE 21001
# Alive, and no more: a node without a majority is not mended by another start.
HEALTHCHECK --interval=10s --timeout=5s --start-period=1m CMD ["sh", "-c", \
    "curl -fso /dev/null http://127.0.0.1:21001/health || curl -fsko /dev/null https://127.0.0.1:21001/health"]
ENTRYPOINT ["kvorum"]
CMD ["serve"]
