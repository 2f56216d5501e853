#!/usr/bin/env bash
# Builds all release artifacts into a new directory, DIR. docs/releases/releasing.md lists the files.
#
#   packaging/release.sh --maintainer 'NAME <ADDRESS>' [--binary FILE] [--arm64-binary FILE] [--fast] DIR
#
#   --maintainer    the contact address for the packages
#   --binary        a native server binary built from this checkout; skips compilation
#   --arm64-binary  an arm64 server binary built from this checkout
#   --fast          compress less, and omit the source packages; for tests, not for publication
#
# Without --binary, it builds the server with pgo.sh, and also an arm64 one if a cross compiler is installed.
set -euo pipefail
shopt -s inherit_errexit

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

ARM64=aarch64-unknown-linux-gnu
# The programs besides the server that the health check, the manifests, `kubectl cp` and a restore need in the image.
IMAGE_PROGRAMS=(sh cat cp curl df ls mkdir mv rm sleep tar)

usage() {
    sed -n '2,/^set /s/^# \?//p' "${BASH_SOURCE[0]}" >&2
    exit 2
}

can_build_arm64() {
    command -v aarch64-linux-gnu-g++ >/dev/null && [[ -d $(rustc --print target-libdir --target "$ARM64") ]]
}

build_arm64() (
    export BUILD_FOR=aarch64 RELEASE_BUILD=1
    # jemalloc rejects a page size larger than the one it was built for, and some arm64 kernels use 64 KiB.
    export JEMALLOC_SYS_WITH_LG_PAGE=16
    unset JEMALLOC_OVERRIDE
    ARCH=$BUILD_FOR build "${SERVER[@]}" --target "$ARM64"
)

# reproducible_tar DIR ENTRY...: writes a tar stream that is independent of file times and owners.
reproducible_tar() {
    tar --create --sort=name --mtime="@$EPOCH" --numeric-owner --owner=0 --group=0 --directory "$@"
}

compress() {
    gzip --no-name "${FAST:---best}"
}

# Creates the Helm chart's archive, with a copy of the alert rules instead of the link to them.
make_chart() {
    mkdir "$WORK/chart"
    cp --recursive --dereference --no-preserve=mode "$ROOT/packaging/helm/kvorum" "$WORK/chart"
    reproducible_tar "$WORK/chart" kvorum | compress >"$OUT/kvorum-$VERSION-chart.tgz"
}

# make_archive ARCH BINARY: creates the tarball and its SBOM.
make_archive() {
    local name=kvorum-$VERSION-linux-$1
    mkdir "$WORK/$name"
    "$1-linux-gnu-strip" -o "$WORK/$name/kvorum" "$2"
    cp -r "$ROOT"/{LICENSE,README.md,README.zh-CN.md,CHANGELOG.md,config,docs} "$WORK/$name"
    "$ROOT/scripts/licenses.sh" "$1" >"$WORK/$name/THIRD-PARTY-LICENSES"
    reproducible_tar "$WORK" "$name" | compress >"$OUT/$name.tar.gz"
    { crates "$1" && bundled_libraries "$1"; } | bill_of_materials application >"$OUT/$name.cdx.json"
}

# ---- software bills of materials (SBOMs). Each component is one line: type|name|version|licence|package URL

# crates ARCH: prints the crates that are linked into the binary.
crates() {
    (cd "$ROOT" && cargo tree --locked --quiet --package kvorum-bin --edges normal,no-proc-macro --prefix none \
        --target "$1-unknown-linux-gnu" --format '{p}|{l}|') |
        # Older crates write "MIT/Apache-2.0". Skip Kvorum's own crates, which have a path after the version.
        sed -nE '/^[^|]* \(\//d; s,/, OR ,g; s/^([^ ]+) v([^|]+)\|([^|]*)\|.*/library|\1|\2|\3|pkg:cargo\/\1@\2/p' |
        sort -u
}

