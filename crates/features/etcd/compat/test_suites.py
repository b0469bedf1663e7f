"""Runs etcdctl, and the unchanged test suites of three etcd clients."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest

from cluster import TOOLS, eventually, run

GO = Path(__file__).parent / "go"
GO_STAND_INS = ["tests/v3/integration", "server/v3/embed", "server/v3/etcdserver/api/v3rpc"]
# Files in etcd's tests/integration/clientv3, and the number of tests that must pass.
GO_SUITES = {
    "client": ("kv_test.go txn_test.go watch_test.go mirror_test.go namespace_test.go util.go", 38),
    "lease": ("lease/lease_test.go", 15),
    "recipes": ("experimental/recipes/*_test.go", 20),
}


def run_pytest(*arguments, **options):
    """Runs a suite that must not fail, and returns the number of tests for each outcome."""
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider"]
    summary = run(*command, *arguments, timeout=600, **options).splitlines()[-1]
    return {name: int(count) for count, name in re.findall(r"(\d+) (\w+ed)\b", summary)}


def test_etcd3gw(start_cluster, tmp_path):
    start_cluster(port=2379)
    assert run_pytest("--pyargs", "etcd3gw.tests.test_etcd3gw", cwd=tmp_path) == {"passed": 23}


def test_aetcd(cluster):
    # The `serializable` test signals processes that it finds by name, and `member_list` expects
    # particular member names. Skein deliberately lacks the other features.
    selection = "not (serializable or member_list or auth or alarm or hash or snapshot)"
    env = {**os.environ, "TEST_ETCD_HTTP_URL": cluster.url()}
    arguments = ["-o", "addopts=", "tests/integration", "-k", selection]
    outcomes = run_pytest(*arguments, cwd=TOOLS / "aetcd", env=env)
    del outcomes["deselected"]
    assert outcomes == {"passed": 54}


@pytest.fixture
def spawn_etcdctl(tmp_path):
    """A function that starts etcdctl, and returns the process and the path of its output."""
    processes = []

    def spawn(url, *arguments):
        output = tmp_path / f"etcdctl-{len(processes)}"
        with output.open("w") as file:
            command = ["etcdctl", "--endpoints", url, "--dial-timeout=30s", *arguments]
            processes.append(subprocess.Popen(command, stdout=file))
        return processes[-1], output

    yield spawn
    for process in processes:
        process.kill()
        process.wait()


def keys(cluster, prefix):
    return cluster.etcdctl("get", "--prefix", "--keys-only", prefix).split()


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL], ids=["release", "expiry"])
def test_etcdctl_lock_passes_to_the_waiter(cluster, spawn_etcdctl, stop):
    ttl = 600 if stop == signal.SIGINT else 5
    holder, first = spawn_etcdctl(cluster.url(), "lock", f"--ttl={ttl}", "mutex")
    eventually(lambda: "mutex/" in first.read_text())
    _, second = spawn_etcdctl(cluster.url(), "lock", "mutex")
    eventually(lambda: len(keys(cluster, "mutex/")) == 2)
    assert second.read_text() == ""
    holder.send_signal(stop)
    eventually(lambda: "mutex/" in second.read_text())
    assert keys(cluster, "mutex/") == second.read_text().split()


def test_etcdctl_elect_announces_each_leader(cluster, spawn_etcdctl):
    _, observed = spawn_etcdctl(cluster.url(), "elect", "--listen", "vote")
    leader, first = spawn_etcdctl(cluster.url(), "elect", "vote", "first")
    eventually(lambda: "first" in first.read_text() and "first" in observed.read_text())
    _, second = spawn_etcdctl(cluster.url(), "elect", "vote", "second")
    eventually(lambda: len(keys(cluster, "vote/")) == 2)
    assert second.read_text() == ""
    leader.send_signal(signal.SIGINT)
    eventually(lambda: "second" in second.read_text() and "second" in observed.read_text())
    assert observed.read_text().split()[1::2] == ["first", "second"]


@pytest.mark.parametrize("size", [1, 3])
def test_etcdctl_reports_members_health_and_status(start_cluster, size):
    cluster = start_cluster(size)
    cluster.etcdctl("put", "key", "value")

    def report(*command):
        return json.loads(cluster.etcdctl("--write-out=json", *command))

    def check():
        members = report("member", "list")["members"]
        ids = {url: member["ID"] for member in members for url in member["clientURLs"]}
        assert sorted(ids) == sorted(cluster.urls())
        assert len(set(ids.values())) == size
        assert [it["health"] for it in report("endpoint", "health", "--cluster")] == [True] * size
        statuses = {it["Endpoint"]: it["Status"] for it in report("endpoint", "status")}
        assert {url: it["header"]["member_id"] for url, it in statuses.items()} == ids
        assert len({(it["header"]["cluster_id"], it["leader"]) for it in statuses.values()}) == 1
        for status in statuses.values():
            assert status["version"].startswith("3.5.")
            assert status["header"]["revision"] == 2
            assert status["leader"] in ids.values()

    # Members learn about each other asynchronously.
    eventually(check, 30, interval=0.5)
    assert cluster.etcdctl("alarm", "list") == ""
    cluster.etcdctl("defrag")


def test_etcdctl_make_mirror_copies_keys_and_changes(cluster, start_cluster, spawn_etcdctl):
    source = start_cluster(backend="etcd")

    def mirrored():
        return cluster.etcdctl("get", "--prefix", "") == source.etcdctl("get", "--prefix", "")

    puts = "".join(f"put key{number:02} value{number}\n" for number in range(100))
    source.etcdctl("txn", input=f"\n{puts}\n\n")
    spawn_etcdctl(source.url(), "make-mirror", cluster.url())
    eventually(mirrored, interval=0.3)
    source.etcdctl("put", "key00", "changed")
    source.etcdctl("del", "--prefix", "key5")
    eventually(mirrored, interval=0.3)
    assert len(keys(cluster, "key")) == 90


def build_go_tests(name, patterns):
    """Compiles etcd's test files against the stand-in packages, using Go's build cache."""
    root = TOOLS / "go"
    module = root / "stand-ins/src/go.etcd.io/etcd"
    for package in GO_STAND_INS:
        shutil.copytree(GO / Path(package).name, module / package, dirs_exist_ok=True)
    folder = module / "tests" / name
    folder.mkdir(exist_ok=True)
    # In a GOPATH, only code below a go.mod can import Debian's packages by their /v3 paths.
    (folder.parent / "go.mod").write_text("module go.etcd.io/etcd/tests/v3\n\ngo 1.24\n")
    for pattern in patterns.split():
        for file in (root / "etcd/tests/integration/clientv3").glob(pattern):
            shutil.copy(file, folder)
    env = os.environ | {
        "GOROOT": str((root / "bin").resolve().parent),
        "GOPATH": f"{root}/stand-ins:{root}/usr/share/gocode",
        "GOCACHE": f"{root}/cache",
        "GO111MODULE": "off",
        "CGO_ENABLED": "0",
    }
    binary = root / f"{name}.test"
    # Optimisation and debug information would only lengthen the build.
    flags = ["-vet=off", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
    run("go", "test", "-c", *flags, "-o", binary, cwd=folder, env=env, timeout=1800)
    return binary


@pytest.mark.long
@pytest.mark.parametrize("suite", GO_SUITES)
def test_go_client(start_cluster, suite):
    patterns, expected = GO_SUITES[suite]
    excluded = "|".join(re.findall(r"^Test\w+", (GO / "excluded.txt").read_text(), re.MULTILINE))
    command = [build_go_tests(suite, patterns), "-test.v", "-test.timeout=15m"]
    command += [f"-test.skip=^({excluded})$"]
    results = {}
    with ExitStack() as cleanup, ExitStack() as current_cluster:
        tests = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, errors="replace")
        cleanup.callback(cleanup.enter_context(tests).kill)
        for line in tests.stdout:
            print(line, end="")
            if request := re.match(r"start-cluster (\d+) (\w+)", line):
                current_cluster.close()
                cluster = start_cluster(int(request[1]), progress_interval=request[2])
                current_cluster.callback(shutil.rmtree, cluster.folder)
                current_cluster.enter_context(cluster)
                print(*cluster.urls(), file=tests.stdin, flush=True)
            elif result := re.match(r"--- (\w+): (\w+)", line):
                results[result[2]] = result[1]
        assert [name for name, result in results.items() if result != "PASS"] == []
        assert (tests.wait(60), len(results)) == (0, expected)
