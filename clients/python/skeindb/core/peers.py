"""The topology of the cell, and the connections to its peers.

Each connection starts with `GET /flock`. The address may belong to another cell by now, and a row
must not end up in another database.
"""

from __future__ import annotations

import itertools
import json
import os
import threading
import weakref
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import TYPE_CHECKING, Any

from ..errors import Refused, WrongCell
from .cache import Cache
from .effects import Connect, Link, Send, Steps
from .hashing import partition_key, row_hash
from .http import Call, HttpResponse, Reader, Verdict
from .recent import RecentRows
from .settings import Settings, parse_address
from .values import MALFORMED, KeyRange, TableName

if TYPE_CHECKING:
    from .attempts import Claim

CONNECT_SECONDS = 2.0
REFRESH_SECONDS = 10.0
REFRESH_SECONDS_MIN = 0.2
REFRESH_WAIT_SECONDS = 1.0
IDLE_MAX = 64
SPARE_MAX = 64
SKEW_MICROS_MAX = 300_000_000

_FLOCK = Call("GET", "/flock")


class Fault(Exception):
    """An attempt without a response."""

    def __init__(self, why: str, sent: bool, refusal: Refused | WrongCell | None = None) -> None:
        super().__init__(why)
        self.sent = sent
        """Whether the peer may have received the request."""
        self.refusal = refusal
        """Why the peer does not serve this client at all."""


class Topology:
    """A hint about where to send requests first. Correctness does not depend on it."""

    def __init__(self, flock: dict[str, Any]) -> None:
        peers = {
            peer["host"]: address[0]
            for peer in flock["peers"]
            if (address := parse_address(peer["httpAddr"] or ""))
        }
        self.addresses: list[str] = list(peers.values())
        self.cohorts: list[list[str]] = [
            [peers[host] for host in dict.fromkeys([it["leader"], *it["hosts"]]) if host in peers]
            for it in flock["cohorts"]
        ] or [[]]
        """The addresses of each cohort, the leader first."""
        self.tables = {name: int(id, 16) for name, id in flock.get("tables", {}).items()}


