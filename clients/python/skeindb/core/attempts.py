"""Retries a transaction until its timeout, and keeps it from starving.

Exponential backoff alone favours new transactions, so the pauses shrink again with age. After two
conflicts, an attempt also claims what the previous one has read, and the client's younger
transactions wait before they write to it. As in wait-die locking (Rosenkrantz et al., 1978), age
orders the waits, so there is no deadlock. An old transaction asks the server for a claim, which
makes all clients wait. It does not while commits are slow, because claims would add to an overload.
"""

from __future__ import annotations

import itertools
import os
from math import inf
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
_CLAIM_AGE_SECONDS = 2.0
_CLAIM_MARGIN_SECONDS = 0.25
"""What a claim on the server allows for the pause and the commit."""
_SLOW_COMMITS = 4
_STARVED_COMMITS = 100
"""A transaction claims if its attempt, or its age, is as long as so many commits."""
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
        self._commit_seconds = inf
        """The duration of the last commit."""
        self._claim_id = ""
        self._claim_millis = 0
        self._claim_header = ""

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
        self._plan_claim()
        if self._claim_header:
            # It must not wait for a transaction that the server delays because of its claim.
            return
        claims, until = self._peers.claims, (monotonic() + self._deadline) / 2
        for ticket, claim in claims.copy().items():
            if ticket < self._ticket and claim.is_hit_by(run):
                backoff = Backoff(0.002, 0.02)
                while claims.get(ticket) is claim and monotonic() < until:
                    yield Sleep(backoff.next())

    def _plan_claim(self) -> None:
        """Decides whether the next commit claims its rows after a conflict, or ends a claim."""
        now, commit, had_claim = monotonic(), self._commit_seconds, bool(self._claim_millis)
        took, age = now - self._begun, now - self._created
        self._claim_millis, self._claim_header = 0, ""
        is_losing = _SLOW_COMMITS * commit < took or _STARVED_COMMITS * commit < age
        if is_losing and min(self._old_age, _CLAIM_AGE_SECONDS) <= age:
            # The server may need twice that time to grant it.
            seconds = min(2 * took + _CLAIM_MARGIN_SECONDS, (self._deadline - now) / 2)
            self._claim_millis = max(int(seconds * 1000), 0)
        if self._claim_millis or had_claim:
            self._claim_id = self._claim_id or os.urandom(8).hex()
            self._claim_header = f"prefer: claim={self._claim_id}; millis={self._claim_millis}\r\n"

    def end(self, run: Run) -> Steps[bool]:
        """Commits or validates a completed attempt, and returns whether it succeeded."""
        try:
            if not run.is_torn():
                yield from run.resolve()
            if run.is_torn():
                return False
            if run.buffer:
                began = monotonic()
                is_committed = yield from run.commit(self._claim_header)
                self._commit_seconds = monotonic() - began
                return is_committed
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
        if self._claim_millis:
            return
        longest = min((now - self._begun) * 2 ** min(self._number, 16), _PAUSE_SECONDS_MAX)
        youth = max(1 - (now - self._created) / self._old_age, _YOUTH_MIN)
        yield Sleep(min(Backoff(longest * youth).next(), self._deadline - now))
