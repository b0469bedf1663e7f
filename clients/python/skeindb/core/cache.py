"""An LRU row cache that tracks the interval in which each row is known to be valid."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable

from .values import Blob, State

Name = tuple[str, bytes]
ENTRY_BYTES = 512


def _size(name: Name, state: State) -> int:
    return ENTRY_BYTES + len(name[1]) + (len(state.raw.data) if isinstance(state.raw, Blob) else 0)


class Cache:
    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes = 0
        self._rows: OrderedDict[Name, State] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, name: Name) -> State | None:
        if not self._rows:
            return None
        with self._lock:
            state = self._rows.get(name)
            if state is not None:
                self._rows.move_to_end(name)
            return state

    def forget(self, matches: Callable[[Name], bool]) -> None:
        with self._lock:
            for name in [it for it in self._rows if matches(it)]:
                self.bytes -= _size(name, self._rows.pop(name))

    def put(self, name: Name, state: State) -> None:
        """A later version replaces an earlier one. A later read extends the span."""
        if self.bytes_max < _size(name, state):
            return
        with self._lock:
            if (old := self._rows.get(name)) is not None:
                if (state.time, state.read_time) <= (old.time, old.read_time):
                    return
                self.bytes -= _size(name, self._rows.pop(name))
            self._rows[name] = state
            self.bytes += _size(name, state)
            while self.bytes_max < self.bytes:
                self.bytes -= _size(*self._rows.popitem(last=False))
