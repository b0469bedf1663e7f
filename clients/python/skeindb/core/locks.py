"""A lease with a fencing token, as specified in `docs/recipes/lock.md`.

If a write is cancelled or its outcome is unknown, the row's version is uncertain. The next
operation first looks up that write's outcome, which also aborts the write if it is undecided.
"""

from __future__ import annotations

import os
from datetime import timedelta
from time import monotonic
from typing import TYPE_CHECKING

from ..errors import Collision, Error, Invalid, LockLost, LockTimeout, OutcomeUnknown, Stale
from . import requests
from .batch import Op
from .effects import Steps
from .http import Call
from .ownership import Mutex, Owner
from .peers import Peers
from .values import (
    Duration,
    Key,
    Missing,
    Row,
    TableName,
    encode,
    key_bytes,
    key_text,
    quote,
    seconds,
)

if TYPE_CHECKING:
    from .transaction import Run

ABANDON_SECONDS = 5.0
"""The time limit for undoing an acquisition that failed or was cancelled."""


class Lease:
    """The state of one lock. Only the process that has acquired it may use it."""

    def __init__(
        self, table: TableName, key: Key, ttl: Duration, timeout: float | timedelta
    ) -> None:
        if not (ttl_seconds := seconds(ttl)):
            raise Invalid("ttl", f"expected a positive duration such as 30 or '5m', not {ttl!r}")
        wait = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if not isinstance(wait, int | float) or not 0 <= wait:
            raise Invalid("timeout", f"expected zero or more seconds, not {timeout!r}")
        if table._model is not None:
            raise Invalid("table", "locks need a table without a model")
        self.table = table
        self.key = key_text(key_bytes(key))
        self.token = self.version = 0
        self.process = Owner("lock")
        self._mutex = Mutex()
        self._ttl = ttl_seconds
        self._owner = encode(os.urandom(16).hex())
        self._wait_until = monotonic() + wait
        self._backoff = requests.Backoff()
        self._is_durable = False
        self._is_released = False
        self._pending_kind = ""
        self._pending_ids: list[str] = []

    def _committed(self, time: int) -> None:
        if self._pending_kind == "delete":
            self._is_released = True
        else:
            self.token, self.version = self.token or time, time

    def _resolve(self, peers: Peers, deadline: float) -> Steps[None]:
        if self._pending_ids:
            if time := (yield from requests.outcome(peers, self._pending_ids[-1], deadline)):
                self._committed(time)
            self._pending_ids.clear()

    def _write(self, peers: Peers, kind: str, deadline: float) -> Steps[None]:
        op = Op(self.table, key_bytes(self.key), kind)
        if kind != "delete":
            op = op._replace(raw=self._owner, expires=str(self._ttl))
        call, row = op.call(), peers.hash_of(op.table, op.key)
        if kind != "create":
            call = call._replace(headers=f"{call.headers}if-match: {self.version}\r\n")
        self._pending_kind = kind
        try:
            written, _ = yield from requests.write(
                peers, call, row, deadline, ids=self._pending_ids
            )
        except Error as error:
            if not isinstance(error, OutcomeUnknown):
                self._pending_ids.clear()
            if isinstance(error, Stale):
                raise LockLost(self.key) from None
            raise
        self._committed(written.time)
        self._pending_ids.clear()

    def _check_durable(self, peers: Peers, deadline: float) -> Steps[None]:
        """Detects an in-memory table, which rejects every read at a timestamp."""
        key = key_bytes(self.key)
        call = Call("GET", f"{self.table._path}?key={quote(key)}", "read-txclock: 1\r\n")
        response = yield from requests.run(peers, call, peers.hash_of(self.table, key), deadline)
        kind = None if response.status == 200 else response.refusal().kind
        if kind == "memory-table":
            why = "locks need a table on disk, because an in-memory table can lose its rows"
            raise Invalid("table", why)
        if kind not in (None, "row-not-found", "history-gone"):
            raise response.error()
        self._is_durable = True

    def try_acquire(self, peers: Peers, deadline: float) -> Steps[bool]:
        self.process.check()
        if not self._is_durable:
            yield from self._check_durable(peers, deadline)
        begun = monotonic()
        try:
            yield from self._write(peers, "create", deadline)
            if self._ttl / 2 < monotonic() - begun:
                # Retries have used up much of the TTL, and the lock may even have expired.
                yield from self._write(peers, "update", deadline)
        except (Collision, LockLost):
            self.token = self.version = 0
        return self.token != 0

    def pause(self) -> float:
        """Returns the seconds to wait before the next attempt, or raises `LockTimeout`."""
        if (left := self._wait_until - monotonic()) <= 0:
            raise LockTimeout(self.key)
        return min(self._backoff.next(), left)

    def renew(self, peers: Peers, deadline: float) -> Steps[None]:
        self.process.check()
        return self._mutex.hold(self._renew(peers, deadline), deadline)

    def release(self, peers: Peers, deadline: float) -> Steps[None]:
        # A forked child unwinds its parent's `with` and `finally` blocks when it exits.
        if self.process.is_current():
            yield from self._mutex.hold(self._release(peers, deadline), deadline)

    def _renew(self, peers: Peers, deadline: float) -> Steps[None]:
        yield from self._resolve(peers, deadline)
        if self._is_released:
            raise LockLost(self.key)
        yield from self._write(peers, "update", deadline)

    def _release(self, peers: Peers, deadline: float) -> Steps[None]:
        yield from self._resolve(peers, deadline)
        if self.token and not self._is_released:
            yield from self._write(peers, "delete", deadline)

    def check(self, run: Run, row: Row[object] | Missing) -> None:
        """Checks the lock's row in a transaction by its owner, which renewals do not change."""
        self.process.check()
        if row.raw == self._owner:
            return
        if self.token <= row.read_time:
            raise LockLost(self.key)
        # A snapshot from before the acquisition proves nothing, so the transaction is retried.
        run.predates_lock = True
        raise Stale(self.token)
