#!/bin/sh
# A worker for a plain queue. Run it in an empty directory with: mail.sh http://localhost:9990
curl -sf -X PUT -d '{"on":{"send":[]}}' "$1/admin/apps/mail" >/dev/null
while true; do
  curl -s -D head -o data ${call:+-H "Call: $call"} -d "$result" "$1/admin/work/mail" ||
    { sleep 1; continue; }
  call=$(tr -d '\r' <head | awk 'tolower($1) == "call:" { print $2 }')
  [ -z "$call" ] || if sendmail -t <data; then result='{}'; else result='{"error":"sendmail failed"}'; fi
done