# bundled_libraries ARCH: prints the non-Rust code that crates vendor. A crate's version ends with the library's.
bundled_libraries() {
    local crate name licence repository version
    while IFS='|' read -r crate name licence repository; do
        version=$(locked_version "$crate" | sed -E 's/.*\+([a-z0-9]+[.-][a-z]*)?([0-9]+\.[0-9]+\.[0-9]+).*/\2/')
        # Keep in sync with `use_libraries`.
        if [[ $name == jemalloc && -f /usr/lib/$1-linux-gnu/libjemalloc_pic.a ]]; then
            version=$(dpkg-query --show --showformat '${source:Upstream-Version}' libjemalloc-dev)
        fi
        printf 'library|%s|%s|%s|pkg:github/%s@%s\n' "$name" "$version" "$licence" "$repository" "$version"
    done <<END
librocksdb-sys|rocksdb|Apache-2.0 OR GPL-2.0-only|facebook/rocksdb
lz4-sys|lz4|BSD-2-Clause|lz4/lz4
zstd-sys|zstd|BSD-3-Clause OR GPL-2.0-only|facebook/zstd
tikv-jemalloc-sys|jemalloc|BSD-2-Clause|jemalloc/jemalloc
END
    version=$(find "$(source_of utoipa-swagger-ui-vendored "$METADATA")" -name 'v*.zip' -printf '%f\n')
    version=${version:1:-4}
    printf 'library|swagger-ui|%s|Apache-2.0|pkg:npm/swagger-ui-dist@%s\n' "$version" "$version"
}

# bill_of_materials TYPE: converts the components on standard input to CycloneDX.
bill_of_materials() {
    jq --null-input --raw-input --arg type "$1" --arg version "$VERSION" --argjson epoch "$EPOCH" '
        def licensed($licence): if $licence == "" then . else .licenses = [{expression: $licence}] end;
        {
            bomFormat: "CycloneDX", specVersion: "1.5", version: 1,
            metadata: {timestamp: ($epoch | todate), component: {$type, name: "kvorum", $version} | licensed("Apache-2.0")},
            components: [inputs | split("|") as [$type, $name, $version, $licence, $purl]
                | {$type, $name, $version, purl: ($purl | gsub("\\+"; "%2B"))} | licensed($licence)]
        }'
}

# ---- the images, built without a container engine from this system's files and the Dockerfile's settings

# instruction NAME: prints the arguments of each NAME instruction that applies to the Dockerfile's stage TARGET.
instruction() {
    sed -e ':join' -e '/\\$/{N;s/\\\n//;b join}' "$ROOT/packaging/docker/Dockerfile" |
        awk -v name="$1" -v target="$TARGET" '
            $1 == "FROM" { stage = $NF }
            $1 == name && (stage == "base" || stage == target) { print substr($0, length(name) + 2) }'
}

# built_using PACKAGE: prints the source packages that are linked statically into PACKAGE.
built_using() {
    dpkg-query --show --showformat '${Built-Using}\n${Static-Built-Using}\n' "$1" | tr , '\n' |
        awk 'NF { print $1 }' | sort -u
}

# static_copyrights PACKAGE: prints the copyright files of those source packages, which PACKAGE itself lacks.
static_copyrights() (
    local available source binary binaries=()
    cd "$(mktemp -d -p "$WORK")"

    # Any binary package of a source has its copyright file.
    available=$(apt-cache dumpavail | awk '$1 == "Package:" { name = $2; print name, name } $1 == "Source:" { print $2, name }')
    while read -r source; do
        binary=$(awk -v source="$source" '$1 == source { print $2; exit }' <<<"$available")
        [[ -n $binary ]] || die "APT knows no package of $source, which $1 contains; run \`apt-get update\`"
        binaries+=("$binary")
    done < <(built_using "$1")

    apt-get download -qq -o APT::Sandbox::User=root "${binaries[@]}" >&2
    for binary in "${binaries[@]}"; do
        printf '\n==== %s ====\n\n' "$binary"
        dpkg-deb --fsys-tarfile "$binary"_*.deb | tar -xO "./usr/share/doc/$binary/copyright"
    done
)

