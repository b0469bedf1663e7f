"""Remembers recently read rows that have a number such as `19.90`, so that `put` can keep it.

A subclass of `float` could carry the spelling, but libraries such as orjson and PyYAML reject it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from .exact_json import has_spelling

_BYTES_MAX = 4 << 20
"""The size of one generation. The last rows of this size are always remembered."""
_ENTRY_BYTES = 64


class RecentRows:
    """Two generations of rows by table and key. Threads need no lock: a race only forgets rows."""

    def __init__(self) -> None:
        self._generations: tuple[dict[str, dict[str, Any]], ...] = {}, {}
        self._bytes = 0

    def wants(self, table: str, json: bytes) -> bool:
        """Any row must replace its earlier version, even if it has no such number itself."""
        newer, older = self._generations
        return table in newer or table in older or has_spelling(json)

    def note(self, table: str, json: bytes, keys: list[str], rows: Iterable[Any]) -> None:
        if _BYTES_MAX < self._bytes:
            self._generations, self._bytes = ({}, self._generations[0]), 0
        self._bytes += len(json) + _ENTRY_BYTES * len(keys)
        self._generations[0].setdefault(table, {}).update(zip(keys, rows, strict=False))

    def find(self, table: str, key: str) -> Any:
        """What was last noted for a row, or `None`."""
        for tables in self._generations:
            if table in tables and (row := tables[table].get(key)) is not None:
                return row
        return None
