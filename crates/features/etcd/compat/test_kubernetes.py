"""Kubernetes survives the loss of each member and a restore, and works with kubeadm's certificates.

SKEIN_ETCD_CONFIGMAPS sets the number of ConfigMaps, 1,000 by default.
"""

import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import SKEIN, eventually, run
from control_plane import DEFAULT, ControlPlane, create_certificates
from programs import outage

pytestmark = pytest.mark.long

NAMES = [f"map-{number}" for number in range(int(os.environ.get("SKEIN_ETCD_CONFIGMAPS", 1000)))]
SPACES = ("", "events")
NAMESPACES = "/api/v1/namespaces"
MAPS = f"{NAMESPACES}/test/configmaps"
# The controller manager adds this ConfigMap to every namespace.
OUR_MAPS = {"fieldSelector": "metadata.name!=kube-root-ca.crt"}


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pki")
    create_certificates(folder)
    return folder


def contents(kubernetes, **parameters):
    items = kubernetes.list(MAPS, **OUR_MAPS, **parameters)["items"]
    return {item["metadata"]["name"]: item["data"]["state"] for item in items}


def deploy(kubernetes, name):
    """Creates a Deployment, and waits until the scheduler has bound its Pods."""
    pod = {"containers": [{"name": "main", "image": "none"}]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": 3, "selector": {"matchLabels": {"app": name}}, "template": template}
    kubernetes.create("/apis/apps/v1/namespaces/default/deployments", name, spec=spec)
    bound = {"labelSelector": f"app={name}", "fieldSelector": "spec.nodeName=node"}
    eventually(lambda: len(kubernetes.list(f"{DEFAULT}/pods", **bound)["items"]) >= 3, 180, 0.5)


class Watch:
    """Records changes to the ConfigMaps. Unlike an informer, it never lists to recover."""

    def __init__(self, kubernetes):
        self._kubernetes, self.events = kubernetes, []
        self._version = kubernetes.list(MAPS)["metadata"]["resourceVersion"]

    def read_until(self, count):
        deadline = time.monotonic() + 300
        while time.monotonic() < deadline:
            for event in self._kubernetes.watch(MAPS, self._version, **OUR_MAPS):
                assert event["type"] != "ERROR", event
                metadata, data = event["object"]["metadata"], event["object"]["data"]
                assert int(metadata["resourceVersion"]) > int(self._version)
                self._version = metadata["resourceVersion"]
                self.events.append((event["type"], metadata["name"], data["state"]))
                if len(self.events) == count:
                    return
        pytest.fail(f"the watch received {len(self.events)} of {count} events")


def check_lists_use_the_cache(kubernetes):
    for number in range(20):
        # After a write to another resource, only a progress notification makes the cache current.
        kubernetes.create(f"{DEFAULT}/secrets", f"secret-{number}")
        kubernetes.list(MAPS)
    metrics = kubernetes.request("GET", "/metrics").text
    reads = "\n".join(re.findall("apiserver_watch_cache_consistent_read_total{.*", metrics))
    assert 'resource="configmaps",success="true"' in reads
    assert 'fallback="true"' not in reads


def is_compacted(cluster):
    try:
        cluster.etcdctl("get", "key", "--rev=1")
    except AssertionError as error:
        return "required revision has been compacted" in str(error)
    return False


def test_no_event_is_lost_while_each_member_is_killed(start_cluster, programs, pki):
    cluster = start_cluster(3, SPACES)
    kubernetes = ControlPlane(programs, cluster, pki)
    kubernetes.start_controllers()
    kubernetes.create(NAMESPACES, "test")
    deploy(kubernetes, "healthy")
    check_lists_use_the_cache(kubernetes)
    watch = Watch(kubernetes)

    def kill_during(member, write, names, kind, state):
        """Kills a member when a quarter of the writes have reached the watch."""
        watch.events.clear()
        pool = ThreadPoolExecutor(4)
        try:
            writes = pool.map(write, names)
            watch.read_until(len(NAMES) // 4)
            with outage(cluster, member):
                watch.read_until(len(NAMES))
                list(writes)
                deploy(kubernetes, f"without-{member}")
        finally:
            pool.shutdown(cancel_futures=True)
        assert sorted(watch.events) == sorted((kind, name, state) for name in NAMES)
        assert contents(kubernetes) == ({} if kind == "DELETED" else dict.fromkeys(NAMES, state))

    old, new = {"state": "old"}, {"state": "new"}
    kill_during(0, lambda name: kubernetes.create(MAPS, name, data=old), NAMES, "ADDED", "old")
    kill_during(1, lambda name: kubernetes.patch(MAPS, name, data=new), NAMES, "MODIFIED", "new")
    kill_during(2, lambda name: kubernetes.delete(NAMESPACES, name), ["test"], "DELETED", "new")

    events = ["get", "--prefix", "--keys-only", "/registry/events/"]
    assert "/default/healthy" in cluster.etcdctl(*events, space="events")
    assert cluster.etcdctl(*events) == ""
    eventually(lambda: is_compacted(cluster), 90, interval=1)
    assert "Unimplemented" not in programs.log("apiserver")
    # The controller manager and the scheduler exit if they cannot renew their leadership.
    assert programs.exited() == []


def start_with_tls(start_cluster, pki):
    """Starts a cell whose only user of the etcd API is the API server's certificate."""
    flags = [f"--http-tls-cert={pki}/etcd/server.crt", f"--http-tls-key={pki}/etcd/server.key"]
    cluster = start_cluster(1, SPACES, flags=[*flags, f"--http-tls-client-ca={pki}/etcd/ca.crt"])
    token = cluster.skein("user", "add", "admin", "--grant=all").strip()
    rules = cluster.folder / "access.txt"
    rules.write_text("""
        user admin { all; };
        user kubernetes {
            cert: "kube-apiserver-etcd-client";
            read etcd; write etcd; read etcd_events; write etcd_events;
        };
    """)
    url = f"--url=http://{cluster.admin[0]}"
    run(SKEIN, "user", "rules", rules, url, env={"SKEIN_TOKEN": token})
    return cluster


def test_kubeadm_certificate_identifies_the_api_server(backend, start_cluster, programs, pki):
    if backend != "skein":
        pytest.skip("needs Skein's users")
    cluster = start_with_tls(start_cluster, pki)
    kubernetes = ControlPlane(programs, cluster, pki, tls=True)
    kubernetes.start_controllers()
    deploy(kubernetes, "secure")
    check_lists_use_the_cache(kubernetes)
    eventually(lambda: kubernetes.list(f"{DEFAULT}/events")["items"] != [])
    assert not re.search("Unimplemented|PermissionDenied", programs.log("apiserver"))

    def read_as(identity):
        flags = [f"--endpoints=https://{cluster.address()}", f"--cacert={pki}/etcd/ca.crt"]
        flags += [f"--cert={identity}.crt", f"--key={identity}.key"] if identity else []
        return run("etcdctl", *flags, "get", "--prefix", "--keys-only", "/registry/pods/")

    # These certificates have the same names, but come from another CA.
    forged = programs.folder / "forged"
    create_certificates(forged)
    for identity in None, pki / "etcd/healthcheck-client", forged / "apiserver-etcd-client":
        with pytest.raises(AssertionError, match="etcdserver: |deadline exceeded"):
            read_as(identity)
    assert "/default/secure" in read_as(pki / "apiserver-etcd-client")


def back_up(cluster):
    cluster.skein("backup", "create", cluster.folder / "backup")


def restore(cluster):
    """Replaces the only member with a new cell on the same addresses."""
    with outage(cluster, 0):
        shutil.rmtree(cluster.folder / "0")
        run(SKEIN, "restore", cluster.folder / "backup", cluster.folder / "0")


def test_running_api_server_lists_the_restored_state(backend, start_cluster, programs, pki):
    if backend != "skein":
        pytest.skip("needs Skein's backups")
    cluster = start_cluster(1, SPACES)
    kubernetes = ControlPlane(programs, cluster, pki)

    def lists(expected):
        # Version 0 returns the API server's cache, however stale it is.
        assert contents(kubernetes, resourceVersion=0) == expected
        assert contents(kubernetes) == expected

    kubernetes.create(NAMESPACES, "test")
    for name in "changed", "deleted":
        kubernetes.create(MAPS, name, data={"state": "saved"})
    back_up(cluster)
    kubernetes.patch(MAPS, "changed", data={"state": "lost"})
    kubernetes.delete(MAPS, "deleted")
    kubernetes.create(MAPS, "added", data={"state": "lost"})
    eventually(lambda: lists({"changed": "lost", "added": "lost"}))
    version = kubernetes.list(MAPS)["metadata"]["resourceVersion"]

    restore(cluster)
    restored = time.monotonic()
    eventually(lambda: lists({"changed": "saved", "deleted": "saved"}), 30, interval=0.5)
    assert time.monotonic() - restored < 30

    # Clients of the API server are told to discard their caches, too.
    assert [event["object"].get("code") for event in kubernetes.watch(MAPS, version)] == [410]
    kubernetes.patch(MAPS, "changed", data={"state": "new"})
    eventually(lambda: lists({"changed": "new", "deleted": "saved"}))
