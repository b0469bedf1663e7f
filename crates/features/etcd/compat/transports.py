"""Minimal clients for etcd's gRPC and JSON interfaces, which return errors as values."""

import http.client
import json
import queue
import threading
import time
from collections import defaultdict, deque
from contextlib import suppress

import grpc
from aetcd.rpc import rpc_pb2 as pb
from aetcd.rpc import rpc_pb2_grpc as stubs

TIMEOUT_SECONDS = 30
IDENTITY_FIELDS = ["cluster_id", "member_id", "raft_term"]
JSON_PATHS = {
    "Range": ["kv/range"],
    "Put": ["kv/put"],
    "DeleteRange": ["kv/deleterange"],
    "Txn": ["kv/txn"],
    "Compact": ["kv/compaction"],
    "LeaseGrant": ["lease/grant"],
    "LeaseRevoke": ["lease/revoke", "kv/lease/revoke"],
    "LeaseTimeToLive": ["lease/timetolive", "kv/lease/timetolive"],
    "LeaseLeases": ["lease/leases", "kv/lease/leases"],
    "LeaseKeepAlive": ["lease/keepalive"],
}


def build_request(method, fields):
    return getattr(pb, "CompactionRequest" if method == "Compact" else f"{method}Request")(**fields)


def without_identity(response):
    if response.HasField("header"):
        for field in IDENTITY_FIELDS:
            response.header.ClearField(field)
    return response


class Client:
    def __init__(self, address):
        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_retries", 0)]
        self.channel = grpc.insecure_channel(address, options)
        self._methods = vars(stubs.KVStub(self.channel)) | vars(stubs.LeaseStub(self.channel))
        self._http = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)

    def call(self, method, request):
        """Returns the name of the gRPC status, and the response message or the error text."""
        try:
            if method == "LeaseKeepAlive":
                [response] = self._methods[method](iter([request]), TIMEOUT_SECONDS)
            else:
                response = self._methods[method](request, TIMEOUT_SECONDS)
            return "OK", without_identity(response)
        except grpc.RpcError as error:
            return error.code().name, error.details()

    def open(self, path, body):
        self._http.request("POST", f"/v3/{path}", body.encode())
        return self._http.getresponse()

    def post(self, path, body):
        """Returns the HTTP status and the body, which is parsed if it is declared as JSON."""
        response = self.open(path, body)
        is_json = response.headers.get_content_type() == "application/json"
        return response.status, json.load(response) if is_json else response.read().decode()

    def close(self):
        self.channel.close()
        self._http.close()


class WatchStream:
    """Sorts the responses of a stream by watch, because their interleaving is unspecified."""

    def __init__(self, client):
        self.events = defaultdict(list)
        self._replies, self._compactions, self._progress = deque(), {}, 0
        self._requests, self._responses = queue.SimpleQueue(), queue.SimpleQueue()
        self._call = stubs.WatchStub(client.channel).Watch(iter(self._requests.get, None))
        threading.Thread(target=self._read, daemon=True).start()

    def send(self, **fields):
        self._requests.put(pb.WatchRequest(**fields))

    def call(self, **fields):
        """Creates or cancels a watch, and returns the response."""
        self.send(**fields)
        assert self._receive_until(lambda: self._replies), f"no response to {fields}"
        return self._replies.popleft()

    def compaction(self, watch_id):
        """Returns the response that ends a watch of a compacted revision."""
        assert self._receive_until(lambda: watch_id in self._compactions), "the watch did not end"
        return self._compactions.pop(watch_id)

    def catch_up(self, revision):
        # etcd ignores a progress request while any watch of the stream is behind.
        for _ in range(TIMEOUT_SECONDS * 50):
            self.send(progress_request={})
            if self._receive_until(lambda: self._progress == revision, 1 / 50):
                return
        raise AssertionError(f"progress is {self._progress} instead of {revision}")

    def close(self):
        self._call.cancel()
        self._requests.put(None)

    def _read(self):
        with suppress(grpc.RpcError):
            for response in self._call:
                self._responses.put(without_identity(response))
        self._responses.put(None)

    def _receive_until(self, condition, seconds=TIMEOUT_SECONDS):
        deadline = time.monotonic() + seconds
        while not condition() and (remaining := deadline - time.monotonic()) > 0:
            with suppress(queue.Empty):
                self._record(self._responses.get(timeout=remaining))
        return condition()

    def _record(self, response):
        assert response is not None, f"the stream ended: {self._call}"
        if response.events:
            events = self.events[response.watch_id]
            previous = events[-1].kv.mod_revision if events else 0
            first, last = (response.events[index].kv.mod_revision for index in (0, -1))
            # Batching is unspecified, but a revision is never split.
            assert previous < first <= last <= response.header.revision, response
            events.extend(response.events)
        elif response.compact_revision and not response.created:
            self._compactions[response.watch_id] = response
        elif response.created or response.canceled:
            self._replies.append(response)
        else:
            assert response.watch_id == -1, f"unrequested progress: {response}"
            self._progress = response.header.revision
