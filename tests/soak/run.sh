#!/usr/bin/env bash
# Runs three nodes under a Kubernetes-like load with compaction, archiving and faults, and plots their resource use.
#
#   tests/soak/run.sh BINARY [--minutes 90] [--rate 300] [--out DIR] [--seed N]
#   tests/soak/run.sh --plot DIR    plot and judge an existing DIR/samples.csv
set -euo pipefail

ORIGINAL_TMPDIR=${TMPDIR:-/tmp}
# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

# Changing a version triggers a reinstall.
REQUIREMENTS=(
    contourpy==1.3.3 cycler==0.12.1 fonttools==4.69.1 grpcio==1.86.1 grpcio-tools==1.86.1 kiwisolver==1.5.1
    matplotlib==3.11.2 numpy==2.4.6 packaging==26.4 pillow==13.0.0 protobuf==7.37.1 pyparsing==3.3.4
    python-dateutil==4.0.0 typing_extensions==4.16.0 tzdata==2026.6
)
VENV=$CACHE_DIR/soak-$(sha256sum <<<"${REQUIREMENTS[*]}" | cut -c 1-16)

install_requirements() {
    python3 -m venv "$1" && "$1/bin/python" -m pip install --quiet --no-deps "${REQUIREMENTS[@]}"
}

install_python
once "$VENV" install_requirements
PROGRAM=soak.py
if [[ ${1-} == --plot ]]; then PROGRAM=report.py && shift; fi
# The driver cleans up by itself. -E ignores PYTHONOPTIMIZE, which would disable its assertions.
rm -rf "$WORK"
TMPDIR=$ORIGINAL_TMPDIR exec "$VENV/bin/python" -B -E "$ROOT/tests/soak/$PROGRAM" "$@"
