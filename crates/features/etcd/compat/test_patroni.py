"""Patroni, a client of the JSON API, fails over only when its PostgreSQL primary dies."""

import json
import time

import pytest

from cluster import NON_ROOT, eventually, free_address, run
from programs import outage

pytestmark = pytest.mark.long

# The shortest TTL that Patroni accepts. It requires loop_wait + 2 * retry_timeout <= ttl.
TTL_SECONDS = 20
TIMING = {"ttl": TTL_SECONDS, "loop_wait": 2, "retry_timeout": 9}


class Node:
    """Patroni and the PostgreSQL server that it manages."""

    def __init__(self, programs, cluster, name):
        self.address, api = free_address(), free_address()
        config = {
            "scope": "test",
            "name": name,
            "etcd3": {"hosts": cluster.addresses()},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": TIMING, "initdb": ["no-sync", "no-locale", {"auth": "trust"}]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "data_dir": str(programs.folder / name),
                "pgpass": str(programs.folder / f"{name}.pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "fsync": "off",
                    "unix_socket_directories": "",
                    "dynamic_shared_memory_type": "mmap",
                },
            },
        }
        (programs.folder / f"{name}.yml").write_text(json.dumps(config))
        # Patroni detaches PostgreSQL. In a PID namespace both die together, as on a failed machine.
        machine = [*NON_ROOT, "--pid", "--ipc", "--mount-proc", "--kill-child"]
        self.process = programs.start(name, *machine, "patroni", f"{name}.yml")

    def sql(self, statement):
        return run("psql", f"postgres://postgres@{self.address}", "-XAtc", statement).strip()

    def wait_for(self, query, expected, seconds=120):
        eventually(lambda: self.sql(query) == expected, seconds, interval=0.5)


def leader_key(cluster):
    """Returns the leader key with its revisions and lease."""
    return json.loads(cluster.etcdctl("get", "/service/test/leader", "-w=json"))["kvs"][0]


def test_patroni_fails_over_only_when_the_primary_dies(start_cluster, programs):
    cluster = start_cluster(3)
    primary = Node(programs, cluster, "primary")
    leader = eventually(lambda: leader_key(cluster), 120, interval=1)
    replica = Node(programs, cluster, "replica")
    primary.sql("CREATE TABLE beats ()")
    replica.wait_for("SELECT count(*) FROM beats", "0")

    beats = 0
    for member in range(3):
        with outage(cluster, member):
            # An election restarts the TTL. Outlast it, so that only keepalives can save the lease.
            cluster.wait_healthy()
            deadline = time.monotonic() + TTL_SECONDS + 5
            while time.monotonic() < deadline:
                primary.sql("INSERT INTO beats DEFAULT VALUES")
                beats += 1
                assert replica.sql("SELECT pg_is_in_recovery()") == "t"
                time.sleep(1)
            assert leader_key(cluster) == leader
    replica.wait_for("SELECT count(*) FROM beats", str(beats))

    primary.process.kill()
    replica.wait_for("SELECT pg_is_in_recovery()", "f", TTL_SECONDS + 10)
    assert cluster.etcdctl("get", "/service/test/leader", "--print-value-only") == "replica\n"
    replica.sql("INSERT INTO beats DEFAULT VALUES")
    assert replica.sql("SELECT count(*) FROM beats") == str(beats + 1)
