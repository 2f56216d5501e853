name: CI

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      # Some tests mount file systems, and init reaps the processes that tests kill.
      options: --init --privileged
    env:
      ADVISORIES: /tmp/advisories.jsonl
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
          # The check of the format fixtures reads the history.
          fetch-depth: 0
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # RocksDB and the dependencies. A checkout has new modification times, so Kvorum's own crates are always rebuilt.
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            ~/.cache/kvorum/rocksdb-*
            ~/.cache/kvorum/*/release/build
          key: ${{ github.job }}-${{ hashFiles('**/Cargo.lock', '**/Cargo.toml', '.cargo/*', 'scripts/*.sh', '.github/workflows/*') }}
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
      - run: rustup component add clippy rustfmt
      - run: scripts/advisories.py renew
      - run: .ci/run
