"""Errors. Unless its description says otherwise, an error means that nothing was written."""

from __future__ import annotations

from typing import Any


class Error(Exception):
    """The base of all errors of this package."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Celery and multiprocessing pickle errors. The default would pass `args` to `__init__`.
        return Exception.__new__, (type(self), *self.args), self.__dict__


class OutcomeUnknown(Error):
    """The write may have committed, or may yet commit. Check with `Client.outcome(id)`.

    For an app call, repeat the call with this `id` instead. A schema change has an empty `id`.
    """

    def __init__(
        self, id: str, last: str, what: str = "", advice: str = "check it with outcome(id)"
    ) -> None:
        what = what or f"transaction {id}"
        super().__init__(f"the outcome of {what} is unknown ({advice}): {last}")
        self.last = last
        """Why the last attempt failed."""
        self.id = id


class Invalid(Error, ValueError):
    """A setting or an argument is invalid. No write was sent."""

    def __init__(self, what: str, why: str) -> None:
        super().__init__(f"{what}: {why}")
        self.what = what


class Unavailable(Error):
    """No peer served the request before the timeout."""


class Stale(Error):
    """A row has changed since it was read. `latest` is the timestamp of its newest version."""

    def __init__(self, latest: int) -> None:
        super().__init__(f"a row changed at {latest}, after it was read; read it again")
        self.latest = latest


class Refused(Error):
    """The cell rejected the request. `kind` is the last part of the problem's type."""

    index: str | None = None
    """The name of the unique index that has rejected a write."""

    def __init__(self, status: int, kind: str, detail: str, request_id: str) -> None:
        super().__init__(f"{status} {kind}".rstrip() + f": {detail}")
        self.status = status
        self.kind = kind
        self.detail = detail
        self.request_id = request_id


class Collision(Refused):
    """The row being created already exists."""


class Duplicate(Refused):
    """Another row has the same value in the unique index named by `index`."""

    index: str


class ChangeRefused(Refused):
    """A change failed: bound exceeded, missing field, failed test or wrong type."""


class HistoryGone(Refused):
    """The timestamp is beyond the table's retention. `oldest` is the oldest readable one."""

    oldest: int | None = None


class AppRefused(Refused):
    """The handler rejected the call with `status` and `detail`, or violated a unique `index`."""


class AppFailed(Refused):
    """The handler failed. If `kind` is `run-failed`, the run's earlier writes remain committed."""


class SchemaMismatch(Error):
    """The table or index already exists with different settings. Nothing was changed."""

    def __init__(self, table: str, differences: dict[str, tuple[str | None, str]]) -> None:
        listed = "; ".join(
            f"{name} is {found or 'not set'}, but {wanted} was requested"
            for name, (found, wanted) in differences.items()
        )
        super().__init__(f"table {table} has different settings, and was not changed: {listed}")
        self.table = table
        self.differences = differences
        """The existing and the requested value of each setting that differs."""


class IndexNotReady(Error):
    """The index exists, but cannot be queried yet. The cell keeps trying to build it."""

    def __init__(self, index: str, state: str) -> None:
        super().__init__(f"index {index} {state}; call create_index to wait again, or drop_index")
        self.index = index
        self.blocked = state.startswith("is blocked")
        """Whether rows, such as duplicates, must be changed before the build can finish."""


class LockTimeout(Error):
    """The lock had another holder until the timeout."""

    def __init__(self, key: str) -> None:
        super().__init__(f"lock {key!r} has another holder; try again later")
        self.key = key


class LockLost(Error):
    """The lock has expired or was released, and may have another holder."""

    def __init__(self, key: str) -> None:
        super().__init__(f"lock {key!r} is no longer held; stop the work that it protects")
        self.key = key


class Aborted(Error):
    """The transaction was aborted. Retry it with a new ID."""

    def __init__(self, id: str) -> None:
        super().__init__(f"transaction {id} was aborted; retry it with a new ID")
        self.id = id


class Contention(Error):
    """Every attempt at the transaction conflicted with another write."""

    def __init__(self, tries: int) -> None:
        super().__init__(f"conflicting writes interrupted the transaction {tries} times")
        self.tries = tries


class WriteConflict(Error):
    """A row changed during a distributed write. Other rows of the frame may have been written."""

    def __init__(self, key: str) -> None:
        super().__init__(
            f"row {key!r} changed after the job started, and was not overwritten: another client "
            "wrote it, the frame repeats the key, or a retried task computed a different value. "
            'Other rows may have been written. Run the job again, or set on_conflict to "skip"'
        )
        self.key = key


class WrongCell(Error):
    """All peers that responded belong to another cell."""

    def __init__(self, address: str, found: int, wanted: int) -> None:
        super().__init__(
            f"{address} belongs to cell 0x{found:X}, but this client expects cell 0x{wanted:X}"
        )
        self.address = address
        self.found = found
        self.wanted = wanted


class Unusable(Error):
    """A peer sent an invalid response to a read."""


class Decode(Error):
    """Values cannot be decoded as requested."""
