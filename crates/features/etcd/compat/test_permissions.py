"""A user with permissions on a prefix can neither read, watch nor change anything outside it."""

import json

import grpc
import pytest
import requests
from aetcd import rpc
from google.protobuf.json_format import MessageToDict

from cluster import Cluster

DENIED = "etcdserver: permission denied"
# The lease of /secret.
LEASE = 7
KEYS = ["/app", "/app/key", "/app0", "/readable/key", "/writable/key"]
INSIDE = {"key": b"/app/", "range_end": b"/app0"}
OUTSIDE = [
    {"key": b"/secret"},
    {"key": b"/app"},
    {"key": b"/app0"},
    {"key": b"/app", "range_end": b"/app0"},
    {"key": b"/app/", "range_end": b"/app0\0"},
    {"key": b"/app/", "range_end": b"/readable0"},
    {"key": b"/app/", "range_end": b"\0"},
    {"key": b"\0", "range_end": b"\0"},
]
JSON_PATHS = {"LeaseRevoke": "lease/revoke", "LeaseTimeToLive": "lease/timetolive"}


def add_users(cluster):
    """Returns the passwords of the users `root` and `app`."""
    root = cluster.skein("user", "add", "root", "--grant=all").strip()
    grant = 'read etcd/"/app/"; write etcd/"/app/"; read etcd/"/readable/"; write etcd/"/writable/"'
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SKEIN_TOKEN", root)
        return root, cluster.skein("user", "add", "app", "--grant", grant).strip()


class User:
    """Sends requests as the user `app`. `call` and `watch` return the error, or else ""."""

    def __init__(self, cluster, channel):
        self.cluster, self._channel = cluster, channel
        self._root_password, self.password = add_users(cluster)
        login = rpc.AuthenticateRequest(name="app", password=self.password)
        self._token = rpc.AuthStub(channel).Authenticate(login, timeout=30).token
        self._options = {"metadata": [("token", self._token)], "timeout": 30}

    def call(self, protocol, method, fields):
        request = getattr(rpc, f"{method}Request")(**fields)
        if protocol == "json":
            path = JSON_PATHS.get(method, f"kv/{method.lower()}")
            with self._post(path, request) as response:
                return "" if response.ok else response.json()["message"]
        stub = rpc.LeaseStub if method.startswith("Lease") else rpc.KVStub
        try:
            getattr(stub(self._channel), method)(request, **self._options)
        except grpc.RpcError as error:
            return error.details()
        return ""

    def watch(self, protocol, span):
        request = rpc.WatchRequest(create_request={**span, "start_revision": 1})
        if protocol == "json":
            with self._post("watch", request) as response:
                return json.loads(next(response.iter_lines()))["result"].get("cancel_reason", "")
        stream = rpc.WatchStub(self._channel).Watch(iter([request]), **self._options)
        return next(stream).cancel_reason

    def all_keys_as_root(self):
        root = f"--user=root:{self._root_password}"
        return json.loads(self.cluster.etcdctl(root, "get", "--prefix", "/", "-w=json"))["kvs"]

    def _post(self, path, request):
        url, body = f"{self.cluster.url()}/v3/{path}", MessageToDict(request)
        headers = {"Authorization": self._token}
        return requests.post(url, json=body, headers=headers, stream=True, timeout=30)


@pytest.fixture(scope="module")
def user(backend, only_skein):
    with (
        Cluster(backend, 1, ("", "other")) as cluster,
        grpc.insecure_channel(cluster.address()) as channel,
    ):
        rpc.LeaseStub(channel).LeaseGrant(rpc.LeaseGrantRequest(ID=LEASE, TTL=3600), timeout=30)
        cluster.etcdctl("put", "/secret", "value", f"--lease={LEASE:x}")
        for key in KEYS:
            cluster.etcdctl("put", key, "value")
        yield User(cluster, channel)


def nestings(txn):
    return [("Txn", txn), *(("Txn", {it: [{"request_txn": txn}]}) for it in ("success", "failure"))]


def placements(method, field, request):
    """Returns a request on its own, in each branch of a transaction, and in nested transactions."""
    branch = [{field: request}]
    return [(method, request), *nestings({"success": branch}), *nestings({"failure": branch})]


def reads(span):
    return placements("Range", "request_range", span) + nestings({"compare": [span]})


def writes(span):
    puts = [] if "range_end" in span else placements("Put", "request_put", span)
    return puts + placements("DeleteRange", "request_delete_range", span)


@pytest.mark.parametrize("protocol", ["grpc", "json"])
def test_requests_beyond_the_permissions_are_denied(user, protocol):
    calls = [call for span in OUTSIDE for call in reads(span) + writes(span)]
    calls += writes({"key": b"/readable/key"}) + reads({"key": b"/writable/key"})
    calls += writes({"key": b"/writable/key", "prev_kv": True})
    calls += [("LeaseTimeToLive", {"ID": LEASE, "keys": True}), ("LeaseRevoke", {"ID": LEASE})]
    before = user.all_keys_as_root()
    assert [call for call in calls if user.call(protocol, *call) != DENIED] == []
    assert user.all_keys_as_root() == before
    # This is stricter than etcd 3.5.30, which accepts a watch from /app/ to the last key.
    spans = [*OUTSIDE, {"key": b"/writable/key"}]
    assert [span for span in spans if DENIED not in user.watch(protocol, span)] == []


@pytest.mark.parametrize("protocol", ["grpc", "json"])
def test_requests_within_the_permissions_succeed(user, protocol):
    calls = reads(INSIDE) + writes(INSIDE) + writes({"key": b"/app/key", "prev_kv": True})
    calls += reads({"key": b"/readable/key"}) + writes({"key": b"/writable/other"})
    assert [call for call in calls if user.call(protocol, *call)] == []
    assert user.watch(protocol, INSIDE) == ""


def test_etcdctl_uses_a_token_as_its_password(user):
    etcdctl, login = user.cluster.etcdctl, f"--user=app:{user.password}"
    etcdctl(login, "put", "/app/key", "new")
    assert etcdctl(login, "get", "/app/key") == "/app/key\nnew\n"
    with pytest.raises(AssertionError, match=DENIED):
        etcdctl(login, "get", "/app/key", space="other")
    with pytest.raises(AssertionError, match="etcdserver: authentication failed"):
        etcdctl("--user=app:wrong", "get", "/app/key")
    with pytest.raises(AssertionError, match="etcdserver: user name is empty"):
        etcdctl("get", "/app/key")
