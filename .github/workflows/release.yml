# Builds every artifact for a tag such as v0.1.0, and attaches them to a draft release. It publishes nothing.
# The repository variable RELEASE_MAINTAINER holds the packages' contact, as NAME <ADDRESS>.
# It uses no cache, so that no artifact contains the output of another workflow.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

jobs:
  build:
    # Only x86-64: nobody has run Kvorum on arm64.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    container:
      # A binary from Debian 12 needs no newer libraries than RHEL 9 has.
      image: rust:1.100-bookworm
      # The tests install the packages in an overlay mount.
      options: --init --privileged
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check the tag and the release notes
        run: |
          source scripts/lib.sh
          version=$(locked_version kvorum)
          [[ $GITHUB_REF_NAME == "v$version" ]] || die "the tag is $GITHUB_REF_NAME, but the version is $version"
          [[ -f docs/releases/$version.md ]] || die "docs/releases/$version.md is missing; write the release notes"
      - name: Update the libraries that the images copy
        run: apt-get update && DEBIAN_FRONTEND=noninteractive apt-get upgrade --yes
      - run: packaging/release.sh --maintainer "$MAINTAINER" /tmp/dist
        env:
          MAINTAINER: ${{ vars.RELEASE_MAINTAINER }}
      # Each profile yields another binary, which no other workflow has run.
      - name: Test the released binary
        run: |
          tar --extract --file /tmp/dist/kvorum-*-linux-x86_64.tar.gz --directory /tmp --strip-components 1 --wildcards '*/kvorum'
          tests/scenario/cluster.sh /tmp/kvorum
          packaging/check.sh /tmp/kvorum
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: dist
          path: /tmp/dist/kvorum*
          if-no-files-found: error

  # The only job that can write. It runs no code from the repository or its dependencies.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
      - run: sha256sum kvorum* >SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Kvorum ${GITHUB_REF_NAME#v}"
          --notes "See the [release notes]($DOCS/releases/${GITHUB_REF_NAME#v}.md)." kvorum* SHA256SUMS
        env:
          DOCS: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/docs
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
