"""Keys, values, rows and their wire formats."""

from __future__ import annotations

import json
from binascii import a2b_base64
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any, Generic, NamedTuple, TypeVar
from urllib.parse import quote_from_bytes

from ..errors import Decode, Invalid

V = TypeVar("V")
Key = str | bytes
Expires = str | int | timedelta | None

JSON = "application/json"
OCTETS = "application/octet-stream"
KEY_BYTES_MAX = 16 << 10
VALUE_BYTES_MAX = 16 << 20

to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


@dataclass(frozen=True)
class Blob:
    """A value with a media type, such as `image/png`. Plain `bytes` need no `Blob`."""

    data: bytes
    content_type: str


@dataclass(frozen=True)
class Large:
    """A placeholder for a value above 16 MiB in a list of rows. `download` reads its bytes."""

    size: int
    content_type: str


class Latest(Generic[V]):
    """The newest version of a row among the cells of its group that have responded."""

    def __init__(self, raw: Blob | None, origin: str | None, missing: list[str]) -> None:
        self.exists = raw is not None
        """Distinguishes a missing row from one whose value is JSON's `null`."""
        self.value: V | None = None if raw is None else decode(raw)
        """Decoded JSON, `bytes` or a `Blob`."""
        self.origin = origin
        """`TIMESTAMP@SITE` of the write or deletion, if one is known."""
        self.missing = missing
        """The cells that have not responded. They may have a newer version."""


class Row(Generic[V]):
    """The state of a row at a timestamp. Timestamps are microseconds since the Unix epoch."""

    def __init__(self, raw: Blob | Large | None, time: int, read_time: int) -> None:
        self.raw = raw
        """The value as it is stored."""
        self.time = time
        """The timestamp of the write or deletion; 0 if none is known."""
        self.read_time = read_time
        """The read timestamp. Any later write to the row gets a higher timestamp."""

    @property
    def exists(self) -> bool:
        """Distinguishes a missing row from one whose value is JSON's `null`."""
        return self.raw is not None

    @cached_property
    def value(self) -> V | None:
        """Decoded JSON, `bytes`, a `Blob` or `Large`; `None` if the row has no value."""
        value: V | None = None if self.raw is None else decode(self.raw)
        return value

    def __repr__(self) -> str:
        value = f"value={self.value!r}" if self.exists else "exists=False"
        return f"Row({value}, time={self.time}, read_time={self.read_time})"


class State(NamedTuple):
    """The core's form of a `Row`. It is immutable, so the cache can share it."""

    raw: Blob | None
    time: int
    read_time: int

    @property
    def known_from(self) -> int:
        # Without a version, an older one and its deletion may have been discarded.
        return self.time or self.read_time


@dataclass(slots=True)
class Version(Generic[V]):
    """A version of a row, from a scan. `key` is `bytes` only if it is not UTF-8."""

    key: Key
    time: int
    value: V
    """`None` for a deletion."""
    deleted: bool
    """Distinguishes a deletion from a stored `null`."""
    author: str | None
    expires: int | None
    """The expiry timestamp, unless a read extends it; `None` without a TTL."""
    idle: int | None
    """The sliding TTL, in seconds."""


@dataclass(slots=True)
class Change(Version[V]):
    """A version of a row, from a watch."""

    closed: int
    """After this change is handled, a watch with `since=closed` misses nothing. It repeats the
    changes that arrived together with this one, unless this was the last of them."""


@dataclass(frozen=True)
class Changes(Generic[V]):
    """All changes up to the timestamp `closed`. Transactions are never split."""

    closed: int
    rows: list[Change[V]]


@dataclass(frozen=True)
class Written:
    """The commit timestamp and the transaction ID."""

    time: int
    id: str


