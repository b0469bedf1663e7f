"""Optimistic transactions: read one snapshot, and write if none of the rows read has changed.

An attempt's reads are all valid from their latest version to their earliest read timestamp. The
commit is conditional on the end of that interval, and holds every row that was only read. A
read-only attempt rereads its rows instead. If they have changed, the next attempt reads at a
timestamp that covers all cohorts.
"""

from __future__ import annotations

from time import monotonic

from ..errors import Collision, Contention, HistoryGone, Invalid, Stale
from . import rows
from .batch import Op, Unchanged, op
from .cache import Name
from .effects import Sleep, Steps
from .ownership import Owner
from .peers import Peers, after_seen
from .requests import Backoff
from .values import Expires, Key, Row, State, TableName, key_text


class Run:
    """One attempt at a transaction. The driver must finish the first read before any other."""

    def __init__(self, peers: Peers, deadline: float, max_age: float, settled: bool) -> None:
        self.peers = peers
        self.deadline = deadline
        self.max_age = max_age
        self.settled = settled
        self.span: tuple[int, int] | None = None
        self.reads: dict[Name, tuple[TableName, State]] = {}
        self.writes: dict[Name, Op] = {}
        self.overtaken = False
        self.predates_lock = False
        self.undone: dict[Name, Op] = {}
        """The creations of rows that were then deleted. The rows must still not have existed."""
        self.owner = Owner("transaction")
        self.done = False

    def is_torn(self) -> bool:
        return self.predates_lock or self.span is not None and self.span[1] < self.span[0]

    def _check_running(self) -> None:
        self.owner.check()
        if self.done:
            raise Invalid("transaction", "it has ended; use it only inside its function")

    def get(self, table: TableName, key: Key) -> Steps[State]:
        self._check_running()
        key = op(table, key, "hold").key
        name = (table.name, key)
        if name in self.writes:
            return State(self.writes[name].raw, 0, self.span[1] if self.span else 0)
        if name in self.reads:
            return self.reads[name][1]
        state, at = self._recent(name), None
        if self.span is None:
            state = state or (yield from self._first(table, key))
        else:
            start, at = self.span
            if not state or min(at, state.read_time) < max(start, state.known_from):
                try:
                    state = yield from rows.read(self.peers, table, key, at, self.deadline)
                except HistoryGone:
                    self.overtaken = True
                    raise
        # If two reads of a row overlap, the first one counts.
        if name not in self.reads:
            start, end = self.span or (state.known_from, state.read_time)
            end = min(end, state.read_time, end if at is None else at)
            self.span = (max(start, state.known_from), end)
            self.reads[name] = (table, state)
        return self.reads[name][1]

    def _recent(self, name: Name) -> State | None:
        state = self.peers.cache.get(name) if self.max_age else None
        if state and self.peers.about_now() - self.max_age * 1e6 <= state.read_time:
            return state
        return None

    def _first(self, table: TableName, key: bytes) -> Steps[State]:
        peers = self.peers
        if self.settled:
            time = yield from rows.settle(peers, table, 0, self.deadline)
        else:
            # This client may have seen rows of another cohort, whose clock is ahead.
            seen = peers.seen
            state = yield from rows.read(peers, table, key, None, self.deadline)
            time = after_seen(state.read_time, seen)
            if time == state.read_time:
                return state
        return (yield from rows.read(peers, table, key, time, self.deadline))

    def write(
        self, table: TableName, key: Key, kind: str, value: object = None, expires: Expires = None
    ) -> None:
        self._check_running()
        stored_key = op(table, key, "hold").key
        name = (table.name, stored_key)
        new = op(table, key, kind, value, None, expires, self._row_read(table, name))
        before = self.writes[name].kind if name in self.writes else None
        if kind == "create" and before in ("create", "update"):
            detail = f"This transaction has already written the row {key_text(new.key)!r}."
            raise Collision(409, "collision", detail, "")
        if (before, kind) == ("create", "delete"):
            self.undone[name] = self.writes[name]
        *ttl, last = (new.expires or "").split() or [""]
        if before and (last == "if-new" or last == "keep" and not ttl):
            # These TTL modes refer to this transaction's earlier write, which is never sent.
            own = " ".join(ttl) or None
            new = new._replace(expires=own if before == "delete" else self.writes[name].expires)
        if kind != "delete" and (before == "create" or name in self.undone):
            self.undone.pop(name, None)
            kind = "create"
        elif (before, kind) == ("delete", "create"):
            kind = "update"
        self.writes[name] = new._replace(kind=kind)

    def _row_read(self, table: TableName, name: Name) -> Unchanged:
        """The row as the function has last seen it, whose unknown fields a model must keep."""
        if table._model is None or name not in self.reads:
            return None
        own = self.writes.get(name)
        state = State(own.raw, 0, 0) if own else self.reads[name][1]
        return Row(None, key_text(name[1]), state.raw, 0, 0, None) if state.raw else None

    def resolve_undone(self) -> None:
        """Leaves only the precondition of each row that was created and then deleted."""
        for name, create in self.undone.items():
            if name not in self.reads:
                why = "cannot create and then delete a row without reading it first"
                raise Invalid("transaction", why)
            if self.reads[name][1].raw is None:
                # The row is now held, like any other that was only read.
                del self.writes[name]
            else:
                self.writes[name] = create

    def is_current(self) -> Steps[bool]:
        """Whether a run that only read has seen every write acknowledged before it began.

        Reads used the clock of the first row's cohort, and another cohort's clock may be ahead.
        """
        if self.settled or self.max_age or len(self.reads) < 2:
            return True
        for (_, key), (table, then) in list(self.reads.items()):
            now = yield from rows.read(self.peers, table, key, None, self.deadline)
            # A purged tombstone has no timestamp.
            if then.time < now.time or then.raw and not now.raw:
                return False
        return True

    def commit(self) -> Steps[bool]:
        """Commits the writes. Returns `False` on a conflict, which can be retried."""
        ops = list(self.writes.values())
        ops += [
            Op(table, name[1], "hold")
            for name, (table, _) in self.reads.items()
            if name not in self.writes
        ]
        end = self.span[1] if self.span else None
        try:
            yield from rows.commit(self.peers, ops, end, None, self.deadline)
        except Stale:
            return False
        except Collision:
            # If all rows to create were read as missing, one of them was written meanwhile.
            for name, it in self.writes.items():
                if it.kind == "create" and (name not in self.reads or self.reads[name][1].raw):
                    raise
            return False
        return True


