"""Reads and writes of rows."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

from ..errors import Invalid, OutcomeUnknown, Unusable
from . import batch, joining, requests
from .batch import Op, RangeOp
from .effects import Steps
from .http import Call
from .jsonable import to_json
from .peers import Peers, after_seen
from .values import (
    JSON,
    MALFORMED,
    UNKNOWN_EXPIRY,
    Blob,
    Key,
    KeyRange,
    Large,
    Latest,
    Missing,
    Row,
    State,
    TableName,
    Time,
    TypedTable,
    Written,
    blob_of,
    key_bytes,
    optional_timestamp,
    quote,
    row_of,
    timestamp,
)

Reader = Callable[[Peers, TableName, list[bytes], int | None, float], Steps[list[State]]]


def _reading(at: Time | None) -> str:
    return "" if at is None else f"read-txclock: {timestamp('at', at)}\r\n"


def read(
    peers: Peers, table: TableName, key: bytes, at: Time | None, deadline: float
) -> Steps[State]:
    at = optional_timestamp(at)
    headers = _reading(at)
    known = peers.cache.get((table.name, key))
    if known and at is not None and known.known_from <= at <= known.read_time:
        if known.expires != UNKNOWN_EXPIRY:
            return known._replace(read_time=at)
    # A condition saves nothing for a missing row, or for a version after the timestamp of the read.
    if known and (known.raw is None or at is not None and at < known.time):
        known = None
    path, row = f"{table._path}?key={quote(key)}", peers.hash_of(table, key)
    while True:
        condition = f"condition-txclock: {known.time}\r\n" if known else ""
        call = Call("GET", path, headers + condition)
        response = yield from requests.run(peers, call, row, deadline)
        raw: Blob | Large | None
        if response.status == 200:
            raw = Blob(response.body, response.headers.get("content-type", JSON))
        elif response.status == 304:
            if not known:
                raise Unusable("a peer returned 304 to a read without a condition")
            if response.number("value-txclock") != known.time:
                # The cached version is newer than the peer's.
                known = None
                continue
            raw = known.raw
        elif response.status == 404 and response.refusal().kind == "row-not-found":
            raw = None
        else:
            raise response.error()
        read_time, ttl = response.time("read-txclock"), response.number("expires-in")
        expires = None if ttl is None else read_time + ttl * 1_000_000
        state = State(raw, response.time("value-txclock"), read_time, expires)
        peers.cache.put((table.name, key), state)
        return state


def latest(peers: Peers, table: TypedTable[Any], key: bytes, deadline: float) -> Steps[Latest[Any]]:
    call = Call("GET", f"/flock/latest/{table._path.removeprefix('/table/')}?key={quote(key)}", "")
    response = yield from requests.run(peers, call, peers.hash_of(table, key), deadline)
    raw = None
    if response.status == 200:
        raw = Blob(response.body, response.headers.get("content-type", JSON))
    elif response.status != 404 or response.refusal().kind != "row-not-found":
        raise response.error()
    cells = [entry.partition("=") for entry in response.headers.get("copies", "").split(", ")]
    missing = [cell for cell, _, state in cells if state == "unreachable"]
    return Latest(
        row_of(table, key, State(raw, 0, 0)), response.headers.get("origin-txclock"), missing
    )


def key_list(keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, Key):
        raise Invalid("keys", "expected a list of keys, but got a single key")
    return [key_bytes(key) for key in keys]


def read_each(
    peers: Peers, table: TableName, keys: list[bytes], at: int | None, deadline: float
) -> Steps[list[State]]:
    """Sends a request for each row, which can use the cache."""
    states = []
    for key in keys:
        states.append((yield from read(peers, table, key, at, deadline)))
    return states


def read_many(
    peers: Peers, table: TableName, keys: Iterable[Key], at: Time | None, deadline: float
) -> Steps[list[Row[Any] | Missing]]:
    wanted = key_list(keys)
    states = yield from read_states(peers, table, wanted, optional_timestamp(at), deadline)
    return [row_of(table, *it) for it in zip(wanted, states, strict=True)]


def read_states(
    peers: Peers, table: TableName, wanted: list[bytes], at: int | None, deadline: float
) -> Steps[list[State]]:
    if not wanted:
        return []
    names = to_json([batch.row_name(table, key) for key in wanted])
    call = Call("POST", "/batch-read", _reading(at), names.encode())
    response = yield from requests.run(peers, call, peers.hash_of(table, wanted[0]), deadline)
    if response.status != 200:
        raise response.error()
    read_time = response.time("read-txclock")
    try:
        rows = _states(response.body.decode(), read_time)
    except (*MALFORMED, IndexError) as why:
        raise Unusable(f"a peer sent an invalid list of rows: {why!r}") from None
    if len(rows) != len(wanted):
        raise Unusable(f"a peer sent {len(rows)} rows instead of {len(wanted)}")
    return rows


def value_text(row: str) -> str:
    """The JSON of the value in the text of a row, as it was stored.

    The value is the last field unless it is encoded. Inside strings, quotes are escaped.
    """
    return row[row.index(',"value":') + 9 : row.rindex("}")]


def raw_in(text: str, row: Any = None) -> Blob | Large:
    """The value in the text of a row. `row` is the parsed text, if the caller has it."""
    row = row or (json.loads(text) if '"encoded":' in text else {})
    return blob_of(row) if row.get("encoded") else Blob(value_text(text).encode(), JSON)


def _states(text: str, read_time: int) -> list[State]:
    rows = []
    at, decoder = text.index("["), json.JSONDecoder()
    while text[at] != "]":
        start = at + 1
        while text[start].isspace():
            start += 1
        row, at = decoder.raw_decode(text, start)
        if row is None:
            rows.append(State(None, 0, read_time))
        else:
            raw = raw_in(text[start:at], row)
            rows.append(State(raw, row["time"], read_time, row.get("expires")))
        while text[at].isspace():
            at += 1
    return rows


def _remember(peers: Peers, op: Op, time: int) -> None:
    # Only the cell knows the result of a patch, or the normalised form of a media type.
    if op.kind in ("update", "create", "delete") and (not op.raw or op.raw.content_type == JSON):
        peers.cache.put((op.table.name, op.key), State(op.raw, time, time))


def write(peers: Peers, op: Op, deadline: float) -> Steps[Written]:
    joining.note_write(peers, op.table)
    row = peers.hash_of(op.table, op.key)
    written, _ = yield from requests.write(peers, op.call(), row, deadline)
    _remember(peers, op, written.time)
    return written


def add(peers: Peers, op: Op, deadline: float) -> Steps[int]:
    joining.note_write(peers, op.table)
    row = peers.hash_of(op.table, op.key)
    written, body = yield from requests.write(peers, op.call(), row, deadline)
    try:
        return int(body)
    except ValueError:
        # Any other error would claim that nothing was written.
        why = f"it committed at {written.time}, but the response with the sum was lost"
        raise OutcomeUnknown(written.id, why) from None


def commit(
    peers: Peers,
    ops: list[Op | RangeOp],
    since: int | None,
    id: object,
    deadline: float,
    headers: str = "",
) -> Steps[Written]:
    if not ops:
        raise Invalid("batch", "it is empty; add an operation")
    for table in {op.table for op in ops}:
        joining.note_write(peers, table)
    headers += "" if since is None else f"condition-txclock: {since}\r\n"
    call = Call("POST", "/batch-write", headers, batch.body(ops))
    given = None if id is None else requests.check_id(id)
    row = peers.hash_of(ops[0].table, ops[0].key)
    written, _ = yield from requests.write(peers, call, row, deadline, given)
    if peers.cache.bytes_max:
        for op in ops:
            if isinstance(op, Op):
                _remember(peers, op, written.time)
            elif op.kind == "delete":
                peers.cache.forget(op.covers)
    return written


def settle(
    peers: Peers, table: TableName, keys: KeyRange, since: int, deadline: float
) -> Steps[int]:
    """Returns a timestamp that covers all acknowledged writes to a range, and all data seen.

    For an empty range, it covers the whole cell. The user must be allowed to read the start key.
    """
    seen, row = peers.seen, None if keys.is_empty() else peers.partition_of(table, keys)
    if row is None or keys.end is None:
        # Even the first row of a large table can take long to find.
        keys = KeyRange(keys.start or b"x", keys.start or b"x")
    path = (
        f"{table._path}?limit=0&since={since}&key={quote(keys.start)}&end={quote(keys.end or b'')}"
    )
    response = yield from requests.run(peers, Call("GET", path), row, deadline)
    if response.status != 200:
        raise response.error()
    return after_seen(response.time("read-txclock"), seen)
