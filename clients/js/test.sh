#!/usr/bin/env bash
# Tests the JavaScript client against the binary in $SKEIN. Arguments select individual test files.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
SKEIN=$(realpath "${SKEIN:-$here/../../target/debug/skein}")
[ -x "$SKEIN" ] || { echo "$SKEIN is missing; run cargo build, or set SKEIN" >&2; exit 1; }
cd "$here"
unset SKEIN_TOKEN SKEIN_CA

if ! node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' 2>/dev/null; then
    echo "SKIPPED node: the JavaScript client needs Node.js 26 or later"
    exit 0
fi
npm ci --silent --prefer-offline --ignore-scripts

browser() { command -v chromium || command -v chromium-browser || command -v google-chrome || true; }
if [ -z "${CHROMIUM:-$(browser)}" ] && [ -n "${CI:-}" ]; then
    { apt-get update && apt-get install -y --no-install-recommends chromium; } >/dev/null || true
fi
CHROMIUM=${CHROMIUM:-$(browser)}
[ -n "$CHROMIUM" ] || echo "SKIPPED browser: the JavaScript client in Chromium"

[ $# -gt 0 ] || set -- test/*.test.js
export SKEIN CHROMIUM
exec node --test --test-reporter=spec --test-concurrency=2 --test-timeout=900000 "$@"
