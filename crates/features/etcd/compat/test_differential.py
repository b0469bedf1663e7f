"""Differential testing: real etcd and the backend must respond equally to the same requests."""

import itertools
import json
import os
import re
from collections import Counter

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from transports import IDENTITY_FIELDS, JSON_PATHS, Client, WatchStream, build_request
from workload import Workload

SEED = int(os.environ.get("SKEIN_ETCD_SEED", 1))
REQUESTS = int(os.environ.get("SKEIN_ETCD_REQUESTS", 100_000))
JSON_SHARE = float(os.environ.get("SKEIN_ETCD_JSON_SHARE", 0.05))
ROUND_REQUESTS = 250
SORT_FIELDS = ["key", "version", "create_revision", "mod_revision", "value"]

# Patterns for the outcomes that every run of at least 5,000 requests must produce.
REVISION_ERRORS = ["has been compacted", "future revision"]
PUT_ERRORS = ["key not found", "lease not found", "value is provided", "lease is provided"]
OUTCOMES = {
    "Range": ["kvs", "more", "count", "not provided", *REVISION_ERRORS],
    "Put": ["prev_kv", "not provided", *PUT_ERRORS],
    "DeleteRange": ["deleted", "prev_kvs", "not provided"],
    "Txn": [
        "succeeded",
        "header responses",
        "duplicate",
        "too many",
        *PUT_ERRORS,
        *REVISION_ERRORS,
    ],
    "Compact": ["header", *REVISION_ERRORS],
    "LeaseGrant": ["ID TTL", "already exists", "too large"],
    "LeaseRevoke": ["header", "not found"],
    "LeaseTimeToLive": ["keys", "ID TTL$"],
    "LeaseLeases": ["leases"],
    "LeaseKeepAlive": ["TTL", "ID$"],
    "Watch": ["created$", "id canceled$", "compact_revision", "range is empty", "duplicate"],
    "Event": ["^kv$", "^kv prev_kv", "type kv$", "type kv prev_kv"],
    "JSON": ["200", "400", "404"] if JSON_SHARE else [],
}


def normalise(response, request):
    """Returns a response as JSON, without the details that may differ between servers."""
    if isinstance(response, Message):
        response = MessageToDict(response, preserving_proto_field_name=True)
    if not isinstance(response, dict):
        return response
    normalise(response.get("result"), request)
    for field in IDENTITY_FIELDS:
        response.get("header", {}).pop(field, None)
    # Upstream builds repeat the message in this field. Debian's newer gateway does not.
    if response.get("error") == response.get("message"):
        response.pop("error", None)
    if 0 < int(response.get("TTL", 0)) <= int(response.get("grantedTTL", 0)):
        response["TTL"] = type(response["TTL"]).__name__
    response.get("keys", []).sort()
    response.get("leases", []).sort(key=str)
    if response.get("kvs") and request.get("sort_target"):
        field = SORT_FIELDS[request["sort_target"]]
        groups = itertools.groupby(response["kvs"], lambda kv: kv.get(field))
        ties = response["kvs"] = [sorted(it, key=lambda kv: kv["key"]) for _, it in groups]
        # etcd's sort is unstable, so a limit may select any keys of the last tie.
        if response.get("more"):
            ties[-1] = [kv.get(field) for kv in ties[-1]]
    branch = request.get("success" if response.get("succeeded") else "failure", [])
    for result, operation in zip(response.get("responses", []), branch, strict=False):
        for kind, fields in operation.items():
            normalise(result.get(kind.replace("request", "response")), fields)
    return response


