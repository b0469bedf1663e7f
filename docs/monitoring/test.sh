#!/usr/bin/env bash
# Checks with promtool that each alert fires once, and that the dashboard's queries parse.
# crates/skein/tests/e2e/cell/dashboards.rs compares their metrics with those of a live cell.
set -euo pipefail
cd "$(dirname "$0")/../.."

promtool=$(command -v promtool || true)
if [ -z "$promtool" ] && command -v apt-get >/dev/null; then
  # The package is only unpacked, because installing it would start a service. From Debian 13 on,
  # the tool has a package of its own.
  tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/prometheus")
  mkdir -p "$tools"
  fetch() { apt-get download -qq promtool || apt-get download -qq prometheus; }
  if [ ! -x "$tools/usr/bin/promtool" ]; then
    (cd "$tools" && { fetch || { apt-get update -qq && fetch; }; } && dpkg-deb -x ./*.deb . && rm ./*.deb) >/dev/null 2>&1 || true
  fi
  [ ! -x "$tools/usr/bin/promtool" ] || promtool=$tools/usr/bin/promtool
fi
if [ -z "$promtool" ] || ! command -v python3 >/dev/null; then
  echo "SKIPPED promtool: the alert rules and the board need promtool and python3"
  exit 0
fi

cd docs/monitoring
for alert in $(sed -n 's/^ *- alert: //p' alerts.yml); do
  grep -q "^ *alertname: $alert\$" alerts.test.yml || { echo "alerts.test.yml has no case for $alert"; exit 1; }
done
"$promtool" test rules alerts.test.yml

# Each query becomes a recording rule, with the values that Grafana would substitute. JSON is YAML.
queries=$(mktemp)
trap 'rm -f "$queries"' EXIT
python3 - >"$queries" <<'PYTHON'
import json

rules = []
for panel in json.load(open("grafana.json"))["panels"]:
    for target in panel.get("targets", []):
        query = target["expr"].replace("$__rate_interval", "1m").replace("$instance", ".*")
        assert "$" not in query, f"unknown variable in {query}"
        rules.append({"record": f"panel_{panel['id']}_{target['refId']}", "expr": query})
assert rules, "the board has no queries"
print(json.dumps({"groups": [{"name": "board", "rules": rules}]}))
PYTHON
"$promtool" check rules "$queries"
