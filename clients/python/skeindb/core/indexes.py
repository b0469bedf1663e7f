"""Index queries. All pages come from one snapshot, and any peer can serve them."""

from __future__ import annotations

import re
from typing import Any

from ..errors import Invalid, Unusable
from . import requests
from .effects import Steps
from .http import Call
from .peers import Peers
from .streams import objects
from .values import MALFORMED, TableName, Version, quote, to_json, version_of, whole

Term = str | int | float | bool

PAGE_ROWS = 500


def _term(value: object) -> str:
    if not isinstance(value, str | int | float):
        raise Invalid("query", f"an index key must be a string, number or boolean, not {value!r}")
    try:
        return quote(to_json(value).encode())
    except ValueError as why:
        raise Invalid("query", f"{value!r} cannot be encoded as JSON: {why}") from None


class Pages:
    def __init__(
        self,
        table: TableName,
        index: str,
        equal: tuple[Term, ...],
        start: Term | None,
        end: Term | None,
        reverse: bool,
        at: int | None,
    ) -> None:
        params = [f"by={quote(index.encode())}", f"limit={PAGE_ROWS}"]
        params += [f"is={_term(it)}" for it in equal]
        for name, bound in ("from", start), ("to", end):
            if bound is not None:
                params.append(f"{name}={_term(bound)}")
        if reverse:
            params.append("reverse")
        if at is not None:
            params.append(f"until={whole('at', at)}")
        self._path = table._path
        self.next: str | None = "&".join(params)
        """The parameters of the next page; `None` after the last one."""

    def read(self, peers: Peers, deadline: float) -> Steps[list[Version[Any]]]:
        call = Call("GET", f"{self._path}?{self.next}", "accept: application/x-ndjson\r\n")
        response = yield from requests.run(peers, call, None, deadline)
        if response.status != 200:
            raise response.error()
        try:
            rows = [version_of(row, False) for row in objects(response.body)]
        except MALFORMED as why:
            raise Unusable(f"a peer sent an invalid row: {why!r}") from None
        link = re.search(r'\?([^>]*)>; *rel="next"', response.headers.get("link", ""))
        self.next = link[1] if link else None
        return rows
