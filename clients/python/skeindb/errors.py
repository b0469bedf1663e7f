"""Errors. After `OutcomeUnknown` a write may have happened. After all others it has not."""

from __future__ import annotations

from typing import Any


class Error(Exception):
    """The base of all errors of this package."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Celery and multiprocessing pickle errors. The default would pass `args` to `__init__`.
        return Exception.__new__, (type(self), *self.args), self.__dict__


class OutcomeUnknown(Error):
    """The write may have happened, or may still happen. `Client.outcome(id)` settles it."""

    def __init__(self, id: str, last: str) -> None:
        super().__init__(
            f"the outcome of transaction {id} is unknown, and outcome(id) settles it: {last}"
        )
        self.id = id


class Invalid(Error, ValueError):
    """A setting or an argument is invalid. Nothing was sent."""

    def __init__(self, what: str, why: str) -> None:
        super().__init__(f"{what}: {why}")
        self.what = what


class Unavailable(Error):
    """No peer served the request before the timeout."""


class Stale(Error):
    """A row has changed since it was read. `latest` is the time of its newest version."""

    def __init__(self, latest: int) -> None:
        super().__init__(f"a row changed at {latest}, after it was read; read it again")
        self.latest = latest


class Refused(Error):
    """The cell refused the request. `kind` is the last part of the problem's type."""

    index: str | None = None
    """The name of the unique index that has rejected a write."""

    def __init__(self, status: int, kind: str, detail: str, request_id: str) -> None:
        super().__init__(f"{status} {kind}".rstrip() + f": {detail}")
        self.status = status
        self.kind = kind
        self.detail = detail
        self.request_id = request_id


class Collision(Refused):
    """A row to create already has a value."""


class ChangeRefused(Refused):
    """The value does not allow the change: a bound, a missing member, a test or another type."""


class HistoryGone(Refused):
    """The time is older than the table's history. `oldest` is the oldest readable time."""

    oldest: int | None = None


class Aborted(Error):
    """The transaction was aborted for good. Send it again under another ID."""

    def __init__(self, id: str) -> None:
        super().__init__(f"transaction {id} was aborted; send it again under another ID")
        self.id = id


class Contention(Error):
    """Conflicting writes interrupted every run of the transaction."""

    def __init__(self, tries: int) -> None:
        super().__init__(f"conflicting writes interrupted the transaction {tries} times")
        self.tries = tries


class WrongCell(Error):
    """All peers that answered belong to another cell."""

    def __init__(self, address: str, found: int, wanted: int) -> None:
        super().__init__(
            f"{address} belongs to cell 0x{found:X}, but this client to cell 0x{wanted:X}"
        )
        self.address = address
        self.found = found
        self.wanted = wanted


class Unusable(Error):
    """A peer sent an invalid answer to a read."""


class Decode(Error):
    """Values do not have the requested form."""