# fill_image DIR: populates the root filesystem, and prints the Debian packages whose files it copied.
fill_image() {
    local user file libraries package programs=() packages=(ca-certificates tzdata)
    user=$(TARGET=kvorum instruction USER)
    mkdir -p "$1"/{etc/ssl/certs,proc,usr/bin,usr/lib,usr/lib64,var/lib/dpkg/status.d}
    ln -s usr/{bin,lib,lib64} "$1"
    mkdir -m 1777 "$1/tmp"
    install "$WORK/kvorum-$VERSION-linux-$ARCH/kvorum" "$1/usr/bin"
    install -D -m 644 -t "$1/usr/share/doc/kvorum" "$WORK/kvorum-$VERSION-linux-$ARCH"/{LICENSE,THIRD-PARTY-LICENSES}
    ln -s kvorum "$1/usr/bin/etcd"
    printf 'root:x:0:0::/:/bin/sh\nkvorum:x:%s::/var/lib/kvorum:/bin/sh\n' "$user" >"$1/etc/passwd"
    printf 'root:x:0:\nkvorum:x:%s:\n' "${user#*:}" >"$1/etc/group"
    cp --parents --dereference /etc/os-release "$1"
    # Public CAs only: this system's own bundle may include private ones.
    cat /usr/share/ca-certificates/mozilla/*.crt >"$1/etc/ssl/certs/ca-certificates.crt"
    cp --parents --recursive --no-dereference /usr/share/zoneinfo "$1"
    rm -rf "$1"/usr/share/zoneinfo/{localtime,posix,right}
    programs=("${IMAGE_PROGRAMS[@]/#//usr/bin/}")
    if [[ $TARGET == etcd ]]; then
        programs+=(/usr/bin/etcdctl)
        mkdir -p "$1/usr/local/bin" "$1$(instruction WORKDIR)"
        ln -s ../../bin/kvorum "$1/usr/local/bin/etcd"
        ln -s ../../bin/etcdctl "$1/usr/local/bin"
        static_copyrights etcd-client | install -D -m 644 /dev/stdin "$1/usr/share/doc/etcd-client/THIRD-PARTY-LICENSES"
    fi
    libraries=$(ldd "$BINARY" "${programs[@]}" | grep -oP '\s\K/\S+(?= \()' | sort -u)
    for file in "${programs[@]}" $libraries; do
        install -D "$file" "$1$file"
        file=$(realpath "$file")
        # Older packages list their files without the /usr prefix.
        packages+=("$({ dpkg-query --search "$file" || dpkg-query --search "${file#/usr}"; } 2>/dev/null |
            sed -n '$s/: .*//p')")
    done
    # The packages' copyright files refer to these texts.
    cp --parents --recursive --no-dereference /usr/share/common-licenses "$1"
    for package in $(printf '%s\n' "${packages[@]}" | sort -u); do
        # Vulnerability scanners look here in images that have no package manager.
        dpkg-query --status "$package" >"$1/var/lib/dpkg/status.d/${package%:*}"
        file=/usr/share/doc/${package%:*}/copyright
        [[ ! -f $file ]] || install -D -m 644 "$file" "$1$file"
        printf '%s\n' "$package"
    done
}

# add_blob TYPE: stores standard input in the image, and prints its descriptor.
add_blob() {
    local digest size
    digest=$(tee "$WORK/blob" | sha256sum | cut -d ' ' -f 1)
    size=$(stat -c %s "$WORK/blob")
    mv "$WORK/blob" "$WORK/image/blobs/sha256/$digest"
    jq -n --arg mediaType "application/vnd.oci.image.$1" --arg digest "sha256:$digest" --argjson size "$size" '$ARGS.named'
}

