#!/usr/bin/env bash
# Builds the RPM from the files and the description of a Debian package, so that the two can't diverge. Prints its
# path as the last line of standard output. Runs on Debian or Ubuntu.
#
#   packaging/rpm.sh [--fast] DEB [DIR]
#
# DEB is a package from packaging/deb.sh. The RPM is written to DIR, by default next to DEB. --fast compresses less.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/lib.sh"

PAYLOAD=w6.xzdio
if [[ ${1-} == --fast ]]; then PAYLOAD=w1.gzdio && shift; fi
[[ -f ${1-} ]] || die "usage: rpm.sh [--fast] DEB [DIR]"
DEB=$(absolute "$1")
DEST_DIR=$(absolute "${2:-${DEB%/*}}")

field() {
    dpkg-deb --show --showformat "\${$1}" "$DEB"
}

install_system_packages rpm
umask 022
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
dpkg-deb --extract "$DEB" "$WORK/files"
cp "$ROOT/LICENSE" "$WORK"
field Description | sed '1d; s/^ //' >"$WORK/description"
VERSION=$(field Version)
rpmbuild -bb --quiet --define "_topdir $WORK" --define "_sourcedir $WORK" --define "_binary_payload $PAYLOAD" \
    --define "deb_version ${VERSION%-*}" --define "deb_revision ${VERSION##*-}" \
    --define "deb_summary $(field binary:Summary)" --define "deb_maintainer $(field Maintainer)" \
    "$ROOT/packaging/rpm/kvorum.spec" >&2
RPM=$(echo "$WORK"/RPMS/*/*.rpm)
install -D -m 644 -t "$DEST_DIR" "$RPM"
printf '%s\n' "$DEST_DIR/${RPM##*/}"
