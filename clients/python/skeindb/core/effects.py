"""What the core asks of a shell. A shell throws `OSError` into the generator if an effect fails.

`until` is a time of `time.monotonic`.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    from ssl import SSLContext


class Link(Protocol):
    """A connection of a shell."""

    def is_idle(self) -> bool:
        """Whether the caller can use the connection, and the peer has neither sent nor closed."""

    def close(self) -> None:
        """Closes the connection at once. In a forked process, the parent's copy stays intact."""


class Connect(NamedTuple):
    """Results in a `Link`."""

    host: str
    port: int
    tls: SSLContext | None
    until: float


class Send(NamedTuple):
    link: Any
    data: bytes
    until: float


class Receive(NamedTuple):
    """Results in some bytes, or in none at the end of the connection."""

    link: Any
    until: float


class Sleep(NamedTuple):
    seconds: float


T = TypeVar("T")
Steps = Generator[Connect | Send | Receive | Sleep, Any, T]