# image_config LAYER_DIGEST: omits the settings for which the stage has no instruction.
image_config() {
    jq -n --arg architecture "$(dpkg --print-architecture)" --arg layer "$1" --argjson epoch "$EPOCH" \
        --arg User "$(instruction USER)" --arg env "$(instruction ENV)" --arg ports "$(instruction EXPOSE)" \
        --arg volume "$(instruction VOLUME)" --arg health "$(instruction HEALTHCHECK)" \
        --arg WorkingDir "$(instruction WORKDIR)" --arg entrypoint "$(instruction ENTRYPOINT)" \
        --argjson Cmd "$(instruction CMD)" '
        def nanoseconds($option): $health | capture("--\($option)=(?<n>[0-9]+)(?<unit>[sm])")
            | (.n | tonumber) * {s: 1e9, m: 6e10}[.unit];
        def if_set(setting): if . == "" then . else setting end;
        {
            $architecture, os: "linux", created: ($epoch | todate), rootfs: {type: "layers", diff_ids: [$layer]},
            config: {
                $User, $WorkingDir, $Cmd, Entrypoint: ($entrypoint | if_set(fromjson)),
                Env: ["PATH=/usr/local/bin:/usr/bin", ($env | scan("\\S+"))], Volumes: ($volume | if_set({(.): {}})),
                ExposedPorts: [$ports | scan("[0-9]+") | {"\(.)/tcp": {}}] | add,
                Healthcheck: ($health | if_set({
                    Test: (["CMD"] + (sub(".*? CMD "; "") | fromjson)), Interval: nanoseconds("interval"),
                    Timeout: nanoseconds("timeout"), StartPeriod: nanoseconds("start-period")
                }))
            } | with_entries(select(.value != ""))
        }'
}

# make_image TARGET REPOSITORY KIND: creates an OCI image layout, plus the manifest.json that older versions of
# `docker load` require.
make_image() {
    local TARGET=$1 tag=$2:$VERSION name=kvorum-$VERSION-$3-$ARCH user packages layer config
    rm -rf "$WORK"/{root,image}
    user=$(instruction USER)
    packages=$(fill_image "$WORK/root" | tee --append "$WORK/image-packages")
    reproducible_tar "$WORK/root" . >"$WORK/layer.tar"
    if [[ -n $user ]]; then
        install -d -m 700 "$WORK/root/var/lib/kvorum"
        tar --append --file "$WORK/layer.tar" --mtime="@$EPOCH" --numeric-owner --owner="${user%:*}" --group="${user#*:}" \
            --directory "$WORK/root" ./var/lib/kvorum
    fi
    mkdir -p "$WORK/image/blobs/sha256"
    config=$(image_config "sha256:$(sha256sum <"$WORK/layer.tar" | cut -d ' ' -f 1)" | add_blob config.v1+json)
    layer=$(compress <"$WORK/layer.tar" | add_blob layer.v1.tar+gzip)
    set -- --arg tag "$tag" --arg full_tag "docker.io/library/$tag" --arg version "$VERSION" \
        --argjson config "$config" --argjson layer "$layer"
    jq -n "$@" '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", $config, layers: [$layer]}' |
        add_blob manifest.v1+json | jq "$@" '{schemaVersion: 2, manifests: [.annotations = {
            "io.containerd.image.name": $full_tag, "org.opencontainers.image.ref.name": $version}]}' \
        >"$WORK/image/index.json"
    jq -n "$@" 'def path: .digest | sub("sha256:"; "blobs/sha256/");
        [{Config: ($config | path), RepoTags: [$tag], Layers: [$layer | path]}]' >"$WORK/image/manifest.json"
    printf '{"imageLayoutVersion":"1.0.0"}\n' >"$WORK/image/oci-layout"
    reproducible_tar "$WORK/image" blobs index.json manifest.json oci-layout >"$OUT/$name.tar"
    {
        crates "$ARCH"
        bundled_libraries "$ARCH"
        # shellcheck disable=SC1091,SC2086  # a system file; split into one word per package
        dpkg-query --show --showformat \
            "library|\${Package}|\${Version}||pkg:deb/$(. /etc/os-release && echo "$ID")/\${Package}@\${Version}\n" $packages
    } | bill_of_materials container >"$OUT/$name.cdx.json"
}

