#!/usr/bin/env bash
# Fails if a fixture has changed, is gone, or has no line in SHA256SUMS. That list may only grow, or a fixture could be
# regenerated together with its checksum.
set -euo pipefail

# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib.sh"

RULE='a fixture never changes: give the format a new version, and add a fixture'
cd "$ROOT/tests/format_fixtures"

sha256sum --check --strict --quiet SHA256SUMS || die "$RULE"

for file in *; do
    [[ $file != *.sh && $file != SHA256SUMS ]] || continue
    grep -qxF "$(sha256sum "$file")" SHA256SUMS ||
        die "$file has no checksum; in tests/format_fixtures, run: sha256sum $file >>SHA256SUMS"
done

if [[ $(git rev-parse --is-shallow-repository 2>/dev/null) != false ]]; then
    skip 'history of the format fixtures' 'this checkout lacks the history'
    exit
fi
committed=$(git log --patch --no-color --format= -- SHA256SUMS | sed -En 's/^\+([0-9a-f]{64} )/\1/p' | sort -u)
dropped=$(comm -23 <(printf '%s' "$committed") <(sort SHA256SUMS))
[[ -z $dropped ]] || die "$RULE. SHA256SUMS has lost these lines:"$'\n'"$dropped"
