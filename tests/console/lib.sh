# shellcheck shell=bash
# Shared by run.sh and screenshots.sh: installs and runs the browser and Puppeteer. Sourced, never executed.

# shellcheck source=tests/lib/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib/lib.sh"

CONSOLE_TESTS=$ROOT/tests/console

# The lock file pins all packages, including transitive dependencies.
unpack_packages() {
    cp "$CONSOLE_TESTS"/package*.json "$1" && (cd "$1" && npm ci --ignore-scripts --no-audit --no-fund --silent)
}

# install_browser: installs Chromium and the npm packages.
install_browser() {
    command -v chromium >/dev/null || install_system_packages chromium
    command -v certutil >/dev/null || install_system_packages libnss3-tools
    require_node
    PACKAGES=$CACHE_DIR/console-$(sha256sum "$CONSOLE_TESTS/package-lock.json" | cut -c 1-16)
    once "$PACKAGES" unpack_packages
}

# install_nginx: unpacks Debian's nginx, and sets CONSOLE_NGINX. Installing the package would start a web server.
install_nginx() {
    CONSOLE_NGINX=$(PATH=$PATH:/usr/sbin command -v nginx) || {
        once "$CACHE_DIR/nginx" unpack_nginx || die 'failed to download the package nginx'
        CONSOLE_NGINX=$CACHE_DIR/nginx/usr/sbin/nginx
    }
    export CONSOLE_NGINX
}

unpack_nginx() {
    local as_root=()
    ((EUID == 0)) || as_root=(sudo)
    update_package_lists "${as_root[@]}"
    (cd "$1" && apt-get -qq download nginx && dpkg-deb --extract nginx_*.deb .)
}

# in_browser ARGUMENT...: runs Node.js with the environment that scripts need to start Kvorum nodes and a browser.
in_browser() {
    # shellcheck disable=SC2153  # set by the caller
    cd "$PACKAGES" && CONSOLE_BINARY=$BINARY CONSOLE_WORK=$WORK CONSOLE_BASE_PORT=$BASE_PORT \
        CONSOLE_BROWSER=$(command -v chromium) XDG_CONFIG_HOME=$WORK/config exec node "$@"
}
