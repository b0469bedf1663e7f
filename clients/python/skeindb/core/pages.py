"""Paginated reads: index queries, and scans with a limit.

All pages come from one snapshot, and any peer can serve them.
"""

from __future__ import annotations

import re
from datetime import date, time
from enum import Enum
from uuid import UUID

from ..errors import Invalid
from . import requests
from .effects import Steps
from .http import Call
from .jsonable import to_json
from .peers import Peers
from .values import TableName, Time, quote, timestamp

# A `Decimal` is stored as text, so an index would not compare it by its numeric value.
Term = str | int | float | bool | date | time | UUID | Enum

PAGE_ROWS = 500


def _term(value: object) -> str:
    if not isinstance(value, Term):
        kinds = "a string, number, boolean, date, time, datetime, UUID or enum"
        raise Invalid("query", f"an index key must be {kinds}, not {value!r}")
    try:
        return quote(to_json(value).encode())
    except (TypeError, ValueError, OverflowError) as why:
        raise Invalid("query", f"{value!r} cannot be encoded as JSON: {why}") from None


def index_path(
    table: TableName,
    index: str,
    equal: tuple[Term, ...],
    start: Term | None,
    end: Term | None,
    reverse: bool,
    at: Time | None,
) -> str:
    params = [f"by={quote(index.encode())}", *(f"is={_term(it)}" for it in equal)]
    for name, bound in ("from", start), ("to", end):
        if bound is not None:
            params.append(f"{name}={_term(bound)}")
    if reverse:
        params.append("reverse")
    if at is not None:
        params.append(f"until={timestamp('at', at)}")
    return f"{table._path}?{'&'.join(params)}"


class Pages:
    """Follows the links from page to page, until it has read `limit` rows."""

    def __init__(self, path: str, limit: int | None) -> None:
        self._path, _, self._next = path.partition("?")
        self._left = 1 << 64 if limit is None else limit

    def read(self, peers: Peers, deadline: float) -> Steps[bytes]:
        """Returns complete lines, or empty bytes at the end."""
        while self._next and 0 < self._left:
            params = [it for it in self._next.split("&") if not it.startswith("limit=")]
            path = f"{self._path}?{'&'.join(params)}&limit={min(self._left, PAGE_ROWS)}"
            call = Call("GET", path, "accept: application/x-ndjson\r\n")
            response = yield from requests.run(peers, call, None, deadline)
            if response.status != 200:
                raise response.error()
            link = re.search(r'\?([^>]*)>; *rel="next"', response.headers.get("link", ""))
            self._next = link[1] if link else ""
            self._left -= response.body.count(b"\n")
            if response.body:
                return response.body
        return b""
