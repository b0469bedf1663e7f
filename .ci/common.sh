# Shared by .ci/run and .ci/long.
# shellcheck shell=bash

export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-never}
# Fewer than in .cargo/config.toml, because CI also runs the slow tests and background jobs.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-6}
# Incremental compilation makes a first build slower, and changing the setting rebuilds every crate.
compgen -G "${CARGO_TARGET_DIR:-target}/debug/incremental/*" >/dev/null || export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
logs=$(mktemp -d)
declare -A running=()
clean_up() {
  local pid
  for pid in "${running[@]}"; do kill -- "-$pid" 2>/dev/null || true; done
  rm -r "$logs"
}
trap clean_up EXIT

step() {
  echo
  echo "== $* (${SECONDS} s)"
}

# Runs a command, and keeps its output for the report of skips.
logged() { "$@" 2>&1 | tee -a "$logs/output"; }

# ignored_tests REASON: the names of the Rust tests whose #[ignore] reason matches.
ignored_tests() {
  git grep --untracked -h -A2 "#\[ignore = \".*$1" -- '*.rs' | sed -En 's/^ *(async )?fn ([a-z0-9_]+).*/\2/p'
}

# from_conda NAME PACKAGE...: installs programs below the target directory.
from_conda() {
  [ -d "$target/tools-$1/bin" ] || micromamba create -y -q -p "$target/tools-$1" -c conda-forge "${@:2}" >/dev/null ||
    echo "cannot install ${*:2}"
}

# A tool that cannot be installed causes a skip, which fails the run at its end.
install_tools() {
  local packages=(nginx-light libfaketime iproute2 protobuf-compiler libprotobuf-dev chromium zsh fish
    postgresql redis-server)
  if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! dpkg -s "${packages[@]}" >/dev/null 2>&1; then
    { apt-get update -q && apt-get install -qy --no-install-recommends "${packages[@]}"; } >/dev/null ||
      echo "cannot install ${packages[*]}"
  fi
  from_conda ci cargo-deny=0.19.0 garage=2.2.0 prometheus=2.34.0
  from_conda workflow actionlint=1.7.12
  # A second compiler, only for the WebAssembly example. It needs no rustup.
  from_conda wasm --no-deps rust=1.96.0 "rust-std-$(rustc --print host-tuple)=1.96.0" rust-std-wasm32-unknown-unknown=1.96.0
  # playwright-core drives the browser, and the issuer is an OpenID Connect server.
  for package in crates/skein/tests/{lab,issuer}; do
    [ -d "$package/node_modules" ] || npm ci --silent --prefix "$package" || echo "cannot install $package"
  done
}
PATH=$PATH:$target/tools-ci/bin
use_wasm_compiler() { [ ! -x "$target/tools-wasm/bin/rustc" ] || export SKEIN_WASM_RUSTC=$target/tools-wasm/bin/rustc; }

# in_background NAME NICENESS COMMAND...: starts a job in a process group that ends with this script.
in_background() {
  set -m
  (renice -n "$2" -p "$BASHPID" >/dev/null && RUST_BACKTRACE=0 "${@:3}") >"$logs/$1" 2>&1 </dev/null &
  set +m
  running[$1]=$!
}

# finish NAME: waits for a background job, prints its output, and returns its status.
finish() {
  step "$1"
  local status=0
  wait "${running[$1]}" || status=$?
  unset "running[$1]"
  logged cat "$logs/$1"
  return $status
}

# Prints all skips and retries. Fails for a skip that is not allowed.
report() {
  step "skips and retries"
  .ci/report.py .ci/allowed-skips "$logs/output"
}
