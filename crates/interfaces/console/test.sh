#!/usr/bin/env bash
# Checks the console's sources, and drives its pages in Chromium against the binary in $SKEIN.
# Arguments name single test files. With FROM_DISK=1 the browser gets the pages of this checkout
# instead of those in the binary.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
SKEIN=$(realpath "${SKEIN:-$here/../../../target/debug/skein}")
[ -x "$SKEIN" ] || { echo "$SKEIN is missing; run cargo build, or set SKEIN" >&2; exit 1; }
cd "$here"
unset SKEIN_TOKEN SKEIN_URL SKEIN_ADMIN_URL

if ! command -v npm >/dev/null; then
    echo "SKIPPED npm: the tests of the console"
    exit 0
fi
if [ $# -eq 0 ]; then
    npm ci --silent --prefer-offline --ignore-scripts
    node vendor.mjs --check
    npx tsc
    npx prettier --log-level warn --check 'page/**/*.{js,ts,css}' imports tests vendor.mjs
    set -- tests/*.test.mjs
fi

browser() { command -v chromium || command -v chromium-browser || command -v google-chrome || true; }
if [ -z "${CHROMIUM:-$(browser)}" ] && [ -n "${CI:-}" ]; then
    { apt-get update && apt-get install -y --no-install-recommends chromium; } >/dev/null || true
fi
CHROMIUM=${CHROMIUM:-$(browser)}
if [ -z "$CHROMIUM" ]; then
    echo "SKIPPED browser: the pages of the console need Chromium"
    exit 0
fi
export SKEIN CHROMIUM
exec node --test --test-reporter=spec --test-concurrency=1 --test-timeout=600000 "$@"