class Runs:
    """Decides whether a transaction runs again."""

    def __init__(self, peers: Peers, deadline: float, tries: int, max_age: float) -> None:
        self._peers = peers
        self._deadline = deadline
        self._tries = tries
        self._max_age = max_age
        self._number = 0
        self._settled = False
        self._backoff = Backoff(0.004, 0.25)

    def begin(self) -> Run:
        self._number += 1
        max_age = self._max_age if self._number == 1 else 0
        return Run(self._peers, self._deadline, max_age, self._settled)

    def _pause(self) -> Steps[None]:
        pause = self._backoff.next()
        if self._tries <= self._number or self._deadline <= monotonic() + pause:
            raise Contention(self._number)
        yield Sleep(pause)

    def excuses(self, run: Run) -> Steps[bool]:
        """Returns whether to ignore the function's exception and retry."""
        run.done = True
        is_excused = run.is_torn() or run.overtaken and self._number < self._tries
        if is_excused and run.owner.is_current():
            yield from self._pause()
            return True
        return False

    def ends(self, run: Run) -> Steps[bool]:
        """Commits or validates a completed attempt, and returns whether it succeeded."""
        run.owner.check()
        run.done = True
        if not run.is_torn():
            run.resolve_undone()
            if not run.writes:
                # A read at a cell-wide timestamp cannot conflict, so it may exceed `tries`.
                self._settled = not (yield from run.is_current())
                return not self._settled
            if (yield from run.commit()):
                return True
        yield from self._pause()
        return False
