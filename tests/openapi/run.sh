#!/usr/bin/env bash
# Tests the OpenAPI description against one node. It must be valid, the Python and TypeScript clients that are
# generated from it must work, and Schemathesis must find no response that contradicts it.
#
#   tests/openapi/run.sh BINARY
#
# OPENAPI names a file to test instead of the description that the node serves.
# OPENAPI_BASE_PORT is the first of 11 loopback ports.
set -euo pipefail

BASE_PORT=${OPENAPI_BASE_PORT:-27850}

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

BINARY=${1:?usage: run.sh BINARY}
[[ -x $BINARY ]] || die "no executable at $BINARY"

OPENAPI_TESTS=$ROOT/tests/openapi
HTTP=127.0.0.1:$((BASE_PORT + 10))
DESCRIPTION=$WORK/openapi.json

# Both files pin transitive dependencies too. Changing one triggers a reinstall.
VENV=$CACHE_DIR/openapi-python-$(sha256sum "$OPENAPI_TESTS/requirements.txt" | cut -c 1-16)
PACKAGES=$CACHE_DIR/openapi-node-$(sha256sum "$OPENAPI_TESTS/package-lock.json" | cut -c 1-16)
# The virtual environment's scripts hard-code the temporary installation path, so run its Python directly.
PYTHON=$VENV/bin/python

# ---- installation

install_requirements() {
    python3 -m venv "$1" &&
        "$1/bin/python" -m pip install --quiet --no-deps --requirement "$OPENAPI_TESTS/requirements.txt"
}

unpack_packages() {
    cp "$OPENAPI_TESTS"/package*.json "$1" && (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --silent)
}

# ---- the node

fetch_description() {
    if [[ -n ${OPENAPI-} ]]; then
        cp "$OPENAPI" "$DESCRIPTION"
    else
        curl --silent --show-error --fail --noproxy '*' --output "$DESCRIPTION" "http://$HTTP/openapi.json"
    fi
}

enable_authentication() {
    http_ok POST "$HTTP/v3/auth/user/add" '{"name":"root","password":"tests"}' &&
        http_ok POST "$HTTP/v3/auth/user/grant" '{"user":"root","role":"root"}' &&
        http_ok POST "$HTTP/v3/auth/enable" '{}'
}

# ---- the parts

is_valid() {
    "$PYTHON" -m openapi_spec_validator "$DESCRIPTION"
}

# The generator only warns when it omits an operation or a schema. Its default hooks would format the code.
generate_python() {
    printf '%s\n' 'post_hooks: []' >"$WORK/generator.yaml"
    "$PYTHON" -m openapi_python_client generate --path "$DESCRIPTION" --config "$WORK/generator.yaml" \
        --meta none --output-path "$WORK/kvorum_client" --fail-on-warning
}

# python_client MODE: see round_trips.py.
python_client() {
    PYTHONPATH=$WORK "$PYTHON" "$OPENAPI_TESTS/round_trips.py" "http://$HTTP" "$1"
}

generate_typescript() (
    mkdir "$WORK/typescript" && cd "$WORK/typescript" && ln -s "$PACKAGES/node_modules" . &&
        cp "$OPENAPI_TESTS/round_trips.mts" . &&
        node_modules/.bin/openapi-typescript "$DESCRIPTION" --output kvorum.d.mts &&
        node_modules/.bin/tsc --strict --module nodenext --target es2022 --types node --noEmit round_trips.mts
)

typescript_client() {
    node "$WORK/typescript/round_trips.mts" "http://$HTTP"
}

# Schemathesis writes its caches to the current directory.
responses_conform() {
    cd "$WORK" && exec "$PYTHON" -m schemathesis.cli --config-file "$OPENAPI_TESTS/schemathesis.toml" \
        run "$DESCRIPTION" --url "http://$HTTP"
}

authenticates() {
    enable_authentication && python_client credentials
}

install_python
require_node
once "$VENV" install_requirements
once "$PACKAGES" unpack_packages
start_kvorum node "$BINARY" "$BASE_PORT" 1
if ! fetch_description; then
    show_logs node
    exit 1
fi

generated=0
part 'the description is valid' is_valid
part 'a Python client is generated without warnings' generate_python
if part_passed; then
    generated=1
    part 'the synchronous Python client works' python_client sync
    part 'the asynchronous Python client works' python_client async
fi
part 'a TypeScript client is generated and compiles' generate_typescript
if part_passed; then part 'the TypeScript client works' typescript_client; fi
part 'Schemathesis finds no response that contradicts the description' run_interruptible responses_conform
# Last, because all later requests would need credentials.
if ((generated)); then
    part 'the Python client authenticates with a password and with a token' authenticates
fi
all_parts_passed || show_logs node
