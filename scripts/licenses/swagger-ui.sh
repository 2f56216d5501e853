#!/usr/bin/env bash
# Collects the licenses of the npm packages that Swagger UI bundles into swagger-ui-vVERSION.txt, next to this script.
# Run it when Swagger UI changes. The result is committed, so that packaging does not need npm.
set -euo pipefail
shopt -s inherit_errexit

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

GENERATOR=generate-license-file@4.1.0

install_system_packages jq unzip
require_node
require_cargo
METADATA=$(cd "$ROOT" && cargo metadata --format-version 1 --locked --quiet)
ARCHIVE=$(find "$(source_of utoipa-swagger-ui-vendored "$METADATA")" -name 'v*.zip')
WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT
cd "$WORK"

# Install the versions that the bundle was built from, without running any of their code.
unzip -q -j -W "$ARCHIVE" '*/package.json' '*/package-lock.json'
npm ci --silent --omit=dev --omit=optional --ignore-scripts
npx --silent --yes "$GENERATOR" --ci --no-spinner --eol lf --input package.json --output licenses.txt

rm -f "$ROOT"/scripts/licenses/swagger-ui-v*.txt
# Omit the generator's banner.
grep -v 'generate-license-file' licenses.txt >"$ROOT/scripts/licenses/swagger-ui-$(basename "$ARCHIVE" .zip).txt"
