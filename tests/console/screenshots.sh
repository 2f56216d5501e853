#!/usr/bin/env bash
# Regenerates the screenshots in docs/images/console: each screen in the light and dark themes, with sample data.
#
#   tests/console/screenshots.sh BINARY
#
# CONSOLE_BASE_PORT and CONSOLE_FILES work as in run.sh.
set -euo pipefail

BASE_PORT=${CONSOLE_BASE_PORT:-27800}
# Limit on the total size of the screenshots.
MAX_BYTES=1500000

# shellcheck source=tests/console/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

(($# == 1)) || die 'usage: screenshots.sh BINARY'
BINARY=$(absolute "$1")
[[ -x $BINARY ]] || die "binary not found: $BINARY"
SCREENSHOTS=$ROOT/docs/images/console

install_browser
install_system_packages fonts-inter fonts-noto-cjk pngquant
for port in 1 2 3; do require_free_port $((BASE_PORT + port)); done
# Use a more typical UI font than Debian's default.
cat >"$WORK/fonts.conf" <<END
<fontconfig>
  <include>/etc/fonts/fonts.conf</include>
  <alias binding="strong"><family>sans-serif</family><prefer><family>Inter</family></prefer></alias>
  <alias binding="strong"><family>system-ui</family><prefer><family>Inter</family></prefer></alias>
</fontconfig>
END
export FONTCONFIG_FILE=$WORK/fonts.conf
run_interruptible in_browser "$CONSOLE_TESTS/screenshots.mjs"
mkdir -p "$SCREENSHOTS"
for screenshot in "$WORK"/png/*.png; do
    # A small palette is enough for text and lines.
    pngquant --speed 1 --strip --force --output "$SCREENSHOTS/$(basename "$screenshot")" 128 "$screenshot"
done
bytes=$(cat "$SCREENSHOTS"/*.png | wc -c)
((bytes <= MAX_BYTES)) || die "the screenshots total $bytes bytes; the limit is $MAX_BYTES"
say "$(find "$SCREENSHOTS" -name '*.png' | wc -l) screenshots ($bytes bytes) written to $SCREENSHOTS"