class TableName:
    """The name or ID of a table."""

    def __init__(self, name: str | int) -> None:
        self._id: int | None = None
        if isinstance(name, int) and 0 <= name < 1 << 64:
            self._id, name = name, f"0x{name:016X}"
        if not isinstance(name, str) or not 0 < len(name) <= 256:
            raise Invalid("table", f"{name!r} is neither a name nor a 64-bit ID")
        self.name: str = name
        self._path = f"/table/{quote(key_bytes(name))}"

    def __repr__(self) -> str:
        return f"Table({self.name!r})"


def quote(key: bytes) -> str:
    return quote_from_bytes(key, "")


def key_bytes(key: Key) -> bytes:
    if isinstance(key, str):
        try:
            key = key.encode()
        except UnicodeError as why:
            raise Invalid("key", f"{why}; pass it as bytes") from None
    elif not isinstance(key, bytes):
        raise Invalid("key", f"it is of type {type(key).__name__}; pass str or bytes")
    if KEY_BYTES_MAX < len(key):
        raise Invalid("key", f"it has {len(key)} bytes; the limit is {KEY_BYTES_MAX}")
    return key


def whole(what: str, number: object, least: int = 0) -> int:
    """Checks a time or a number before it becomes part of a request."""
    if type(number) is not int or not least <= number < least + (1 << 64):
        raise Invalid(what, f"must be a 64-bit integer, but got {number!r}")
    return number


def header_text(what: str, text: object) -> str:
    if not (isinstance(text, str) and text.strip() and text.isascii() and text.isprintable()):
        raise Invalid(what, "it must be printable ASCII text")
    return text


def lifetime(expires: str | int | timedelta) -> str:
    if isinstance(expires, timedelta):
        expires = -(-expires // timedelta(seconds=1))
    return header_text("expires", str(expires))


def condition(unchanged: Row[Any] | Version[Any] | int) -> int:
    if isinstance(unchanged, Version):
        return unchanged.time
    # Use the read timestamp, because a replica that has purged a tombstone reports version 0.
    return unchanged.read_time if isinstance(unchanged, Row) else whole("unchanged", unchanged)


def encode(value: object) -> Blob:
    if isinstance(value, Large):
        raise Invalid("value", "a Large is only a placeholder; use download and upload")
    if isinstance(value, Blob):
        if 256 < len(header_text("content type", value.content_type)):
            raise Invalid("content type", "it is longer than 256 bytes")
        raw = Blob(bytes(memoryview(value.data)), value.content_type)
    elif isinstance(value, bytes | bytearray | memoryview):
        raw = Blob(bytes(value), OCTETS)
    else:
        try:
            raw = Blob(to_json(value).encode(), JSON)
        except (TypeError, ValueError, RecursionError) as why:
            raise Invalid("value", f"it cannot be encoded as JSON: {why}") from None
    if VALUE_BYTES_MAX < len(raw.data):
        size = len(raw.data)
        raise Invalid("value", f"it has {size} bytes; above {VALUE_BYTES_MAX}, use upload")
    return raw


def decode(raw: Blob | Large) -> Any:
    if isinstance(raw, Large):
        return raw
    if raw.content_type != JSON:
        return raw.data if raw.content_type == OCTETS else raw
    try:
        return json.loads(raw.data.decode())
    except ValueError as why:
        raise Decode(f"cannot decode the value from JSON: {why}") from None


# The exceptions that the functions below raise for a malformed row.
MALFORMED = (ValueError, KeyError, TypeError, AttributeError)


def blob_of(row: dict[str, Any]) -> Blob | Large:
    """The value of a row in a scan that is marked as `encoded`."""
    if row.get("large"):
        return Large(row["clipped"], row["value"]["contentType"])
    return Blob(a2b_base64(row["value"]["base64"]), row["value"]["contentType"])


def version_of(row: dict[str, Any], deletions: bool) -> Version[Any]:
    key = row["key"] if "key" in row else a2b_base64(row["keyBase64"])
    value = decode(blob_of(row)) if row.get("encoded") else row["value"]
    deleted = deletions and value is None and "exists" not in row
    author, expires, idle = row.get("author"), row.get("expires"), row.get("idle")
    return Version(key, row["time"] + 0, value, deleted, author, expires, idle)
