"""Chunked uploads and downloads, which resume on another peer after a failure."""

from __future__ import annotations

from time import monotonic

from ..errors import Invalid, Unusable
from . import requests
from .batch import Unchanged
from .effects import Sleep, Steps
from .hashing import new_id
from .http import Call, HttpResponse
from .ownership import Mutex, Owner
from .peers import Peers
from .values import (
    Expires,
    Key,
    TableName,
    Time,
    Written,
    condition,
    header_text,
    key_bytes,
    lifetime,
    quote,
    timestamp,
)

CHUNK_BYTES = 4 << 20
"""The maximum bytes per request."""


class Upload:
    """A resumable upload. The timeout applies to each request with its retries."""

    def __init__(self, peers: Peers, table: TableName, key: Key, timeout: float) -> None:
        key = key_bytes(key)
        self._peers = peers
        self._timeout = timeout
        self._path = f"{table._path}?key={quote(key)}"
        self._row = peers.hash_of(table, key)
        self._id = new_id(self._row)
        self._owner = Owner("upload")
        self._offset = 0
        self._unsent = bytearray()

    def begin(
        self, content_type: str, create: bool, unchanged: Unchanged, expires: Expires
    ) -> Steps[None]:
        headers = f"content-type: {header_text('content type', content_type)}\r\n"
        headers += f"transaction-id: {self._id}\r\nupload-complete: ?0\r\n"
        if unchanged is not None:
            headers += f"condition-txclock: {condition(unchanged)}\r\n"
        if expires is not None:
            headers += f"expires-in: {lifetime(expires)}\r\n"
        call = Call("POST" if create else "PUT", self._path, headers)
        response = yield from requests.run(self._peers, call, self._row, self._deadline())
        if response.number("upload-offset") is None:
            raise response.error()

    def add(self, piece: object) -> Steps[None]:
        if not isinstance(piece, bytes | bytearray | memoryview):
            raise Invalid("source", f"it yields {type(piece).__name__} instead of bytes")
        rest = memoryview(piece).cast("B")
        while rest:
            room = CHUNK_BYTES - len(self._unsent)
            self._unsent += rest[:room]
            rest = rest[room:]
            if len(self._unsent) == CHUNK_BYTES:
                yield from self._flush()

    def finish(self) -> Steps[Written]:
        yield from self._flush()
        # The request that writes the row has no body, so it is cheap to retry.
        call = self._patch("?1", b"")
        response = yield from requests.run(self._peers, call, self._row, self._deadline(), self._id)
        if not 200 <= response.status < 300:
            raise response.error(self._id)
        return requests.written(response, self._id)

    def _deadline(self) -> float:
        return monotonic() + self._timeout

    def _patch(self, complete: str, body: bytes) -> Call:
        headers = "content-type: application/partial-upload\r\n"
        headers += f"upload-offset: {self._offset}\r\nupload-complete: {complete}\r\n"
        return Call("PATCH", f"{self._path}&upload={self._id}", headers, body)

    def _flush(self) -> Steps[None]:
        self._owner.check()
        chunk, start, deadline = bytes(self._unsent), self._offset, self._deadline()
        self._unsent.clear()
        backoff = requests.Backoff()
        while self._offset != start + len(chunk):
            call = self._patch("?0", chunk[self._offset - start :])
            response = yield from requests.run(self._peers, call, self._row, deadline)
            stored = response.number("upload-offset")
            if stored is None:
                if response.refusal().kind != "upload-offset":
                    raise response.error()
                # An earlier attempt of this request is still storing parts.
                yield Sleep(backoff.next())
            elif start <= stored <= start + len(chunk):
                self._offset = stored
            else:
                raise Unusable(f"the upload has {stored} bytes, but {start} were stored before")


class Ranges:
    """Reads one version of a value, range by range."""

    def __init__(self, peers: Peers, table: TableName, key: Key, timeout: float) -> None:
        key = key_bytes(key)
        self.size = self.time = 0
        self.content_type = ""
        self._peers = peers
        self._timeout = timeout
        self._path = f"{table._path}?key={quote(key)}"
        self._row = peers.hash_of(table, key)
        self._read_time = self._offset = 0
        self._first = b""
        self._is_past = False
        self._mutex = Mutex()

    def _ask(self, at: Time | None, is_range: bool = True) -> Steps[HttpResponse]:
        headers = "" if at is None else f"read-txclock: {timestamp('at', at)}\r\n"
        if is_range:
            headers += f"range: bytes={self._offset}-{self._offset + CHUNK_BYTES - 1}\r\n"
        call, deadline = Call("GET", self._path, headers), monotonic() + self._timeout
        return (yield from requests.run(self._peers, call, self._row, deadline))

    def begin(self, at: Time | None) -> Steps[bool]:
        """Reads the first range. Returns whether the row has a value."""
        response = yield from self._ask(at)
        if response.status == 416:
            # An empty value has no range.
            response = yield from self._ask(at, is_range=False)
        if response.status == 404 and response.refusal().kind == "row-not-found":
            return False
        if response.status == 200:
            self.size, self._first = len(response.body), response.body
        else:
            size = response.headers.get("content-range", "").rpartition("/")[2]
            self.size = int(size) if size.isdecimal() else -1
            self._first = self._range_in(response)
        self.time, self._read_time = response.time("value-txclock"), response.time("read-txclock")
        self.content_type = response.headers.get("content-type", "")
        return True

    def read(self) -> Steps[bytes]:
        """Returns the next chunk, or empty bytes at the end. Can be retried after an error."""
        return self._mutex.hold(self._read(), monotonic() + self._timeout)

    def _read(self) -> Steps[bytes]:
        data, self._first = self._first, b""
        if not data and self._offset < self.size:
            # Prefer a current read, which needs no history and usually finds this version.
            response = yield from self._ask(self._read_time if self._is_past else None)
            if response.number("value-txclock") == self.time:
                self._read_time = response.number("read-txclock") or self._read_time
            elif not self._is_past:
                self._is_past = True
                response = yield from self._ask(self._read_time)
            data = self._range_in(response)
            if response.number("value-txclock") != self.time:
                raise Unusable("a peer sent a range from a different version")
        self._offset += len(data)
        return data

    def _range_in(self, response: HttpResponse) -> bytes:
        if response.status not in (200, 206):
            raise response.error()
        if response.status == 200 or len(response.body) != min(
            CHUNK_BYTES, self.size - self._offset
        ):
            raise Unusable("a peer's response does not match the requested range")
        return response.body
