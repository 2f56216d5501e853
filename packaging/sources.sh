#!/usr/bin/env bash
# Downloads the Debian source packages of installed packages into a new directory, DIR. It includes those that are
# linked into them statically. The GPL requires whoever distributes the images to offer these.
#
#   packaging/sources.sh DIR PACKAGE...
#
# It uses the repositories of this system, and changes nothing in APT's configuration.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

(($# >= 2)) || die 'usage: packaging/sources.sh DIR PACKAGE...'
DEST_DIR=$(absolute "$1")
[[ ! -e $DEST_DIR ]] || die "$DEST_DIR already exists; use a new directory"
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

# source_versions PACKAGE...: prints each source package as NAME=VERSION.
source_versions() {
    dpkg-query --show --showformat '${source:Package} (= ${source:Version}),${Built-Using},${Static-Built-Using}\n' "$@" |
        tr , '\n' | sed -nE 's/^ *([^ ]+) \(= ([^)]+)\)$/\1=\2/p' | sort -u
}

# Runs apt-get with a list of sources and a cache of its own.
private_apt() {
    apt-get -qq -o Dir::Etc::SourceList="$WORK/sources.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State::Lists="$WORK/lists" -o Dir::Cache="$WORK/cache" -o APT::Sandbox::User=root "$@" >&2
}

sources=$(source_versions "${@:2}")

# Few systems list source repositories, so derive them from the binary ones of the distribution.
mkdir -p "$WORK"/{lists/partial,cache,sources}
# shellcheck disable=SC1091  # a system file
distribution=$(. /etc/os-release && echo "${ID^}")
# shellcheck disable=SC2016  # APT's variables
apt-get indextargets --format 'deb-src $(REPO_URI) $(RELEASE) $(COMPONENT)' 'Identifier: Packages' "Origin: $distribution" |
    sort -u >"$WORK/sources.list"
[[ -s $WORK/sources.list ]] || die "APT knows no repository of $distribution; run \`apt-get update\`"
private_apt update

# shellcheck disable=SC2086  # one word per source package
(cd "$WORK/sources" && private_apt source --download-only --only-source $sources) ||
    die 'failed to download the source packages above. The repositories keep only current versions, so run' \
        '`apt-get update && apt-get upgrade`, and try again.'
mv -T "$WORK/sources" "$DEST_DIR"
