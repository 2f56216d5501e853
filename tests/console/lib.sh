# shellcheck shell=bash
# Shared by run.sh and screenshots.sh: the browser, what drives it, and the places of both. Sourced, never run.

# Parts are recorded and processes ended as in the other scripts.
# shellcheck source=tests/etcd/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../etcd/lib.sh"

CONSOLE_TESTS=$ROOT/tests/console

# The lock file names what is installed, with all it needs.
unpack_packages() {
    cp "$CONSOLE_TESTS"/package*.json "$1" && (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --silent)
}

# install_browser: Chromium, node and the packages of npm.
install_browser() {
    command -v chromium >/dev/null || install_system_packages chromium
    command -v certutil >/dev/null || install_system_packages libnss3-tools
    command -v npm >/dev/null || install_system_packages nodejs npm
    PACKAGES=$CACHE_DIR/console-$(sha256sum "$CONSOLE_TESTS/package-lock.json" | cut -c 1-16)
    once "$PACKAGES" unpack_packages
}

# in_browser ARGUMENT...: runs node with all that a script needs to start nodes of Kvorum and a browser.
in_browser() {
    # shellcheck disable=SC2153  # the caller's
    cd "$PACKAGES" && CONSOLE_BINARY=$BINARY CONSOLE_WORK=$ETCD_WORK CONSOLE_BASE_PORT=$BASE_PORT \
        CONSOLE_BROWSER=$(command -v chromium) XDG_CONFIG_HOME=$ETCD_WORK/config exec node "$@"
}