class ServerPair:
    """Sends each request to etcd and then to the backend, and compares the responses."""

    def __init__(self, *clusters):
        self.clients = [Client(cluster.address()) for cluster in clusters]
        self.workload = Workload(SEED)
        self.outcomes, self.sent = Counter(), 0
        self.streams, self.watches, self.compacted_watches = [], {}, []

    def compare(self, label, request, expected, actual):
        """Compares two results, each of which is a status and a body."""
        if expected != actual:
            expected, actual = ((it[0], normalise(it[1], request)) for it in (expected, actual))
        if expected != actual:
            pytest.fail(
                f"seed {SEED}, request {self.sent}, revision {self.workload.revision}, "
                f"compacted {self.workload.compacted}\n{label}: {request!s:.5000}\n"
                f"etcd:    {json.dumps(expected, sort_keys=True):.10000}\n"
                f"backend: {json.dumps(actual, sort_keys=True):.10000}",
                pytrace=False,
            )

    def count(self, method, outcome):
        """Counts an error by its text, and a message by the names of its fields."""
        if isinstance(outcome, Message):
            outcome = " ".join(field.name for field, _ in outcome.ListFields())
        self.outcomes[method, outcome] += 1

    def call(self, method, fields):
        self.sent += 1
        request = build_request(method, fields)
        expected, actual = (client.call(method, request) for client in self.clients)
        status, body = expected
        assert status not in ("UNAVAILABLE", "DEADLINE_EXCEEDED"), f"etcd failed: {fields!s:.5000}"
        self.compare(method, fields, expected, actual)
        self.count(method, body)
        if status == "OK":
            self.workload.observe(method, fields, body.header.revision)
        return status

    def post(self, method, fields):
        self.sent += 1
        style = self.workload.flags(preserving_proto_field_name=0.5, use_integers_for_enums=0.5)
        text = json.dumps(MessageToDict(build_request(method, fields), **style))
        if self.workload.chance(0.5):
            text = re.sub(r'((?:evision|version|limit|lease|ID|TTL)": )"(-?\d+)"', r"\1\2", text)
        path = self.workload.choice(JSON_PATHS[method])
        expected, actual = (client.post(path, text) for client in self.clients)
        self.compare(f"POST /v3/{path} {text:.5000}\n{method}", fields, expected, actual)
        status, body = expected
        self.count("JSON", str(status))
        if "header" in body:
            self.workload.observe(method, fields, int(body["header"]["revision"]))

    def send(self, method, fields):
        if method == "Watch":
            self.watch(fields)
        elif self.workload.chance(JSON_SHARE):
            self.post(method, fields)
        else:
            self.call(method, fields)

    def compare_streams(self, label, request, function):
        expected, actual = map(function, self.streams)
        self.compare(label, request, ("OK", expected), ("OK", actual))
        self.count("Watch", expected.cancel_reason or expected)
        return expected

    def watch(self, fields):
        self.sent += 1
        self.streams = self.streams or [WatchStream(client) for client in self.clients]
        response = self.compare_streams("Watch", fields, lambda it: it.call(create_request=fields))
        if not response.canceled:
            self.watches[response.watch_id] = fields
            if 0 < fields.get("start_revision", 0) < self.workload.compacted:
                self.compacted_watches.append(response.watch_id)

    def cancel(self, watch_id):
        watch, request = self.watches.pop(watch_id), {"watch_id": watch_id}
        if watch_id in self.compacted_watches:
            self.compacted_watches.remove(watch_id)
            self.compare_streams("Compacted watch", watch, lambda it: it.compaction(watch_id))
        self.compare_streams("Cancel", watch, lambda it: it.call(cancel_request=request))
        # Neither a second cancellation nor an empty request has a response.
        for stream in self.streams:
            stream.send(cancel_request=request)
            stream.send()

    def compare_events(self):
        # etcd reports no progress while a stream has no watch, a compacted one, or a future one.
        for watch_id in list(self.compacted_watches):
            self.cancel(watch_id)
        if not self.watches:
            return
        start = max(watch.get("start_revision", 0) for watch in self.watches.values())
        # At least one write distinguishes the progress response from earlier ones.
        for _ in range(max(1, start - self.workload.revision)):
            self.call("Put", {"key": b"a"})
        for stream in self.streams:
            stream.catch_up(self.workload.revision)
        for watch_id, watch in self.watches.items():
            events = [stream.events.pop(watch_id, []) for stream in self.streams]
            for expected, actual in itertools.zip_longest(*events):
                self.compare("Event of watch", watch, ("OK", expected), ("OK", actual))
                self.count("Event", expected)
        assert not any(stream.events for stream in self.streams), "events without a watch"

    def close_streams(self):
        for stream in self.streams:
            stream.close()
        self.streams, self.watches, self.compacted_watches = [], {}, []


