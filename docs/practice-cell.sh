# shellcheck shell=bash
# Starts a cell of three hosts on loopback addresses, for practising the runbooks. Source this file
# from bash, in an empty directory, with `skein` on the PATH. `kill ${PID[@]}` stops the cell.

# Starts host N with its ticket, in the directory dbN.
start() {
  local address=127.0.0.1$1
  skein serve --join "acme/$address.ticket" --peer-addr "$address:6278" \
    --http-addr "$address:7070" --admin-addr "$address:9990" "db$1" >> "db$1.log" 2>&1 &
  # shellcheck disable=SC2034 # The runbooks use it.
  PID[$1]=$!
}

# Prints the ID of host N.
host_id() { grep -o "0x[0-9A-F]*=127.0.0.1$1:" acme/cell.json | cut -d= -f1; }

skein tickets acme 127.0.0.11 127.0.0.12 127.0.0.13 > /dev/null || return
# shellcheck source=/dev/null
. acme/admin.env
start 1
start 2
start 3
for _ in {1..300}; do
  [ "$(skein status 2> /dev/null | grep -c ' healthy ')" = 3 ] && break
  sleep 0.2
done
skein atlas apply --spread all --cohorts 1 --yes > setup.log 2>&1 || cat setup.log
skein table create notes > /dev/null && skein put notes a 1 > /dev/null
