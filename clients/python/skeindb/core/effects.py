"""The I/O effects that the core yields.

The driver throws each network failure into the core as a `ConnectionError`. The core catches no
other `OSError`, because a signal handler may have raised it.

`until` is a deadline on the `time.monotonic` clock.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    from ssl import SSLContext


class Link(Protocol):
    """A connection owned by an I/O driver."""

    def is_foreign(self) -> bool:
        """Whether the connection belongs to another event loop, which may still use it."""

    def is_idle(self) -> bool:
        """Whether the connection is usable by the caller, still open, and has no unread data."""

    def close(self) -> None:
        """Closes the connection at once. In a forked process, the parent's copy stays intact."""


class Connect(NamedTuple):
    """Opens a connection, and returns a `Link`."""

    host: str
    port: int
    tls: SSLContext | None
    until: float


class Send(NamedTuple):
    link: Any
    data: bytes
    until: float


class Receive(NamedTuple):
    """Receives bytes. The result is empty at the end of the stream."""

    link: Any
    until: float


class Sleep(NamedTuple):
    seconds: float


T = TypeVar("T")
Steps = Generator[Connect | Send | Receive | Sleep, Any, T]
