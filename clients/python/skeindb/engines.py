"""The engine-independent logic of distributed writes and micro-batch reads.

Writes use optimistic concurrency control. The driver takes one timestamp, and every task writes a
row only if it has no later version. The first write of a key therefore fences all other attempts,
however the rows are partitioned. After a failed condition, the row's history shows whether the
value has already been written or the row is in conflict.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from . import frames
from .core import bulk, rows
from .core.exact_json import from_json
from .core.values import (
    Expires,
    KeyRange,
    TableName,
    blob_of,
    encode,
    key_text,
    lifetime,
    quote,
)
from .errors import Contention, Invalid, Refused, Stale, WriteConflict
from .sync import Client, Part, Scan, Table, _reconnect

_TRIES = 16

Offset = dict[str, Any]


def _writes(op: bytes, value: object) -> bool:
    """Whether an operation writes this value. Encodings are compared, because `True == 1`."""
    it = from_json(op.decode())
    own = encode(it["value"]) if "value" in it else blob_of({"value": it})
    try:
        return own == encode(value)
    except Invalid:
        # No frame could have written this value, for example because it is large.
        return False


class WriteJob:
    """One distributed write. The driver creates it, and sends it to every task."""

    def __init__(
        self,
        table: Table[Any],
        key: str,
        value: str | None,
        expires: Expires,
        on_conflict: str,
        replaces: bool = False,
    ) -> None:
        if on_conflict not in ("error", "skip"):
            raise Invalid("on_conflict", f"must be error or skip, but got {on_conflict!r}")
        client = table._client
        self._table = TableName(table.name, table._model)
        self._key, self._value, self._replaces = key, value, replaces
        # A naive datetime must be converted in the driver's time zone.
        self._expires = None if expires is None else lifetime(expires)
        self._skips = on_conflict == "skip"
        self._started = self._now(client)
        self._settings = client._peers.worker_settings(client._timeout)

    def check_columns(self, empty_frame: object) -> None:
        frames.batches_of(
            self._table, empty_frame, self._key, self._value, None, None, self._replaces
        )

    def run(self, frame: Any) -> int:
        """Runs the job on Dask or Ray."""
        if (module := sys.modules.get("dask.dataframe")) and isinstance(frame, module.DataFrame):
            import dask

            self.check_columns(frame._meta)
            write = dask.delayed(self.write, pure=False)
            return sum(dask.compute(*(write([it]) for it in frame.to_delayed())))
        if (module := sys.modules.get("ray.data")) and isinstance(frame, module.Dataset):
            from . import _ray

            return _ray.write(frame, self)
        raise Invalid("frame", "expected a Dask frame or a Ray dataset; for others use write_frame")

    def write(self, blocks: Iterable[Any]) -> int:
        """Runs one task, and returns the number of rows in its blocks."""
        count = 0
        with _reconnect(self._settings) as client:
            for block in filter(len, blocks):
                for batch in frames.batches_of(
                    self._table, block, self._key, self._value, self._expires, None, self._replaces
                ):
                    # Every attempt compares with the same snapshot, and so writes the same text.
                    batch = client._do(bulk.respelled, batch, self._started)
                    try:
                        client._do(bulk.write, batch.unless_changed(self._started), None)
                    except Stale:
                        self._complete_batch(client, batch)
                count += len(block)
        return count

    def _now(self, client: Client) -> int:
        return client._do(rows.settle, self._table, KeyRange.of(""), 0)

    def _complete_batch(self, client: Client, batch: bulk.EncodedBatch) -> None:
        """Writes the unchanged rows, and accounts for every row that the cell has skipped."""
        client._do(bulk.write, batch.unless_changed(self._started, or_skip=True), None)
        now, pending = self._now(client), dict(zip(batch.keys, batch.ops, strict=True))
        try:
            found = client.table(self._table.name).get_many(batch.keys, at=now)
        except Refused as error:
            if error.kind != "too-large":
                raise
            found = []
        for key, row in zip(batch.keys, found, strict=False):
            if row and self._started < row.time and _writes(pending[key], row.value):
                del pending[key]
        for key, op in pending.items():
            self._complete_row(client, key, op, now)

    def _complete_row(self, client: Client, key: bytes, op: bytes, now: int) -> None:
        """Raises `HistoryGone` if the job has outlived the retention period or the table."""
        table = client.table(self._table.name)
        for _ in range(_TRIES):
            query = table.scan(start=key, since=self._started, at=now, pick="through")._query
            versions = list(Scan[Any](client, replace(query, end=key + b"\0")))
            later = [it for it in versions if self._started < it.time]
            values = [it.value for it in later if not it.deleted]
            if any(_writes(op, it) for it in values):
                return
            old = next((it for it in versions if it.time <= self._started and not it.deleted), None)
            was_deleted = old and later and (old.expires is None or later[-1].time < old.expires)
            if values or was_deleted:
                if self._skips:
                    return
                raise WriteConflict(key_text(key))
            # The old value has merely expired, which must not prevent the job from replacing it.
            with suppress(Stale):
                batch = bulk.EncodedBatch(self._table, [op], [key])
                client._do(bulk.write, batch.unless_changed(now), None)
                return
            now = self._now(client)
        raise Contention(_TRIES)


class MicroBatches:
    """Divides a key range's history into batches, each of which depends only on its two offsets."""

    def __init__(self, parts: list[Part[Any]], since: int) -> None:
        self._parts = parts
        self._since = since
        query, cell = parts[0]._query, parts[0]._settings.cell
        end = None if query.end is None else quote(query.end)
        self._source = {
            "cell": f"0x{cell:X}",
            "table": query.table.name,
            "keys": [quote(query.start), end],
            "since": since,
        }

    def _time(self, offset: Offset) -> int:
        if (found := offset.get("source")) != self._source:
            why = f"it was written for {found}, not {self._source}; use a new checkpoint location"
            raise Invalid("checkpoint", why)
        return int(offset["time"])

    def initial(self) -> Offset:
        """Spark asks again when it replays the first batch, so this must not read the clock."""
        return {"time": self._since, "source": self._source}

    def latest(self, start: Offset) -> Offset:
        """Advances even if nothing has changed, so that the offset stays within the history."""
        since, part = self._time(start), self._parts[0]
        with _reconnect(part._settings) as client:
            now = client._do(rows.settle, part._query.table, part._query.keys, since)
        return {"time": max(since, now), "source": self._source}

    def between(self, start: Offset, end: Offset) -> list[Part[Any]]:
        since, until = self._time(start), self._time(end)
        # From 0, `between` would return whichever old versions happen to be retained.
        query = replace(
            self._parts[0]._query, since=since, until=until, pick="between" if since else "latest"
        )
        return [replace(it, _query=query) for it in self._parts]
