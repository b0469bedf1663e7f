#!/usr/bin/env bash
# Has Schemathesis compare the OpenAPI documents of both ports with the binary in $SKEIN.
# EXAMPLES (5) is the number of random requests for each operation, and SEED (1) their seed.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
SKEIN=$(realpath "${SKEIN:-$here/../../target/debug/skein}")
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$work"' EXIT
cd "$work"

python3 -m pip install -q --root-user-action ignore --target tools schemathesis==4.32.5 ||
  { echo "SKIPPED schemathesis: pip cannot install it" && exit; }

"$SKEIN" serve --solo --init --http-addr 127.0.0.1:0 --admin-addr 127.0.0.1:0 --ready-file ready db >log 2>&1 &
server=$!
for _ in $(seq 600); do [ -s ready ] || sleep 0.1; done
read -r data admin < <(python3 -c 'import json; it = json.load(open("ready")); print(it["http"], it["admin"])')

for address in "$data" "$admin"; do
  # Requests for the table `fruit` find rows of every form.
  curl -fsS -o /dev/null -X PUT "$admin/admin/tables/fruit"
  curl -fsS -X PUT -H 'Expires-In: 1h idle' -d '{"n":1}' "$data/fruit/apple"
  curl -fsS -X PUT -H 'Content-Type: image/png' -d png "$data/fruit/%FF"
  PYTHONPATH=tools python3 tools/bin/schemathesis --config-file "$here/schemathesis.toml" run \
    "http://$address/openapi.json" --max-examples "${EXAMPLES:-5}" --seed "${SEED:-1}"
done