# Creates an archive of the source of all Debian packages in the images, some of which are under the GPL.
make_image_sources() {
    local name=kvorum-$VERSION-image-sources-$ARCH packages
    mapfile -t packages <"$WORK/image-packages"
    "$ROOT/packaging/sources.sh" "$WORK/$name" "${packages[@]}"
    reproducible_tar "$WORK" "$name" | compress >"$OUT/$name.tgz"
}

MAINTAINER='' BINARY='' ARM64_BINARY='' FAST='' DEST_DIR=''
while (($#)); do
    case $1 in
        --maintainer) MAINTAINER=${2-} && shift ;;
        --binary) BINARY=$(absolute "${2-}") && shift ;;
        --arm64-binary) ARM64_BINARY=$(absolute "${2-}") && shift ;;
        --fast) FAST=--fast ;;
        -*) usage ;;
        *) DEST_DIR=$(absolute "$1") ;;
    esac
    shift || usage
done
[[ -n $DEST_DIR ]] || usage
[[ $MAINTAINER == ?*' <'?*@?*'>' ]] || die "the packages need a maintainer: add --maintainer 'NAME <ADDRESS>'"
[[ ! -e $DEST_DIR ]] || die "$DEST_DIR already exists; use a new directory, so that no stale file is published"
command -v dpkg-deb >/dev/null || die "releases must be built on Debian or Ubuntu"

install_system_packages binutils etcd-client jq tzdata
require_cargo
NO_ARM64='--binary was given without --arm64-binary'
if [[ -z $BINARY ]]; then
    BINARY=$("$ROOT/packaging/pgo.sh")
    NO_ARM64="no cross compiler found; install g++-aarch64-linux-gnu and run \`rustup target add $ARM64\`"
    if [[ $ARCH != aarch64 && -z $ARM64_BINARY ]] && can_build_arm64; then
        build_arm64
        ARM64_BINARY=$CARGO_TARGET_DIR/$ARM64/release/kvorum
    fi
fi

umask 022
VERSION=$("$BINARY" --version)
VERSION=${VERSION#* }
[[ $VERSION == "$(locked_version kvorum)" ]] || die "$BINARY is version $VERSION, which differs from this checkout; rebuild it"
EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$ROOT" log -1 --format=%ct 2>/dev/null || date +%s)}
METADATA=$(cd "$ROOT" && cargo metadata --format-version 1 --locked --quiet)
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
# Stage the files, so that the output directory appears only when it is complete.
OUT=$WORK/release
mkdir "$OUT"

make_archive "$ARCH" "$BINARY"
[[ -z $ARM64_BINARY ]] || make_archive aarch64 "$ARM64_BINARY"
[[ ! -f $BINARY.profdata ]] || compress <"$BINARY.profdata" >"$OUT/kvorum-$VERSION-linux-$ARCH.profdata.gz"
make_chart
make_image kvorum kvorum image
make_image etcd kvorum-etcd etcd-image
[[ -n $FAST ]] || make_image_sources
"$ROOT/packaging/deb.sh" --binary "$BINARY" --maintainer "$MAINTAINER" --output "$OUT/" $FAST >/dev/null
"$ROOT/packaging/rpm.sh" $FAST "$OUT"/*.deb >/dev/null
(cd "$OUT" && sha256sum kvorum* >SHA256SUMS)
mkdir -p "${DEST_DIR%/*}/"
mv -T "$OUT" "$DEST_DIR"
printf '%s\n' "$DEST_DIR"/*
[[ -n $ARM64_BINARY || $ARCH == aarch64 ]] || say "arm64 is skipped: $NO_ARM64"