@pytest.fixture
def pair(start_cluster):
    pair = ServerPair(start_cluster(backend="etcd"), start_cluster())
    yield pair
    print(f"seed {SEED}, {pair.sent} requests")
    pair.close_streams()
    for client in pair.clients:
        client.close()


def test_random_requests(pair):
    workload = pair.workload
    for _ in range(0, REQUESTS, ROUND_REQUESTS):
        for _ in range(ROUND_REQUESTS):
            pair.send(*workload.request())
        # Cancellation and compaction are deterministic only once all watches have caught up.
        pair.compare_events()
        for watch_id in list(pair.watches):
            if workload.chance(0.5):
                pair.cancel(watch_id)
        if workload.chance(0.1):
            pair.close_streams()
        for fields in workload.compactions():
            pair.send("Compact", fields)
    pair.call("Range", {"key": b"\0", "range_end": b"\0"})

    if REQUESTS >= 5000:
        for method, patterns in OUTCOMES.items():
            seen = [outcome for name, outcome in pair.outcomes if name == method]
            for pattern in patterns:
                assert any(re.search(pattern, it) for it in seen), f"no {method} with {pattern}"


def test_large_requests(pair):
    limit = 1536 * 1024
    pair.watch({"key": b"\0", "range_end": b"\0", "prev_kv": True})
    # etcd's limit includes an internal header of variable size, so the boundary is not exact.
    sizes = {limit - 100: "OK", limit: "INVALID_ARGUMENT", 2048 * 1024: "RESOURCE_EXHAUSTED"}
    for size, status in sizes.items():
        put = {"key": b"large", "value": b"x" * size}
        assert pair.call("Put", put) == status
        assert pair.call("Txn", {"failure": [{"request_put": put}]}) == status
        pair.call("Txn", {"compare": [put | {"target": "VALUE"}]})
        pair.call("Range", {"key": b"large"})
        if JSON_SHARE:
            pair.post("Put", put)
    assert pair.call("Put", {"key": b"k" * 8000}) == "OK"
    pair.call("DeleteRange", {"key": b"\0", "range_end": b"\0", "prev_kv": True})
    pair.compare_events()


def test_short_ttls_are_raised_to_the_minimum(pair):
    for lease, ttl in enumerate([-1, 0, 1, 2, 3], start=1):
        assert pair.call("LeaseGrant", {"ID": lease, "TTL": ttl}) == "OK"


def test_unusual_json(pair):
    for body in ["", "{}", '{"key":"YQ"}', '{"key":"__8="}', '{"key":"YQ==","value":null,"x":1}']:
        pair.compare(body, {}, *(client.post("kv/put", body) for client in pair.clients))
    # The texts of these errors come from Go's parsers, and are not compared.
    for body in ["{", "[]", '{"key":"!"}', '{"key":1}', '{"key":"YQ==","lease":"x"}']:
        for client in pair.clients:
            status, error = client.post("kv/put", body)
            assert (status, error["code"]) == (400, 3), body
    pair.call("Range", {"key": b"\0", "range_end": b"\0"})


def test_json_watch_sends_a_line_for_each_response(pair):
    body = '{"create_request":{"key":"YQ==","prev_kv":true}}'
    streams = [client.open("watch", body) for client in pair.clients]

    def compare_next():
        pair.compare(body, {}, *((it.status, json.loads(it.readline())) for it in streams))

    compare_next()
    for method, fields in [("Put", {"value": b"x"}), ("Put", {}), ("DeleteRange", {})]:
        pair.call(method, {"key": b"a"} | fields)
        compare_next()
