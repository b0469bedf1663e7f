#!/usr/bin/env bash
# Black-box tests of the etcd API, against the binary in $SKEIN, by default target/debug/skein.
#
#   test.sh          the differential test, etcd3gw, aetcd, etcdctl, Vault, Traefik and CoreDNS
#   test.sh --long   the tests of etcd's Go client, Kubernetes and Patroni
#   test.sh --etcd   tests real etcd instead of Skein, to validate the tests; combines with --long
#
# Additional arguments are passed to pytest, which runs in this directory. SKEIN_ETCD_REQUESTS and
# SKEIN_ETCD_SEED control the differential test. Data and logs are kept in $TMPDIR after a failure.
# Needs Debian, micromamba, unshare and ip. Tools are cached in target/tools-etcd.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(realpath "$here/../../../..")
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
tools=$target/tools-etcd
marker="not long" backend=skein
while [ $# -gt 0 ]; do
    case $1 in --long) marker=long ;; --etcd) backend=etcd ;; *) break ;; esac
    shift
done

fail() { echo "$1" >&2 && exit 1; }
skip() { echo "SKIPPED etcd-tools: $1" && exit 0; }
SKEIN=$(realpath -m "${SKEIN:-$target/debug/skein}")
[ $backend = etcd ] || [ -x "$SKEIN" ] ||
    fail "There is no binary at $SKEIN. Build it, or set SKEIN."
# The namespaces confine the servers to loopback, and end all their processes with the tests.
isolated=(unshare --net --pid --mount-proc --kill-child)
[ "$(id -u)" = 0 ] || isolated+=(--map-root-user)
"${isolated[@]}" ip link set lo up || skip "cannot create a network namespace"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export SKEIN SKEIN_ETCD_TOOLS=$tools PYTHONPYCACHEPREFIX=$tools/bytecode
unset PYTHONDONTWRITEBYTECODE
mkdir -p "$tools"
cd "$here"

# provide NAME COMMAND...: runs an installer in $tools/NAME, unless the same command succeeded.
provide() {
    local folder=$tools/$1
    PATH=$folder/bin:$PATH
    (
        flock 9
        [ "$(cat "$folder/.installed" 2>/dev/null)" != "$*" ] || exit 0
        echo "Installing $1"
        rm -rf "$folder"
        mkdir "$folder"
        cd "$folder"
        "${@:2}" >"$folder.log" 2>&1
        echo "$*" >"$folder/.installed"
    ) 9>"$folder.lock" &
    # Testing the subshell directly would disable `set -e` inside it.
    wait $! || { tail "$folder.log"; skip "cannot install $1"; }
}

from_conda() {
    local prefix=$PWD
    cd .. && rmdir "$prefix"
    micromamba create -y -q -p "$prefix" -c conda-forge "$@"
}

from_pypi() {
    python3 -m venv --without-pip .
    python3 -m pip --python bin/python install --no-compile --no-deps "$@"
}

source_from_pypi() {
    python3 -m pip download --no-deps --no-binary "${1%==*}" "$1"
    tar xf ./*.tar.gz --strip-components 1
}

# Runs apt-get for Debian sid on this machine's mirror, with a private state and without hooks.
apt_sid() {
    local state=$scratch/apt keyring=/usr/share/keyrings/debian-archive-keyring.gpg mirror
    if [ ! -d "$state" ]; then
        # shellcheck disable=SC2016
        mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep '/debian/$')
        mkdir -p "$state"/{lists/partial,archives/partial}
        for type in deb deb-src; do
            echo "$type [signed-by=$keyring] ${mirror%%$'\n'*} sid main"
        done >"$state/sources.list"
        cat >"$state/conf" <<EOF
Dir::Etc { sourcelist "$state/sources.list"; sourceparts "-"; };
Dir::State { lists "$state/lists"; status "/dev/null"; };
Dir::Cache "$state";
#clear APT::Update;
EOF
        apt-get -c "$state/conf" update
    fi
    apt-get -c "$state/conf" "$@"
}

# Both conda-forge and Debian 12 have only etcd 3.4.
etcd_from_sid() {
    apt_sid download etcd-server etcd-client
    for package in *.deb; do dpkg-deb -x "$package" .; done
    rm ./*.deb
    ln -s usr/bin bin
}

# The compiler, etcd's libraries as a GOPATH, and etcd's source for its tests.
go_from_sid() {
    apt_sid install -y --download-only --no-install-recommends golang-go golang-etcd-server-dev
    for package in "$scratch"/apt/archives/golang-*.deb; do dpkg-deb -x "$package" .; done
    ln -s usr/lib/go-1.*/bin bin
    apt_sid source --download-only etcd
    mkdir etcd
    tar xf etcd_*.orig.tar.* -C etcd --strip-components 1
}

mapfile -t requirements < <(grep -v '^#' requirements.txt)
provide etcd etcd_from_sid
if [ "$marker" = long ]; then
    mapfile -t -O ${#requirements[@]} requirements < <(grep -v '^#' requirements-long.txt)
    provide kubernetes from_conda kubernetes-server=1.34.3 kubernetes-client=1.34.3
    provide go go_from_sid
    provide python-long from_pypi "${requirements[@]}"
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null ||
        { apt-get update && apt-get install -y --no-install-recommends postgresql; } >/dev/null ||
        skip "cannot install PostgreSQL"
    PATH=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -1):$PATH
else
    provide aetcd source_from_pypi "$(grep '^aetcd==' requirements.txt)"
    provide programs from_conda vault=2.0.1 traefik=3.7.1 coredns=1.8.4
    provide python from_pypi "${requirements[@]}"
fi

version=$(etcd --version | sed -n 's/^etcd Version: //p') || skip "sid's etcd does not run here"
[[ $version =~ ^3\.5\.([0-9]+)$ && ${BASH_REMATCH[1]} -ge 13 ]] ||
    fail "The tests need etcd 3.5.13 or a later 3.5, but $tools/etcd/bin has $version."

ruff format -q --no-cache --config "$root/clients/python/pyproject.toml" --check .
ruff check -q --no-cache --config "$root/clients/python/pyproject.toml" .
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
"${isolated[@]}" bash -c 'ip link set lo up && "$@"; exit' - \
    pytest --backend $backend -m "$marker" "$@"
