"""Retries a transaction until its timeout, and keeps a client's transactions from starving.

Exponential backoff alone favours new transactions, so the pauses shrink again with age. After two
conflicts, an attempt also claims what the previous one has read, and the client's younger
transactions wait before they write to it. As in wait-die locking (Rosenkrantz et al., 1978), age
orders the waits, so there is no deadlock.
"""

from __future__ import annotations

import itertools
from time import monotonic

from ..errors import Contention, HistoryGone
from . import joining
from .effects import Sleep, Steps
from .peers import Peers
from .requests import Backoff
from .transaction import Run

_CONFLICTS_BEFORE_CLAIM = 2
_PAUSE_SECONDS_MAX = 1.0
_OLD_SECONDS = 5.0
_YOUTH_MIN = 0.01
"""Until it is old, a transaction's pauses shrink to this fraction."""
_OVERTAKEN_TRIES = 16
"""After so many attempts, a snapshot that leaves the history is the caller's problem."""
_RETRY_SECONDS_MIN = 1.0
"""A retry just before the timeout gets this long, so that its outcome is known."""

_tickets = itertools.count()


class Claim:
    """The rows and ranges that an attempt has read."""

    def __init__(self, run: Run) -> None:
        self._rows = set(run.reads)
        self._ranges = run.range_holds()

    def is_hit_by(self, run: Run) -> bool:
        buffer = run.buffer
        is_hit = not self._rows.isdisjoint(buffer.rows) or buffer.hits(self._ranges)
        return is_hit or bool(buffer.deletions) and any(map(buffer.is_deleted, self._rows))


class Attempts:
    """Decides whether and when a transaction runs again. The driver must call `close`."""

    def __init__(self, peers: Peers, timeout: float, tries: int | None, max_age: float) -> None:
        joining.forbid(peers, "another transaction", "pass tx to the inner function")
        self._peers = peers
        self._deadline = monotonic() + timeout
        self._grace = min(timeout, _RETRY_SECONDS_MIN)
        self._tries = 1 << 64 if tries is None else tries
        self._max_age = max_age
        self._number = 0
        self._settled = False
        self._created = self._begun = monotonic()
        self._old_age = min(timeout / 4, _OLD_SECONDS)
        self._ticket = next(_tickets)
        self._last: Run | None = None

    def close(self) -> None:
        self._peers.claims.pop(self._ticket, None)

    def begin(self) -> Run:
        if self._last and _CONFLICTS_BEFORE_CLAIM <= self._number:
            self._peers.claims[self._ticket] = Claim(self._last)
        self._number += 1
        self._begun = monotonic()
        deadline = max(self._deadline, monotonic() + self._grace) if self._last else self._deadline
        self._last = Run(self._peers, deadline, 0 if self._last else self._max_age, self._settled)
        return self._last

    def excuses(self, run: Run) -> bool:
        """Returns whether to ignore an exception and retry."""
        run.done = True
        may_retry = self._number < min(self._tries, _OVERTAKEN_TRIES)
        return (run.is_torn() or run.overtaken and may_retry) and run.owner.is_current()

    def give_way(self, run: Run) -> Steps[None]:
        """Waits for the older attempts that this commit would fail, for half of the time left."""
        run.owner.check()
        run.done = True
        claims, until = self._peers.claims, (monotonic() + self._deadline) / 2
        for ticket, claim in claims.copy().items():
            if ticket < self._ticket and claim.is_hit_by(run):
                backoff = Backoff(0.002, 0.02)
                while claims.get(ticket) is claim and monotonic() < until:
                    yield Sleep(backoff.next())

    def end(self, run: Run) -> Steps[bool]:
        """Commits or validates a completed attempt, and returns whether it succeeded."""
        try:
            if not run.is_torn():
                yield from run.resolve()
            if run.is_torn():
                return False
            if run.buffer:
                return (yield from run.commit())
        except HistoryGone:
            run.overtaken = True
            if not self.excuses(run):
                raise
            return False
        if (yield from run.is_current()):
            return True
        self._settled = True
        return False

    def pause(self, run: Run) -> Steps[None]:
        """Waits before the next attempt, or raises `Contention`."""
        self.close()
        # A read at a cell-wide timestamp cannot conflict, so it may exceed `tries`.
        if self._settled and not run.settled:
            return
        now = monotonic()
        if self._tries <= self._number or self._deadline <= now:
            raise Contention(self._number)
        longest = min((now - self._begun) * 2 ** min(self._number, 16), _PAUSE_SECONDS_MAX)
        youth = max(1 - (now - self._created) / self._old_age, _YOUTH_MIN)
        yield Sleep(min(Backoff(longest * youth).next(), self._deadline - now))
