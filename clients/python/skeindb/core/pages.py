"""Paginated reads: index queries, and scans with a limit.

All pages come from one snapshot, and any peer can serve them.
"""

from __future__ import annotations

import re
from datetime import date, time
from enum import Enum
from typing import Any
from uuid import UUID

from ..errors import Invalid, Unusable
from . import requests
from .effects import Steps
from .http import Call, HttpResponse
from .jsonable import to_json
from .peers import Peers
from .streams import TERMINATED_LINES, Query
from .values import quote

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


class IndexFilter:
    """The index keys that a query selects."""

    def __init__(
        self, index: str, equal: tuple[Term, ...], start: Term | None, end: Term | None
    ) -> None:
        if not isinstance(index, str):
            raise Invalid("query", f"expected the name of an index, but got {index!r}")
        bounds = {name: it for name, it in (("from", start), ("to", end)) if it is not None}
        terms = [*(("is", it) for it in equal), *bounds.items()]
        self._params = f"by={quote(index.encode())}"
        self._params += "".join(f"&{name}={_term(it)}" for name, it in terms)
        self.fields: dict[str, Any] = {"by": index, **bounds, **({"is": equal} if equal else {})}
        """The same selection in a hold."""

    def path(self, query: Query) -> str:
        """The keys of `query` must be those of a prefix."""
        path = f"{query.table._path}?{self._params}"
        if query.start:
            path += f"&prefix={quote(query.start)}"
        if query.until is not None:
            path += f"&until={query.until}"
        return f"{path}&reverse" if query.reverse else path


def page(
    peers: Peers, path: str, limit: int, at: int | None, row: int | None, deadline: float
) -> Steps[HttpResponse]:
    """Reads one page. `limit` and `at` replace the path's own parameters."""
    path, _, query = path.partition("?")
    given = {"limit": limit} if at is None else {"limit": limit, "until": at}
    params = [it for it in query.split("&") if it.partition("=")[0] not in given]
    params += [f"{name}={number}" for name, number in given.items()]
    call = Call("GET", f"{path}?{'&'.join(params)}", f"accept: {TERMINATED_LINES}\r\n")
    response = yield from requests.run(peers, call, row, deadline)
    if response.status != 200:
        raise response.error()
    if response.headers.get("content-type") != TERMINATED_LINES:
        return response
    if response.body[-2:] not in (b"\n", b"\n\n"):
        raise Unusable("a page of rows is incomplete; a proxy may have cut it short")
    return response._replace(body=response.body[:-1])


def next_page(path: str, response: HttpResponse) -> str | None:
    link = re.search(r'\?([^>]*)>; *rel="next"', response.headers.get("link", ""))
    return f"{path.partition('?')[0]}?{link[1]}" if link else None


class Pages:
    """Follows the links from page to page, until it has read the query's `limit`."""

    def __init__(self, query: Query, terms: IndexFilter | None) -> None:
        self._query = query
        self._next: str | None = terms.path(query) if terms else query.path("scan")
        self._left = 1 << 64 if query.limit is None else query.limit

    def read(self, peers: Peers, deadline: float) -> Steps[bytes]:
        """Returns complete lines, or empty bytes at the end."""
        row = peers.partition_of(self._query.table, self._query.keys)
        while self._next and 0 < self._left:
            limit = min(self._left, PAGE_ROWS)
            response = yield from page(peers, self._next, limit, None, row, deadline)
            self._next = next_page(self._next, response)
            self._left -= response.body.count(b"\n")
            if response.body:
                return response.body
        return b""
