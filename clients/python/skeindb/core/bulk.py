"""Idempotent bulk writes, for data frames and for the tasks of distributed jobs.

Rows are written by key, so a retry never adds a row. With a job name, each batch's transaction ID
is a hash of that name, the table's ID and the batch's keys, so a retry adds no version either.
The values are not hashed, so the server rejects a job that repeats a batch with different values.

A batch that is merged with the stored rows is conditional on their versions. If one has changed,
the batch is split in half, so that a busy row does not hold up the others.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Iterable
from time import monotonic
from typing import Any, NamedTuple

from ..errors import Aborted, Contention, Decode, HistoryGone, Invalid, Refused, Stale, Unusable
from . import requests, rows
from .batch import Op, op
from .effects import Sleep, Steps
from .exact_json import from_json
from .http import Call
from .jsonable import to_json
from .models import load
from .pairing import AmbiguousList
from .peers import Peers, Topology
from .values import (
    JSON,
    MALFORMED,
    Blob,
    Expires,
    Key,
    Missing,
    Row,
    TableName,
    decode,
    encode,
    key_text,
)

BATCH_ROWS = 1000
BATCH_BYTES = 1 << 20

Respell = Callable[[Any, Any], Any]
"""Takes a new and a stored value, and returns the new one with the stored form of equal parts."""


class EncodedBatch(NamedTuple):
    table: TableName
    ops: list[bytes]
    keys: list[bytes]
    respell: Respell | None = None
    merges: bool = False
    """Whether `respell` keeps stored fields, so that a row must be read before it is replaced."""

    def unless_changed(self, since: int, or_skip: bool = False) -> EncodedBatch:
        """A row with a version after `since` fails the batch, or with `or_skip`, is left out."""
        end = b',"conditionTxClock":%d%s}' % (since, b',"orSkip":true' if or_skip else b"")
        return self._replace(ops=[it[:-1] + end for it in self.ops])

    def halves(self) -> list[EncodedBatch]:
        parts = slice(half := len(self.keys) // 2), slice(half, None)
        return [self._replace(ops=self.ops[it], keys=self.keys[it]) for it in parts]


def _encode_row(table: TableName, it: Op, key_field: str | None, job: str | None) -> bytes:
    """Replaces the value with the output of the table's model, as `put` would store it."""
    if it.raw and table._model is not None:
        key, given = key_text(it.key), decode(it.raw, spelled=True)
        raw = op(table, it.key, "update", load(table._model, key, given, remembers=False)).raw
        if raw and isinstance(given, dict) and isinstance(stored := decode(raw), dict):
            for name in sorted(given.keys() - stored.keys() - {key_field}):
                if given[name] is not None:
                    raise Invalid("column", f"the model has no field {name!r}; drop or rename it")
        # The input is decoded again, because the model may have modified a nested part of it.
        if job and raw != encode(load(table._model, key, decode(it.raw, True), remembers=False)):
            raise Invalid(
                "job",
                "the model generates a different value each time, such as a random ID, so a retry "
                "would not match; add that field to the frame, or omit `job`",
            )
        it = it._replace(raw=raw)
    return it.json()


def prepare(
    table: TableName,
    values: Iterable[tuple[Key, object]],
    key_field: str | None,
    expires: Expires,
    job: str | None,
) -> list[EncodedBatch]:
    """Validates and encodes all rows, so that an invalid row is found before any write.

    `key_field` is the field of each value that repeats its key. The table's model may discard it.
    """
    if job is not None and not (isinstance(job, str) and job):
        raise Invalid("job", f"expected a non-empty string, but got {job!r}")
    untyped = TableName(table.name)
    ops: dict[bytes, bytes] = {}
    for number, (key, value) in enumerate(values):
        try:
            it = op(untyped, key, "update", value, None, expires)
            encoded = _encode_row(table, it, key_field, job)
        except (Invalid, Decode) as why:
            raise Invalid("frame", f"at position {number}: {why}") from None
        if it.key in ops:
            raise Invalid("frame", f"the key {key!r} occurs more than once")
        ops[it.key] = encoded
    batches: list[list[bytes]] = []
    size = 0
    # Sorting gives a retry the same batches, whatever the order of its rows.
    for key in sorted(ops):
        if not batches or BATCH_ROWS <= len(batches[-1]) or BATCH_BYTES <= size:
            batches.append([])
            size = 0
        batches[-1].append(key)
        size += len(ops[key])
    return [EncodedBatch(table, [ops[key] for key in it], it) for it in batches]


def _stored(
    peers: Peers, batch: EncodedBatch, at: int | None, deadline: float
) -> Steps[list[Row[Any] | Missing | None]]:
    """Returns `None` for each row that cannot be read, and may be replaced nevertheless."""
    try:
        return [*(yield from rows.read_many(peers, batch.table, batch.keys, at, deadline))]
    except Refused as error:
        if error.kind == "too-large" and 1 < len(batch.keys):
            first, second = batch.halves()
            found = yield from _stored(peers, first, at, deadline)
            return found + (yield from _stored(peers, second, at, deadline))
        if error.status == 403 and batch.merges:
            detail = (
                f"{error.detail} Updating a row needs it; replace=True overwrites rows instead."
            )
            raise Refused(403, error.kind, detail, error.request_id) from None
        if error.status != 403 and error.kind != "too-large":
            raise
        return [None] * len(batch.keys)


def _stored_or_new(
    peers: Peers, batch: EncodedBatch, at: int | None, deadline: float
) -> Steps[list[Row[Any] | Missing | None]]:
    """A user who may not read the rows can still create them."""
    try:
        return (yield from _stored(peers, batch, at, deadline))
    except Refused as error:
        if error.status != 403:
            raise
        return [Missing(key_text(key), 0, 0) for key in batch.keys]


