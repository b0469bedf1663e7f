"""Vault, Traefik and CoreDNS keep working while each of three members is killed in turn."""

import json
import socket
import struct

import requests

from cluster import eventually, free_address, free_port
from programs import outage


def write(cluster, *arguments):
    """Runs an idempotent etcdctl command, with retries because an election may be in progress."""
    eventually(lambda: cluster.etcdctl("--command-timeout=2s", *arguments))


class Vault:
    def __init__(self, programs, cluster, name):
        address, forwarding = free_address(), free_address()
        self.url, self.token = f"http://{address}", None
        listener = {"address": address, "cluster_address": forwarding, "tls_disable": True}
        config = {
            "storage": {"etcd": {"address": ",".join(cluster.urls()), "ha_enabled": "true"}},
            "listener": {"tcp": listener},
            "api_addr": self.url,
            "cluster_addr": f"https://{forwarding}",
            "disable_mlock": True,
            # Every read must reach the cluster.
            "disable_cache": True,
        }
        (programs.folder / f"{name}.json").write_text(json.dumps(config))
        self.process = programs.start(name, "vault", "server", f"-config={name}.json")
        self.call("GET", "sys/seal-status")

    def call(self, method, path, **body):
        def attempt():
            url, headers = f"{self.url}/v1/{path}", {"X-Vault-Token": self.token}
            response = requests.request(method, url, json=body or None, headers=headers, timeout=30)
            assert response.ok, response.text
            return response.json() if response.content else None

        return eventually(attempt, interval=0.2)

    def unseal(self, credentials):
        self.token = credentials["root_token"]
        assert not self.call("PUT", "sys/unseal", key=credentials["keys"][0])["sealed"]

    def wait_for_leader(self, leader):
        eventually(lambda: self.call("GET", "sys/leader")["leader_address"] == leader.url)


def test_vault_keeps_its_lock_and_secrets(start_cluster, programs):
    cluster = start_cluster(3)
    active, standby = Vault(programs, cluster, "active"), Vault(programs, cluster, "standby")
    credentials = active.call("PUT", "sys/init", secret_shares=1, secret_threshold=1)
    for node in active, standby:
        node.unseal(credentials)
        node.wait_for_leader(active)
    active.call("POST", "sys/mounts/secret", type="kv")

    for member in range(3):
        with outage(cluster, member):
            standby.call("PUT", f"secret/{member}", number=member)
            assert active.call("GET", f"secret/{member}")["data"] == {"number": member}
    assert [programs.log(name).count("acquired lock") for name in ("active", "standby")] == [1, 0]

    # The standby's watch and lease have survived, so it gets the lock when the other lease expires.
    active.process.kill()
    standby.wait_for_leader(standby)
    assert standby.call("LIST", "secret")["data"]["keys"] == ["0", "1", "2"]
    assert standby.call("GET", "secret/0")["data"] == {"number": 0}


def test_traefik_follows_changes_to_a_route(start_cluster, programs):
    cluster, address = start_cluster(3), free_address()
    cluster.etcdctl("put", "traefik/http/routers/test/service", "ping@internal")
    programs.start(
        "traefik",
        "traefik",
        f"--entrypoints.web.address={address}",
        f"--providers.etcd.endpoints={','.join(cluster.addresses())}",
        "--providers.providersThrottleDuration=100ms",
        "--ping.manualRouting",
        "--global.checkNewVersion=false",
    )

    def status(path):
        return requests.get(f"http://{address}/{path}", timeout=10).status_code

    def route(path):
        write(cluster, "put", "traefik/http/routers/test/rule", f"Path(`/{path}`)")
        eventually(lambda: status(path) == 200)

    route(0)
    for member in range(3):
        with outage(cluster, member):
            route(member + 1)
            assert status(member) == 404


def resolve(port, name):
    """Returns the address in the only A record of `name`, or None for NXDOMAIN (RFC 1035)."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in f"{name}.".split("."))
    query = struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!2H", 1, 1)
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        client.connect(("127.0.0.1", port))
        client.send(query)
        response = client.recv(512)
    _, flags, _, records = struct.unpack_from("!4H", response)
    if flags & 0xF == 3:
        return None
    assert records == 1, response
    return socket.inet_ntoa(response[-4:])


def test_coredns_serves_current_records(start_cluster, programs):
    cluster, port = start_cluster(3), free_port()
    (programs.folder / "Corefile").write_text(f"""
        example:{port} {{
            bind 127.0.0.1
            errors
            etcd {{
                endpoint {" ".join(cluster.urls())}
            }}
        }}
    """)
    programs.start("coredns", "coredns")

    def lookup():
        """Retries after errors, but not after a stale response."""
        return eventually(lambda: resolve(port, "www.example"))

    assert lookup() is None
    for member in range(3):
        with outage(cluster, member):
            host = f"192.0.2.{member + 1}"
            write(cluster, "put", "/skydns/example/www", json.dumps({"host": host}))
            assert lookup() == host
            write(cluster, "del", "/skydns/example/www")
            assert lookup() is None