class Peers:
    """State shared by all threads or tasks of one client."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.cell = settings.cell
        self.topology = Topology({"peers": [], "cohorts": []})
        self.seen = 0
        """The latest timestamp of any read or write of this client."""
        self._latest_replicated = 0
        """The latest timestamp in a response about replicated rows; zero before the first one."""
        self._tls = settings.tls()
        self._headers = "user-agent: skeindb-python\r\n"
        if settings.token:
            self._headers += f"authorization: Bearer {settings.token}\r\n"
        self._clock = (0, monotonic())
        self._spare: list[str] = []
        self._idle: dict[str, list[Link]] = {}
        self._failures: dict[str, tuple[int, float]] = {}
        self._refreshed = self._refresh_at = monotonic()
        self._numbers = itertools.count()
        self._turns = itertools.count()
        self.start_process()
        _CLIENTS.add(self)
        weakref.finalize(self, _close, self._idle)

    def start_process(self) -> None:
        """Drops what a forked process must not share: connections, and locks of other threads."""
        self.close()
        self.name = os.urandom(4).hex()
        self.cache = Cache(self.settings.cache_bytes)
        self.recent = RecentRows()
        self.claims: dict[int, Claim] = {}
        """The claims of running transactions, by their age."""
        self._lock = threading.Lock()

    def close(self) -> None:
        _close(self._idle)

    def worker_settings(self, timeout: float) -> Settings:
        """Settings for other processes. They list all peers, because a contact may fail first."""
        contacts = tuple(dict.fromkeys([*self.settings.contacts, *self.topology.addresses]))
        return replace(
            self.settings, contacts=contacts, cell=self.cell, timeout=timeout, cache_bytes=0
        )

    def saw(self, response: HttpResponse) -> None:
        time = max(response.number("value-txclock") or 0, response.number("read-txclock") or 0)
        clock = response.number("server-txclock") or 0
        with self._lock:
            self.seen = max(self.seen, time)
            if self._clock[0] < clock:
                self._clock = (clock, monotonic())

    def about_now(self) -> int:
        clock, at = self._clock
        return clock + int((monotonic() - at) * 1e6)

    def id_of(self, table: TableName) -> int | None:
        return self.topology.tables.get(table.name) if table._id is None else table._id

    def hash_of(self, table: TableName, key: bytes) -> int | None:
        id = self.id_of(table)
        return None if id is None else row_hash(id, key)

    def partition_of(self, table: TableName, keys: KeyRange) -> int | None:
        """The hash of all rows in a range, if it is known to lie within one partition."""
        partition = partition_key(self.id_of(table) or 0, keys.start)
        if partition and keys.both(KeyRange.of(partition)) == keys:
            return self.hash_of(table, partition)
        return None

    def holders(self, hash: int | None) -> list[str]:
        cohorts = self.topology.cohorts
        return cohorts[(hash or 0) % len(cohorts)] if hash is not None or len(cohorts) == 1 else []

    def order(self, first: list[str]) -> list[str]:
        """All addresses, the best first. Those that failed recently come last."""
        others = self.topology.addresses
        turn = next(self._turns) % max(1, len(others))
        order = [*first, *others[turn:], *others[:turn], *self.settings.contacts, *self._spare]
        order = list(dict.fromkeys(order))
        return sorted(order, key=self._rests) if self._failures else order

    def _rests(self, address: str) -> bool:
        return monotonic() < self._failures.get(address, (0, 0.0))[1]

    def failed(self, address: str, why: object, sent: bool) -> Fault:
        count = min(self._failures.get(address, (0, 0.0))[0] + 1, 8)
        self._failures[address] = (count, monotonic() + min(0.05 * 2**count, 10))
        _close({address: self._idle.pop(address, [])})
        return Fault(f"{address}: {why}", sent)

    def suspect(self) -> None:
        """Reports that the topology seems to be out of date."""
        self._refresh_at = self._refreshed + REFRESH_SECONDS_MIN

    def refresh(self, deadline: float) -> Steps[None]:
        """Refreshes the topology if due. Requests call this, so no background thread is needed."""
        now = monotonic()
        if now < self._refresh_at:
            return
        self._refreshed, self._refresh_at = now, now + REFRESH_SECONDS
        address = self.order([])[0]
        until = now + min(REFRESH_WAIT_SECONDS, (deadline - now) / 4)
        try:
            self._learn(address, (yield from self.fetch(address, _FLOCK, until)))
        except Fault:
            self.suspect()

    def _learn(self, address: str, response: HttpResponse) -> None:
        """Checks the cell in a response to `GET /flock`, and uses its topology from now on."""
        if response.status != 200:
            refusal = response.refusal()
            fault = self.failed(address, refusal, False)
            fault.refusal = refusal if response.verdict() is Verdict.FINAL else None
            raise fault
        try:
            flock = json.loads(response.body)
            cell, topology = int(flock["cell"], 16), Topology(flock)
        except MALFORMED as why:
            raise self.failed(address, f"it sent an invalid topology: {why!r}", False) from None
        self._check_cell(address, cell)
        if topology.addresses != self.topology.addresses:
            self._spare = list(dict.fromkeys(self.topology.addresses + self._spare))[:SPARE_MAX]
        self.topology = topology
        self._refreshed = monotonic()
        self._refresh_at = self._refreshed + REFRESH_SECONDS

    def _check_cell(self, address: str, cell: int) -> None:
        if self.cell is None:
            self.cell = cell
        if cell != self.cell:
            fault = self.failed(address, f"it belongs to cell 0x{cell:X}", False)
            fault.refusal = WrongCell(address, cell, self.cell)
            raise fault

    def check_affinity(self, address: str, response: HttpResponse, is_read: bool) -> None:
        """Records the timestamps of a response about replicated rows, or rejects it if it is from
        another cell. A proxy may send each request to a different one."""
        try:
            cell = int(response.headers.get("cell", ""), 16)
        except ValueError:
            return
        times = [response.number(f"{name}-txclock") or 0 for name in ("value", "read")]
        with self._lock:
            self._latest_replicated = max(
                1, self._latest_replicated, *(times if cell == self.cell else [])
            )
        # A write that has committed in the other cell cannot be reported as failed.
        if is_read or "origin-txclock" not in response.headers:
            self._check_cell(address, cell)

    def _message(self, address: str, call: Call) -> bytes:
        id = f"{self.name}-{next(self._numbers)}"
        headers = f"host: {address}\r\nx-request-id: {id}\r\n{self._headers}"
        if self._latest_replicated and call is not _FLOCK:
            headers += f"cell: 0x{self.cell:X}\r\n"
            if call.method != "GET":
                headers += f"after-txclock: {self._latest_replicated}\r\n"
        return call.message(headers)

    def connect(self, address: str, until: float) -> Connect:
        host, _, port = address.rpartition(":")
        connected = min(until, monotonic() + CONNECT_SECONDS)
        return Connect(host.strip("[]"), int(port), self._tls, connected)

    def _open(self, address: str, until: float) -> Steps[Link]:
        try:
            link: Link = yield self.connect(address, until)
            try:
                yield Send(link, self._message(address, _FLOCK), until)
                reader = Reader(link)
                self._learn(address, (yield from reader.response(until)))
                if not reader.reusable:
                    raise ConnectionError("it does not keep connections open")
            except BaseException:
                link.close()
                raise
        except ConnectionError as why:
            raise self.failed(address, why, False) from None
        return link

    def _take(self, address: str) -> Link | None:
        idle = self._idle.get(address, [])
        for link in idle[::-1]:
            if link.is_foreign():
                continue
            try:
                idle.remove(link)
            except ValueError:
                # Another thread has taken it.
                continue
            if link.is_idle():
                return link
            link.close()
        return None

    def start(self, address: str, call: Call, until: float) -> Steps[Reader]:
        """Sends a request. The caller must always pass the returned reader to `finish`."""
        message = self._message(address, call)
        link = self._take(address) or (yield from self._open(address, until))
        try:
            yield Send(link, message, until)
        except BaseException as why:
            link.close()
            if isinstance(why, ConnectionError):
                raise self.failed(address, why, True) from None
            raise
        return Reader(link)

    def finish(self, address: str, reader: Reader) -> None:
        if not reader.reusable:
            reader.link.close()
            return
        self._failures.pop(address, None)
        idle = self._idle.setdefault(address, [])
        idle.append(reader.link)
        if IDLE_MAX < len(idle):
            with suppress(IndexError):
                idle.pop(0).close()

    def fetch(self, address: str, call: Call, until: float) -> Steps[HttpResponse]:
        reader = yield from self.start(address, call, until)
        try:
            response = yield from reader.response(until)
        except ConnectionError as why:
            raise self.failed(address, why, True) from None
        finally:
            self.finish(address, reader)
        if "cell" in response.headers:
            self.check_affinity(address, response, call.method in ("GET", "HEAD"))
        return response


def after_seen(time: int, seen: int) -> int:
    """The later of the two, unless `seen` is so far ahead that no peer would read there."""
    return max(time, seen) if seen - time < SKEW_MICROS_MAX // 2 else time


def _close(idle: dict[str, list[Link]]) -> None:
    for links in list(idle.values()):
        try:
            while True:
                links.pop().close()
        except IndexError:
            pass


def _after_fork() -> None:
    for peers in _CLIENTS:
        peers.start_process()


_CLIENTS: weakref.WeakSet[Peers] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
