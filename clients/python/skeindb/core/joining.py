"""Makes the reads of a transaction's function join the transaction, whichever object they use.

A context variable follows the function into its tasks and `asyncio.to_thread`. As in tracing
libraries, wrappers around `Thread.start` and `ThreadPoolExecutor.submit` pass it to threads too.
Work that reaches a thread in another way cannot be told from unrelated work that shares the client.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any

from ..errors import Invalid
from .peers import Peers
from .values import TableName


class _Scope:
    """One call of a transaction's function. A task or a forked child may outlive it."""

    def __init__(self, peers: Peers, transaction: object) -> None:
        self.peers = peers
        self.transaction = transaction
        self.process: int | None = os.getpid()
        self.uses: dict[str, str] = {}

    def use(self, table: TableName, how: str) -> None:
        # Such a write would conflict with the read in every attempt, and be repeated each time.
        if self.uses.setdefault(table.name, how) != how:
            why = (
                f"a read of {table.name} joins the transaction, but a write through the table or a "
                "batch does not; write with tx.put, tx.add or another method of the transaction"
            )
            raise Invalid("transaction", why)


_SCOPES: ContextVar[tuple[_Scope, ...]] = ContextVar("skeindb transactions", default=())


def _scope(peers: Peers) -> _Scope | None:
    for scope in _SCOPES.get():
        if scope.peers is peers and scope.process == os.getpid():
            return scope
    return None


def _running() -> tuple[_Scope, ...]:
    return tuple(it for it in _SCOPES.get() if it.process)


class _Scoped:
    """A function that runs in the given scopes."""

    def __init__(self, scopes: tuple[_Scope, ...], function: Callable[..., Any]) -> None:
        self._scopes = scopes
        self._function = function

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        token = _SCOPES.set(self._scopes)
        try:
            return self._function(*arguments, **named)
        finally:
            _SCOPES.reset(token)

    def __reduce__(self) -> tuple[Any, ...]:
        # An executor may pickle it for another interpreter, which has its own clients.
        return partial, (self._function,)


@cache
def _follow_into_threads() -> None:
    """Installs the wrappers, which do nothing outside a transaction's function."""
    from concurrent.futures import ThreadPoolExecutor

    thread_class: Any = threading.Thread
    pool_class: Any = ThreadPoolExecutor
    start, submit = thread_class.start, pool_class.submit

    @wraps(start)
    def start_in_scopes(thread: Any) -> Any:
        if scopes := _running():
            thread.run = _Scoped(scopes, thread.run)
        return start(thread)

    @wraps(submit)
    def submit_in_scopes(pool: Any, function: Any, /, *arguments: Any, **named: Any) -> Any:
        if not (scopes := _running()):
            return submit(pool, function, *arguments, **named)
        # A worker that the pool starts now will also run unrelated work.
        return _Scoped((), submit)(pool, _Scoped(scopes, function), *arguments, **named)

    thread_class.start, pool_class.submit = start_in_scopes, submit_in_scopes


@contextmanager
def inside(peers: Peers, transaction: object) -> Iterator[None]:
    _follow_into_threads()
    scope, outer = _Scope(peers, transaction), _SCOPES.get()
    _SCOPES.set((*_running(), scope))
    try:
        yield
    finally:
        scope.process = None
        _SCOPES.set(outer)


def joined(peers: Peers, table: TableName, at: object = None) -> Any:
    """The transaction that a read must use, if any. The result of a read `at` cannot change."""
    if at is None and (scope := _scope(peers)):
        scope.use(table, "read")
        return scope.transaction
    return None


def forbid(
    peers: Peers, what: str, advice: str = "call it before or after the transaction"
) -> None:
    """Rejects a read that a transaction cannot hold."""
    if _scope(peers):
        raise Invalid("transaction", f"{what} cannot be part of a transaction; {advice}")


def note_write(peers: Peers, table: TableName) -> None:
    if scope := _scope(peers):
        scope.use(table, "write")
