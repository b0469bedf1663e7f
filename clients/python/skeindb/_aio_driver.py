"""Performs the core's I/O effects on an asyncio event loop."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import deque
from collections.abc import AsyncGenerator, Awaitable
from contextlib import suppress
from time import monotonic
from typing import TypeVar, cast
from weakref import WeakSet

from .core.effects import Connect, Receive, Send, Steps

T = TypeVar("T")

# The event loop keeps only weak references to tasks.
_SHIELDED: set[asyncio.Future[None]] = set()

# Reading from the connection pauses when this many chunks are buffered.
_PIECES_MAX = 4

_OPEN: WeakSet[_Connection] = WeakSet()


def _disconnect_child() -> None:
    """Replaces a forked child's copy of each socket with one that has ended.

    The child shares the parent's selector. When its copy of the event loop shuts down, it would
    otherwise consume the parent's data, and remove the parent's sockets from that selector.
    """
    if not _OPEN:
        return
    ended, other = socket.socketpair()
    with ended, other:
        for connection in _OPEN:
            if 0 <= (descriptor := connection.socket.fileno()):
                os.dup2(ended.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disconnect_child)


class _Connection(asyncio.Protocol):
    transport: asyncio.Transport
    socket: socket.socket

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._pieces: deque[bytes] = deque()
        self._ended = False
        self._waiter: asyncio.Future[None] | None = None
        self._guard: AsyncGenerator[None, None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.socket = transport.get_extra_info("socket")
        _OPEN.add(self)

    def data_received(self, data: bytes) -> None:
        self._pieces.append(data)
        if len(self._pieces) == _PIECES_MAX:
            self.transport.pause_reading()
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        _OPEN.discard(self)
        self._ended = True
        self._wake()
        if self._guard:
            # Otherwise the garbage collector would start a task to close it.
            with suppress(StopIteration):
                self._guard.aclose().send(None)

    def _wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)

    async def end_with_loop(self) -> None:
        """A loop's only hook for its shutdown is that it closes its asynchronous generators."""

        async def guard(transport: asyncio.Transport) -> AsyncGenerator[None, None]:
            try:
                yield
            finally:
                transport.abort()

        self._guard = guard(self.transport)
        await anext(self._guard)

    async def receive(self, until: float) -> bytes:
        if self._loop is not asyncio.get_running_loop():
            raise ConnectionError("the connection belongs to another event loop")
        if not self._pieces and not self._ended:
            self._waiter = self._loop.create_future()
            timer = self._loop.call_later(until - monotonic(), self._wake)
            try:
                await self._waiter
            finally:
                timer.cancel()
        if not self._pieces:
            if self._ended:
                return b""
            raise ConnectionError("timed out")
        if len(self._pieces) == _PIECES_MAX:
            self.transport.resume_reading()
        return self._pieces.popleft()

    def is_foreign(self) -> bool:
        return self._loop is not asyncio.get_running_loop() and not self._loop.is_closed()

    def is_idle(self) -> bool:
        is_quiet = not self._pieces and not self.transport.is_closing()
        return is_quiet and self._loop is asyncio.get_running_loop()

    def close(self) -> None:
        # The loop may run in another thread, or may have been closed.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self.transport.abort)


async def _connect(to: Connect) -> _Connection:
    opening = asyncio.get_running_loop().create_connection(
        _Connection, to.host, to.port, ssl=to.tls
    )
    try:
        _, connection = await asyncio.wait_for(opening, to.until - monotonic())
    except (OSError, asyncio.TimeoutError) as why:
        raise ConnectionError(str(why) or "timed out") from None
    await connection.end_with_loop()
    return connection


async def perform(steps: Steps[T]) -> T:
    result: object
    try:
        effect = next(steps)
        while True:
            try:
                result = None
                if isinstance(effect, Receive):
                    result = await effect.link.receive(effect.until)
                elif isinstance(effect, Send):
                    effect.link.transport.write(effect.data)
                elif isinstance(effect, Connect):
                    result = await _connect(effect)
                else:
                    await asyncio.sleep(effect.seconds)
            except ConnectionError as why:
                result = why
            effect = steps.throw(result) if isinstance(result, OSError) else steps.send(result)
    except StopIteration as end:
        value: T = end.value
        return value
    finally:
        steps.close()


async def shielded(cleanup: Awaitable[None]) -> None:
    """Lets a clean-up finish even if the caller is cancelled again, as AnyIO does repeatedly."""
    task = asyncio.ensure_future(cleanup)
    _SHIELDED.add(task)
    task.add_done_callback(_SHIELDED.discard)
    await asyncio.shield(task)
