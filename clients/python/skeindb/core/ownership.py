"""Keeps what a process owns from its forked children, and lets its threads and tasks take turns."""

from __future__ import annotations

import os
import threading
from math import inf
from time import monotonic
from typing import TypeVar

from ..errors import Invalid, Unavailable
from .effects import Sleep, Steps

T = TypeVar("T")

_POLL_SECONDS = 0.005


class Owner:
    """The process that has begun a transaction or an upload, or has acquired a lock."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._process = os.getpid()

    def is_current(self) -> bool:
        return self._process == os.getpid()

    def check(self) -> None:
        if not self.is_current():
            why = f"it belongs to process {self._process}; a forked process needs its own"
            raise Invalid(self._what, why)


class Mutex:
    """Mutual exclusion among threads and event loops alike. It polls, so it never blocks a loop."""

    def __init__(self) -> None:
        # A forked process gets its own lock, because the holder's thread does not exist there.
        self._locks: dict[int, threading.Lock] = {}

    def _lock(self) -> threading.Lock:
        process = os.getpid()
        return self._locks.get(process) or self._locks.setdefault(process, threading.Lock())

    def is_held(self) -> bool:
        return self._lock().locked()

    def hold(self, steps: Steps[T], deadline: float = inf) -> Steps[T]:
        lock = self._lock()
        while not lock.acquire(blocking=False):
            if deadline <= monotonic():
                raise Unavailable("another thread or task was using this object until the timeout")
            yield Sleep(_POLL_SECONDS)
        try:
            return (yield from steps)
        finally:
            lock.release()
