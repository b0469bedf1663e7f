"""Idempotent bulk writes, for data frames and for the tasks of distributed jobs.

Rows are written by key, so a retry never adds a row. With a job name, each batch's transaction ID
is a hash of that name and the batch's content, so a retry does not add a version either. Tasks need
no coordination, and a task that produces different rows on a retry gets different IDs.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from time import monotonic
from typing import NamedTuple

from ..errors import Aborted, Decode, Invalid
from . import requests
from .batch import op
from .effects import Sleep, Steps
from .http import Call
from .models import load
from .peers import Peers
from .values import Expires, Key, TableName, decode, key_text

BATCH_ROWS = 1000
BATCH_BYTES = 1 << 20


class EncodedBatch(NamedTuple):
    body: bytes
    rows: int


def prepare(
    table: TableName, rows: Iterable[tuple[Key, object]], expires: Expires
) -> list[EncodedBatch]:
    """Validates and encodes all rows, so that an invalid row is found before any write."""
    untyped, keys, size = TableName(table.name), set(), 0
    batches: list[list[bytes]] = []
    for number, (key, value) in enumerate(rows):
        try:
            it = op(untyped, key, "update", value, None, expires)
            if it.raw and table._model is not None:
                load(table._model, key_text(it.key), decode(it.raw))
        except (Invalid, Decode) as why:
            raise Invalid("frame", f"at position {number}: {why}") from None
        if it.key in keys:
            raise Invalid("frame", f"the key {key!r} occurs more than once")
        keys.add(it.key)
        if not batches or BATCH_ROWS <= len(batches[-1]) or BATCH_BYTES <= size:
            batches.append([])
            size = 0
        batches[-1].append(it.json())
        size += len(batches[-1][-1])
    return [EncodedBatch(b"[%s]" % b",".join(ops), len(ops)) for ops in batches]


def write(peers: Peers, batch: EncodedBatch, job: str | None, deadline: float) -> Steps[None]:
    from hashlib import sha256

    if job is not None and not (isinstance(job, str) and job):
        raise Invalid("job", f"expected a non-empty string, but got {job!r}")
    call, backoff = Call("POST", "/batch-write", "", batch.body), requests.Backoff()
    # An aborted ID stays aborted, so every retry of the task follows the same sequence of IDs.
    for attempt in itertools.count():
        id = job and sha256(b"%d %s\0%s" % (attempt, job.encode(), batch.body)).hexdigest()
        try:
            yield from requests.write(peers, call, None, deadline, id)
            return
        except Aborted:
            if deadline <= monotonic() + (pause := backoff.next()):
                raise
        yield Sleep(pause)
