name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  more:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # The tests mount file systems and create namespaces, and init reaps the processes that they kill.
      options: --init --privileged
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
          # The upgrade test builds the last release from the history.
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
      # Without micromamba, the tests that need programs from conda-forge are skipped.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: ./test.sh more

  # The plain Cargo command of CONTRIBUTING.md. Its server has debug assertions.
  cargo:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # RocksDB and the dependencies. A checkout has new modification times, so Kvorum's own crates are always rebuilt.
      - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry
            ~/.cache/kvorum/rocksdb-*
            ~/.cache/kvorum/target/debug/build
          key: ${{ github.job }}-${{ hashFiles('**/Cargo.lock', '**/Cargo.toml', '.cargo/*', 'scripts/*.sh', '.github/workflows/*') }}
      - shell: bash
        run: |
          source scripts/lib.sh
          install_system_packages e2fsprogs etcd-client iproute2 jq mount python3
          scripts/rocksdb.sh
          use_libraries
          cargo test --workspace --locked --no-fail-fast
