"""Makes the reads of a transaction's function join the transaction, whichever object they use.

A context variable follows the function into its tasks and `asyncio.to_thread`, but not into other
threads. Those cannot be told apart from unrelated threads that share the client.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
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


@contextmanager
def inside(peers: Peers, transaction: object) -> Iterator[None]:
    scope, outer = _Scope(peers, transaction), _SCOPES.get()
    _SCOPES.set((*(it for it in outer if it.process), scope))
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
