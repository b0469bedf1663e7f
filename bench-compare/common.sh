# shellcheck shell=bash disable=SC2154,SC2317
# What the scripts apps and data share. They first set $skein, $helpers and their settings.

say() { echo "${0##*/}: $*" >&2; }
die() { say "$*"; exit 1; }

listens() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }
for tool in wrk curl jq; do command -v $tool >/dev/null || die "$tool is missing; install Debian's package"; done
for ((port = PORT; port < PORT + 20; port++)); do ! listens $port || die "port $port is in use; set PORT"; done

# Processes

mkdir -p "${DATA:-.}"
work=$(mktemp -d -p "$(realpath "${DATA:-${TMPDIR:-/tmp}}")")
declare -A pid_of figures missing
finish() {
  local code=$?
  trap '' INT TERM HUP
  stop "${!pid_of[@]}"
  ((code == 0)) || tail -n 20 "$work"/skein*.log >&2 2>/dev/null || true
  rm -rf "$work"
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP
mkdir -p "$CACHE"
cd "$work"

# start NAME COMMAND…: runs it in the background, with its output in NAME.log.
start() { "${@:2}" >"$1.log" 2>&1 & pid_of[$1]=$!; }
# join NAME: waits for its end, and fails if it has failed.
join() { local pid=${pid_of[$1]}; wait "$pid" || { cat "$1.log" >&2; return 1; }; unset "pid_of[$1]"; }
stop() {
  local name pid signal
  for name; do
    pid=${pid_of[$name]:-} signal=TERM
    [[ $pid ]] || continue
    # After SIGTERM, PostgreSQL would wait for its clients.
    [[ $name != postgres ]] || signal=INT
    kill -$signal "$pid" 2>/dev/null || true
    within 15 ended "$pid" || kill -KILL "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
    unset "pid_of[$name]"
  done
}
ended() { ! kill -0 "$1" 2>/dev/null; }
# within SECONDS COMMAND…: repeats the command until it succeeds.
within() {
  local end=$((SECONDS + $1))
  until "${@:2}"; do
    ((SECONDS < end)) || { say "waited $1 s in vain for: ${*:2}"; return 1; }
    sleep "${pause:-0.02}"
  done
}
ask() { curl --silent --show-error --fail-with-body --noproxy '*' --max-time 30 "$@"; }

# Figures

now() { echo "${EPOCHREALTIME/./}"; }
calc() { awk "BEGIN { printf \"%.3f\", ($1) }"; }
record() {
  [[ $2 =~ ^[0-9]+(\.[0-9]+)?$ ]] || { say "$1 is '$2', which is no number"; return 1; }
  figures[$1]+="$2 "
}
# record_rate NAME COUNT BEGAN, and record_millis NAME BEGAN, count the time until now.
record_rate() { record "$1" "$(calc "$2 * 1e6 / ($(now) - $3)")"; }
record_millis() { record "$1" "$(calc "($(now) - $2) / 1000")"; }
median() {
  xargs -n 1 <<<"${figures[$1]}" | sort -g |
    awk '{ all[NR] = $1 } END { printf "%.3f", (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2 }'
}
# row TEST TEXT FIGURE [TARGET]: FIGURE is a name, NAME/NAME or NAME-NAME. TARGET is like ">= 2".
row() {
  local name formula=$3 value format=%10.0f note=
  for name in ${3//[\/-]/ }; do
    if [[ -z ${figures[$name]:-} ]]; then
      printf '%-3s %-58s NOT MEASURED: %s\n' "$1" "$2" "${missing[${name%%_*}]:-not in RIVALS}"
      return
    fi
  done
  name=${3%%[/-]*}
  formula=$(median "$name")
  if [[ $name != "$3" ]]; then
    formula+=" ${3:${#name}:1} $(median "${3#*[/-]}")"
  elif [[ ${figures[$name]} == *\ ?* ]]; then
    note=$(xargs -n 1 <<<"${figures[$name]}" | sort -g | awk 'NR == 1 { low = $1 } END { printf "(%.0f to %.0f)", low, $1 }')
  fi
  value=$(calc "$formula")
  [[ $3 != */* ]] || format=%10.2f
  [[ -z ${4:-} ]] || note="target $4: $(awk "BEGIN { print ($value $4) ? \"met\" : \"MISSED\" }") $note"
  printf "%-3s %-58s $format  %s\n" "$1" "$2" "$value" "$note"
}

# load URL KIND [CLIENTS [KEYS [SECONDS]]]: runs wrk, and sets $answers, $rate and $p50 (µs).
seed=0
load() { start_load "$@" && join_load; }
start_load() {
  start wrk wrk --threads "${THREADS:-1}" --connections "${3:-$CLIENTS}" --duration "${5:-$DURATION}s" --timeout 30s \
    --script "$helpers/load.lua" "$1" -- "$2" "${4:-$KEYS}" $((++seed))
}
join_load() {
  local refused broken
  join wrk && read -r _ answers rate p50 refused broken < <(grep ^result wrk.log) || return
  ((answers > 0 && refused == 0 && broken == 0)) && return
  say "FAILED: $(head -n 1 wrk.log): $answers answers, $refused of them not 2xx, $broken socket errors"
  return 1
}

# Skein

serve() {
  rm -f ready
  start skein "$skein" serve --solo --init --http-addr ":$PORT" --admin-addr ":$((PORT + 1))" --log-level warn \
    --ready-file ready skein
  pause=0.005 within 60 test -e ready
}
# puts TABLE RATE: sets $answers, $rate and $p99 (µs). wrk cannot send on a schedule, so skein-tools bench
# does.
puts() {
  "${SKEIN_TOOLS:-$skein-tools}" bench --direct --table "$1" --workload put --clients "$CLIENTS" --keys "$KEYS" --rate "$2" --warmup 0s \
    --duration "${DURATION}s" --seed $((++seed)) --json puts.json >puts.log 2>&1 || die "$(cat puts.log)"
  jq -e '.runs[0].errors == {}' puts.json >/dev/null || die "FAILED: $(cat puts.log)"
  read -r answers rate p99 < <(jq -r '.runs[0] | "\(.ops) \(.ops_per_second) \(.latency_us.p99)"' puts.json)
}

# Rivals

# rival NAME COMMAND…: a failure only ends that rival's measurements. "set -e" has no effect in
# COMMAND.
rival() {
  [[ ,$RIVALS, == *,$1,* && -z ${missing[$1]:-} ]] || return 0
  "${@:2}" >rival.log 2>&1 && return
  missing[$1]="$2 failed: $(tail -n 1 rival.log | cut -c -200)"
  say "$1 is NOT MEASURED: $2 failed"
  tail -n 10 rival.log "$1.log" >&2 2>/dev/null || true
}
# cached NAME COMMAND…: runs the command once, in the rival's directory.
cached() {
  [[ ! -e $CACHE/$1/installed ]] || return 0
  mkdir -p "$CACHE/$1" && (cd "$CACHE/$1" && "${@:2}" && touch installed)
}
conda_install() {
  timeout 300 micromamba create --yes --quiet --prefix "$PWD/conda" --override-channels --channel conda-forge "$@"
}
install_postgres() {
  PG_BIN=${PG_BIN:-$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)}
  [[ -x $PG_BIN/pgbench ]] || { echo "install Debian's postgresql, or set PG_BIN"; return 1; }
}
sql() { "$PG_BIN/psql" --no-psqlrc --quiet --no-align --tuples-only --set ON_ERROR_STOP=1 "$@"; }
start_postgres() {
  local as=()
  install_postgres && rm -rf postgres && mkdir postgres || return
  if ((EUID == 0)); then
    # It refuses to run as root; its Debian package comes with a user.
    as=(setpriv --reuid postgres --regid postgres --init-groups)
    chown postgres postgres && chmod a+x . || return
  fi
  "${as[@]}" "$PG_BIN/initdb" --auth trust --username bench --encoding UTF8 --no-locale --pgdata "$work/postgres" || return
  start postgres "${as[@]}" "$PG_BIN/postgres" -D "$work/postgres" -c listen_addresses=$PGHOST -c port=$PGPORT \
    -c unix_socket_directories= -c max_connections=$((CLIENTS * 4 + 50)) -c shared_buffers=512MB
  within 30 "$PG_BIN/pg_isready" --quiet && sql --set keys="$KEYS" --file "$helpers/schema.sql"
}
# pg_load SCRIPT [OPTION…]: sets $answers and $rate. The rate leaves out the time for connecting.
pg_load() {
  "$PG_BIN/pgbench" --no-vacuum --protocol prepared --client "$CLIENTS" --time "$DURATION" "${@:2}" --file - <<<"$1" >pgbench.log || return
  answers=$(awk '/actually processed/ { print $NF }' pgbench.log) rate=$(awk '/^tps/ { print $3 }' pgbench.log)
  [[ $rate ]] || { echo "pgbench needed all of DURATION for connecting"; return 1; }
}

run_parts() {
  echo "$("$skein" --version | head -n 1), $(nproc) cores, $(df --output=fstype . | tail -n 1), $(date -u +%F)," \
    "$CLIENTS clients, $ROUNDS rounds of $DURATION s, $KEYS keys"
  for part in ${PARTS//,/ }; do
    echo
    "part_$part"
    stop "${!pid_of[@]}"
  done
  echo
  echo "took $SECONDS s"
}