def _respelled_op(respell: Respell, op: bytes, row: Row[Any] | Missing | None) -> bytes:
    stored = row.raw if row else None
    head, found, new = op[:-1].partition(b',"value":')
    if found and isinstance(stored, Blob) and stored.content_type == JSON and new != stored.data:
        # Another client may have stored JSON that this one cannot decode or encode.
        try:
            value = respell(from_json(new.decode(), spelled=True), decode(stored, spelled=True))
            return b"%s%s%s}" % (head, found, to_json(value).encode())
        except AmbiguousList as why:
            raise Invalid("frame", f"in the row {row and row.key!r}, {why}") from None
        except (Decode, ValueError, RecursionError):
            pass
    return op


def respelled(peers: Peers, batch: EncodedBatch, at: int, deadline: float) -> Steps[EncodedBatch]:
    """Applies `respell` to the rows as of `at`."""
    if batch.respell is None:
        return batch
    stored = yield from _stored(peers, batch, at, deadline)
    ops = [_respelled_op(batch.respell, *it) for it in zip(batch.ops, stored, strict=True)]
    return batch._replace(ops=ops, respell=None)


class Job(NamedTuple):
    name: str
    table_id: int | str


def resolve_job(
    peers: Peers, table: TableName, name: str | None, deadline: float
) -> Steps[Job | None]:
    """Asks a peer for the table's ID, because the cached topology may predate its recreation."""
    if name is None:
        return None
    if table._id is not None:
        return Job(name, table._id)
    response = yield from requests.run(peers, Call("GET", "/flock"), None, deadline)
    if response.status != 200:
        raise response.error()
    try:
        # An unlisted name is either an ID in text form, or one that the write will reject.
        return Job(name, Topology(json.loads(response.body)).tables.get(table.name, table.name))
    except MALFORMED as why:
        raise Unusable(f"a peer sent an invalid topology: {why!r}") from None


def _unless_changed(op: bytes, row: Row[Any] | Missing | None) -> bytes:
    """The condition depends only on the row's version, so a retry can reproduce it."""
    if row is None:
        return op
    return op[:-1] + (b',"conditionTxClock":%d}' % row.time if row else b',"ifNoneMatch":"*"}')


def _call(peers: Peers, batch: EncodedBatch, at: int | None, deadline: float) -> Steps[Call]:
    ops = batch.ops
    if batch.respell is not None:
        stored = yield from _stored_or_new(peers, batch, at, deadline)
        ops = [
            _unless_changed(_respelled_op(batch.respell, op, row), row)
            for op, row in zip(ops, stored, strict=True)
        ]
    return Call("POST", "/batch-write", "", b"[%s]" % b",".join(ops))


def _matches_versions(peers: Peers, batch: EncodedBatch, time: int, deadline: float) -> Steps[bool]:
    """Whether the batch would leave the JSON rows that are still at this version unchanged."""
    assert batch.respell
    stored = yield from _stored_or_new(peers, batch, None, deadline)
    return all(
        _respelled_op(batch.respell, op, row).endswith(b',"value":%s}' % row.raw.data)
        for op, row in zip(batch.ops, stored, strict=True)
        if row and row.time == time and isinstance(row.raw, Blob) and row.raw.content_type == JSON
    )


def _write_once(peers: Peers, batch: EncodedBatch, id: str | None, deadline: float) -> Steps[bool]:
    """Returns false if a row has changed since this attempt, or an earlier one, has read it."""
    try:
        call = yield from _call(peers, batch, None, deadline)
        yield from requests.write(peers, call, None, deadline, id)
    except Stale:
        # Without `respell`, the condition is the caller's.
        if batch.respell is None:
            raise
        return False
    except Refused as error:
        if error.kind != "transaction-id-reused" or batch.respell is None:
            raise
        if (time := (yield from requests.outcome(peers, id, deadline))) is None:
            return False
        # The rows before the commit yield the original request, which the server compares.
        try:
            call = yield from _call(peers, batch, time - 1, deadline)
        except HistoryGone:
            if not (yield from _matches_versions(peers, batch, time, deadline)):
                raise error from None
        else:
            yield from requests.write(peers, call, None, deadline, id)
    return True


def write(peers: Peers, batch: EncodedBatch, job: Job | None, deadline: float) -> Steps[None]:
    from hashlib import sha256

    keys, backoff, id = [key_text(key) for key in batch.keys], requests.Backoff(), None
    # An ID keeps its outcome, so every retry of the task follows the same sequence of IDs.
    for attempt in itertools.count():
        if job:
            id = sha256(json.dumps([attempt, job.name, job.table_id, keys]).encode()).hexdigest()
        pause = backoff.next()
        try:
            if (yield from _write_once(peers, batch, id, deadline)):
                return
        except Refused as error:
            if job is None or error.kind != "transaction-id-reused":
                raise
            detail = (
                f"job {job.name!r} has already sent the keys from {keys[0]!r} to {keys[-1]!r} with "
                "different values or a different expiry; use a new job name"
            )
            raise Refused(error.status, error.kind, detail, error.request_id) from None
        except Aborted:
            if deadline <= monotonic() + pause:
                raise
        else:
            if 1 < len(keys):
                for half in batch.halves():
                    yield from write(peers, half, job, deadline)
                return
            # This fails if the row exists, and the user may not read it.
            yield from _stored(peers, batch, None, deadline)
            if deadline <= monotonic() + pause:
                raise Contention(attempt + 1)
        yield Sleep(pause)
